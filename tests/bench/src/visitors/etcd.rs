//! Runs the events of a site whose database is three etcd services, on three of the four nodes.

use std::collections::BTreeSet;

use swarm_tests::e2e::{Cluster, TaskRow};

use super::Event;
use super::files::{MEMBERS, Release, etcd_compose_file, image_name};
use super::hosts::{self, NODES, activate_only, drain};
use super::observe::observe;
use super::row::{Outcome, Row, Subject};

const STACK: &str = "kv";
const DRAINED_NODE: &str = "node-2";

pub fn run(cluster: &Cluster, events: &[Event], rate: u32) -> Vec<Row> {
    let file = etcd_compose_file(STACK, Release::First);
    for (node, member) in (1..).zip(MEMBERS) {
        activate_only(cluster, node..=node);
        // A member is not healthy until a second one runs.
        hosts::up(cluster, STACK, &file, &format!("--detach {member}")).assert_code(0);
        cluster.wait_task(&format!("{STACK}_{member}"), |it| it.node == format!("node-{node}"));
    }
    activate_only(cluster, 1..=1);
    hosts::up(cluster, STACK, &file, "--monitor").assert_code(0);
    activate_only(cluster, 1..=NODES);
    assert!(are_apart(&members(cluster)), "the etcd members start on the same node");
    let rows = events.iter().map(|event| measure(cluster, *event, rate)).collect();
    cluster.ctl_ok(&["stack", "rm", STACK]);
    rows
}

fn measure(cluster: &Cluster, event: Event, rate: u32) -> Row {
    event.announce();
    let (site, is_drain) = (hosts::site(cluster, STACK.to_owned()), event == Event::EtcdDrain);
    site.wait_serving(Release::First);
    let (command, observations) = observe(Some(cluster), &[site], rate, || {
        if is_drain {
            drain(cluster, DRAINED_NODE, "--move-data")
        } else {
            hosts::up(cluster, STACK, &etcd_compose_file(STACK, Release::Second), "--monitor")
        }
    });
    let (members, image) = (members(cluster), image_name("etcd", Release::Second));
    let is_expected =
        |it: &TaskRow| if is_drain { it.node != DRAINED_NODE } else { it.image.starts_with(&image) };
    let outcome = Outcome {
        is_rejected: false,
        command: &command,
        expected: Release::First,
        has_expected_tasks: members.len() == MEMBERS.len() && members.iter().all(is_expected),
        stored: &cluster.ctl_ok(&format!("exec {STACK}_app python3 /app/kv.py")),
    };
    let mut row = Row::new(event, Subject::Etcd, &observations[0], &outcome);
    // The exit code promises no placement, so this outcome is not a false report.
    if !are_apart(&members) {
        row.wrong_outcome.get_or_insert_with(|| "two members share a node".to_owned());
    }
    row
}

fn members(cluster: &Cluster) -> Vec<TaskRow> {
    MEMBERS.iter().flat_map(|member| cluster.running(&format!("{STACK}_{member}"))).collect()
}

fn are_apart(members: &[TaskRow]) -> bool {
    members.iter().map(|it| &it.node).collect::<BTreeSet<_>>().len() == members.len()
}
