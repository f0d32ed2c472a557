//! Tests of live settings and of an operator's pause.

use super::health::with_healthy_task;
use super::script::{connected, with_task};

#[test]
fn new_settings_are_applied_one_at_a_time_without_a_restart() {
    connected(
        "
        > delta 1.1 1.2 a=running:settings-1
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        send a=running,settings-1
        > delta 1.2 1.3 a=running:settings-2
        write a=running
        apply settings 2 to a
        > delta 1.3 1.4 a=running:settings-3
        write a=running
        > applied a 2 no such CPU
        apply settings 3 to a
        send a=running,settings-2(no such CPU)
        > applied a 3
        send a=running,settings-3
        ",
    );
}

#[test]
fn no_health_check_runs_or_fails_during_a_pause() {
    with_healthy_task(
        "
        > pass 1250
        begin check of a
        > paused a
        end check of a
        send a=running,healthy,paused
        > failed a check killed
        > pass 20000
        > unpaused a
        begin check of a
        send a=running,healthy
        ",
    );
}

#[test]
fn a_stop_ends_a_pause() {
    with_task(
        "",
        "
        > paused a
        send a=running,paused
        > delta 1.2 1.3 a=shutdown
        write a=shutdown
        unpause a
        stop a
        ",
    );
}
