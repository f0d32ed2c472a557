//! Power-cut tests for clusters of one, three and five managers. The real core, log and log writer run on disks that
//! lose unsynced writes. Checkpoints are tested separately, so a written checkpoint counts as durable here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;
use swarm_manager_core::api::{
    AdmitNode, AnyResponse, ListImages, ListNodes, ManagerStatus, PutImage, Request,
};
use swarm_manager_core::interface::{
    Checkpoint, CheckpointState, Config, Effect, Event, Leadership, RecoveredState, RequestId,
};
use swarm_manager_core::{ManagerCore, first_raft_id};
use swarm_model::{Image, NodeId, Platform, Principal, Timestamp};

use super::inbox::{Inbox, InboxItem, WakeCondition};
use super::log_writer::{LogWork, LogWriter, finish_snapshot_install};
use super::tests::{create_cluster, new_node};
use crate::keys::DataKey;
use crate::raft_log::SegmentLog;
use crate::raft_log::faulty_disk::{FaultyDisk, SurvivingWrites};

const TEST_SEGMENT_BYTES: u64 = 16 << 10;
const TICK: Duration = Duration::from_millis(30);
/// A step limit far above the needs of any scenario in this file.
const MAX_STEPS: usize = 20_000;

static KEY: LazyLock<DataKey> = LazyLock::new(DataKey::generate);

type SharedCheckpoint = Arc<Mutex<Option<CheckpointState>>>;

/// One manager's disk, and its process if it is running.
struct SimulatedManager {
    disk: FaultyDisk,
    state: SharedCheckpoint,
    process: Option<ManagerProcess>,
}

struct ManagerProcess {
    core: ManagerCore,
    writer: LogWriter,
    work: (Sender<LogWork>, Receiver<LogWork>),
    is_leader: bool,
}

/// The disk contents of a powered-off cluster.
struct ClusterDisks(Vec<(FaultyDisk, Option<CheckpointState>)>);

struct SimulatedCluster {
    now: Timestamp,
    members: Vec<SimulatedManager>,
    messages: VecDeque<(u64, Bytes)>,
    replies: BTreeMap<RequestId, bool>,
    /// The image names in the last `ListImages` response.
    listed_images: Option<BTreeSet<String>>,
    voter_count: usize,
    request_count: u64,
    seed: u8,
}

impl ClusterDisks {
    fn empty(count: usize) -> Self {
        Self((0..count).map(|_| (FaultyDisk::default(), None)).collect())
    }

    /// Returns the disks as a cluster-wide power cut would leave them.
    fn after_power_cut(cluster: &SimulatedCluster, random: &mut StdRng) -> Self {
        let left = |member: &SimulatedManager| member.disk.after_power_cut(SurvivingWrites::Random(random));
        let disks: Vec<FaultyDisk> = cluster.members.iter().map(left).collect();
        let states = cluster.members.iter().map(|member| member.state.lock().unwrap().clone());
        Self(disks.into_iter().zip(states).collect())
    }

    fn start(&self, seed: u8) -> SimulatedCluster {
        let members = self.0.iter().map(|(disk, state)| SimulatedManager {
            disk: disk.after_power_cut(SurvivingWrites::Everything),
            state: Arc::new(Mutex::new(state.clone())),
            process: None,
        });
        let mut cluster = SimulatedCluster {
            now: Timestamp::from_micros(1_700_000_000_000_000),
            members: members.collect(),
            messages: VecDeque::new(),
            replies: BTreeMap::new(),
            listed_images: None,
            voter_count: 0,
            request_count: 0,
            seed,
        };
        (0..cluster.members.len()).for_each(|index| cluster.start(index));
        cluster
    }
}

fn raft_id(index: usize) -> u64 {
    first_raft_id(NodeId::from_u128(index as u128 + 1))
}

fn image(number: usize) -> Image {
    Image {
        name: format!("docker.io/library/web:{number}"),
        version: 0,
        created_at: Timestamp::ZERO,
        digest: format!("sha256:{number:064}"),
        manifest_bytes: 1,
        total_bytes: 1,
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        stack: None,
        other_platforms: Vec::new(),
        is_private: false,
    }
}

