//! Tests of the dispatcher's table versions, resends, drain gates and deadlines.

use std::net::Ipv4Addr;

use swarm_model::{
    ManagerMessage, MeshDelta, NodeId, PortSpec, Protocol, ServiceId, SessionAffinity, TableVersion, TaskId,
    Timestamp,
};

use super::*;
use crate::interface::{Effect, SessionId};

fn at(millis: u64) -> Timestamp {
    Timestamp::from_micros(millis * 1_000)
}

fn node(number: u8) -> NodeId {
    NodeId::from_u128(u128::from(number))
}

fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 192, 4, last)
}

mod gates {
    use super::*;

    #[test]
    fn a_gate_opens_on_acknowledgement_or_timeout() {
        let [first, second, third] = [1, 2, 3].map(TaskId::from_u128);
        let mut gates = DrainGates::default();
        gates.hold_stop(first, [4, 1], at(0));
        gates.hold_stop(second, [6, 1], at(100));
        gates.hold_stop(third, [4, 3], at(200));
        assert!(gates.is_held(first));
        assert_eq!(gates.release_ready_tasks([3, 2], at(1)), []);
        assert_eq!(gates.release_ready_tasks([4, 2], at(1)), [first]);
        assert!(!gates.is_held(first) && gates.is_held(second));
        assert_eq!(gates.release_ready_tasks([5, 3], at(1)), [third], "both have to be acknowledged");
        assert_eq!(gates.next_deadline(), Some(at(2_100)));
        assert_eq!(gates.release_ready_tasks([5, 3], at(2_099)), []);
        assert_eq!(gates.release_ready_tasks([5, 3], at(2_100)), [second]);
        assert_eq!(gates.next_deadline(), None);
    }
}

mod mesh {
    use super::*;
    use swarm_fixtures::ingress_port;

    const WEB: ServiceId = ServiceId::from_u128(1);
    const PORT: (Protocol, u16) = (Protocol::Tcp, 8080);

    struct Fixture {
        mesh: Mesh,
        now: u64,
    }

    impl Fixture {
        fn new() -> Self {
            let mut mesh = Mesh::new(7);
            mesh.set_service(WEB, &[ingress_port(8080)], SessionAffinity::None, &[]);
            mesh.set_node(1, Ipv4Addr::LOCALHOST, &[]);
            mesh.start_sending();
            Self { mesh, now: 0 }
        }

        fn flush(&mut self) -> Vec<(SessionId, MeshDelta)> {
            self.now += 1_000;
            let mut effects = Vec::new();
            self.mesh.flush(at(self.now), &mut effects);
            effects
                .into_iter()
                .filter_map(|effect| match effect {
                    Effect::Session { session, message: ManagerMessage::Mesh(delta) } => {
                        Some((session, delta))
                    }
                    _ => None,
                })
                .collect()
        }

        fn backends(delta: &MeshDelta) -> usize {
            delta.ports[&PORT].as_ref().map_or(0, Vec::len)
        }
    }

    fn version(number: u64) -> TableVersion {
        TableVersion { epoch: 7, number }
    }

    #[test]
    fn changes_are_merged_while_a_version_is_unacknowledged() {
        let mut fixture = Fixture::new();
        fixture.mesh.connect(node(1), SessionId(1));
        let sent = fixture.flush();
        assert_eq!(sent.len(), 1);
        assert_eq!((sent[0].1.base, sent[0].1.version), (None, version(1)));
        for last in 11..14 {
            fixture.mesh.add_backend(WEB, address(last));
            assert!(fixture.flush().is_empty(), "the first version is not acknowledged");
        }
        fixture.mesh.acknowledge(node(1), version(1));
        let sent = fixture.flush();
        assert_eq!((sent[0].1.base, sent[0].1.version), (Some(version(1)), version(4)));
        assert_eq!(Fixture::backends(&sent[0].1), 3);
        assert!(sent[0].1.nodes.is_empty(), "only what changed is sent");
        assert!(fixture.flush().is_empty());
    }

    #[test]
    fn node_changes_in_a_large_cluster_wait_for_a_backend_change() {
        let mut fixture = Fixture::new();
        let nodes = || (1..=2_000).map(NodeId::from_u128);
        for (number, node) in (1..).zip(nodes()) {
            fixture.mesh.connect(node, SessionId(number));
        }
        fixture.flush();
        nodes().for_each(|node| fixture.mesh.acknowledge(node, version(1)));
        fixture.mesh.set_node(2, Ipv4Addr::LOCALHOST, &[]);
        fixture.now -= 800;
        assert!(fixture.flush().is_empty(), "a backend would not wait any more, a node does");
        fixture.mesh.add_backend(WEB, address(11));
        fixture.now -= 999;
        let sent = fixture.flush();
        assert_eq!((sent.len(), sent[0].1.nodes.len(), sent[0].1.ports.len()), (2_000, 1, 1));
    }

