//! Tests of the agent with managers that connect, disconnect, become unresponsive or lose leadership.

use super::script::{check, connected, while_preparing_two, with_task};

#[test]
fn a_version_gap_requests_the_full_table_once() {
    connected(
        "
        > delta 1.2 1.3 a=running
        send need-full
        > delta 1.3 1.4 a=running
        > full 1.4 a=running
        write a=running
        prepare a
        ",
    );
}

#[test]
fn the_agent_disconnects_from_a_deposed_leader() {
    connected(
        "
        > full 2.1
        write node epoch=2
        > full 1.9 a=running
        disconnect
        > wait 100
        connect m2:1
        ",
    );
}

#[test]
fn tasks_missing_from_a_full_list_are_removed() {
    connected(
        "
        > delta 1.1 1.2 a=running b=ready
        write a=running
        write b=ready
        prepare a
        prepare b
        > prepared a
        start a
        > started a
        send a=running b=preparing
        > full 1.3
        write a=remove
        write b=remove ended=shutdown
        stop a
        cancel b
        send b=shutdown
        > prepared b
        remove b
        > exited a 143
        write a=remove ended=shutdown
        send a=shutdown
        > removed b
        forget b
        remove a
        > removed a
        forget a
        ",
    );
}

#[test]
fn another_clusters_manager_changes_nothing() {
    with_task(
        "",
        "
        > closed
        > wait 100
        connect m2:1
        > open
        register a=running
        > welcome-of-another-cluster
        disconnect
        > wait 2000
        connect m1:1
        > open
        register a=running
        > full 1.2
        disconnect
        ",
    );
}

#[test]
fn tasks_keep_running_without_a_manager() {
    while_preparing_two(
        "
        > closed
        > prepared a
        start a
        > started a
        > prepared b
        start b
        > started b
        > exited b 1
        write b=running ended=failed
        > wait 2000
        connect m2:1
        > not-leader m1:1
        connect m1:1
        > open
        register a=running b=failed
        > welcome
        > full 1.2 a=running b=running
        ",
    );
}

#[test]
fn a_node_finds_managers_that_were_added_while_it_was_connected() {
    connected(
        "
        > managers m3:1 m4:1
        write node epoch=1
        > managers m3:1
        write node epoch=1
        > managers m3:1
        > restart
        connect m3:1
        open network 1
        ",
    );
}

#[test]
fn the_agent_disconnects_from_an_unresponsive_manager() {
    connected(
        "
        > wait 1000
        send heartbeat
        > heartbeat
        > wait 1000
        send heartbeat
        > mesh 1.1
        program mesh
        > wait 1000
        send heartbeat
        > wait 1000
        send heartbeat
        > wait 1000
        disconnect
        > wait 100
        connect m2:1
        ",
    );
}

#[test]
fn each_heartbeat_response_can_change_the_heartbeat_interval() {
    connected(
        "
        > wait 1000
        send heartbeat
        > heartbeat 3000
        > wait 1000
        send heartbeat
        > heartbeat 200
        > wait 2999
        > wait 1
        send heartbeat
        > heartbeat
        > wait 200
        send heartbeat
        ",
    );
}

#[test]
fn a_follower_can_add_manager_addresses_but_not_remove_any() {
    check(
        "
        > wait 0
        connect m1:1
        > open
        register
        > managers m3:1 m1:1
        write node epoch=0
        > restart
        connect m3:1
        > open
        register
        ",
    );
}

#[test]
fn a_node_with_only_outdated_manager_addresses_accepts_a_new_one() {
    check(
        "
        > wait 0
        connect m1:1
        > closed
        > wait 0
        > named m9:1
        write node epoch=0
        connect m9:1
        ",
    );
}

#[test]
fn without_a_manager_a_node_excludes_unresponsive_hosts() {
    connected(
        "
        > mesh-to 1.1 10.192.4.11 10.192.8.11 10.192.12.11
        program mesh [10.192.4.11:80, 10.192.8.11:80, 10.192.12.11:80]
        > mesh-programmed
        send mesh-applied 1.1
        > closed
        ask hosts [2, 3]
        > silent 2 3
        > wait 50
        connect m2:1
        ask hosts [2, 3]
        > silent 2
        program mesh [10.192.4.11:80, 10.192.12.11:80]
        > mesh-programmed
        > open
        register
        > welcome
        > wait 50
        ask hosts [2, 3]
        > silent
        program mesh [10.192.4.11:80, 10.192.8.11:80, 10.192.12.11:80]
        > mesh-programmed
        send mesh-applied 1.1
        > wait 50
        ",
    );
}

#[test]
fn a_returning_node_stops_a_replaced_task_after_its_published_port_has_dropped_it() {
    let returns = "
        > found a running
        connect m2:1
        open network 1
        > open
        register a=running
        > welcome
        > full 2.1 a=shutdown:ingress
        write node epoch=2
        write a=shutdown";
    let programs = "
        > mesh 2.1
        > network-opened
        program mesh
        > mesh-programmed
        send mesh-applied 2.1";
    for steps in [programs, "> wait 2999\nsend heartbeat\n> wait 1"] {
        with_task(":ingress", &format!("{returns}\n{steps}\nwrite a=shutdown\nstop a"));
    }
}

#[test]
fn a_returning_node_stops_a_replaced_task_after_its_networks_have_dropped_it() {
    connected(
        "
        > networks 1.1 1
        write network app
        program 1 networks 10.128.4.1
        > networks-programmed
        send networks-applied 1.1
        > delta 1.1 1.2 a=running:network
        write a=running
        prepare a
        > prepared a
        start a
        > started a
        send a=running
        > closed
        > wait 50
        connect m2:1
        > open
        register a=running
        > welcome
        > full 1.3 a=shutdown:network
        write a=shutdown
        > networks 1.2 2
        write network app
        program 1 networks 10.128.4.2
        > networks-programmed
        send networks-applied 1.2
        write a=shutdown
        stop a
        ",
    );
}
