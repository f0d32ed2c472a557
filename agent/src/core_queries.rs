//! Queries and requests to the agent's state machine. `agent.rs` handles them between batches of events.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use swarm_agent_core::{CheckResult, ImageRefKey};
use swarm_model::{Assignment, DataPort, TaskId, TaskState};
use tokio::sync::{mpsc, oneshot};

#[derive(Debug, Clone)]
pub(crate) struct CoreQueries(mpsc::Sender<CoreQuery>);

#[derive(Debug)]
pub(crate) enum CoreQuery {
    Task(TaskId, oneshot::Sender<Option<TaskSummary>>),
    RunningTasks(oneshot::Sender<Vec<Arc<Assignment>>>),
    NeededImages(oneshot::Sender<Option<BTreeSet<ImageRefKey>>>),
    Neighbours(oneshot::Sender<Vec<Neighbour>>),
    /// Requests a restart in place. The response is whether the task restarts.
    Restart(TaskId, oneshot::Sender<bool>),
    SetStopTimeout(TaskId, Duration, oneshot::Sender<()>),
    ExecChanged {
        task: TaskId,
        pid: u32,
        is_running: bool,
    },
}

#[derive(Debug, Clone)]
pub(crate) struct TaskSummary {
    pub assignment: Arc<Assignment>,
    pub state: TaskState,
    pub service_name: String,
    pub slot: u32,
    /// The latest results of the task's health check, oldest first.
    pub check_results: Vec<Arc<CheckResult>>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Neighbour {
    pub node_index: u16,
    pub tunnel_address: Ipv4Addr,
    pub service_address: Ipv4Addr,
    pub data_address: Ipv4Addr,
    /// This node's end of the tunnel.
    pub own_data_address: Ipv4Addr,
    pub own_tunnel_address: Ipv4Addr,
    pub port: DataPort,
}

impl CoreQueries {
    pub fn new(queries: mpsc::Sender<CoreQuery>) -> Self {
        Self(queries)
    }

    /// Sends a query and waits for the response. Returns the default value if the agent has stopped.
    async fn query<T: Default>(&self, query: impl FnOnce(oneshot::Sender<T>) -> CoreQuery) -> T {
        let (reply, response) = oneshot::channel();
        let _ = self.0.send(query(reply)).await;
        response.await.unwrap_or_default()
    }

    /// Returns a task's state, or `None` if the task is not assigned to this node.
    pub async fn task_summary(&self, task: TaskId) -> Option<TaskSummary> {
        self.query(|reply| CoreQuery::Task(task, reply)).await
    }

    /// Requests a restart in place. Returns `false` if the task is unknown or does not restart in place.
    pub async fn restart(&self, task: TaskId) -> bool {
        self.query(|reply| CoreQuery::Restart(task, reply)).await
    }

    /// Replaces the grace period of the task's next stop. Returns once the agent has recorded the value.
    pub async fn set_stop_timeout(&self, task: TaskId, timeout: Duration) {
        self.query(|reply| CoreQuery::SetStopTimeout(task, timeout, reply)).await;
    }

    /// Reports an `exec` as running until its process exits, which may be long after its client has detached.
    pub async fn track_exec(self, task: TaskId, pid: i32) {
        // An error means that the process has already exited.
        let Some(Ok(process)) = Pid::from_raw(pid).map(|pid| pidfd_open(pid, PidfdFlags::empty())) else {
            return;
        };
        let report =
            |is_running| self.0.send(CoreQuery::ExecChanged { task, pid: pid.cast_unsigned(), is_running });
        // Sending fails only if the agent has stopped.
        if report(true).await.is_ok() {
            let _ = crate::pidfd::wait_for_exit(process.as_fd()).await;
            let _ = report(false).await;
        }
    }

    /// Returns the tasks that are running and meant to keep running.
    pub async fn running_tasks(&self) -> Vec<Arc<Assignment>> {
        self.query(CoreQuery::RunningTasks).await
    }

    /// Returns the images that this node's tasks need, or `None` if the agent has stopped.
    pub async fn needed_images(&self) -> Option<BTreeSet<ImageRefKey>> {
        self.query(CoreQuery::NeededImages).await
    }

    /// Returns all other nodes. The list is empty until a manager has sent it.
    pub async fn other_nodes(&self) -> Vec<Neighbour> {
        self.query(CoreQuery::Neighbours).await
    }
}