impl SimulatedCluster {
    /// Starts a manager from its disk. Recovery must succeed after any power cut.
    fn start(&mut self, index: usize) {
        let (disk, state) = (self.members[index].disk.clone(), Arc::clone(&self.members[index].state));
        let checkpoint = state.lock().unwrap().clone();
        let opened = SegmentLog::open_on(disk, TEST_SEGMENT_BYTES, &KEY).and_then(|(mut log, mut held)| {
            finish_snapshot_install(&mut log, &mut held, checkpoint.as_ref())?;
            Ok((log, held))
        });
        let (log, held) = match opened {
            Ok(opened) => opened,
            Err(error) => return assert!(!self.members[index].disk.has_power(), "manager {index}: {error}"),
        };
        let recovered = RecoveredState { checkpoint, hard_state: held.hard_state, entries: held.entries };
        self.seed = self.seed.wrapping_add(1);
        let node_id = NodeId::from_u128(index as u128 + 1);
        let config = Config { tick_interval: TICK, ..Config::new(node_id, raft_id(index), [self.seed; 32]) };
        let mut effects = Vec::new();
        let core = ManagerCore::new(config, recovered, self.now, &mut effects)
            .unwrap_or_else(|error| panic!("manager {index}: {}", swarm_errors::chain(&error)));
        let install_snapshot = Box::new(move |received| {
            *state.lock().unwrap() = Some(received);
            Ok(())
        });
        let writer = LogWriter { log: Box::new(log), inbox: Inbox::default(), install_snapshot };
        self.members[index].process =
            Some(ManagerProcess { core, writer, work: mpsc::channel(), is_leader: false });
        self.perform(index, effects);
    }

    /// Delivers the pending messages to all managers, then advances the time.
    fn step(&mut self) {
        let messages = std::mem::take(&mut self.messages);
        let mut quiet = messages.is_empty();
        for index in 0..self.members.len() {
            let to_it = messages.iter().filter(|(to, _)| *to == raft_id(index));
            let mut events: Vec<Event> =
                to_it.map(|(_, message)| Event::Raft { message: message.clone() }).collect();
            let Some(process) = &mut self.members[index].process else { continue };
            let done = process.writer.inbox.take_batch(usize::MAX, WakeCondition::Anything, Duration::ZERO);
            events.extend(done.into_iter().filter_map(|item| match item {
                InboxItem::Event(event, _) => Some(event),
                InboxItem::Request(..) | InboxItem::Stop => None,
            }));
            quiet &= events.is_empty();
            let mut effects = Vec::new();
            for event in events.into_iter().chain([Event::Wakeup]) {
                process.core.handle(self.now, event, &mut effects);
            }
            self.perform(index, effects);
        }
        self.now = self.now + if quiet { TICK } else { Duration::from_millis(1) };
    }

    fn perform(&mut self, index: usize, effects: Vec<Effect>) {
        let member = &mut self.members[index];
        let Some(process) = &mut member.process else { return };
        for effect in effects {
            match effect {
                Effect::Persist(persist) => drop(process.work.0.send(LogWork::Persist(persist))),
                Effect::TruncateLog { up_to } => drop(process.work.0.send(LogWork::Truncate(up_to))),
                Effect::Checkpoint(checkpoint) => {
                    let index = checkpoint.index;
                    apply_checkpoint(&mut member.state.lock().unwrap(), checkpoint.encode());
                    let done = Event::Checkpointed { index };
                    drop(process.writer.inbox.enqueue(InboxItem::Event(done, None)));
                }
                Effect::SendRaft { to, message } => self.messages.push_back((to, message)),
                Effect::SendSnapshot { to, message, state } => {
                    self.messages
                        .push_back((to, swarm_manager_core::interface::embed_snapshot(&message, &state)));
                }
                Effect::Reply { id, result } => {
                    if let Ok(AnyResponse::Images(images)) = &result {
                        self.listed_images = Some(images.iter().map(|image| image.name.clone()).collect());
                    }
                    if let Ok(AnyResponse::Nodes(nodes)) = &result {
                        let votes = [Some(ManagerStatus::Leader), Some(ManagerStatus::Reachable)];
                        self.voter_count =
                            nodes.iter().filter(|view| votes.contains(&view.manager_status)).count();
                    }
                    self.replies.insert(id, result.is_ok());
                }
                Effect::Leadership(leadership) => {
                    process.is_leader = matches!(leadership, Leadership::Leader { .. });
                }
                Effect::Stop { reason } => panic!("manager {index} stopped: {reason}"),
                Effect::Session { .. }
                | Effect::CloseSession { .. }
                | Effect::Publish(_)
                | Effect::Members(_)
                | Effect::RemovedNodes(_)
                | Effect::Autolock(_)
                | Effect::Operators(_)
                | Effect::Work(_)
                | Effect::AuditAdvanced(_) => {}
            }
        }
        if let Ok(first) = process.work.1.try_recv()
            && let Err(error) = process.writer.write_group(first, &process.work.1)
        {
            assert!(!member.disk.has_power(), "manager {index}: {error:?}");
            member.process = None;
        }
    }

