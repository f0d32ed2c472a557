//! Sends the warm copies of a group of volumes. Every few seconds, one short pause of their writers gives a snapshot of all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::{Condvar, Mutex};
use swarm_agent_core::{Event, MoveFailure};
use swarm_model::{CopyProgress, MoveKey, MoveState, NodeId, Refresh, Timestamp};
use swarm_volume::{
    DetectionMethod, NextCopyStep, Options, SHORT_ROUND_DURATION, SendError, Sender, SnapshotId, next_step,
};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::Storage;
use super::moves::{
    Connection, TransferControl, classify_send_error, connect, report_progress, spawn_transfer,
    transient_failure,
};
use crate::node_to_node::run_in_thread;
use crate::volumes::snapshot::{Pause, PauseFailure, VolumeWriters};

const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(5);
/// Between two snapshots, tasks run at least this many times as long as they were paused.
const RUN_TO_PAUSE_RATIO: u32 = 20;
/// If finding changes reads the whole volume, the disk then idles this many times as long as the scan took.
const IDLE_TO_SCAN_RATIO: u32 = 4;
/// The longest pause of tasks. A snapshot that takes longer is discarded, and the copy stays unchanged.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Before a pause, copy rounds repeat until a round is short, up to this limit.
const MAX_COPY_ROUNDS: usize = 4;
/// The receivers of a group restart independently after a failure, so the sender waits this long for the last of them.
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_DELAY: Duration = Duration::from_millis(250);

/// Each copy comes with its volume's epoch. The state of the group is reported for the `first` copy.
pub fn replicate(
    storage: Arc<Storage>,
    first: (MoveKey, u64),
    others: BTreeMap<MoveKey, u64>,
    to: (NodeId, u16),
) {
    spawn_transfer(storage, first.0.clone(), move |storage, moves, transfer, key| async move {
        let replicator = Replicator { storage, key, transfer, runtime: Handle::current() };
        let copy = run_in_thread(move || {
            let (mut members, started_at) = (Vec::new(), Instant::now());
            let Replicator { storage, transfer, runtime, .. } = &replicator;
            for (copy, epoch) in [first].into_iter().chain(others) {
                members.push(loop {
                    let may_retry = !members.is_empty()
                        && started_at.elapsed() < RECEIVER_TIMEOUT
                        && !transfer.cancel.is_cancelled();
                    let stream = runtime.block_on(connect(storage, &moves, &copy, to, transfer));
                    match stream.and_then(|it| replicator.start(copy.volume.clone(), epoch, it)) {
                        Err(_) if may_retry => std::thread::sleep(CONNECT_DELAY),
                        result => break result?,
                    }
                });
            }
            replicator.sync_loop(&mut members)
        });
        copy.await.unwrap_or_else(|error| Err(MoveFailure::Permanent(error.to_string())))
    });
}

struct Member {
    volume: String,
    epoch: u64,
    sender: Sender<Connection>,
}

/// Keeps the warm copies on another node up to date. Runs in a thread that may block.
struct Replicator {
    storage: Arc<Storage>,
    key: MoveKey,
    transfer: TransferControl,
    runtime: Handle,
}

impl Replicator {
    fn start(&self, volume: String, epoch: u64, stream: Connection) -> Result<Member, MoveFailure> {
        // Check that the local volume is current: an empty one would overwrite the standby copy and lose the data.
        self.storage.volumes.check_epoch(&volume, epoch).map_err(transient_failure)?;
        // The volume may not exist yet if no task has mounted it.
        let path = self.storage.volumes.open(&volume).map_err(transient_failure)?;
        let options = Options { memory: self.storage.copy_memory.clone(), ..Options::default() };
        Ok(Member {
            volume,
            epoch,
            sender: Sender::start(&path, stream, &options).map_err(classify_send_error)?,
        })
    }

    fn sync_loop(&self, members: &mut [Member]) -> Result<(), MoveFailure> {
        in_parallel(members, |it| self.initial_sync(&mut it.sender))?;
        while !self.transfer.cancel.is_cancelled() {
            let started_at = Instant::now();
            let (last_pause, problem) = self.send_snapshot(members)?;
            let state = MoveState::Refreshing(Refresh { last_pause, problem, ..Refresh::default() });
            self.storage.node.events.post_or_drop(Event::WarmCopyProgressed { key: self.key.clone(), state });
            let is_traced = members.iter().all(|it| *it.sender.detection_method() == DetectionMethod::Trace);
            let reading = if is_traced { Duration::ZERO } else { started_at.elapsed() };
            let idle_time =
                SNAPSHOT_INTERVAL.max(last_pause * RUN_TO_PAUSE_RATIO).max(reading * IDLE_TO_SCAN_RATIO);
            let _ = self.runtime.block_on(tokio::time::timeout(idle_time, self.transfer.cancel.cancelled()));
        }
        Ok(())
    }

