//! Tests of health checks and hooks, from a container's start to its stop.

use super::script::connected;

/// Runs `scenario` while a task with a health check is being started.
fn while_starting(scenario: &str) {
    connected(&format!(
        "
        > delta 1.1 1.2 a=running
        write a=running
        prepare a
        > prepared a with-check
        write a=running
        start a
        {scenario}"
    ));
}

/// Runs `scenario` with a healthy task. Its check interval is 10 s, and its first periodic check is due after 1.25 s.
pub(super) fn with_healthy_task(scenario: &str) {
    connected(&format!(
        "
        > heartbeat 60000
        > pass 1000
        send heartbeat
        > heartbeat
        > delta 1.1 1.2 a=running
        write a=running
        prepare a
        > prepared a with-check
        write a=running
        start a
        > started a
        begin check of a
        > passed a check
        write a=running
        send a=running,healthy
        {scenario}"
    ));
}

#[test]
fn a_task_runs_when_it_is_healthy() {
    while_starting(
        "
        > started a
        begin check of a
        > failed a check connection refused
        > wait 19
        > wait 1
        begin check of a
        > wait 80
        send a=starting,starting(not healthy yet: connection refused)
        > passed a check
        write a=running
        send a=running,healthy
        ",
    );
}

#[test]
fn only_a_ready_task_is_measured_for_the_autoscaler() {
    while_starting(
        "
        > started a
        begin check of a
        > measure
        > passed a check
        write a=running
        send a=running,healthy
        > measure
        measure a
        ",
    );
}

#[test]
fn a_task_that_does_not_become_healthy_in_time_fails() {
    connected(
        "
        > heartbeat 60000
        > pass 1000
        send heartbeat
        > heartbeat
        > delta 1.1 1.2 a=running
        write a=running
        prepare a
        > prepared a with-check
        write a=running
        start a
        > started a
        begin check of a
        > pass 5000
        send a=starting,starting
        end check of a
        > failed a check no
        > pass 5000
        send a=starting,starting(not healthy yet: timed out after 5s)
        begin check of a
        > pass 5000
        end check of a
        > failed a check no
        > pass 5000
        begin check of a
        > pass 5000
        end check of a
        > failed a check no
        > pass 5000
        begin check of a
        > pass 5000
        end check of a
        > failed a check no
        write a=running
        stop a
        > exited a 0
        write a=running ended=failed
        send a=failed(not healthy within 30s: timed out after 5s)
        ",
    );
}

#[test]
fn an_unhealthy_task_is_reported_first_and_stopped_after_a_delay() {
    with_healthy_task(
        "
        > pass 1250
        begin check of a
        > failed a check status 500
        write a=running
        send a=running,healthy(health check failed (attempt 1 of 3): status 500)
        > pass 500
        begin check of a
        > failed a check status 500
        send a=running,healthy(health check failed (attempt 1 of 3): status 500)
        > pass 9500
        begin check of a
        > failed a check status 500
        write a=running
        send a=running,healthy(health check failed (attempt 2 of 3): status 500)
        > pass 10000
        begin check of a
        > failed a check status 500
        write a=running
        send a=running,unhealthy(unhealthy: status 500)
        > pass 1999
        > pass 1
        write a=running
        stop a
        > found a running
        connect m2:1
        stop a
        open network 1
        > exited a 0
        write a=running ended=failed
        > open
        register a=failed(unhealthy: status 500)
        ",
    );
}

#[test]
fn without_a_manager_an_unhealthy_task_keeps_running_and_may_recover() {
    with_healthy_task(
        "
        > pass 1250
        begin check of a
        > failed a check no
        write a=running
        send a=running,healthy(health check failed (attempt 1 of 3): no)
        > pass 500
        begin check of a
        > failed a check no
        send a=running,healthy(health check failed (attempt 1 of 3): no)
        > pass 9500
        begin check of a
        > failed a check no
        write a=running
        send a=running,healthy(health check failed (attempt 2 of 3): no)
        > closed
        > pass 10000
        connect m2:1
        begin check of a
        > failed a check no
        write a=running
        > pass 10000
        begin check of a
        > passed a check
        write a=running
        > pass 10000
        begin check of a
        > failed a check no
        write a=running
        > open
        register a=running,healthy(health check failed (attempt 1 of 3): no)
        ",
    );
}

