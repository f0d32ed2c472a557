//! Tables for the decisions of `cluster maintain`.

use swarm_proto::v1::service_summary::{Slot, State as SlotState};
use swarm_proto::v1::{self, ManagerStatus, NodeAvailability};

use super::plan::{Baseline, Snapshot, spec_with};
use crate::cli::RebootPolicy;
use crate::cli::flags::Mode;

/// Builds a cluster from nodes such as `a:leader` or `b:manager:down`, and tasks such as `db@a:data` or `web@`.
fn cluster(nodes: &str, tasks: &str) -> Snapshot {
    let mut snapshot = Snapshot { nodes: nodes.split(' ').map(node).collect(), ..Snapshot::default() };
    for text in tasks.split_whitespace() {
        let words: Vec<&str> = text.split(['@', ':']).collect();
        let (name, node_id, has) = (words[0].to_owned(), words[1].to_owned(), |word| words.contains(&word));
        let mode = if has("global") { Mode::Global } else { Mode::Replicated };
        let data = has("data").then(|| v1::DataOwner { slot: 1, node_id: node_id.clone(), epoch: 1 });
        let constraints = has("pinned").then(|| "node.labels.none==1".to_owned()).into_iter().collect();
        let task = Some(v1::TaskSpec {
            placement: Some(v1::Placement { constraints, ..Default::default() }),
            ..Default::default()
        });
        let on_node_loss = if has("fence") { v1::OnNodeLoss::Fence } else { v1::OnNodeLoss::Wait } as i32;
        let spec =
            v1::ServiceSpec { task, name: name.clone(), mode: Some(mode.to_proto()), ..Default::default() };
        let data = data.into_iter().collect();
        snapshot.services.push(v1::Service {
            on_node_loss,
            id: name.clone(),
            spec: Some(spec),
            data,
            ..Default::default()
        });
        let desired = if has("stopping") { v1::DesiredState::Shutdown } else { v1::DesiredState::Running };
        let state = if node_id.is_empty() { v1::TaskState::Pending } else { v1::TaskState::Running };
        snapshot.tasks.push(v1::Task {
            service_id: name.clone(),
            service_name: name,
            slot: 1,
            node_id,
            desired: desired as i32,
            status: Some(v1::TaskStatus { state: state as i32, ..Default::default() }),
            ..Default::default()
        });
    }
    snapshot
}

fn node(text: &str) -> v1::Node {
    let mut words = text.split(':');
    let id = words.next().unwrap().to_owned();
    let mut node = v1::Node { id, state: v1::NodeState::Ready as i32, ..Default::default() };
    node.spec.get_or_insert_default().set_availability(NodeAvailability::Active);
    for word in words {
        match word {
            "leader" => (node.leader, node.manager_status) = (true, ManagerStatus::Leader as i32),
            "manager" => node.set_manager_status(ManagerStatus::Reachable),
            "unreachable" => node.set_manager_status(ManagerStatus::Unreachable),
            "joining" => node.set_manager_status(ManagerStatus::Joining),
            "down" => node.set_state(v1::NodeState::Down),
            "paused" => node.spec.get_or_insert_default().set_availability(NodeAvailability::Pause),
            "drained" => node.spec.get_or_insert_default().set_availability(NodeAvailability::Drain),
            "active" => node.spec.get_or_insert_default().set_availability(NodeAvailability::Active),
            "interrupted" => node.spec = Some(spec_with(&node, true)),
            _ => panic!("invalid word {word}"),
        }
    }
    node
}

#[test]
fn the_leader_is_last_and_another_missing_manager_blocks_a_node() {
    for (nodes, order, risk) in [
        ("a:leader b:manager c d:manager", "c b d a", None),
        ("a:leader:interrupted b c:manager:interrupted d:down", "d c b a", None),
        ("a:leader b:manager c:unreachable d", "c d b a", None),
        (
            "a:leader b:manager c:manager d:unreachable e:unreachable",
            "d e b c a",
            Some("manager e is unreachable"),
        ),
        ("a:leader b:unreachable c:joining", "b c a", Some("manager c is still joining")),
    ] {
        let snapshot = cluster(nodes, "");
        let mut ids: Vec<&str> = snapshot.nodes.iter().map(|node| node.id.as_str()).collect();
        ids.sort_by_key(|id| snapshot.rank(id));
        assert_eq!(
            (ids.join(" ").as_str(), snapshot.quorum_risk(ids[0]).as_deref()),
            (order, risk),
            "{nodes}"
        );
    }
    assert!(cluster("a:leader b:manager c:unreachable d", "").quorum_risk("d").is_some());
}

