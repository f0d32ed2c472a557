//! Tests of the final notice: when it is repeated, and how long the agent waits for its confirmation.

use super::script::connected;

fn when_ready_to_leave(scenario: &str) {
    connected(&format!(
        "
        > depart leave
        send heartbeat, leave
        > answer
        may go
        {scenario}"
    ));
}

#[test]
fn a_leaving_agent_stops_once_the_leader_confirms_and_does_not_register_again() {
    when_ready_to_leave(
        "
        > final-notice
        send heartbeat, leave
        send leaving
        > heartbeat
        > closed left
        may stop
        > pass 5000
        ",
    );
}

#[test]
fn a_leaving_agent_repeats_its_notice_after_the_welcome_of_a_new_session() {
    when_ready_to_leave(
        "
        > final-notice
        send heartbeat, leave
        send leaving
        > closed
        > wait 100
        connect m2:1
        > open
        register, leave
        > welcome
        send heartbeat, leave
        send leaving
        > closed left
        may stop
        ",
    );
}

#[test]
fn a_leaving_agent_waits_ten_seconds_for_a_manager() {
    when_ready_to_leave(
        "
        > closed
        > final-notice
        > wait 100
        connect m2:1
        > wait 9899
        > wait 1
        may stop
        ",
    );
}

#[test]
fn a_removed_node_waits_for_no_confirmation() {
    when_ready_to_leave(
        "
        > closed removed
        > final-notice
        may stop
        ",
    );
    when_ready_to_leave(
        "
        > final-notice
        send heartbeat, leave
        send leaving
        > closed removed
        may stop
        ",
    );
}

#[test]
fn a_forced_leave_waits_for_one_second_and_for_no_new_connection() {
    for end in ["> closed", "> heartbeat\n> wait 1000\nsend heartbeat"] {
        connected(&format!(
            "
            > final-notice
            send heartbeat
            send leaving
            {end}
            may stop
            "
        ));
    }
    connected(
        "
        > closed
        > final-notice
        may stop
        ",
    );
}