    #[test]
    fn a_version_gap_triggers_a_full_resend() {
        let mut fixture = Fixture::new();
        fixture.mesh.connect(node(1), SessionId(1));
        fixture.flush();
        fixture.mesh.acknowledge(node(1), version(1));
        fixture.mesh.resend_all(node(1));
        let sent = fixture.flush();
        assert_eq!((sent[0].1.base, sent[0].1.version), (None, version(1)));
        assert_eq!((sent[0].1.nodes.len(), sent[0].1.ports.len()), (1, 1));
    }

    #[test]
    fn a_version_counts_as_acknowledged_only_after_the_last_agent() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.mesh.acknowledged_by_all(), u64::MAX);
        fixture.mesh.connect(node(1), SessionId(1));
        fixture.mesh.connect(node(2), SessionId(2));
        fixture.flush();
        fixture.mesh.acknowledge(node(1), version(1));
        assert_eq!(fixture.mesh.acknowledged_by_all(), 0);
        fixture.mesh.acknowledge(node(2), TableVersion { epoch: 6, number: 1 });
        assert_eq!(fixture.mesh.acknowledged_by_all(), 0, "another leader's version counts for nothing");
        fixture.mesh.acknowledge(node(2), version(1));
        assert_eq!(fixture.mesh.acknowledged_by_all(), 1);
        fixture.mesh.add_backend(WEB, address(11));
        assert_eq!(fixture.mesh.pending_version(), 2);
        fixture.flush();
        fixture.mesh.acknowledge(node(1), version(2));
        fixture.mesh.disconnect(node(2));
        assert_eq!(fixture.mesh.acknowledged_by_all(), 2);
    }

    #[test]
    fn an_unresponsive_host_gets_no_connections_unless_it_has_the_last_tasks() {
        let mut fixture = Fixture::new();
        fixture.mesh.connect(node(1), SessionId(1));
        let elsewhere = Ipv4Addr::new(10, 192, 8, 11);
        [address(11), address(12), elsewhere].into_iter().for_each(|it| fixture.mesh.add_backend(WEB, it));
        let mut version_ = 0;
        let mut backends = |fixture: &mut Fixture| {
            let sent = fixture.flush();
            version_ += 1;
            fixture.mesh.acknowledge(node(1), version(version_));
            Fixture::backends(&sent[0].1)
        };
        assert_eq!(backends(&mut fixture), 3);
        fixture.mesh.set_suspended(address(0), true);
        assert_eq!(backends(&mut fixture), 1);
        fixture.mesh.set_suspended(elsewhere, true);
        assert_eq!(backends(&mut fixture), 3, "if no host answers, any may be better than none");
        fixture.mesh.set_suspended(address(0), false);
        assert_eq!(backends(&mut fixture), 2);
        fixture.mesh.set_suspended(address(0), false);
        assert!(fixture.flush().is_empty(), "nothing changed");
    }

    #[test]
    fn an_unhealthy_task_gets_no_connections_unless_it_is_the_last() {
        let mut fixture = Fixture::new();
        let (unhealthy, healthy) = (address(11), Ipv4Addr::new(10, 192, 8, 11));
        [unhealthy, healthy].into_iter().for_each(|it| fixture.mesh.add_backend(WEB, it));
        let mut offered = |change: &dyn Fn(&mut Mesh)| {
            change(&mut fixture.mesh);
            fixture.mesh.connect(node(1), SessionId(1));
            let sent = fixture.flush();
            let backends = sent[0].1.ports[&PORT].clone().unwrap_or_default();
            backends.iter().map(|backend| *backend.ip()).collect::<Vec<_>>()
        };
        assert_eq!(offered(&|mesh| assert!(mesh.set_healthy(WEB, unhealthy, false))), [healthy]);
        let backends = offered(&|mesh| assert!(mesh.set_suspended(healthy, true)));
        assert_eq!(backends, [unhealthy], "it may still serve some");
        assert_eq!(offered(&|mesh| assert!(mesh.set_healthy(WEB, healthy, false))), [unhealthy]);
        let backends = offered(&|mesh| assert!(mesh.set_suspended(healthy, false)));
        assert_eq!(backends, [unhealthy, healthy], "none is better");
        assert_eq!(offered(&|mesh| assert!(mesh.set_healthy(WEB, unhealthy, true))), [unhealthy]);
        let again = |mesh: &mut Mesh| {
            mesh.remove_backend(WEB, healthy);
            mesh.add_backend(WEB, healthy);
        };
        assert_eq!(offered(&again), [unhealthy, healthy], "another task has its address now");
    }

    #[test]
    fn a_port_removal_is_sent_only_to_agents_that_had_the_port() {
        let mut fixture = Fixture::new();
        fixture.mesh.connect(node(1), SessionId(1));
        fixture.flush();
        fixture.mesh.acknowledge(node(1), version(1));
        fixture.mesh.remove_service(WEB);
        let sent = fixture.flush();
        assert_eq!(sent[0].1.ports[&PORT], None);
        fixture.mesh.connect(node(2), SessionId(2));
        let sent = fixture.flush();
        assert!(sent[0].1.ports.is_empty(), "a new agent never hears of it");
    }

    #[test]
    fn a_port_that_moved_to_another_service_stays() {
        let mut fixture = Fixture::new();
        let spec = PortSpec { target: 81, ..ingress_port(8080) };
        let other = ServiceId::from_u128(2);
        fixture.mesh.set_service(other, &[spec], SessionAffinity::None, &[address(20)]);
        fixture.mesh.remove_service(WEB);
        fixture.mesh.connect(node(1), SessionId(1));
        let sent = fixture.flush();
        assert_eq!(Fixture::backends(&sent[0].1), 1);
    }

    #[test]
    fn nothing_is_sent_before_the_running_tasks_are_known() {
        let mut mesh = Mesh::new(8);
        mesh.connect(node(1), SessionId(1));
        let mut effects = Vec::new();
        mesh.flush(at(0), &mut effects);
        assert!(effects.is_empty());
        mesh.start_sending();
        mesh.flush(at(1), &mut effects);
        assert_eq!(effects.len(), 1);
    }
}

