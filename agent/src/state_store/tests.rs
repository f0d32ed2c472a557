//! Tests of the agent's state store.

use swarm_agent_core::fake::test_assignment;
use swarm_model::DesiredState;

use super::*;

fn network() -> NetworkTable {
    let subnet = swarm_model::Network::default_subnet(1);
    let endpoint = swarm_model::Endpoint {
        node: 1,
        outdated_nodes: [2].into(),
        service: swarm_model::ServiceId::from_u128(1),
        name: "web.1".into(),
        hostname: String::new(),
    };
    NetworkTable {
        name: "app".to_owned(),
        number: 1,
        subnet,
        gateway: subnet.network(),
        ipv6_subnet: None,
        mtu: None,
        internal: false,
        encrypted: false,
        endpoints: [(subnet.broadcast(), endpoint)].into(),
        services: [].into(),
    }
}

fn record(task: u128) -> TaskRecord {
    let assignment = test_assignment(TaskId::from_u128(task), DesiredState::Running);
    TaskRecord::new(assignment.into())
}

fn open(directory: &Path, boot: &str) -> StateStore {
    StateStore::open_in_boot(directory, boot.to_owned(), Timestamp::from_micros(1_000)).unwrap()
}

#[test]
fn a_clock_change_during_an_agent_restart_does_not_affect_grace_periods() {
    let directory = tempfile::tempdir().unwrap();
    let stopping = |micros| TaskRecord { stopping_since: Some(Timestamp::from_micros(micros)), ..record(1) };
    open(directory.path(), "boot").write(vec![RecordChange::Task(stopping(1_005))]).unwrap();
    let booted_at = Timestamp::from_micros(9_000);
    let after = StateStore::open_in_boot(directory.path(), "boot".to_owned(), booted_at).unwrap();
    assert_eq!(after.load().unwrap().tasks, [stopping(9_005)]);
}

#[test]
fn written_state_is_loaded_again() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), "boot 1");
    let node = NodeRecord { epoch: 7, managers: vec!["m:1".to_owned()], ..NodeRecord::default() };
    let changes = vec![
        RecordChange::Node(node.clone()),
        RecordChange::Task(record(1)),
        RecordChange::Task(record(2)),
        RecordChange::DeleteTask(TaskId::from_u128(1)),
        RecordChange::DeleteTask(TaskId::from_u128(9)),
        RecordChange::Network(NetworkId::from_u128(1), Some(network().into())),
        RecordChange::Network(NetworkId::from_u128(2), Some(network().into())),
        RecordChange::Network(NetworkId::from_u128(2), None),
    ];
    store.write(changes).unwrap();
    let stored = open(directory.path(), "boot 1").load().unwrap();
    assert_eq!((stored.node, stored.tasks), (node, vec![record(2)]));
    assert!(stored.pre_reboot_tasks.is_empty());
    assert_eq!(stored.networks, [(NetworkId::from_u128(1), network().into())].into());
    let after = open(directory.path(), "boot 2").load().unwrap();
    assert_eq!(after.pre_reboot_tasks, BTreeSet::from([TaskId::from_u128(2)]));
}

#[test]
fn a_corrupt_record_is_quarantined_and_a_partial_write_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), "boot");
    store.write(vec![RecordChange::Task(record(1)), RecordChange::Task(record(2))]).unwrap();
    fs::write(store.task_path(TaskId::from_u128(1)), "{").unwrap();
    fs::write(store.task_path(TaskId::from_u128(3)).with_extension("new"), "{").unwrap();
    assert_eq!(store.load().unwrap().tasks, [record(2)]);
    assert_eq!(store.load().unwrap().tasks, [record(2)], "the second time the same");
    assert!(!store.task_path(TaskId::from_u128(3)).with_extension("new").exists());
}

#[test]
fn an_empty_node_record_after_a_power_loss_loads_as_the_default() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), "boot");
    store.write(vec![RecordChange::Task(record(1))]).unwrap();
    fs::write(directory.path().join("node.json"), "").unwrap();
    let stored = store.load().unwrap();
    assert_eq!((stored.node, stored.tasks), (NodeRecord::default(), vec![record(1)]));
}

#[test]
fn snapshot_times_increase_even_if_the_clock_is_set_back() {
    let directory = tempfile::tempdir().unwrap();
    let next = |now| {
        let now = Timestamp::from_micros(now);
        open(directory.path(), "boot").next_snapshot_time(now).unwrap().as_micros()
    };
    assert_eq!(
        [next(5_000), next(9_000), next(1_000), next(1_500), next(9_500)],
        [5_000, 9_000, 9_001, 9_002, 9_500]
    );
}
