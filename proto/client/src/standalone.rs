//! Recognizes the services that `docker run` created, and their runs.

use swarm_model::ServiceKind;
use swarm_proto::v1;

pub fn service_label<'a>(service: &'a v1::Service, name: &str) -> Option<&'a str> {
    service.spec.as_ref()?.labels.get(name).map(String::as_str)
}

pub fn is_standalone(service: &v1::Service) -> bool {
    matches!(service.known_kind(), Some(ServiceKind::Container { .. }))
}

pub fn is_auto_removed(service: &v1::Service) -> bool {
    service.known_kind() == Some(ServiceKind::Container { auto_remove: true })
}

pub fn newest_task<'a>(tasks: impl IntoIterator<Item = &'a v1::Task>) -> Option<&'a v1::Task> {
    tasks.into_iter().max_by_key(|task| task.meta.map(|meta| meta.created_at))
}

/// Whether the task was stopped before its first start. Such a task is not a run of a standalone container.
pub fn never_started(task: &v1::Task) -> bool {
    task.status.as_ref().is_some_and(|status| {
        let has_run = status.exit_code.is_some() || status.ran_micros.is_some();
        status.state() == v1::TaskState::Shutdown && !has_run
    })
}
