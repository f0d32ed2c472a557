//! The queries for services and tasks, and for the secrets and configs that they use.

use std::sync::Arc;

use swarm_model::{FileContent, FileKind, FileObject, NodeId, Task, TaskId};

use super::{Query, QueryInput};
use crate::store::Store;
use crate::views::lookup::uses_file;
use crate::views::{ApiError, FileView, ServiceView, TaskView, lookup};

#[derive(Debug, Clone)]
pub struct ListServices;

impl Query for ListServices {
    type Response = Vec<ServiceView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<ServiceView>, ApiError> {
        let view = input.leader()?;
        Ok(input.store.services().map(|service| view.service(service)).collect())
    }
}

#[derive(Debug, Clone)]
pub struct GetService(pub String);

impl Query for GetService {
    type Response = ServiceView;

    fn execute(self, input: &QueryInput<'_>) -> Result<ServiceView, ApiError> {
        Ok(input.leader()?.service(lookup::service(input.store, &self.0)?))
    }
}

#[derive(Debug, Clone)]
pub struct ListTasks {
    pub service: Option<String>,
    pub node: Option<String>,
}

impl Query for ListTasks {
    type Response = Vec<TaskView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<TaskView>, ApiError> {
        let (store, view) = (input.store, input.leader()?);
        let service = self.service.map(|query| lookup::service(store, &query)).transpose()?.map(|it| it.id);
        let node = self.node.map(|query| lookup::node(store, &query)).transpose()?.map(|node| node.id);
        let view = |task: &Arc<Task>| view.task(task);
        Ok(match (service, node) {
            (Some(service), None) => store.tasks_of_service(service).map(view).collect(),
            (None, Some(node)) => store.tasks_on_node(node).map(view).collect(),
            (Some(service), Some(node)) => {
                store.tasks_of_service(service).filter(|task| task.node == Some(node)).map(view).collect()
            }
            (None, None) => store.tasks().map(view).collect(),
        })
    }
}

/// Returns a task. `service.slot` selects the newest task of that slot.
#[derive(Debug, Clone)]
pub struct GetTask(pub String);

impl Query for GetTask {
    type Response = TaskView;

    fn execute(self, input: &QueryInput<'_>) -> Result<TaskView, ApiError> {
        Ok(input.leader()?.task(lookup::task(input.store, &self.0)?))
    }
}

/// Returns those of the tasks that exist, which for a scoped caller are those of its stacks.
#[derive(Debug, Clone)]
pub struct KeepKnownTasks(pub Vec<TaskId>);

impl Query for KeepKnownTasks {
    type Response = Vec<TaskId>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<TaskId>, ApiError> {
        Ok(self.0.into_iter().filter(|id| input.store.task(*id).is_some()).collect())
    }
}

/// Returns a secret's content, for nodes that need it for a backup. The API does not expose this query.
#[derive(Debug, Clone)]
pub struct ReadSecret(pub String);

impl Query for ReadSecret {
    type Response = FileContent;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<FileContent, ApiError> {
        let secret = lookup::file(input.store, FileKind::Secret, &self.0)?;
        Ok(secret.resolve_version(0).map(|(_, version)| version.content.clone()).unwrap_or_default())
    }
}

/// Returns the node's tasks that may keep writing to shared storage. The lease counts from the time of the request: a
/// quorum confirms the leader after that, so any revocation by another leader comes later.
#[derive(Debug, Clone)]
pub struct RenewLeases {
    pub node: NodeId,
    pub tasks: Vec<TaskId>,
}

impl Query for RenewLeases {
    type Response = Vec<TaskId>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<TaskId>, ApiError> {
        let may_write =
            |task: &Task| task.node == Some(self.node) && task.outcome.is_none() && !task.lease_revoked;
        let tasks = self.tasks.into_iter();
        Ok(tasks.filter(|id| input.store.task(*id).is_some_and(|task| may_write(task))).collect())
    }
}

#[derive(Debug, Clone)]
pub struct ListFiles(pub FileKind);

impl Query for ListFiles {
    type Response = Vec<FileView>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<FileView>, ApiError> {
        let files = input.store.files().filter(|file| file.kind == self.0);
        Ok(files.map(|file| file_view(input.store, file)).collect())
    }
}

#[derive(Debug, Clone)]
pub struct GetFile(pub FileKind, pub String);

impl Query for GetFile {
    type Response = FileView;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<FileView, ApiError> {
        Ok(file_view(input.store, lookup::file(input.store, self.0, &self.1)?))
    }
}

pub fn file_view(store: &Store, file: &Arc<FileObject>) -> FileView {
    let used_by = store.user_names(|store| {
        let users = store.services_with_file(file.kind, &file.name);
        let users = users.filter(|service| {
            uses_file(&service.spec, file.kind, &file.name)
                || lookup::is_route_secret(&service.spec, file.kind, &file.name)
        });
        users.map(|service| service.spec.name.clone()).collect()
    });
    FileView { file: Arc::clone(file), used_by }
}
