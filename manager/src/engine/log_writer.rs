//! The threads that write the Raft log and the checkpoints. Acknowledgements wait only for the log's thread.

use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_manager_core::interface::{CheckpointState, Event, PendingCheckpoint, Persist};
use tokio::sync::watch;
use tracing::error;

use super::inbox::{Inbox, InboxItem};
use crate::checkpoint::{CheckpointError, CheckpointStore};
use crate::raft_log::{self, LogError, LogStore};

const PREALLOCATE_AFTER_IDLE: Duration = Duration::from_secs(1);

/// A write that takes longer counts as hung: the disk or file server may never respond.
const HUNG_WRITE_THRESHOLD: Duration = Duration::from_secs(5);

/// The start time of the log thread's current write, if any.
type WriteStart = Arc<Mutex<Option<Instant>>>;

/// The handle to both writer threads. When it is dropped, they finish their queues and exit.
pub struct DiskWriters {
    write_started_at: WriteStart,
    log: mpsc::Sender<LogWork>,
    checkpoints: mpsc::Sender<CheckpointWork>,
}

pub(super) enum LogWork {
    Persist(Persist),
    Truncate(u64),
}

enum CheckpointWork {
    Add(Box<PendingCheckpoint>),
    /// Installs a received snapshot. The log thread waits for the result.
    Replace(CheckpointState, mpsc::Sender<Result<(), CheckpointError>>),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("cannot write the Raft log")]
    Log(#[from] LogError),
    #[error("cannot write a received snapshot of the cluster state to disk")]
    Snapshot(#[from] CheckpointError),
    #[error("internal error: the thread that saves the cluster state to disk has exited")]
    WriterExited,
}

/// Completes a snapshot installation that crashed before the log was reset. Later entries must not go into the old log.
pub(super) fn finish_snapshot_install(
    log: &mut impl LogStore,
    stored: &mut raft_log::RecoveredLog,
    checkpoint: Option<&CheckpointState>,
) -> Result<(), LogError> {
    let (Some(checkpoint), Some(last)) = (checkpoint, stored.entries.last()) else { return Ok(()) };
    let at_checkpoint = stored.entries.iter().find(|entry| entry.index == checkpoint.index);
    let forked = at_checkpoint.is_some_and(|entry| entry.term != checkpoint.term);
    if last.index < checkpoint.index || forked {
        stored.entries.clear();
        log.reset(checkpoint.index)?;
        log.sync()?;
    }
    Ok(())
}

impl DiskWriters {
    pub fn start(
        log: Box<dyn LogStore>,
        store: CheckpointStore,
        inbox: Inbox,
        failed_tx: Arc<watch::Sender<bool>>,
    ) -> std::io::Result<(Self, Vec<JoinHandle<()>>)> {
        let (checkpoints, checkpoint_work) = mpsc::channel();
        let (log_sender, log_work) = mpsc::channel();
        let failure = FailureReporter { inbox: inbox.clone(), failed_tx };
        let writer = CheckpointWriter { store, inbox: inbox.clone(), failure_reporter: failure.clone() };
        let checkpoint_thread = std::thread::Builder::new()
            .name("manager-state".to_owned())
            .spawn(swarm_vital::thread("checkpoint writer", move || writer.run(&checkpoint_work)))?;
        let writer = LogWriter { log, inbox, install_snapshot: snapshot_installer(checkpoints.clone()) };
        let write_started_at = WriteStart::default();
        let shared_start = Arc::clone(&write_started_at);
        let log_thread =
            std::thread::Builder::new()
                .name("manager-log".to_owned())
                .spawn(swarm_vital::thread("Raft log writer", move || {
                    writer.run(&log_work, &failure, &shared_start)
                }))?;
        Ok((Self { write_started_at, log: log_sender, checkpoints }, vec![log_thread, checkpoint_thread]))
    }

    /// Whether the current log write has exceeded [`HUNG_WRITE_THRESHOLD`].
    pub fn is_hung(&self) -> bool {
        let since = *self.write_started_at.lock();
        since.is_some_and(|since| since.elapsed() >= HUNG_WRITE_THRESHOLD)
    }

    // Send errors are ignored: they mean that the writer thread has exited, after reporting its own failure.
    pub fn persist(&self, persist: Persist) {
        let _ = self.log.send(LogWork::Persist(persist));
    }

    pub fn truncate_log(&self, up_to: u64) {
        let _ = self.log.send(LogWork::Truncate(up_to));
    }

    pub fn write_checkpoint(&self, checkpoint: Box<PendingCheckpoint>) {
        let _ = self.checkpoints.send(CheckpointWork::Add(checkpoint));
    }
}

/// Reports a fatal disk error to the manager's state machine and to the daemon.
#[derive(Clone)]
struct FailureReporter {
    inbox: Inbox,
    failed_tx: Arc<watch::Sender<bool>>,
}

impl FailureReporter {
    fn report(&self, cause: &dyn std::error::Error) {
        let mut text = cause.to_string();
        let mut source = cause.source();
        while let Some(cause) = source {
            text = format!("{text}: {cause}");
            source = cause.source();
        }
        error!(error = text, "the manager is shutting down: cannot write to its disk");
        let _ = self.inbox.enqueue(InboxItem::Event(Event::PersistFailed, None));
        let _ = self.failed_tx.send(true);
    }
}

/// Durably replaces the stored state with a received snapshot.
pub(super) type SnapshotInstaller = Box<dyn FnMut(CheckpointState) -> Result<(), WriteError> + Send>;

fn snapshot_installer(checkpoints: mpsc::Sender<CheckpointWork>) -> SnapshotInstaller {
    Box::new(move |state| {
        let (done, result) = mpsc::channel();
        checkpoints.send(CheckpointWork::Replace(state, done)).map_err(|_| WriteError::WriterExited)?;
        Ok(result.recv().map_err(|_| WriteError::WriterExited)??)
    })
}

pub(super) struct LogWriter {
    pub log: Box<dyn LogStore>,
    pub inbox: Inbox,
    pub install_snapshot: SnapshotInstaller,
}

impl LogWriter {
    fn run(mut self, work: &mpsc::Receiver<LogWork>, failure: &FailureReporter, write_start: &WriteStart) {
        let set_write_start = |since| *write_start.lock() = since;
        super::core_thread::raise_thread_priority();
        let mut idle_timeout = PREALLOCATE_AFTER_IDLE;
        loop {
            match work.recv_timeout(idle_timeout) {
                Ok(first) => {
                    set_write_start(Some(Instant::now()));
                    if let Err(error) = self.write_group(first, work) {
                        failure.report(&error);
                        return;
                    }
                    set_write_start(None);
                    idle_timeout = PREALLOCATE_AFTER_IDLE;
                }
                Err(RecvTimeoutError::Timeout) => {
                    idle_timeout =
                        if self.log.preallocate() { PREALLOCATE_AFTER_IDLE } else { Duration::MAX };
                }
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        if let Err(error) = self.log.close() {
            failure.report(&WriteError::from(error));
        }
    }

    /// Writes all queued work with a single sync.
    pub fn write_group(&mut self, first: LogWork, work: &mpsc::Receiver<LogWork>) -> Result<(), WriteError> {
        let mut written = Vec::new();
        let mut must_sync = false;
        let mut truncate = None;
        let mut next = Some(first);
        while let Some(item) = next {
            match item {
                LogWork::Persist(persist) => {
                    must_sync |= persist.must_sync;
                    written.push(persist.ready_number);
                    self.append(persist)?;
                }
                LogWork::Truncate(up_to) => truncate = Some(up_to),
            }
            next = work.try_recv().ok();
        }
        if must_sync {
            self.log.sync()?;
        }
        for ready_number in written {
            let _ = self.inbox.enqueue(InboxItem::Event(Event::Persisted { ready_number }, None));
        }
        if let Some(up_to) = truncate {
            self.log.truncate(up_to)?;
            self.log.preallocate();
        }
        Ok(())
    }

    fn append(&mut self, persist: Persist) -> Result<(), WriteError> {
        if let Some(state) = persist.checkpoint {
            let index = state.index;
            (self.install_snapshot)(state)?;
            self.log.reset(index)?;
        }
        Ok(self.log.append(persist.hard_state.as_ref(), &persist.entries)?)
    }
}

struct CheckpointWriter {
    store: CheckpointStore,
    inbox: Inbox,
    failure_reporter: FailureReporter,
}

impl CheckpointWriter {
    fn run(mut self, work: &mpsc::Receiver<CheckpointWork>) {
        while let Ok(work) = work.recv() {
            match work {
                CheckpointWork::Add(cut) => {
                    let index = cut.index;
                    if let Err(error) = self.store.write(&cut.encode()) {
                        return self.failure_reporter.report(&error);
                    }
                    let _ = self.inbox.enqueue(InboxItem::Event(Event::Checkpointed { index }, None));
                }
                CheckpointWork::Replace(state, done) => {
                    let _ = done.send(self.store.replace(&state));
                }
            }
        }
    }
}