mod files {
    use std::sync::Arc;

    use swarm_model::{
        DesiredState, FileContent, FileId, FileKey, FileKind, FileObject, FileTarget, FileUse, FilesDelta,
    };

    use super::*;
    use crate::store::{Action, NewContent, NewTask, Payload, Store};
    use swarm_fixtures::{cluster, node as member, service};

    const TASK: TaskId = TaskId::from_u128(1);
    const COUNT: u128 = 7;

    fn name(number: u128) -> String {
        format!("file-{number}")
    }

    fn file(number: u128) -> Action {
        let file = FileObject {
            id: FileId::from_u128(number),
            kind: FileKind::Config,
            name: name(number),
            version: 0,
            created_at: at(0),
            updated_at: at(0),
            labels: [].into(),
            versions: [].into(),
            restored: None,
            is_rotated: false,
        };
        let content = FileContent(vec![7; FileKind::Config.max_bytes()].into());
        Action::CreateFile {
            file: Box::new(file),
            content: NewContent { content, signal: None, is_template: false },
        }
    }

    /// Returns a store with a task on node 1 that needs seven configs of the maximum size.
    fn store() -> Store {
        let mut service = service(1, "web", Vec::new());
        let usage = |number| FileUse {
            file: FileKey { kind: FileKind::Config, name: name(number), version: 1 },
            target: FileTarget::Env { name: name(number) },
        };
        Arc::make_mut(&mut service.spec).task.container.files = (0..COUNT).map(usage).collect();
        let task = Action::CreateTask(NewTask {
            id: TASK,
            service: service.id,
            slot: 1,
            revision: 1,
            desired: DesiredState::Running,
            place: Some((node(1), address(11))),
            not_before: None,
            restarts: 0,
            inherited_ports: [].into(),
            expected_ports: [].into(),
        });
        let first = [Action::CreateCluster(Box::new(cluster())), Action::CreateNode(Box::new(member(1)))];
        let service = Action::CreateService(Box::new(service));
        let actions = first.into_iter().chain((0..COUNT).map(file)).chain([service, task]).collect();
        let mut store = Store::default();
        assert_eq!(store.apply(1, Payload { at: at(1), by: None, actions }).errors, []);
        store
    }

    fn flush(files: &mut FileDispatcher, store: &Store) -> Vec<FilesDelta> {
        let mut effects = Vec::new();
        files.flush(store, &mut effects);
        let deltas = effects.into_iter().map(|effect| match effect {
            Effect::Session { message: ManagerMessage::Files(delta), .. } => delta,
            other => panic!("{other:?}"),
        });
        deltas.collect()
    }

    #[test]
    fn large_files_are_sent_in_parts_one_at_a_time() {
        let store = store();
        let mut files = FileDispatcher::new(7);
        files.open(node(1), SessionId(1), &store);
        files.open(node(2), SessionId(2), &store);
        let first = flush(&mut files, &store);
        assert_eq!(first.len(), 1, "node 2 needs nothing, and hears nothing");
        assert_eq!((first[0].base, first[0].files.len()), (None, 5));
        assert!(flush(&mut files, &store).is_empty());
        files.acknowledge(node(1), first[0].version);
        let second = flush(&mut files, &store);
        assert_eq!((second[0].base, second[0].files.len()), (Some(first[0].version), 2));

        files.resend_all(node(1), &store);
        let again = flush(&mut files, &store);
        assert!(again[0].base.is_none() && again[0].version > second[0].version);
        files.acknowledge(node(1), again[0].version);
        let rest = flush(&mut files, &store);
        files.acknowledge(node(1), rest[0].version);
        files.set_task_files(node(1), TaskFiles::empty(TASK));
        let gone = flush(&mut files, &store);
        assert_eq!(gone[0].files.len(), 7);
        assert!(gone[0].files.values().all(Option::is_none));
    }
}
