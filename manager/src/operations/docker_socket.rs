//! Decides what a task may do through its Docker socket. The daemon supplies the server for the connection.

use std::sync::{Arc, OnceLock};

use swarm_manager_core::api::{ApiError, GetTask};
use swarm_model::{Actor, DockerApiAccess, NodeId, OperatorRole, Principal, TaskId};
use tokio::io::DuplexStream;
use tonic::service::Routes;

use super::{OperationError, Operations};

pub type DockerSocketHandler = Arc<OnceLock<Box<dyn Fn(TaskConnection) + Send + Sync>>>;

pub struct TaskConnection {
    pub stream: DuplexStream,
    pub node: NodeId,
    pub access: DockerApiAccess,
    /// Whether the task sees only the containers of `node`.
    pub has_node_scope: bool,
    pub role: OperatorRole,
    /// The manager's gRPC services. They reject calls that lack the request extensions in `identity`.
    pub routes: Routes,
    pub identity: http::Extensions,
}

impl Operations {
    /// Returns the task's Docker API access level, whether its scope is its node, and its audit identity. Fails unless
    /// it runs on `node` and has access.
    pub async fn docker_access(
        &self,
        node: NodeId,
        task: TaskId,
    ) -> Result<(DockerApiAccess, bool, Actor), OperationError> {
        let view = self.query(&Principal::Manager, GetTask(task.to_string())).await?;
        let runs_there = view.task.node == Some(node) && view.task.outcome.is_none();
        let access =
            view.spec.as_ref().and_then(|spec| spec.task.container.docker_api).filter(|_| runs_there);
        let Some((access, role)) = access.and_then(|access| Some((access, access.role()?))) else {
            return Err(ApiError::Denied(format!(
                "task {task} has no access to the Docker API on this node"
            ))
            .into());
        };
        let has_node_scope = view.spec.as_ref().is_some_and(|it| it.task.container.docker_api_node_scope);
        Ok((
            access,
            has_node_scope,
            Actor { name: format!("task:{}.{}", view.service_name, view.task.slot), role },
        ))
    }
}
