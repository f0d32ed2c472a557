//! Applies random valid and invalid log entries, and checks determinism, checkpoint round trips and that none panics.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use swarm_fixtures::{cluster, engine, ingress_port, node, service, spec};
use swarm_model::{
    Cluster, DesiredState, FileContent, FileId, FileKey, FileKind, FileObject, FileTarget, FileUse, Network,
    NetworkId, NetworkSpec, NodeId, NodeRole, Outcome, ServiceId, TaskId, TaskState, Timestamp,
};

use super::*;
use crate::store::addresses;

/// Returns an unplaced task for the first slot and revision of a service.
fn new_task(id: TaskId, service: ServiceId) -> NewTask {
    NewTask {
        id,
        service,
        slot: 1,
        revision: 1,
        desired: DesiredState::Running,
        place: None,
        not_before: None,
        restarts: 0,
        inherited_ports: [].into(),
        expected_ports: [].into(),
    }
}

/// Generates random actions over so few IDs that they often refer to the same objects and conflict.
struct ActionGenerator(ChaCha12Rng);

impl ActionGenerator {
    fn below(&mut self, end: u16) -> u16 {
        self.0.random_range(0..end)
    }

    fn task(&mut self) -> TaskId {
        TaskId::from_u128(u128::from(self.below(24)))
    }

    fn service(&mut self) -> ServiceId {
        ServiceId::from_u128(u128::from(self.below(5)))
    }

    fn node(&mut self) -> NodeId {
        NodeId::from_u128(u128::from(1 + self.below(4)))
    }

    fn location(&mut self) -> (NodeId, Ipv4Addr) {
        let node = self.node();
        let index = 1 + self.below(4);
        let offset = Cluster::FIRST_TASK_OFFSET + self.below(6);
        (node, addresses::address_in_block("10.192.0.0/10".parse().unwrap(), index, offset))
    }

    fn desired(&mut self) -> DesiredState {
        [DesiredState::Ready, DesiredState::Running, DesiredState::Shutdown, DesiredState::Remove]
            [usize::from(self.below(4))]
    }

    fn content(&mut self) -> NewContent {
        let content = FileContent(self.below(100).to_string().into());
        let signal = (self.below(3) == 0).then(|| "HUP".to_owned());
        NewContent { content, signal, is_template: self.below(2) == 0 }
    }

    /// Generates an action on a secret or config, if the state format supports them.
    fn file_action(&mut self, store: &Store) -> Action {
        let file = FileId::from_u128(u128::from(self.below(4)));
        match self.below(3) {
            _ if store.state_format() < 3 => Action::CreateCluster(Box::new(cluster())),
            0 => {
                let object = FileObject {
                    id: file,
                    kind: FileKind::Config,
                    name: format!("f{}", self.below(3)),
                    version: 0,
                    created_at: Timestamp::ZERO,
                    updated_at: Timestamp::ZERO,
                    labels: BTreeMap::new(),
                    versions: BTreeMap::new(),
                    restored: None,
                    is_rotated: false,
                };
                Action::CreateFile { file: Box::new(object), content: self.content() }
            }
            1 => {
                let base = store.file(file).map_or(0, |file| file.version) + u64::from(self.below(2));
                let content = (self.below(3) > 0).then(|| self.content());
                Action::UpdateFile { file, base, labels: BTreeMap::new(), content }
            }
            _ => Action::RemoveFile { file },
        }
    }

    /// Generates a network action, if the state format supports networks.
    fn network_action(&mut self, store: &Store) -> Action {
        let id = NetworkId::from_u128(u128::from(self.below(3)));
        if store.state_format() < 8 {
            return Action::CreateCluster(Box::new(cluster()));
        }
        if self.below(4) == 0 {
            return Action::RemoveNetwork { network: id };
        }
        let subnet = (self.below(2) == 0).then(|| "10.9.0.0/29".parse().unwrap());
        let (name, unspecified) = (format!("n{}", self.below(3)), Ipv4Addr::UNSPECIFIED);
        Action::CreateNetwork(Box::new(Network {
            id,
            number: 0,
            version: 0,
            created_at: Timestamp::ZERO,
            spec: NetworkSpec { name, subnet, ipv6: subnet.is_none(), ..NetworkSpec::default() },
            ipv6_subnet: None,
            subnet: Network::default_subnet(0),
            gateway: unspecified,
            next_address: unspecified,
            releases: Default::default(),
        }))
    }

