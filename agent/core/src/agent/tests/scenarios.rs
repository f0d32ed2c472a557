//! Tests of how the agent runs tasks. See [`super::managers`] for its sessions with managers.

use super::script::{check, connected, while_preparing_two, with_task};

#[test]
fn a_task_is_prepared_started_and_reported_once() {
    with_task(
        "",
        "
        ",
    );
}

#[test]
fn a_task_is_prepared_but_not_started_until_running_is_desired() {
    connected(
        "
        > delta 1.1 1.2 a=ready
        write a=ready
        prepare a
        > wait 99
        > wait 1
        send a=preparing
        > progress a pulling 63 %
        > wait 100
        send a=preparing(pulling 63 %)
        > prepared a
        send a=ready
        > delta 1.2 1.3 a=running
        write a=running
        start a
        > started a
        send a=running
        ",
    );
}

#[test]
fn shutdown_stops_with_the_grace_period_and_keeps_the_record() {
    with_task(
        "",
        "
        > delta 1.2 1.3 a=shutdown
        write a=shutdown
        stop a
        > exited a 143
        write a=shutdown ended=shutdown
        send a=shutdown
        > delta 1.3 1.4 -a
        write a=remove ended=shutdown
        remove a
        > removed a
        forget a
        ",
    );
}

#[test]
fn an_operators_stop_timeout_replaces_the_grace_period() {
    let stop = "> delta 1.2 1.3 a=shutdown\nwrite a=shutdown";
    for steps in [
        format!("> stop-timeout a 0\n{stop}\nkill a"),
        format!("> stop-timeout a 1\n{stop}\nstop a\n> wait 1000\nsend heartbeat\nkill a"),
        format!("{stop}\nstop a\n> stop-timeout a 0\nkill a"),
        format!(
            "> stop-timeout a 11\n{stop}\nstop a\n> wait 10999\nsend heartbeat\n> heartbeat\n> wait 1\nkill a"
        ),
    ] {
        connected(&format!(
            "
            > delta 1.1 1.2 a=running
            write a=running
            prepare a
            > prepared a
            start a
            > started a
            send a=running
            {steps}"
        ));
    }
}

#[test]
fn a_container_that_ignores_the_stop_signal_is_killed() {
    with_task(
        "",
        "
        > delta 1.2 1.3 a=remove
        write a=remove
        stop a
        > wait 9999
        send heartbeat
        > heartbeat
        > wait 1
        kill a
        > exited a 137
        write a=remove ended=shutdown
        remove a
        send a=shutdown
        > removed a still there
        > wait 999
        send heartbeat
        > wait 1
        remove a
        > removed a
        forget a
        ",
    );
}

#[test]
fn a_task_that_exits_by_itself_is_not_started_again() {
    while_preparing_two(
        "
        > prepared a
        start a
        > prepared b
        > started a
        start b
        send a=running b=starting
        > started b
        send b=running
        > exited a 0
        write a=running ended=complete
        send a=complete
        > exited b 3
        write b=running ended=failed
        send b=failed
        > full 1.3 a=running b=running
        > restart
        connect m2:1
        open network 1
        > open
        register a=complete b=failed
        > welcome
        > full 1.4 a=running b=running
        ",
    );
}

#[test]
fn failures_name_their_cause() {
    while_preparing_two(
        "
        > prepared a image shop/web:9: not found
        write a=running ended=rejected
        send a=rejected(image shop/web:9: not found) b=preparing
        > prepared b
        start b
        > started b command not found
        write b=running ended=failed
        send b=failed(command not found)
        ",
    );
}

#[test]
fn the_removal_of_an_unknown_task_is_acknowledged() {
    connected(
        "
        > delta 1.1 1.2 -z
        send z=shutdown
        ",
    );
}

