//! Tests of restarts and load balancing while no manager responds.

use super::script::connected;

/// Runs `scenario` with a running task `a`, the only backend on its network. No heartbeat is due for a minute.
fn with_running_task(kind: &str, scenario: &str) {
    connected(&format!(
        "
        > heartbeat 60000
        > pass 1000
        send heartbeat
        > heartbeat
        > networks 1.1
        write network app
        program 1 networks
        > networks-programmed
        send networks-applied 1.1
        > delta 1.1 1.2 a=running:{kind}
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        send a=running
        {scenario}"
    ));
}

#[test]
fn a_manager_that_responds_gets_the_exit() {
    with_running_task(
        "service",
        "
        > exited a 3
        send heartbeat
        > heartbeat
        write a=running ended=failed
        discard files of a
        send a=failed
        > closed
        > wait 10000
        connect m2:1
        ",
    );
}

#[test]
fn a_container_restarts_if_the_open_session_turns_out_to_be_dead() {
    with_running_task(
        "service",
        "
        > exited a 3
        send heartbeat
        > pass 6000
        send a=starting
        > closed
        > pass 100
        connect m2:1
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        write a=running
        > open
        register a=running
        > welcome
        > full 1.3 a=shutdown:service b=running:data
        write a=shutdown
        write b=running
        prepare b
        > networks 1.2
        write network app
        program 1 networks
        > networks-programmed
        send networks-applied 1.2
        write a=shutdown
        stop a
        > prepared b
        > exited a 143
        write a=shutdown ended=shutdown
        discard files of a
        start b
        send a=shutdown b=starting
        ",
    );
}

#[test]
fn a_manager_that_returns_during_the_delay_replaces_the_task() {
    with_running_task(
        "service",
        "
        > closed
        > exited a 3
        > pass 4999
        connect m2:1
        > open
        register a=starting
        > welcome
        write a=running ended=failed
        discard files of a
        send a=failed
        > pass 500
        ",
    );
}

#[test]
fn restarts_back_off_and_stop_after_the_last_attempt() {
    with_running_task(
        "service",
        "
        > closed
        > exited a 3
        > pass 5000
        connect m2:1
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        write a=running
        > exited a 3
        > pass 9999
        > pass 1
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        write a=running
        > exited a 3
        write a=running ended=failed
        discard files of a
        ",
    );
}

#[test]
fn a_task_ends_at_once_without_a_lease_a_restart_condition_or_attempts() {
    for (kind, discard) in [("fenced-service", ""), ("data", ""), ("exhausted-service", "discard files of a")]
    {
        with_running_task(
            kind,
            &format!(
                "
                > closed
                > exited a 3
                write a=running ended=failed
                {discard}
                > pass 10000
                connect m2:1
                "
            ),
        );
    }
}

#[test]
fn on_failure_restarts_a_failed_task_but_not_a_completed_task() {
    with_running_task(
        "job-service",
        "
        > closed
        > exited a 3
        > pass 5000
        connect m2:1
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        write a=running
        > exited a 0
        write a=running ended=complete
        discard files of a
        > pass 60000
        ",
    );
}

#[test]
fn a_stateless_service_that_exited_while_the_agent_was_down_restarts_unless_a_manager_responds() {
    let found = |scenario| {
        with_running_task(
            "stateless-service",
            &format!("> found a exited 3\nconnect m2:1\nopen network 1\n{scenario}"),
        );
    };
    found(
        "
        > network-opened
        program 1 networks
        > networks-programmed
        > pass 9999
        > pass 1
        write a=running
        prepare a
        > prepared a
        start a
        ",
    );
    found(
        "
        > open
        register a=starting
        > welcome
        write a=running ended=failed
        discard files of a
        send a=failed
        ",
    );
}

#[test]
fn a_job_or_a_task_with_data_that_exited_while_the_agent_was_down_ends() {
    for kind in ["job-service", "service"] {
        with_running_task(
            kind,
            "
            > found a exited 3
            connect m2:1
            write a=running ended=failed
            discard files of a
            open network 1
            ",
        );
    }
}

#[test]
fn a_held_exit_ends_the_task_when_the_host_shuts_down() {
    with_running_task(
        "service",
        "
        > closed
        > exited a 3
        > depart shutdown
        write a=running ended=failed
        discard files of a
        ",
    );
}