    fn file_use(&mut self) -> FileUse {
        let (name, version) = (format!("f{}", self.below(3)), u64::from(self.below(4)));
        let file = FileKey { kind: FileKind::Config, name, version };
        FileUse { file, target: FileTarget::Env { name: "A".to_owned() } }
    }

    fn update_action(&mut self, store: &Store) -> Action {
        let service = self.service();
        let known = store.service(service);
        let base = known.map_or(0, |known| known.version) + u64::from(self.below(2));
        let revision = known.map_or(1, |known| known.revision) + u64::from(self.below(2));
        let mut spec = known.map_or_else(|| Arc::new(spec("s0")), |known| known.spec.clone());
        if store.state_format() >= 3 {
            Arc::make_mut(&mut spec).task.container.files = vec![self.file_use()];
        }
        if store.state_format() >= 8 {
            let name = format!("n{}", self.below(3));
            Arc::make_mut(&mut spec).task.container.networks = [(name, [].into())].into();
        }
        let ports = vec![ingress_port(80 + self.below(3))];
        Action::UpdateService(Box::new(ServiceUpdate { service, base, spec, revision, ports, update: None }))
    }

    fn action(&mut self, store: &Store) -> Action {
        match self.below(22) {
            0 => Action::CreateCluster(Box::new(cluster())),
            1 => Action::CreateNode(Box::new(node(1 + self.below(5)))),
            2 => Action::RemoveNode { node: self.node() },
            3 => {
                let node = self.node();
                let engine = engine(&format!("name-{}", self.below(3)));
                Action::DescribeNode { node, engine }
            }
            4 => {
                let number = self.below(5) as u8;
                let name = format!("s{}", self.below(4));
                let ports = vec![ingress_port(80 + self.below(3))];
                Action::CreateService(Box::new(service(number, &name, ports)))
            }
            5 => self.update_action(store),
            6 => Action::RemoveService { service: self.service() },
            7 => Action::ForgetService { service: self.service() },
            8 | 9 => {
                let place = (self.below(2) == 0).then(|| self.location());
                let task = new_task(self.task(), self.service());
                let revision = 1 + u64::from(self.below(2));
                Action::CreateTask(NewTask { revision, desired: DesiredState::Ready, place, ..task })
            }
            10 => {
                let (node, address) = self.location();
                Action::PlaceTask { task: self.task(), node, address }
            }
            11 | 12 => Action::SetDesired { task: self.task(), desired: self.desired() },
            13 => {
                let state = if self.below(4) == 0 { TaskState::Running } else { TaskState::Failed };
                let outcome = Outcome { exit_code: Some(1), ..Outcome::new(state, Timestamp::ZERO, None) };
                Action::FinishTask { task: self.task(), outcome }
            }
            14 => Action::ForgetTask { task: self.task() },
            15..=17 => self.file_action(store),
            18..=20 => self.network_action(store),
            _ => Action::SetJoinSecret { role: NodeRole::Worker, secret: "new".to_owned() },
        }
    }
}

/// Checks that names, ports, numbers and addresses are unique, and that the indexes match the tables.
fn check_consistent(store: &Store) {
    let rebuilt = Store::restore(store.applied_index(), &store.export()).unwrap();
    assert_eq!(store, &rebuilt);
    let mut addresses: Vec<_> =
        store.tasks().filter(|task| task.outcome.is_none()).filter_map(|task| task.address).collect();
    let held = addresses.len();
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), held);
    let open = store.tasks().filter(|task| task.outcome.is_none());
    let in_networks = open.flat_map(|task| task.networks.iter());
    let mut in_networks: Vec<_> =
        in_networks.chain(store.services().flat_map(|service| service.addresses.iter())).collect();
    let held = in_networks.len();
    in_networks.sort();
    in_networks.dedup();
    assert_eq!(in_networks.len(), held);
    for task in store.tasks() {
        assert_eq!(task.node.is_some(), task.address.is_some());
        let record = store.service_record(task.service).expect("a task has a service");
        assert!(record.service.revisions.contains_key(&task.revision), "a task has its revision");
    }
    let names = store.services().count();
    assert_eq!(store.service_names().count(), names);
}

