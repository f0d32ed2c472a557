//! Leases of tasks whose storage several nodes share: asked for before they start, and then again and again. Their shims stop
//! them where no answer comes, also while this agent is dead.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{LEASE, TaskId};
use swarm_proto::v1::RenewLeasesRequest;
use swarm_proto::v1::sessions_client::SessionsClient;
use swarm_runtime::{Container, since_boot};
use tokio::sync::Mutex;
use tonic::transport::Channel;

use super::Local;
use crate::error_text::chain;
use crate::manager_connections::Managers;

/// Several fit into a lease, beside a restart of this agent.
const INTERVAL: Duration = Duration::from_secs(4);
/// Between two attempts when no manager answered, or the first lease was refused.
const RETRY: Duration = Duration::from_millis(500);
/// For one manager to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// For the first lease of a task. Managers that elect a leader need less.
const FIRST_LIMIT: Duration = Duration::from_secs(20);

/// The way to whoever renews them.
#[derive(Debug)]
pub(super) struct Leases {
    managers: Managers,
    /// The manager that answered last.
    last: Mutex<Option<SessionsClient<Channel>>>,
}

impl Leases {
    pub fn new(managers: Managers) -> Self {
        Self { managers, last: Mutex::default() }
    }

    /// Until when a task may start and run, by the clock of the machine's boot.
    pub async fn first(&self, task: TaskId) -> Result<Duration, String> {
        let granted = async {
            loop {
                match self.ask(&[task]).await {
                    Some((until, tasks)) if tasks.contains(&task) => return until,
                    // It may have been placed a moment ago.
                    _ => tokio::time::sleep(RETRY).await,
                }
            }
        };
        let late = |_| {
            "timed out waiting for the managers to grant the task a lease (time-limited permission) \
             to write to shared storage"
                .to_owned()
        };
        tokio::time::timeout(FIRST_LIMIT, granted).await.map_err(late)
    }

    /// Which of these may go on, and until when. `None`: no manager answered.
    async fn ask(&self, tasks: &[TaskId]) -> Option<(Duration, Vec<TaskId>)> {
        let mut last = self.last.lock().await;
        let request = RenewLeasesRequest { tasks: tasks.iter().map(ToString::to_string).collect() };
        let candidates = self.managers.candidates().into_iter().map(Some);
        for manager in [None].into_iter().chain(candidates) {
            let mut client = match (last.take(), manager) {
                (Some(client), _) => client,
                (None, Some(manager)) => match self.managers.dial(&manager).await {
                    Ok(channel) => SessionsClient::new(channel),
                    Err(_) => continue,
                },
                (None, None) => continue,
            };
            // It counts from here: what was decided since is not in the answer.
            let until = since_boot() + LEASE;
            let answer = tokio::time::timeout(ANSWER_LIMIT, client.renew_leases(request.clone())).await;
            if let Ok(Ok(answer)) = answer {
                *last = Some(client);
                let tasks = answer.into_inner().tasks;
                return Some((until, tasks.iter().filter_map(|task| task.parse().ok()).collect()));
            }
        }
        None
    }
}

/// Renews them for as long as the agent runs.
pub(super) async fn keep(node: Arc<Local>) {
    let mut pause = Duration::ZERO;
    // When the newest leases end; `None`: they have, and that was said.
    let mut end = Some(since_boot() + LEASE);
    loop {
        tokio::select! {
            () = node.stopping.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        pause = INTERVAL;
        let fenced: Vec<(TaskId, Arc<Container>)> = {
            let tasks = node.tasks.lock();
            let fenced = tasks.iter().filter(|(_, local)| local.is_fenced);
            fenced.filter_map(|(task, local)| Some((*task, Arc::clone(local.container.as_ref()?)))).collect()
        };
        if fenced.is_empty() {
            end = Some(since_boot() + LEASE);
            continue;
        }
        let tasks: Vec<TaskId> = fenced.iter().map(|(task, _)| *task).collect();
        let Some((until, granted)) = node.leases.ask(&tasks).await else {
            pause = RETRY;
            if end.take_if(|end| *end <= since_boot()).is_some() {
                let tasks = tasks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                tracing::error!(
                    tasks,
                    "tasks with shared storage or replicated volumes are frozen: swarmd cannot renew \
                     their write leases without a manager quorum (a lease is a time-limited \
                     permission to write). They resume when a quorum is reachable; run swarmctl \
                     cluster doctor"
                );
            }
            continue;
        };
        if end.replace(until).is_none() {
            tracing::info!(
                "tasks can write to their shared storage or replicated volumes: the managers renewed the \
                 write leases (time-limited permissions to write)"
            );
        }
        let renewed = fenced.into_iter().filter(|(task, _)| granted.contains(task));
        for (task, container) in renewed {
            // Not waited for: a shim that hangs must not cost others their leases.
            node.work.spawn_blocking(move || {
                if let Err(error) = container.renew_lease(until) {
                    tracing::warn!(task.id = %task, error = chain(&error), "cannot renew the task's lease (its time-limited permission to write to storage); \
                         the task is frozen if the lease expires");
                }
            });
        }
    }
}