#[test]
fn a_registry_that_denies_access_is_reported_in_a_field() {
    connected(
        "
        > delta 1.1 1.2 a=running
        write a=running
        prepare a
        > prepared a denied-by a.io any text
        write a=running ended=rejected
        send a=rejected,denied-by-a.io(any text)
        ",
    );
}

#[test]
fn a_transient_prepare_failure_is_retried_before_the_task_is_rejected() {
    while_preparing_two(
        "
        > prepared a transient no answer
        > prepared b transient no answer
        > wait 100
        send a=preparing(retrying: no answer) b=preparing(retrying: no answer)
        > delta 1.2 1.3 b=shutdown
        write b=shutdown ended=shutdown
        send b=shutdown
        > wait 400
        prepare a
        > prepared a transient no answer
        > wait 100
        send a=preparing(retrying: no answer)
        > wait 900
        send heartbeat
        prepare a
        > prepared a not found
        write a=running ended=rejected
        send a=rejected(not found)
        ",
    );
}

#[test]
fn a_task_whose_data_is_not_on_this_node_is_rejected() {
    while_preparing_two(
        "
        > prepared a
        start a
        > prepared b
        > started a refused its source does not answer
        write a=running ended=rejected
        start b
        send a=rejected(its source does not answer) b=starting
        > started b no such command
        write b=running ended=failed
        send b=failed(no such command)
        ",
    );
}

#[test]
fn a_restarted_agent_adopts_existing_containers() {
    while_preparing_two(
        "
        > prepared a
        start a
        > started a
        send a=running b=preparing
        > found a running
        connect m2:1
        open network 1
        > open
        register a=running b=accepted
        > welcome
        > full 1.3 a=running b=running
        prepare b
        > found a exited 0
        connect m2:1
        write a=running ended=complete
        open network 1
        ",
    );
}

#[test]
fn an_agent_restart_does_not_reset_the_grace_period() {
    with_task(
        "",
        "
        > delta 1.2 1.3 a=shutdown
        write a=shutdown
        stop a
        > wait 6000
        send heartbeat
        > found a running
        connect m2:1
        open network 1
        stop a
        > wait 3999
        > wait 1
        kill a
        > found a running
        connect m2:1
        open network 1
        kill a
        ",
    );
}

#[test]
fn a_task_whose_record_was_lost_in_a_power_cut_has_not_failed() {
    connected(
        "
        > delta 1.1 1.2 a=running
        write a=running
        prepare a
        > unrecorded a
        connect m2:1
        open network 1
        > power-cut
        connect m2:1
        open network 1
        > open
        register a=shutdown(the host was rebooted)
        > welcome
        > full 1.3 a=running
        write a=running ended=shutdown
        send a=shutdown(the host was rebooted)
        ",
    );
}

#[test]
fn a_reboot_ends_running_tasks_and_starts_none() {
    connected(
        "
        > delta 1.1 1.2 a=running b=ready
        write a=running
        write b=ready
        prepare a
        prepare b
        > reboot
        connect m2:1
        write a=running ended=shutdown
        open network 1
        > open
        register a=shutdown(the host was rebooted) b=accepted
        > welcome
        > full 1.3 a=running b=ready
        prepare b
        ",
    );
}

#[test]
fn a_full_disk_triggers_the_removal_of_all_unused_images() {
    while_preparing_two(
        "
        > prepared b no space left
        write b=running ended=rejected
        send a=preparing b=rejected(no space left)
        > disk-is-full
        send heartbeat (no room)
        collect garbage, 1 used, others kept for 0 h
        > disk-is-full
        > disk-has-room
        send heartbeat
        ",
    );
}

#[test]
fn a_sleeping_service_keeps_its_image_on_a_full_disk() {
    for (kind, used) in [("", 0), (":sleepy", 1)] {
        with_task(
            kind,
            &format!(
                "
                > delta 1.2 1.3 a=shutdown{kind}
                write a=shutdown
                stop a
                > exited a 0
                write a=shutdown ended=shutdown
                send a=shutdown
                > disk-is-full
                send heartbeat (no room)
                collect garbage, {used} used, others kept for 0 h
                "
            ),
        );
    }
}

