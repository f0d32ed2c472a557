//! Access sessions to tasks, such as `exec`: chooses the task, audits the access, and requests a stream from its agent.

mod choose_task;

use swarm_manager_core::api::{ApiError, GetNode, GetTask, ListTasks, RecordTaskAccess, TaskView};
use swarm_model::{ManagerMessage, OperatorRole, Principal, TaskId, TaskStreamCall, Verb};

use super::{OperationError, Operations};
use crate::engine::AGENT_POLL_INTERVAL;
use choose_task::{has_container, has_process, not_running_error};

pub(super) use choose_task::choose_volume_writer;
pub use choose_task::{choose_best_task, choose_only_task};

/// Chooses among the tasks of a service or slot. The string is the name that the operator used.
type TaskSelector = fn(&str, Vec<TaskView>) -> Result<TaskView, ApiError>;

/// The tasks that a request accepts if it names a task by its ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcceptedTasks {
    WithContainer,
    /// The node of an ended task may still have its files.
    AlsoEnded,
    /// An assigned task may start at any moment, or may have started since its agent's last report.
    AlsoAssigned,
}

impl AcceptedTasks {
    fn includes(self, view: &TaskView) -> bool {
        let has_ended = view.status.state.is_final();
        match self {
            Self::WithContainer => has_container(view),
            Self::AlsoEnded => has_container(view) || has_ended && view.task.node.is_some(),
            Self::AlsoAssigned => !has_ended && view.task.node.is_some(),
        }
    }
}

#[derive(Debug)]
pub struct TaskAccessRequest {
    /// A task ID, `service.slot`, or the name of a service with one task.
    pub task: String,
    pub selector: TaskSelector,
    pub accepted: AcceptedTasks,
    /// The verb and command for the audit trail, e.g. `exec`. `None` for read-only access.
    pub audit_entry: Option<(Verb, String)>,
    /// The ID that pairs the agent's stream with the operator's waiting call.
    pub stream_id: String,
    /// The `host:port` of the manager that the operator is connected to, where the agent opens its stream.
    pub manager: String,
}

impl Operations {
    /// Requests a stream from the agent of a running task, and returns the task and its node's host name.
    pub async fn request_task_stream(
        &self,
        by: Principal,
        request: TaskAccessRequest,
    ) -> Result<(TaskId, String), OperationError> {
        let TaskAccessRequest { task: target, selector, accepted, audit_entry, stream_id, manager } = request;
        let found = loop {
            match self.find_running_task(&by, &target, selector, accepted).await {
                // A new leader learns which tasks are running only when the agents connect.
                Err(OperationError::Api(ApiError::FailedPrecondition(_))) if self.engine.awaits_agents() => {
                    tokio::time::sleep(AGENT_POLL_INTERVAL).await;
                }
                found => break found?,
            }
        };
        let TaskView { task, node_hostname, .. } = found;
        let is_read_only = audit_entry.is_none();
        let audited_verb = audit_entry.as_ref().map(|(verb, _)| *verb);
        if let Some((verb, command)) = audit_entry {
            // Read-only operators can make this call directly, bypassing the role check of `exec`, so check again.
            if by.actor_lacking_role(OperatorRole::Deployer).is_some() {
                return Err(
                    ApiError::Denied(format!("{} requires the deployer or admin role", verb.name())).into()
                );
            }
            self.command(by.clone(), RecordTaskAccess { task: task.id, verb, command }).await?;
        }
        let call = TaskStreamCall {
            stream_id,
            task: Some(task.id),
            manager,
            is_read_only,
            source: None,
            rules: None,
        };
        let call = ManagerMessage::OpenTaskStream(call);
        if let Some(node) = task.node
            && self.engine.send_to_node(node, call).await
        {
            return Ok((task.id, node_hostname.to_string()));
        }
        if let Some(verb) = audited_verb {
            // The operator gets the error below even if recording fails.
            let _ = self.record_failed_task_request(by, task.id, verb, "the node is not connected").await;
        }
        Err(ApiError::FailedPrecondition(format!(
            "{node_hostname} is not connected: swarmd on that node is not running or cannot reach \
             the managers; see swarmctl node ls"
        ))
        .into())
    }

    /// Records that a request failed, whose start was recorded with `verb`.
    pub async fn record_failed_task_request(
        &self,
        by: Principal,
        task: TaskId,
        verb: Verb,
        reason: &str,
    ) -> Result<(), OperationError> {
        let command = format!("{}: {reason}", verb.name());
        self.command(by, RecordTaskAccess { task, verb: Verb::RequestFailed, command }).await
    }

    /// Requests a read-only stream about a node from its agent, and returns the node's host name.
    pub async fn request_node_stream(
        &self,
        by: &Principal,
        target: String,
        stream_id: String,
        manager: String,
    ) -> Result<String, OperationError> {
        let node = self.query(by, GetNode(target)).await?.node;
        let hostname = &node.engine.hostname;
        let call = ManagerMessage::OpenTaskStream(TaskStreamCall {
            stream_id,
            task: None,
            manager,
            is_read_only: true,
            source: None,
            rules: None,
        });
        if self.engine.send_to_node(node.id, call).await {
            return Ok(hostname.clone());
        }
        Err(ApiError::FailedPrecondition(format!(
            "node {hostname} is not connected to the managers: see swarmctl node ls"
        ))
        .into())
    }

    async fn find_running_task(
        &self,
        by: &Principal,
        target: &str,
        choose: TaskSelector,
        accepted: AcceptedTasks,
    ) -> Result<TaskView, OperationError> {
        let named = match self.engine.query_as(by, GetTask(target.to_owned())).await {
            Ok(task) => task,
            Err(unknown @ ApiError::NotFound { .. }) => {
                return match self.tasks_of(by, target).await {
                    Err(ApiError::NotFound { .. }) if target.contains('.') => Err(unknown.into()),
                    tasks => Ok(choose(target, tasks?)?),
                };
            }
            Err(error) => return Err(error.into()),
        };
        if has_process(&named) || !target.contains('.') && accepted.includes(&named) {
            return Ok(named);
        }
        // A slot's newest task may not run yet while its predecessor still does. A task ID selects only that task.
        if !target.contains('.') {
            return Err(not_running_error(target, Some(&named)).into());
        }
        let mut tasks = self.tasks_of(by, &named.task.service.to_string()).await?;
        tasks.retain(|task| task.task.slot == named.task.slot);
        Ok(choose(target, tasks)?)
    }

    async fn tasks_of(&self, by: &Principal, service: &str) -> Result<Vec<TaskView>, ApiError> {
        self.engine.query_as(by, ListTasks { service: Some(service.to_owned()), node: None }).await
    }
}