    /// Sends all data that the other node lacks, without pausing the tasks.
    fn initial_sync(&self, sender: &mut Sender<Connection>) -> Result<(), SendError> {
        let mut rounds = Vec::new();
        while next_step(&rounds) == NextCopyStep::CopyAgain
            && rounds.len() <= MAX_COPY_ROUNDS
            && !self.transfer.cancel.is_cancelled()
        {
            let round = u32::try_from(rounds.len()).unwrap_or(u32::MAX);
            let known = CopyProgress { round, ..CopyProgress::default() };
            let node = Arc::clone(&self.storage.node);
            let reports = report_progress(node, self.key.clone(), sender.progress(), known);
            let _reports = AbortOnDropHandle::new(self.runtime.spawn(reports));
            rounds.push(sender.run_round()?.duration);
        }
        Ok(())
    }

    /// Sends one snapshot. Returns how long the tasks were paused, and the failure reason (empty on success).
    fn send_snapshot(&self, members: &mut [Member]) -> Result<(Duration, String), MoveFailure> {
        let mut read = Duration::MAX;
        for round in 0..MAX_COPY_ROUNDS {
            read = in_parallel(members, |it| it.sender.run_round())?
                .iter()
                .map(|it| it.send_duration)
                .max()
                .unwrap_or_default();
            if round > 0 && read < SHORT_ROUND_DURATION {
                break;
            }
        }
        let describe = |failure: PauseFailure| format!("the standby copy was not updated: {failure}");
        if read > MAX_PAUSE {
            return Ok((Duration::ZERO, describe(PauseFailure::TooLong(MAX_PAUSE))));
        }
        let at = self.next_snapshot_time()?;
        self.storage.node.events.post_or_drop(Event::SnapshotStarting { key: self.key.clone(), at });
        let (at_micros, count) = (at.as_micros(), members.len());
        let volumes: Vec<String> = members.iter().map(|it| it.volume.clone()).collect();
        let mut collected = Ok(());
        let mut collect = || collected = in_parallel(members, |it| it.sender.run_frozen_round()).map(drop);
        let Pause { duration, failure } = self.storage.while_paused(
            &Vec::from_iter(volumes.iter().map(String::as_str)),
            MAX_PAUSE,
            &mut collect,
        );
        collected?;
        let snapshot = |epoch| SnapshotId { epoch, at_micros };
        if count == 1 || failure.is_some() {
            in_parallel(members, |it| {
                it.sender.end_interval(failure.is_none().then_some(snapshot(it.epoch)))
            })?;
        } else {
            in_parallel(members, |it| it.sender.prepare_interval(snapshot(it.epoch)))?;
            in_parallel(members, |it| it.sender.commit_group(at_micros, count))?;
        }
        Ok((duration, failure.map(describe).unwrap_or_default()))
    }

    fn next_snapshot_time(&self) -> Result<Timestamp, MoveFailure> {
        let _only_caller = self.storage.snapshot_time_lock.lock();
        let now = Timestamp::ZERO + SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.storage.node.state.next_snapshot_time(now).map_err(transient_failure)
    }
}

/// Runs `step` for all members at once. A member that has finished keeps its connection alive until the last one has.
fn in_parallel<T: Send>(
    members: &mut [Member],
    step: impl Fn(&mut Member) -> Result<T, SendError> + Sync,
) -> Result<Vec<T>, MoveFailure> {
    let (unfinished, changed) = (Mutex::new(members.len()), Condvar::new());
    let run = |member: &mut Member| {
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| step(member)));
        *unfinished.lock() -= 1;
        changed.notify_all();
        let value = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        while changed.wait_while_for(&mut unfinished.lock(), |it| *it > 0, SNAPSHOT_INTERVAL).timed_out() {
            member.sender.keep_alive()?;
        }
        Ok(value)
    };
    let runtime = Handle::current();
    std::thread::scope(|scope| {
        let spawn = |member| {
            scope.spawn(|| {
                let _runtime = runtime.enter();
                run(member)
            })
        };
        let threads: Vec<_> = members.iter_mut().map(spawn).collect();
        let results =
            threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        results.collect::<Result<_, _>>().map_err(classify_send_error)
    })
}
