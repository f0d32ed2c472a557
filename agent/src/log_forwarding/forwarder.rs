//! Sends one container's output in batches. A batch that fails is sent again.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_model::{LogReceiver, TaskId};
use swarm_runtime::logs::LogEntry;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::backlog::{Backlog, ForwarderConfig};
use super::connection::Connection;
use super::{journald, syslog};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);
/// A batch that takes longer counts as a failure. The connection stays open to keep its buffered lines.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);
/// Every removed task has this long to deliver its output.
const REMOVAL_GRACE: Duration = Duration::from_secs(30);
/// After [`REMOVAL_GRACE`], a removed task's output is kept for this long if it fits in [`MAX_RETAINED_BYTES`].
const RETENTION_PERIOD: Duration = Duration::from_secs(3_600);
pub(super) const MAX_RETAINED_BYTES: usize = 256 << 20;
/// Each task counts as at least this much, so at most 256 removed tasks are retained.
const MIN_BYTES_PER_TASK: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContainerPhase {
    Running,
    /// The container is not running, so it writes no logs, but it may start later.
    Exited,
    Removed,
}

enum Encoder {
    Syslog(syslog::Encoder),
    Journald(journald::Encoder),
}

pub(super) struct Forwarder {
    pub backlog: Arc<Backlog>,
    task: TaskId,
    receiver: LogReceiver,
    /// The receiver's address or the driver's name, for messages.
    destination: String,
    encoder: Encoder,
    phase: watch::Sender<ContainerPhase>,
    failure: Mutex<Option<String>>,
}

impl Forwarder {
    pub fn new(
        ForwarderConfig { mut driver, origin }: ForwarderConfig,
        backlog: Backlog,
        phase: ContainerPhase,
    ) -> io::Result<Self> {
        let receiver = driver.receiver().map_err(io::Error::other)?;
        let receiver =
            receiver.ok_or_else(|| io::Error::other("the logging driver has no log receiver address"))?;
        Ok(Self {
            backlog: Arc::new(backlog),
            task: origin.task,
            encoder: match &receiver {
                LogReceiver::Syslog(options) => Encoder::Syslog(syslog::Encoder::new(options, &origin)),
                LogReceiver::Journald => Encoder::Journald(journald::Encoder::new(&origin)),
            },
            receiver,
            destination: driver
                .options
                .remove("syslog-address")
                .filter(|it| !it.is_empty())
                .unwrap_or(driver.name),
            phase: watch::Sender::new(phase),
            failure: Mutex::default(),
        })
    }

    pub fn set_phase(&self, phase: ContainerPhase) {
        self.phase.send_replace(phase);
    }

    /// Returns the current delivery error. `None` for an exited container, whose receiver can no longer be corrected.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone().filter(|_| *self.phase.borrow() == ContainerPhase::Running)
    }

    /// Returns when the container is removed and its output is delivered or has expired.
    pub async fn run(self: Arc<Self>, retention: Arc<Semaphore>) {
        tokio::select! {
            () = self.forward() => {}
            () = self.expire(&retention) => {
                tracing::warn!(task.id = %self.task, receiver = self.destination, "discarding a removed task's logs that could not be forwarded to the log receiver");
            }
        }
        if let Err(error) = self.with_backlog(Backlog::delete).await {
            tracing::warn!(task.id = %self.task, %error, "cannot remove a task's leftover log forwarding files");
        }
    }

    async fn expire(&self, retention: &Semaphore) {
        self.phase
            .subscribe()
            .wait_for(|phase| *phase == ContainerPhase::Removed)
            .await
            .expect("self has the sender");
        sleep(REMOVAL_GRACE).await;
        let bytes = self.with_backlog(Backlog::size_bytes).await.unwrap_or(0).max(MIN_BYTES_PER_TASK);
        if let Ok(_reserved) = retention.try_acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX)) {
            sleep(RETENTION_PERIOD).await;
        }
    }

    async fn forward(&self) {
        let (mut phases, mut connection, mut failures) = (self.phase.subscribe(), None, 0);
        loop {
            // The phase is read first, so that the last read of the files follows the container's last write.
            let phase = *phases.borrow_and_update();
            if let Err(error) = self.drain(&mut connection).await {
                connection = None;
                self.report_failure(&error.to_string());
                sleep(swarm_model::backoff(POLL_INTERVAL, MAX_RETRY_DELAY, failures)).await;
                failures += 1;
                continue;
            }
            self.clear_failure();
            failures = 0;
            match phase {
                ContainerPhase::Running => sleep(POLL_INTERVAL).await,
                ContainerPhase::Exited => {
                    connection = None;
                    phases.changed().await.expect("self has the sender");
                }
                ContainerPhase::Removed => return,
            }
        }
    }

    /// Sends everything that has been written so far.
    async fn drain(&self, connection: &mut Option<Connection>) -> io::Result<()> {
        while let Some(batch) = self.with_backlog(Backlog::read).await? {
            let mut sending = pin!(self.send(connection, &batch.entries));
            if let Ok(result) = timeout(STALL_THRESHOLD, &mut sending).await {
                result?;
                self.clear_failure();
            } else {
                self.report_failure("the receiver is slow or not responding");
                sending.await?;
            }
            if batch.follows_gap {
                tracing::warn!(task.id = %self.task, "some of the task's logs were not forwarded: log rotation deleted them first");
            }
            if let Err(error) = self.with_backlog(move |backlog| backlog.advance(batch.next_cursor)).await {
                // A debug message is enough, because the node's disk check already reports a full disk.
                tracing::debug!(task.id = %self.task, %error, "cannot store the log forwarding position");
            }
        }
        Ok(())
    }

    async fn send(&self, connection: &mut Option<Connection>, entries: &[LogEntry]) -> io::Result<()> {
        // Receivers close idle connections, so only a failure of a new connection is reported.
        if let Some(open) = connection
            && self.write(open, entries).await.is_ok()
        {
            return Ok(());
        }
        self.write(connection.insert(Connection::open(&self.receiver).await?), entries).await
    }

    async fn write(&self, connection: &mut Connection, entries: &[LogEntry]) -> io::Result<()> {
        for entry in entries {
            let record = match &self.encoder {
                Encoder::Syslog(_) if entry.bytes.is_empty() => continue,
                Encoder::Syslog(encoder) => encoder.encode_record(entry),
                Encoder::Journald(encoder) => encoder.encode_record(entry),
            };
            connection.send(&record).await?;
        }
        connection.confirm_delivery().await
    }

    fn report_failure(&self, cause: &str) {
        let message = format!("cannot forward logs to {}: {cause}", self.destination);
        if self.failure.lock().replace(message).is_none() {
            tracing::warn!(task.id = %self.task, receiver = self.destination, error = cause, "cannot forward logs; retrying");
        }
    }

    fn clear_failure(&self) {
        if self.failure.lock().take().is_some() {
            tracing::info!(task.id = %self.task, receiver = self.destination, "log forwarding has resumed");
        }
    }

    async fn with_backlog<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Backlog) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let backlog = Arc::clone(&self.backlog);
        tokio::task::spawn_blocking(move || work(&backlog)).await?
    }
}