#[test]
fn equal_entries_make_equal_stores_and_checkpoints_restore_them() {
    for seed in 0..60 {
        let mut generator = ActionGenerator(ChaCha12Rng::seed_from_u64(seed));
        let (mut store, mut twin) = (Store::default(), Store::default());
        let mut saved: BTreeMap<ObjectKey, StoredObject> = BTreeMap::new();
        let mut failed = 0;
        for index in 1..=200 {
            let actions = (0..1 + generator.below(4)).map(|_| generator.action(&store)).collect();
            let at = Timestamp::from_micros(u64::from(generator.below(500)));
            let bytes = Payload { at, by: None, actions }.encode();
            let applied = store.apply(index, Payload::decode(&bytes).unwrap());
            let same = twin.apply(index, Payload::decode(&bytes).unwrap());
            assert_eq!((applied.changes, &applied.errors), (same.changes, &same.errors), "seed {seed}");
            failed += applied.errors.len();
            if generator.below(20) == 0 {
                let (changed, removed) = store.take_unsaved().encode();
                saved.extend(changed.into_iter().map(|object| (object.key.clone(), object)));
                removed.iter().for_each(|key| drop(saved.remove(key)));
                let objects: Vec<_> = saved.values().cloned().collect();
                assert_eq!(Store::restore(index, &objects).unwrap(), twin, "seed {seed}, index {index}");
            }
        }
        assert_eq!(store, twin, "seed {seed}");
        check_consistent(&store);
        assert!(failed > 50, "seed {seed}: bad actions are part of the test");
    }
}

#[test]
fn entry_times_increase_despite_clock_skew() {
    let mut store = Store::default();
    let mut create = |index, at, number| {
        let actions =
            vec![Action::CreateService(Box::new(service(number, &format!("s{number}"), Vec::new())))];
        store.apply(index, Payload { at: Timestamp::from_micros(at), by: None, actions });
        store.service(ServiceId::from_u128(u128::from(number))).unwrap().created_at
    };
    let first = create(1, 1_000, 1);
    let second = create(2, 400, 2);
    let third = create(3, 2_000, 3);
    assert!(first < second && second < third);
}

#[test]
fn future_timestamps_are_corrected_with_the_clock() {
    let (now, ahead) = (Timestamp::from_micros(1 << 50), Duration::from_secs(6 * 3600));
    let mut store = Store::default();
    let at = |at, actions| Payload { at, by: None, actions };
    store.apply(1, at(now, vec![Action::CreateCluster(Box::new(cluster()))]));
    let service_id = ServiceId::from_u128(1);
    store.apply(2, at(now + ahead, vec![Action::CreateService(Box::new(service(1, "web", Vec::new())))]));
    let task = |id| {
        let (id, not_before) = (TaskId::from_u128(id), Some(now + ahead + Duration::from_secs(5)));
        let task =
            NewTask { desired: DesiredState::Ready, not_before, restarts: 1, ..new_task(id, service_id) };
        vec![Action::CreateTask(task)]
    };
    store.apply(3, at(now + ahead, task(7)));
    store.apply(4, at(now + ahead, task(3)));
    // The next leader's clock is correct.
    store.apply(5, at(now, task(5)));
    let created = |id| store.task(TaskId::from_u128(id)).unwrap().created_at;
    assert!(created(7) < created(3) && created(3) < created(5), "the newer one stays the newer one");
    assert!(created(5).since(now) < Duration::from_millis(1));
    let old = store.task(TaskId::from_u128(7)).unwrap();
    assert!(old.not_before.unwrap().since(now) <= Duration::from_millis(5_001), "{old:?}");
    assert!(store.service(service_id).unwrap().updated_at <= now);
}