    fn leader(&self) -> Option<usize> {
        self.members
            .iter()
            .position(|member| member.process.as_ref().is_some_and(|process| process.is_leader))
    }

    fn running_count(&self) -> usize {
        self.members.iter().filter(|member| member.process.is_some()).count()
    }

    fn send_request(&mut self, request: Request) -> Option<RequestId> {
        let index = self.leader().or((self.request_count == 0).then_some(0))?;
        self.request_count += 1;
        let id = RequestId(self.request_count);
        let mut effects = Vec::new();
        let process = self.members[index].process.as_mut()?;
        let event = Event::Request { id, caller: Principal::Manager, request };
        process.core.handle(self.now, event, &mut effects);
        self.perform(index, effects);
        Some(id)
    }

    /// Retries a request until it succeeds or fewer than `quorum` managers are running.
    fn retry_request(&mut self, request: &Request, quorum: usize) -> bool {
        for _ in 0..MAX_STEPS {
            if self.running_count() < quorum {
                return false;
            }
            let Some(id) = self.send_request(request.clone()) else {
                self.step();
                continue;
            };
            // The manager may lose power and never reply.
            for _ in 0..200 {
                if self.replies.contains_key(&id) {
                    break;
                }
                self.step();
            }
            if self.replies.get(&id) == Some(&true) {
                return true;
            }
            self.step();
        }
        let leads: Vec<Option<bool>> = self
            .members
            .iter()
            .map(|member| member.process.as_ref().map(|process| process.is_leader))
            .collect();
        panic!("{request:?} is not done; who lives and leads: {leads:?}");
    }

    /// Adds images, and returns the names of those that were acknowledged.
    fn write_images(&mut self, numbers: std::ops::Range<usize>, quorum: usize) -> BTreeSet<String> {
        let done = |number: &usize| self.retry_request(&Request::command(PutImage(image(*number))), quorum);
        numbers.take_while(done).map(|number| image(number).name).collect()
    }

    /// Runs until all managers hold the same state.
    fn converge(&mut self, what: &str) {
        for _ in 0..MAX_STEPS {
            let processes = self.members.iter().filter_map(|member| member.process.as_ref());
            let states: BTreeSet<(u64, u64)> =
                processes.map(|process| process.core.state_fingerprint()).collect();
            if states.len() == 1 && self.running_count() == self.members.len() {
                return;
            }
            (0..20).for_each(|_| self.step());
        }
        panic!("{what}: the managers' states differ");
    }

    fn images(&mut self, quorum: usize) -> BTreeSet<String> {
        self.listed_images = None;
        assert!(self.retry_request(&Request::query(ListImages), quorum), "a majority is there");
        self.listed_images.take().unwrap()
    }
}

fn apply_checkpoint(state: &mut Option<CheckpointState>, checkpoint: Checkpoint) {
    let old = state.take().map(|state| state.objects).unwrap_or_default();
    let mut objects: BTreeMap<_, _> = old.into_iter().map(|object| (object.key.clone(), object)).collect();
    checkpoint.removed.iter().for_each(|key| drop(objects.remove(key)));
    objects.extend(checkpoint.changed.into_iter().map(|object| (object.key.clone(), object)));
    let Checkpoint { index, term, conf_state, .. } = checkpoint;
    *state = Some(CheckpointState { index, term, conf_state, objects: objects.into_values().collect() });
}

