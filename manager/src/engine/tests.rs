//! Tests with three engines in one process, whose disks can block or fail.

use std::collections::{BTreeMap, HashMap};
use std::sync::PoisonError;
use std::time::Instant;

use swarm_manager_core::api::{
    AdmitNode, CreateCluster, ListNodes, ManagerStatus, NewNode, NodeView, RotateJoinSecret,
};
use swarm_manager_core::first_raft_id;
use swarm_manager_core::interface::LogEntry;
use swarm_model::{
    AgentMessage, ClusterId, EngineDescription, JoinSecrets, NodeRole, NodeState, Platform, Principal,
    Resources,
};
use swarm_test_support::Deadline;

use super::*;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskState {
    Working,
    /// A sync does not return until the state changes.
    Blocked,
    Failing,
}

struct SlowLog {
    log: SegmentLog,
    disk: Arc<Mutex<DiskState>>,
}

impl LogStore for SlowLog {
    fn append(&mut self, hard_state: Option<&Bytes>, entries: &[LogEntry]) -> Result<(), LogError> {
        self.log.append(hard_state, entries)
    }

    fn reset(&mut self, index: u64) -> Result<(), LogError> {
        self.log.reset(index)
    }

    fn sync(&mut self) -> Result<(), LogError> {
        // This deadline is longer than `WAIT_TIMEOUT`, so that the test's own wait fails first.
        let deadline = Deadline::after(2 * WAIT_TIMEOUT);
        let state = || *self.disk.lock().unwrap();
        while state() == DiskState::Blocked {
            deadline.check("the test to unblock the disk");
            std::thread::sleep(Duration::from_millis(5));
        }
        if state() == DiskState::Failing {
            return Err(LogError::Poisoned);
        }
        self.log.sync()
    }

    fn close(&mut self) -> Result<(), LogError> {
        self.log.close()
    }

    fn truncate(&mut self, up_to: u64) -> Result<(), LogError> {
        self.log.truncate(up_to)
    }

    fn preallocate(&mut self) -> bool {
        self.log.preallocate()
    }
}

pub fn new_node(number: u128) -> NewNode {
    NewNode {
        id: NodeId::from_u128(number),
        role: NodeRole::Manager,
        engine: EngineDescription {
            hostname: format!("host-{number}"),
            platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
            resources: Resources { cpu_nanos: 4_000_000_000, memory_bytes: 8 << 30 },
            labels: BTreeMap::new(),
            data_address: "192.168.0.1".parse().unwrap(),
            version: "test".to_owned(),
            generic_resources: [].into(),
            devices: [].into(),
            unsupported_limits: Default::default(),
            memory_limit_bytes: None,
            lacks_ipv6_mtu: false,
        },
        manager_address: Some(format!("192.168.0.{number}:2377")),
    }
}

pub fn create_cluster() -> CreateCluster {
    CreateCluster {
        id: ClusterId::from_u128(7),
        root_certificate: "certificate".to_owned(),
        root_key: "key".to_owned(),
        join: JoinSecrets { worker: "w".repeat(25), manager: "m".repeat(25) },
        gateway_pool: "10.192.0.0/10".parse().unwrap(),
        data_port: swarm_model::DataPort::FOR_NEW_CLUSTERS,
        heartbeat_ms: 200,
        node: new_node(1),
    }
}

struct ThreeManagers {
    engines: Vec<Engine>,
    disks: Vec<Arc<Mutex<DiskState>>>,
    _directory: tempfile::TempDir,
}

impl ThreeManagers {
    /// Starts three voting managers. The first one is the leader.
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let network: Arc<Mutex<HashMap<u64, Engine>>> = Arc::default();
        let (mut engines, mut disks) = (Vec::new(), Vec::new());
        for number in 1..=3 {
            let node_id = NodeId::from_u128(number);
            let raft_id = first_raft_id(node_id);
            let config = Config::new(node_id, raft_id, [number as u8; 32]);
            let wires = Arc::clone(&network);
            let raft_out: RaftSender = Box::new(move |to, outgoing| {
                let message = match outgoing {
                    OutgoingRaftMessage::Message(message) => message,
                    OutgoingRaftMessage::Snapshot(message, state) => {
                        swarm_manager_core::interface::embed_snapshot(&message, &state)
                    }
                };
                if let Some(engine) = wires.lock().unwrap_or_else(PoisonError::into_inner).get(&to) {
                    let _ = engine.enqueue(InboxItem::Event(Event::Raft { message }, None));
                }
            });
            let disk = Arc::new(Mutex::new(DiskState::Working));
            let shared = Arc::clone(&disk);
            let path = directory.path().join(number.to_string());
            let engine = Engine::start_with_log(config, &path, &DataKey::generate(), raft_out, |log| {
                Box::new(SlowLog { log, disk: shared })
            });
            let engine = engine.unwrap();
            network.lock().unwrap().insert(raft_id, engine.clone());
            engines.push(engine);
            disks.push(disk);
        }
        engines[0].command(Principal::Manager, Box::new(create_cluster())).await.unwrap();
        for number in 2..=3 {
            engines[0].command(Principal::Manager, AdmitNode(new_node(number))).await.unwrap();
        }
        let managers = Self { engines, disks, _directory: directory };
        let deadline = Deadline::start();
        while managers.voter_count().await < 3 {
            deadline.check("three voters");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        managers
    }

