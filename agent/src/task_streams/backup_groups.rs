//! Gives concurrent backup requests of one group a common snapshot. Each request keeps its own stream, permissions,
//! pre-backup command and destination. A request that fails or never arrives does not stop the others,
//! but their backups then stay marked as an incomplete set.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use swarm_backup::Job;
use swarm_proto::task_stream::MAX_BACKUP_GROUP;
use swarm_proto::v1::BackupGroup;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::executor::Executor;
use crate::volumes::host_path::ReadableVolume;
use crate::volumes::snapshot::{self, Snapshot, SnapshotRequest};

/// How long the first request of a group waits for the others to arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a group waits for its requests to be ready. A pre-backup command may run for an hour.
const READY_TIMEOUT: Duration = Duration::from_secs(65 * 60);

/// The groups that still wait for requests, by ID.
#[derive(Clone, Default)]
pub struct BackupGroups(Arc<Mutex<HashMap<u64, OpenGroup>>>);

/// The time of a group's backups, the queue for its requests, and their progress.
type OpenGroup = (u64, mpsc::Sender<Arrival>, Arc<SetProgress>);

#[derive(Default)]
struct SetProgress {
    /// Locked until the backup that goes first has succeeded or failed.
    first_backup: Arc<tokio::sync::Mutex<()>>,
    /// For each stored backup, the job that removes its mark.
    completions: Mutex<Vec<Job>>,
}

/// A backup's place in the set of its group.
pub struct SetMember {
    group: BackupGroup,
    progress: Arc<SetProgress>,
    first_backup: Option<OwnedMutexGuard<()>>,
}

impl SetMember {
    /// Whether the backup needs the mark of an incomplete set when it is stored.
    pub fn is_incomplete(&self) -> bool {
        self.group.size > 1 || self.group.incomplete
    }

    /// Waits until the backup that goes first, if there is one, has ended. That backup has its own timeouts.
    pub async fn wait_for_turn(&self) {
        if self.first_backup.is_none() {
            drop(self.progress.first_backup.lock().await);
        }
    }

    /// Records a stored backup. For the last backup of a complete set, returns the `completion` of every member.
    pub fn finish(self, completion: Job) -> Vec<Job> {
        let mut completions = self.progress.completions.lock();
        completions.push(completion);
        let is_complete =
            self.group.size > 1 && !self.group.incomplete && completions.len() == self.group.size as usize;
        if is_complete { std::mem::take(&mut *completions) } else { Vec::new() }
    }
}

type Arrival = oneshot::Receiver<ReadyVolume>;

/// A request's place in its group. Dropping it lets the others continue without this request.
pub struct Membership {
    /// The time of all backups of the group.
    pub at_micros: u64,
    goes_first: bool,
    ready: oneshot::Sender<ReadyVolume>,
}

struct ReadyVolume {
    name: String,
    volume: ReadableVolume,
    extra_bytes: u64,
    goes_first: bool,
    reply: oneshot::Sender<Result<Snapshot, String>>,
}

impl BackupGroups {
    pub fn join(
        &self,
        group: Option<BackupGroup>,
        at_micros: u64,
        executor: &Arc<dyn Executor>,
    ) -> (Membership, SetMember) {
        let group =
            group.unwrap_or_else(|| BackupGroup { id: rand::random(), size: 1, ..Default::default() });
        let BackupGroup { id, size, first, .. } = group;
        let mut groups = self.0.lock();
        let (at_micros, arrivals, progress) = groups.entry(id).or_insert_with(|| {
            let (sender, arrivals) = mpsc::channel(MAX_BACKUP_GROUP);
            let size = (size as usize).clamp(1, MAX_BACKUP_GROUP);
            tokio::spawn(self.clone().run_group((id, size), arrivals, Arc::clone(executor)));
            (at_micros, sender, Arc::default())
        });
        let (ready, arrival) = oneshot::channel();
        // A request beyond the limit gets no snapshot, which `Membership::snapshot` reports.
        let _ = arrivals.try_send(arrival);
        let first_backup = first.then(|| Arc::clone(&progress.first_backup).try_lock_owned().ok()).flatten();
        let member = SetMember { group, progress: Arc::clone(progress), first_backup };
        (Membership { at_micros: *at_micros, goes_first: first, ready }, member)
    }

    async fn run_group(
        self,
        (id, size): (u64, usize),
        mut arrivals: mpsc::Receiver<Arrival>,
        executor: Arc<dyn Executor>,
    ) {
        let (deadline, mut arrived) = (Instant::now() + ARRIVAL_TIMEOUT, Vec::new());
        while arrived.len() < size
            && let Ok(Some(arrival)) = timeout_at(deadline, arrivals.recv()).await
        {
            arrived.push(arrival);
        }
        self.0.lock().remove(&id);
        arrived.extend(std::iter::from_fn(|| arrivals.try_recv().ok()));
        let (mut volumes, mut replies, mut extra_bytes) = (Vec::new(), Vec::new(), Vec::new());
        let deadline = Instant::now() + READY_TIMEOUT;
        let ready = join_all(arrived.into_iter().map(|arrival| timeout_at(deadline, arrival))).await;
        let mut ready: Vec<_> =
            ready.into_iter().flatten().flatten().filter(|it| !it.reply.is_closed()).collect();
        ready.sort_by_key(|it| !it.goes_first);
        for ready in ready {
            volumes.push((ready.name, ready.volume));
            replies.push(ready.reply);
            extra_bytes.push(ready.extra_bytes);
        }
        let cancelled = Arc::<AtomicBool>::default();
        let flag = Arc::clone(&cancelled);
        let mut taking =
            tokio::task::spawn_blocking(move || take_snapshot(&*executor, &volumes, &extra_bytes, flag));
        let taken = tokio::select! {
            taken = &mut taking => taken,
            _ = join_all(replies.iter_mut().map(oneshot::Sender::closed)) => {
                cancelled.store(true, Ordering::Relaxed);
                taking.await
            }
        };
        // A snapshot that nobody waits for is deleted, which blocks.
        let deliveries = replies.into_iter().zip(taken.unwrap_or_default());
        tokio::task::spawn_blocking(move || {
            deliveries.for_each(|(reply, snapshot)| drop(reply.send(snapshot)))
        });
    }
}

fn take_snapshot(
    executor: &dyn Executor,
    volumes: &[(String, ReadableVolume)],
    extra_bytes: &[u64],
    cancelled: Arc<AtomicBool>,
) -> Vec<Result<Snapshot, String>> {
    let Some((store, writers)) = executor.volumes().zip(executor.volume_writers()) else { return Vec::new() };
    let volumes: Vec<_> = volumes.iter().map(|(name, volume)| (name.as_str(), volume)).collect();
    snapshot::take(
        &SnapshotRequest { volumes: &volumes, directory: store.directory(), extra_bytes, cancelled },
        writers,
    )
}

impl Membership {
    /// Waits until the whole group is ready and copied. `extra_bytes` is the space that the backup itself will take on
    /// the volumes' disk. The error is the reason why there is no copy.
    pub async fn snapshot(
        self,
        name: String,
        volume: ReadableVolume,
        extra_bytes: u64,
    ) -> Result<Snapshot, String> {
        let (reply, response) = oneshot::channel();
        let _ =
            self.ready.send(ReadyVolume { name, volume, extra_bytes, goes_first: self.goes_first, reply });
        response.await.unwrap_or_else(|_| Err("the volume was left out of its service's snapshot".to_owned()))
    }
}