#[test]
fn revisions_in_use_are_kept_beyond_the_limit() {
    let mut store = Store::default();
    let id = ServiceId::from_u128(1);
    let mut index = 0;
    let mut apply = |store: &mut Store, action| {
        index += 1;
        let applied = store
            .apply(index, Payload { at: Timestamp::from_micros(index), by: None, actions: vec![action] });
        assert_eq!(applied.errors, []);
    };
    apply(&mut store, Action::CreateService(Box::new(service(1, "web", Vec::new()))));
    apply(&mut store, Action::CreateTask(new_task(TaskId::from_u128(1), id)));
    for revision in 2..=15 {
        let base = store.service(id).unwrap().version;
        let spec = Arc::new(spec("web"));
        let update = ServiceUpdate { service: id, base, spec, revision, ports: Vec::new(), update: None };
        apply(&mut store, Action::UpdateService(Box::new(update)));
    }
    let kept: Vec<u64> = store.service(id).unwrap().revisions.keys().copied().collect();
    assert_eq!(kept, [&[1][..], &(6..=15).collect::<Vec<_>>()].concat());
}

#[test]
fn a_payload_of_another_format_is_recognised() {
    let error = Payload::decode(&[9, 1, 2]).unwrap_err().to_string();
    assert!(error.contains("encoding version 9"), "{error}");
    assert!(Payload::decode(&[]).is_err());
    assert!(Payload::decode(&[1, 0xc1]).is_err());
}

/// Loading a newer state would silently drop the unknown parts.
#[test]
fn newer_state_format_is_rejected() {
    let to = swarm_model::STATE_FORMAT + 1;
    let raised = Payload { at: Timestamp::ZERO, by: None, actions: vec![Action::RaiseFormat { to }] };
    assert!(
        matches!(Payload::decode(&raised.encode()), Err(PayloadError::UnsupportedStateFormat(format)) if format == to)
    );
    let mut store = Store::default();
    let actions = vec![Action::CreateCluster(Box::new(Cluster { format: to, ..cluster() }))];
    store.apply(1, Payload { at: Timestamp::ZERO, by: None, actions });
    let refused = Store::restore(1, &store.export());
    assert!(matches!(refused, Err(DecodeError::UnsupportedFormat(format)) if format == to), "{refused:?}");
}

/// Older managers reject a checkpoint with an unknown table, which would prevent a downgrade.
#[test]
fn format_table_is_not_written_before_format_3() {
    let mut store = Store::default();
    let actions = vec![Action::CreateCluster(Box::new(Cluster { format: 2, ..cluster() }))];
    store.apply(1, Payload { at: Timestamp::ZERO, by: None, actions });
    let is_new = |objects: Vec<StoredObject>| objects.iter().any(|object| object.key.0[0] == 13);
    assert!(!is_new(store.export()) && !is_new(store.take_unsaved().encode().0));
    store.apply(2, Payload { at: Timestamp::ZERO, by: None, actions: vec![Action::RaiseFormat { to: 3 }] });
    assert!(is_new(store.export()) && is_new(store.take_unsaved().encode().0));
}

#[test]
fn a_task_costs_little_memory_in_the_log() {
    let task = new_task(TaskId::from_u128(u128::MAX / 3), ServiceId::from_u128(u128::MAX / 5));
    let place = Some((NodeId::from_u128(u128::MAX / 7), Ipv4Addr::new(10, 192, 4, 11)));
    let task = NewTask { slot: 77, revision: 3, place, ..task };
    let many = Payload { at: Timestamp::ZERO, by: None, actions: vec![Action::CreateTask(task); 1_000] };
    assert!(many.encode().len() < 200_000, "{}", many.encode().len());
}

#[test]
fn raft_ids_are_never_zero() {
    assert_eq!(first_raft_id(NodeId::from_u128(0)), 1);
    assert_eq!(first_raft_id(NodeId::from_u128(5 << 64 | 5)), 1);
    assert_ne!(first_raft_id(NodeId::from_u128(1 << 64)), first_raft_id(NodeId::from_u128(2)));
}