    async fn nodes(&self) -> Vec<NodeView> {
        self.engines[0].query(ListNodes).await.unwrap()
    }

    async fn voter_count(&self) -> usize {
        let votes = |status| matches!(status, Some(ManagerStatus::Leader | ManagerStatus::Reachable));
        self.nodes().await.iter().filter(|view| votes(view.manager_status)).count()
    }

    fn set_disk(&self, engine: usize, state: DiskState) {
        *self.disks[engine].lock().unwrap() = state;
    }

    /// Waits until another manager is the leader and accepts writes.
    async fn wait_for_new_leader(&self) {
        loop {
            for engine in &self.engines[1..] {
                if matches!(*engine.leadership().borrow(), Leadership::Leader { .. })
                    && engine.command(Principal::Manager, rotate_join_secret()).await.is_ok()
                {
                    return;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn stop(&self) {
        for engine in &self.engines {
            engine.stop().await;
        }
    }
}

fn rotate_join_secret() -> RotateJoinSecret {
    RotateJoinSecret { role: NodeRole::Worker, secret: "n".repeat(25) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_sync_does_not_lose_leadership_or_sessions() {
    let managers = ThreeManagers::new().await;
    let term = *managers.engines[0].leadership().borrow();
    assert!(matches!(term, Leadership::Leader { .. }));
    let registration = Registration {
        engine: new_node(1).engine,
        statuses: Vec::new(),
        state_format: swarm_model::STATE_FORMAT,
        shutdown_notice: None,
        machine: None,
    };
    let mut session = managers.engines[0].open_session(NodeId::from_u128(1), registration).await.unwrap();
    let welcome = tokio::time::timeout(WAIT_TIMEOUT, session.messages.recv()).await;
    welcome.expect("the welcome timed out").unwrap().unwrap();

    managers.set_disk(0, DiskState::Blocked);
    let started = Instant::now();
    let leader = managers.engines[0].clone();
    let write = tokio::spawn(async move { leader.command(Principal::Manager, rotate_join_secret()).await });
    // The disk stays blocked for longer than the election timeout.
    while started.elapsed() < Duration::from_secs(2) {
        session.send(AgentMessage::Heartbeat { disk_shortage: None, shutdown_notice: None }).await.unwrap();
        while let Ok(message) = session.messages.try_recv() {
            message.expect("the session goes on");
        }
        assert_eq!(*managers.engines[0].leadership().borrow(), term);
        for engine in &managers.engines[1..] {
            let follows = Leadership::Follower { leader: Some(first_raft_id(NodeId::from_u128(1))) };
            assert_eq!(*engine.leadership().borrow(), follows, "after {:?}", started.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The other managers have committed the write, but the leader replies only after applying it.
    assert!(!write.is_finished());
    managers.set_disk(0, DiskState::Working);
    write.await.unwrap().unwrap();
    assert_eq!(*managers.engines[0].leadership().borrow(), term);
    assert_eq!(managers.nodes().await[0].state, NodeState::Ready, "the session's node");

    // A write completes while one follower's disk is blocked.
    managers.set_disk(2, DiskState::Blocked);
    let write = managers.engines[0].command(Principal::Manager, rotate_join_secret());
    tokio::time::timeout(WAIT_TIMEOUT, write).await.expect("the write waited for the follower").unwrap();
    managers.set_disk(2, DiskState::Working);
    managers.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_manager_leads_while_the_disk_of_the_leader_hangs() {
    let managers = ThreeManagers::new().await;
    managers.set_disk(0, DiskState::Blocked);
    let leader = managers.engines[0].clone();
    let write = tokio::spawn(async move { leader.command(Principal::Manager, rotate_join_secret()).await });
    tokio::time::timeout(WAIT_TIMEOUT, managers.wait_for_new_leader()).await.expect("another one leads");
    managers.set_disk(0, DiskState::Working);
    let _ = write.await.unwrap();
    managers.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_sync_stops_that_manager_and_no_other() {
    let managers = ThreeManagers::new().await;
    managers.set_disk(0, DiskState::Failing);
    let error = managers.engines[0].command(Principal::Manager, rotate_join_secret()).await.unwrap_err();
    assert!(matches!(error, ApiError::Unavailable(_)), "{error}");
    tokio::time::timeout(WAIT_TIMEOUT, managers.engines[0].wait_for_failure()).await.expect("it stops");
    let text = managers.engines[0].query(ListNodes).await.unwrap_err().to_string();
    assert!(text.contains("this manager"), "{text}");
    tokio::time::timeout(WAIT_TIMEOUT, managers.wait_for_new_leader()).await.expect("another one leads");
    managers.stop().await;
}
