//! The state that all parts of the local executor share.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_agent_core::Event;
use swarm_image::ImageConfig;
use swarm_model::Assignment;
use swarm_runtime::Runtime;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::LocalConfig;
use super::health::HostState;
use super::state_writer::PendingWrites;
use super::tasks::TaskTable;
use crate::event_sender::EventSender;
use crate::host_checks::Host;
use crate::images::Images;
use crate::manager_connections::Managers;
use crate::state_store::StateStore;

pub(super) struct LocalNode {
    pub config: LocalConfig,
    pub state: StateStore,
    pub pending_writes: PendingWrites,
    pub images: Images,
    pub runtime: Arc<Runtime>,
    pub host_state: Mutex<HostState>,
    pub managers: Managers,
    pub events: EventSender,
    pub tasks: TaskTable,
    /// Cancelled when the agent stops, which aborts all waiting operations.
    pub stopping: CancellationToken,
    pub task_tracker: TaskTracker,
    pub memory: super::memory_guard::MemoryGuard,
}

impl LocalNode {
    pub fn host(&self) -> Host {
        let LocalConfig { directory, engine, manager_disk, volumes, .. } = &self.config;
        let other_disks = manager_disk.iter().cloned().chain([(volumes.clone(), 0)]).collect();
        Host { directory: directory.clone(), data_address: Some(engine.data_address), other_disks }
    }

    /// Returns the config of a task's image. If an earlier agent started the task, reads it from the image store.
    pub fn image_config(&self, assignment: &Assignment) -> Option<ImageConfig> {
        match self.tasks.with_task(assignment.task, |local| local.image.clone()).flatten() {
            Some(image) => Some(image.manifest.config.clone()),
            None => self.images.config_of(&assignment.spec.container.image),
        }
    }

    /// Sleeps for `delay`. Returns `false` if the agent stops first.
    pub async fn sleep_unless_stopped(&self, delay: Duration) -> bool {
        tokio::select! {
            () = self.stopping.cancelled() => false,
            () = tokio::time::sleep(delay) => true,
        }
    }

    /// Runs `work` on the executor component `part` in a blocking thread, and sends the result as an event.
    pub fn run_blocking<P: Send + Sync + 'static, T: Send + 'static>(
        &self,
        part: &Arc<P>,
        work: impl FnOnce(&P) -> Result<T, String> + Send + 'static,
        event: impl FnOnce(Result<T, String>) -> Event + Send + 'static,
    ) {
        let (part, events) = (Arc::clone(part), self.events.clone());
        self.task_tracker.spawn(async move {
            let result = tokio::task::spawn_blocking(move || work(&part)).await;
            let result = result.unwrap_or_else(|error| {
                Err(format!("internal error: a background job was interrupted: {error}"))
            });
            events.send(event(result)).await;
        });
    }
}