#[test]
fn a_container_without_a_record_is_kept_until_the_assignments_arrive() {
    check(
        "
        > found a running
        connect m1:1
        > open
        register a=running
        > welcome
        write node epoch=0
        open network 1
        > full 1.1 a=running
        write node epoch=1
        write a=running
        adopt a
        send a=running
        > found b running
        connect m2:1
        open network 1
        > open
        register a=accepted b=running
        > welcome
        > full 1.2
        write a=remove ended=shutdown
        remove b
        send a=shutdown
        > removed b
        forget b
        remove a
        send b=shutdown
        ",
    );
}

#[test]
fn ports_that_change_during_a_start_are_applied_after_it() {
    connected(
        "
        > delta 1.1 1.2 a=running:443
        write a=running
        prepare a
        > prepared a
        start a
        > delta 1.2 1.3 a=running:444
        write a=running
        > started a
        set ports of a
        find listeners of a
        > listening a
        send a=running
        ",
    );
}

#[test]
fn a_task_waits_for_a_host_port_that_a_stopping_task_holds() {
    connected(
        "
        > delta 1.1 1.2 a=running:443
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        find listeners of a
        > listening a
        send a=running
        > full 2.1 b=running:443
        write node epoch=2
        write a=remove
        write b=running
        stop a
        prepare b
        > prepared b
        > wait 100
        send b=ready(waiting for task 000000000000000000000002p on this node to release its port, IP address or mounts)
        > exited a 0
        write a=remove ended=shutdown
        start b
        remove a
        send a=shutdown b=starting
        > started b
        find listeners of b
        > listening b
        send b=running
        ",
    );
}

#[test]
fn a_task_waits_for_a_volume_that_a_removed_service_still_writes() {
    with_task(":volume-of-1",

        "
        > delta 1.2 1.3 a=remove:volume-of-1 b=running:volume-of-2
        write a=remove
        write b=running
        stop a
        prepare b
        > prepared b
        > wait 100
        send b=ready(waiting for task 000000000000000000000002p on this node to release its port, IP address or mounts)
        > exited a 0
        write a=remove ended=shutdown
        start b
        remove a
        send a=shutdown b=starting
        > started b
        send b=running
        ",
    );
}

#[test]
fn the_replacement_of_a_task_that_waited_for_a_volume_also_waits() {
    with_task(
        ":volume-of-1",
        "
        > delta 1.2 1.3 a=remove:volume-of-1 b=running:volume-of-2
        write a=remove
        write b=running
        stop a
        prepare b
        > prepared b
        > delta 1.3 1.4 b=shutdown:volume-of-2 c=running:volume-of-2
        write b=shutdown ended=shutdown
        write c=running
        prepare c
        send b=shutdown c=preparing
        > prepared c
        > exited a 0
        write a=remove ended=shutdown
        start c
        remove a
        send a=shutdown c=starting
        ",
    );
}

#[test]
fn a_service_that_already_ran_without_the_volume_also_waits_for_it() {
    connected(
        "
        > delta 1.1 1.2 a=running:volume-of-1 b=running:of-2
        write a=running
        write b=running
        prepare a
        prepare b
        > prepared a
        start a
        > started a
        send a=running b=preparing
        > prepared b
        start b
        > started b
        send b=running
        > delta 1.2 1.3 a=remove:volume-of-1 c=running:volume-of-2
        write a=remove
        write c=running
        stop a
        prepare c
        > prepared c
        > exited a 0
        write a=remove ended=shutdown
        start c
        remove a
        send a=shutdown c=starting
        ",
    );
}

