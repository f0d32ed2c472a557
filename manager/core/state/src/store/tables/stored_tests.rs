//! Checks that log entries and checkpoint objects of earlier releases decode without losing data.

use swarm_stored::{Encoding, check_samples};

use super::*;
use crate::store::Payload;

fn check_rows<R: Row>(_: &Table<R>, table: &str) {
    check_samples::<R>(&format!("manager-{table}"), Encoding::MessagePack);
}

#[test]
fn old_log_entries_decode_without_loss() {
    check_samples::<Payload>("manager-log-entry", Encoding::MessagePack);
}

#[test]
fn old_rows_of_every_table_decode_without_loss() {
    // The patterns are exhaustive, so a new table does not compile until it is checked here.
    let Tables {
        clock,
        cluster,
        format,
        nodes,
        removed_nodes,
        operators: Operators { accounts, removed },
        audit: Audit { changes, tasks: task_events, nodes: node_events, scope: _ },
        services,
        removed_services,
        tasks,
        images,
        files,
        volumes,
        networks,
        last_network_number,
        stacks,
        certificates,
        holds,
        restores,
    } = Tables::default();
    check_rows(&holds, "holds");
    check_rows(&restores, "restores");
    check_rows(&clock, "clock");
    check_rows(&cluster, "cluster");
    check_rows(&format, "format");
    check_rows(&nodes, "nodes");
    check_rows(&removed_nodes.0, "removed-nodes");
    check_rows(&accounts, "operators");
    check_rows(&removed, "removed-operators");
    [changes, task_events, node_events].iter().for_each(|ring| check_rows(ring, "events"));
    check_rows(&services, "services");
    check_rows(&removed_services.removal_indexes, "removed-services");
    check_rows(&tasks, "tasks");
    check_rows(&images, "images");
    check_rows(&files, "files");
    check_rows(&volumes, "volumes");
    check_rows(&networks, "networks");
    check_rows(&last_network_number, "last-network");
    check_rows(&stacks, "stacks");
    check_rows(&certificates, "certificates");
}