#[test]
fn a_node_is_drained_only_if_that_stops_no_task_with_data() {
    const DRAIN: &str = "a (worker): drain, patch, reboot, restore availability";
    const KEEP: &str = "a (worker): patch, reboot";
    let table: &[(&str, &str, &[&str])] = &[
        ("a b", "web@a db@b:data", &[DRAIN]),
        ("a b", "db@a:data:stopping agent@a:global", &[DRAIN]),
        ("a:paused b", "", &[DRAIN]),
        ("a:interrupted b", "", &[DRAIN]),
        ("a b", "web@a db@a:data kv@a:data:global", &[KEEP, "stop during the reboot: db.1, kv"]),
        ("a:drained b", "db@a:data", &[KEEP, "stays drained"]),
        ("a b:paused c:down", "web@a", &[KEEP, "all tasks stop during the reboot"]),
        ("a:leader b", "", &["a (leader): drain", "the only manager"]),
        ("a:manager b:leader", "", &["a (manager): drain", "needs both managers"]),
        (
            "a b",
            "web@a:pinned agent@a:pinned:global",
            &[DRAIN, "fit no other node stop during the reboot: web.1"],
        ),
        ("a:leader b", "nfs@b:fence own@a:fence", &["a (leader)", "paused after 15 s: nfs.1"]),
        ("a b:leader c:manager", "", &[DRAIN]),
        ("a:leader b:manager c:manager", "", &["a (leader): drain"]),
    ];
    for (nodes, tasks, expected) in table {
        let snapshot = cluster(nodes, tasks);
        let lines = snapshot.describe(&snapshot.nodes[0], true, Some(RebootPolicy::Always));
        let has_all = lines.iter().zip(*expected).all(|(line, part)| line.contains(part));
        assert!(has_all && lines.len() == expected.len(), "{nodes}; {tasks}: {lines:?}");
    }
    let snapshot = cluster("a:leader", "db@a:data");
    let lines = snapshot.describe(&snapshot.nodes[0], true, None);
    assert_eq!(lines, ["a (leader): patch", "  tasks with data keep running: db.1"]);
}

#[test]
fn tasks_that_only_a_paused_node_can_run_are_stranded() {
    let tasks = "web@a db@a:data agent@a:global one@a:pinned other@b:data";
    for (nodes, stranded) in [
        ("a b", ""),
        ("a:paused b", "agent.1 db.1 one.1"),
        ("a:paused:interrupted b", "agent.1 db.1 one.1"),
        ("a:paused b:down", "agent.1 db.1 one.1 web.1"),
    ] {
        let snapshot = cluster(nodes, tasks);
        assert_eq!(snapshot.stranded_tasks(&snapshot.nodes[0]).join(" "), stranded, "{nodes}");
    }
}

#[test]
fn the_earlier_availability_survives_an_interrupted_run() {
    for (text, restored) in [
        ("a:interrupted", NodeAvailability::Active),
        ("a:interrupted:interrupted", NodeAvailability::Active),
        ("a:interrupted:paused", NodeAvailability::Pause),
        ("a:paused:interrupted:interrupted", NodeAvailability::Pause),
        ("a:paused:interrupted:active", NodeAvailability::Active),
        ("a:drained", NodeAvailability::Drain),
    ] {
        let spec = spec_with(&node(text), false);
        assert_eq!((spec.availability(), spec.labels.len()), (restored, 0), "{text}");
    }
    assert_eq!(node("a:interrupted").spec.unwrap().availability(), NodeAvailability::Drain);
}

#[test]
fn a_drain_does_not_wait_for_tasks_that_no_other_node_accepts() {
    let snapshot = cluster("a b", "web@a web@b pinned@a pinned@ old@a:stopping old@ other@b");
    let (moving, immovable) = snapshot.remaining_tasks("a");
    assert_eq!((moving.join(" ").as_str(), immovable.join(" ").as_str()), ("web.1 old.1", "pinned.1"));
}

/// Builds a cluster with one service from text such as `1/2` or `2/2 problem`.
fn with_service(text: &str) -> Snapshot {
    let number = |index: usize| text[index..=index].parse().unwrap();
    let mode = if text.contains("job") { Mode::ReplicatedJob } else { Mode::Replicated };
    let spec = Some(v1::ServiceSpec { mode: Some(mode.to_proto()), ..Default::default() });
    let slots = text.matches("done").map(|_| Slot { number: 1, state: SlotState::Done as i32 }).collect();
    let summary = v1::ServiceSummary { running: number(0), desired: number(2), slots, ..Default::default() };
    let problems = text.matches("problem").map(|_| v1::Problem {
        subject: Some(v1::Subject::default()),
        is_warning: text.contains("warning"),
        ..Default::default()
    });
    let overview =
        v1::ClusterOverview { services: vec![summary], problems: problems.collect(), ..Default::default() };
    Snapshot { services: vec![v1::Service { spec, ..Default::default() }], overview, ..Snapshot::default() }
}

#[test]
fn services_must_be_as_healthy_as_before() {
    for (before, after, is_healthy) in [
        ("2/2", "2/2", true),
        ("2/2", "1/2", false),
        ("2/2", "2/3", false),
        ("2/2", "1/1", true),
        ("2/2", "2/2 problem", false),
        ("2/2", "2/2 problem warning", true),
        ("2/2 problem", "2/2 problem", true),
        ("2/2 problem", "1/2 problem", false),
        ("1/2", "1/2 problem", true),
        ("1/2", "0/2", false),
        ("1/1", "0/1 done", true),
        ("1/1 job", "0/1 job problem", true),
    ] {
        let unhealthy = with_service(after).unhealthy_services(&with_service(before).baseline());
        assert_eq!(unhealthy.is_empty(), is_healthy, "{before} -> {after}: {unhealthy:?}");
    }
    assert_eq!(with_service("1/2").degraded_services(&Baseline::default()), [" (1 of 2 running)"]);
}
