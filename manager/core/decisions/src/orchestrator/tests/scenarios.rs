//! Runs the orchestrator's text scenarios, one file per rule.

use super::script::check_scenario;

macro_rules! scenarios {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            check_scenario(
                stringify!($name),
                include_str!(concat!("../../../tests/data/orchestrator/", stringify!($name), ".txt")),
            );
        }
    )*};
}

scenarios! {
    create_and_scale
    remove_service
    restart_backoff
    restart_conditions
    restart_attempts
    restart_without_delay
    rejected
    node_down
    node_returns
    data_node_lost
    fence_too_late
    data_drain
    data_relocate
    orphans_kept
    new_leader
    drain
    drain_details
    drain_and_node_lost
    mismatch
    waits_for_others
    global
    update_start_first
    update_stop_first
    update_parallelism_and_delay
    update_what_is_dirty
    update_nothing_to_do
    update_rollback
    update_slow_start
    update_fails_in_monitor
    update_rollback_stop_first
    update_pause
    update_pause_and_scale
    update_exits_at_once
    stop_first_stuck
    update_resume
    update_continue
    update_tolerated
    update_deadline
    update_by_hand_rolled_back
    update_overtaken
    rollback_without_room
    update_and_scale
    update_and_drain
    update_and_drain_of_the_new
    update_and_node_down
    update_under_new_leader
    fence
    data_relocated_to_same_node
    history
}