#[test]
fn a_slots_data_has_one_writer() {
    with_task(":data",

        "
        > full 2.1 b=running:data
        write node epoch=2
        write a=remove
        write b=running
        stop a
        prepare b
        > prepared b
        > wait 100
        send b=ready(waiting for task 000000000000000000000002p on this node to release its port, IP address or mounts)
        > exited a 0
        write a=remove ended=shutdown
        start b
        remove a
        send a=shutdown b=starting
        > started b
        send b=running
        ",
    );
}

#[test]
fn mesh_updates_are_programmed_one_at_a_time_and_acknowledged() {
    connected(
        "
        > mesh 1.1
        program mesh
        > mesh 1.1 1.2
        > mesh 1.2 1.3
        > mesh-programmed
        send mesh-applied 1.1
        program mesh
        > mesh-failed
        > wait 1999
        send heartbeat
        > wait 1
        program mesh
        > mesh-programmed
        send mesh-applied 1.3
        > mesh 1.2 1.4
        send need-full
        > mesh 1.3
        send mesh-applied 1.3
        ",
    );
}

#[test]
fn concurrent_starts_are_limited() {
    connected(
        "
        > delta 1.1 1.2 a=running b=running c=running
        write a=running
        write b=running
        write c=running
        prepare a
        prepare b
        > prepared b
        prepare c
        start b
        > prepared a
        > delta 1.2 1.3 -a
        write a=remove ended=shutdown
        remove a
        send a=shutdown b=starting c=preparing
        > started b
        send b=running
        ",
    );
}

#[test]
fn a_task_waits_for_its_networks_and_networks_survive_an_agent_restart() {
    connected(
        "
        > delta 1.1 1.2 a=running:network
        write a=running
        prepare a
        > prepared a
        > wait 100
        send a=ready(waiting for the task's networks to be set up on this node)
        > networks 1.1
        write network app
        program 1 networks
        > networks-programmed
        send networks-applied 1.1
        start a
        > started a
        send a=running
        > restart
        connect m2:1
        open network 1
        > network-opened
        program 1 networks
        ",
    );
}

#[test]
fn a_network_that_the_kernel_rejects_is_retried_with_backoff() {
    connected(
        "
        > networks 1.1
        write network app
        program 1 networks
        > networks-programmed but 1
        send networks-applied 1.1
        > wait 2000
        send heartbeat
        program 1 networks
        > networks-programmed but 1
        send networks-applied 1.1
        > wait 2000
        send heartbeat
        > wait 2000
        disconnect
        program 1 networks
        > networks-programmed
        > wait 9000
        connect m2:1
        ",
    );
}

#[test]
fn the_health_port_survives_a_restart_and_reports_draining_before_a_shutdown() {
    connected(
        "
        > health-port 1.1 8099
        write node epoch=1
        program mesh
        answer balancers at 8099
        > mesh-programmed
        send mesh-applied 1.1
        > depart shutdown
        send heartbeat, shutdown
        answer balancers at 8099, which goes
        > restart
        connect m2:1
        open network 1
        answer balancers at 8099
        ",
    );
}

#[test]
fn a_task_waits_for_its_secrets_and_gets_new_ones_while_it_runs() {
    connected(
        "
        > delta 1.1 1.2 a=running:secret
        write a=running
        prepare a
        > prepared a
        > wait 100
        send a=ready(waiting for a manager to send secret key)
        > files 1.1 one
        send files-received 1.1
        start a
        > started a
        send a=running
        > files 1.1 1.2 two
        send files-received 1.2
        renew 1 files of a
        > files 1.2 1.3 -
        send files-received 1.3
        ",
    );
}

#[test]
fn secrets_that_change_during_a_start_are_updated_after_it() {
    connected(
        "
        > files 1.1 one
        send files-received 1.1
        > delta 1.1 1.2 a=running:secret
        write a=running
        prepare a
        > prepared a
        start a
        > files 1.1 1.2 two
        send files-received 1.2
        > started a
        renew 1 files of a
        send a=running
        ",
    );
}