#[test]
fn a_task_that_became_unhealthy_without_a_manager_is_reported_before_it_is_stopped() {
    with_healthy_task(
        "
        > closed
        > pass 1250
        connect m2:1
        begin check of a
        > failed a check no
        write a=running
        > pass 500
        begin check of a
        > failed a check no
        > pass 9500
        begin check of a
        > failed a check no
        write a=running
        > pass 10000
        begin check of a
        > failed a check no
        write a=running
        > pass 5000
        > open
        register a=running,unhealthy(unhealthy: no)
        > welcome
        begin check of a
        > failed a check no
        write a=running
        > pass 1999
        send heartbeat
        > heartbeat
        > pass 1
        send heartbeat
        write a=running
        stop a
        ",
    );
}

#[test]
fn a_task_that_recovers_when_the_managers_return_is_not_stopped() {
    with_healthy_task(
        "
        > closed
        > pass 1250
        connect m2:1
        begin check of a
        > failed a check no
        write a=running
        > pass 500
        begin check of a
        > failed a check no
        > pass 9500
        begin check of a
        > failed a check no
        write a=running
        > pass 10000
        begin check of a
        > failed a check no
        write a=running
        > open
        register a=running,unhealthy(unhealthy: no)
        > welcome
        begin check of a
        > passed a check
        write a=running
        send a=running,healthy
        > pass 1999
        send heartbeat
        > heartbeat
        > pass 1999
        send heartbeat
        send heartbeat
        ",
    );
}

#[test]
fn an_agent_stall_does_not_fail_a_health_check() {
    with_healthy_task(
        "
        > pass 1250
        begin check of a
        > wait 20000
        > pass 4999
        > pass 1
        end check of a
        > passed a check
        > pass 10000
        begin check of a
        > wait 20000
        > failed a check connection reset
        > pass 1000
        begin check of a
        > wait 20000
        send heartbeat
        > failed a check connection reset
        write a=running
        send a=running,healthy(health check failed (attempt 1 of 3): connection reset)
        ",
    );
}

#[test]
fn health_state_survives_an_agent_restart() {
    with_healthy_task(
        "
        > pass 1250
        begin check of a
        > failed a check status 500
        write a=running
        send a=running,healthy(health check failed (attempt 1 of 3): status 500)
        > found a running
        connect m2:1
        open network 1
        > open
        register a=running,healthy(health check failed (attempt 1 of 3): status 500)
        > pass 1250
        begin check of a
        > failed a check status 500
        write a=running
        ",
    );
}

#[test]
fn an_agent_restart_resets_the_start_timeout_of_a_starting_container() {
    while_starting(
        "
        > found a running
        connect m2:1
        begin check of a
        open network 1
        > open
        register a=starting,starting
        > passed a check
        write a=running
        ",
    );
}

#[test]
fn hooks_run_after_the_start_and_before_the_stop_signal() {
    connected(
        "
        > delta 1.1 1.2 a=running:hooks
        write a=running
        prepare a
        > prepared a with-check
        write a=running
        start a
        > started a
        begin post-start of a
        > passed a post-start
        write a=running
        begin check of a
        > passed a check
        write a=running
        send a=running,healthy
        > delta 1.2 1.3 a=shutdown:hooks
        write a=shutdown
        begin pre-stop of a
        > failed a pre-stop no such table
        write a=shutdown
        stop a
        > exited a 0
        write a=shutdown ended=shutdown
        send a=shutdown(pre-stop hook failed: no such table)
        ",
    );
}

#[test]
fn hooks_time_out_and_a_failed_post_start_hook_ends_the_task() {
    connected(
        "
        > heartbeat 60000
        > pass 1000
        send heartbeat
        > heartbeat
        > delta 1.1 1.2 a=running:hooks
        write a=running
        prepare a
        > prepared a
        write a=running
        start a
        > started a
        begin post-start of a
        > pass 3000
        send a=starting(running the post-start hook)
        end post-start of a
        > failed a post-start half done
        write a=running
        begin pre-stop of a
        > exited a 137
        write a=running ended=failed
        send a=failed(post-start hook failed: timed out after 3s)
        > passed a pre-stop
        ",
    );
}

#[test]
fn stopping_a_task_cancels_its_running_health_check() {
    with_healthy_task(
        "
        > pass 1250
        begin check of a
        > delta 1.2 1.3 a=shutdown
        write a=shutdown
        end check of a
        stop a
        > failed a check no
        > exited a 0
        write a=shutdown ended=shutdown
        send a=shutdown
        ",
    );
}