/// Runs `scenario` without a session. Nodes 1 and 2 each have a backend of a published port and of a network.
fn with_port_backends(scenario: &str) {
    with_running_task(
        "service",
        &format!(
            "
            > mesh-to 1.1 10.192.4.11 10.192.8.11
            program mesh [10.192.4.11:80, 10.192.8.11:80]
            > mesh-programmed
            send mesh-applied 1.1
            > networks 1.2 1 2
            write network app
            program 1 networks 10.128.4.1 10.128.4.2
            > networks-programmed
            send networks-applied 1.2
            > closed
            ask hosts [2]
            > pass 500
            connect m2:1
            poll {{2}}
            {scenario}"
        ),
    );
}

#[test]
fn a_local_backend_is_skipped_until_it_is_healthy_again() {
    with_port_backends(
        "
        > exited a 3
        program mesh [10.192.8.11:80]
        program 1 networks 10.128.4.2
        > mesh-programmed
        > networks-programmed
        > pass 5000
        write a=running
        prepare a
        > prepared a with-check
        write a=running
        start a
        > started a
        write a=running
        begin check of a
        > passed a check
        write a=running
        program mesh [10.192.4.11:80, 10.192.8.11:80]
        program 1 networks 10.128.4.1 10.128.4.2
        ",
    );
}

#[test]
fn a_remote_backend_is_skipped_while_its_own_node_reports_it_and_no_manager_responds() {
    with_port_backends(
        "
        > reports 2 10.192.4.11 10.128.4.1
        > pass 500
        poll {2}
        > reports 2 10.192.8.11 10.128.4.2
        program mesh [10.192.4.11:80]
        program 1 networks 10.128.4.1
        > mesh-programmed
        > networks-programmed
        > open
        register a=running
        > welcome
        > pass 500
        program mesh [10.192.4.11:80, 10.192.8.11:80]
        program 1 networks 10.128.4.1 10.128.4.2
        ",
    );
}

#[test]
fn the_last_backend_is_kept_if_its_host_is_only_unresponsive() {
    with_port_backends(
        "
        > silent 2
        > pass 50
        ask hosts [2]
        > silent 2
        program mesh [10.192.4.11:80]
        program 1 networks 10.128.4.1
        > mesh-programmed
        > networks-programmed
        > exited a 3
        program mesh [10.192.8.11:80]
        program 1 networks 10.128.4.2
        ",
    );
}

#[test]
fn an_agent_that_starts_without_a_manager_checks_the_backends_of_its_stored_networks() {
    with_port_backends(
        "
        > restart
        connect m2:1
        open network 1
        > network-opened
        program 1 networks 10.128.4.1 10.128.4.2
        > networks-programmed
        > pass 500
        poll {2}
        > pass 4500
        ask hosts [2]
        ",
    );
}

#[test]
fn a_new_task_with_the_address_of_an_ended_task_is_a_backend() {
    with_running_task(
        "fenced-service",
        "
        > mesh-to 1.1 10.192.4.11
        program mesh [10.192.4.11:80]
        > mesh-programmed
        send mesh-applied 1.1
        > exited a 3
        write a=running ended=failed
        program mesh
        send a=failed
        > mesh-programmed
        send mesh-applied 1.1
        > delta 1.2 1.3 b=running:service
        write b=running
        prepare b
        program mesh [10.192.4.11:80]
        ",
    );
}

/// Runs `scenario` without a session or a published port. Nodes 1 and 2 each have a backend of a route.
fn with_route_backends(scenario: &str) {
    with_running_task(
        "service",
        &format!(
            "
            > mesh-to 1.1
            program mesh
            > mesh-programmed
            send mesh-applied 1.1
            > routes-to 1.1 10.192.4.11 10.192.8.11
            serve [10.192.4.11:80, 10.192.8.11:80]
            > closed
            ask hosts [2]
            > pass 500
            connect m2:1
            poll {{2}}
            {scenario}"
        ),
    );
}

#[test]
fn a_route_skips_an_unreachable_host_until_it_responds() {
    with_route_backends(
        "
        > silent 2
        > pass 50
        ask hosts [2]
        > silent 2
        program mesh
        program 1 networks
        serve [10.192.4.11:80]
        > pass 50
        ask hosts [2]
        > silent
        serve [10.192.4.11:80, 10.192.8.11:80]
        ",
    );
}

#[test]
fn a_route_skips_exited_containers_but_keeps_its_last_remote_backend() {
    with_route_backends(
        "
        > reports 2 10.192.8.11
        serve [10.192.4.11:80]
        > exited a 3
        serve [10.192.8.11:80]
        ",
    );
}