/// Creates a cluster whose managers have all stored that they vote. The commit index is written with the next entry.
fn new_cluster(count: usize) -> SimulatedCluster {
    let mut cluster = ClusterDisks::empty(count).start(0);
    assert!(cluster.retry_request(&Request::command(Box::new(create_cluster())), 1));
    for number in 2..=count {
        assert!(cluster.retry_request(&Request::command(AdmitNode(new_node(number as u128))), 1));
    }
    for _ in 0..MAX_STEPS {
        assert!(cluster.retry_request(&Request::query(ListNodes), 1));
        if cluster.voter_count == count {
            assert_eq!(cluster.write_images(100..103, count).len(), 3);
            (0..50).for_each(|_| cluster.step());
            return cluster;
        }
        cluster.step();
    }
    panic!("{} of {count} vote", cluster.voter_count);
}

/// Cuts one manager's power at each of its disk operations in turn. The manager then either restarts while the others
/// keep running, or the whole cluster loses power at that point.
fn check_power_cuts(count: usize, every: usize) {
    let quorum = count / 2 + 1;
    let mut random = StdRng::seed_from_u64(count as u64);
    let base = ClusterDisks::after_power_cut(&new_cluster(count), &mut random);
    let mut whole = base.start(0);
    assert_eq!(whole.write_images(0..6, quorum).len(), 6);
    let operations: Vec<usize> = whole.members.iter().map(|member| member.disk.operation_count()).collect();
    let mut cuts = 0;
    for (index, operations) in operations.into_iter().enumerate() {
        for cut in (0..operations).filter(|cut| (cut + index) % every == 0) {
            base.0[index].0.set_next_power_cut(Some(cut));
            let mut cluster = base.start(0);
            base.0[index].0.set_next_power_cut(None);
            let what = format!("{count} managers, cut of {index} at {cut}");
            let everywhere = cut % 2 == 0;
            let mut acknowledged = cluster.write_images(0..6, if everywhere { count } else { quorum });
            if !everywhere {
                let disk = cluster.members[index].disk.after_power_cut(SurvivingWrites::Random(&mut random));
                cluster.members[index].disk = disk;
                cluster.members[index].process = None;
                cluster.start(index);
                acknowledged.extend(cluster.write_images(6..8, quorum));
            }
            let mut again = ClusterDisks::after_power_cut(&cluster, &mut random).start(100);
            let found = again.images(quorum);
            assert!(found.is_superset(&acknowledged), "{what}: {found:?} of {acknowledged:?}");
            cuts += 1;
        }
    }
    assert!(cuts >= 10, "{cuts}");
}

#[test]
fn one_manager_loses_nothing_to_a_power_cut() {
    check_power_cuts(1, 1);
}

#[test]
fn three_managers_lose_nothing_to_a_power_cut() {
    check_power_cuts(3, 1);
}

#[test]
fn five_managers_lose_nothing_to_a_power_cut() {
    check_power_cuts(5, 1);
}

/// A member that is far behind receives a snapshot, and loses power while installing it.
#[test]
fn a_power_cut_in_the_middle_of_a_received_snapshot_leaves_the_old_state_or_the_new_one() {
    const AWAY: usize = 2;
    let mut random = StdRng::seed_from_u64(9);
    let mut cluster = new_cluster(3);
    cluster.members[AWAY].process = None;
    // A checkpoint is taken after 1,000 entries, and 500 entries are retained for followers that lag slightly.
    for round in 0..1_050 {
        let moved = Image { digest: format!("sha256:{round:064}"), ..image(round % 7) };
        assert!(cluster.retry_request(&Request::command(PutImage(moved)), 2));
    }
    let base = ClusterDisks::after_power_cut(&cluster, &mut random);
    let mut whole = base.start(0);
    whole.converge("uncut");
    assert!(whole.members[AWAY].state.lock().unwrap().is_some(), "it was sent a snapshot");
    let operations = whole.members[AWAY].disk.operation_count();
    assert!(operations > 6, "{operations}");
    for cut in 0..operations {
        let what = format!("cut at {cut} of {operations}");
        base.0[AWAY].0.set_next_power_cut(Some(cut));
        let mut cluster = base.start(0);
        base.0[AWAY].0.set_next_power_cut(None);
        for _ in 0..MAX_STEPS {
            if cluster.members[AWAY].process.is_none() {
                break;
            }
            cluster.step();
        }
        let mut again = ClusterDisks::after_power_cut(&cluster, &mut random).start(100);
        assert_eq!(again.write_images(200..202, 2).len(), 2, "{what}");
        again.converge(&what);
        ClusterDisks::after_power_cut(&again, &mut random).start(200).converge(&what);
    }
}
