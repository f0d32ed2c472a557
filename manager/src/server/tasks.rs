//! The `Tasks` gRPC service.

use swarm_manager_core::api::{GetTask, ListTasks};
use swarm_proto::v1;
use swarm_proto::v1::tasks_server::Tasks;
use tonic::{Request, Response};

use super::callers::principal;
use super::{Reply, views};
use crate::operations::Operations;

impl Tasks for Operations {
    async fn list(&self, request: Request<v1::ListTasksRequest>) -> Reply<v1::ListTasksResponse> {
        let by = principal(&request)?;
        let v1::ListTasksRequest { service_id, node_id } = request.into_inner();
        let non_empty = |id: String| Some(id).filter(|id| !id.is_empty());
        let tasks =
            self.query(&by, ListTasks { service: non_empty(service_id), node: non_empty(node_id) }).await?;
        Ok(Response::new(v1::ListTasksResponse { tasks: tasks.iter().map(views::wire_task).collect() }))
    }

    async fn get(&self, request: Request<v1::GetTaskRequest>) -> Reply<v1::Task> {
        let by = principal(&request)?;
        let task = self.query(&by, GetTask(request.into_inner().task)).await?;
        Ok(Response::new(views::wire_task_with_spec(&task)))
    }
}
