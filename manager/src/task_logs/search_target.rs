//! Converts the target of a search to names, and checks whether the target can still write logs.

use swarm_manager_core::api::{
    ApiError, GetService, GetTask, ListServices, ListTasks, ServiceView, TaskView,
};
use swarm_model::{LogSearch, Principal, RestartCondition, Stack};

use super::LogTarget;
use crate::engine::Engine;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SearchTarget {
    /// A service or task that must exist.
    Existing(LogTarget),
    /// A service or task, which may have been removed.
    Name(String),
    /// A stack, which may have been removed.
    Stack(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetState {
    Running,
    /// All tasks have exited, and none will be restarted.
    Exited,
    Removed,
}

/// The objects of a target that exist now.
#[derive(Default)]
pub struct LiveObjects {
    services: Vec<ServiceView>,
    task: Option<TaskView>,
}

impl SearchTarget {
    /// Sets the names in `search`. Fails if an [`Self::Existing`] target is not found.
    pub async fn set_names(
        &self,
        engine: &Engine,
        by: &Principal,
        search: &mut LogSearch,
    ) -> Result<(), ApiError> {
        match self {
            Self::Existing(LogTarget::Service(query)) => {
                search
                    .service
                    .clone_from(&engine.query_as(by, GetService(query.clone())).await?.service.spec.name);
            }
            Self::Existing(LogTarget::Task(query)) => {
                search.task = engine.query_as(by, GetTask(query.clone())).await?.task.id.to_string();
            }
            Self::Name(name) => (search.service, search.task) = (name.clone(), name.clone()),
            Self::Stack(stack) => {
                search.stack.clone_from(stack);
                // These names go only to the nodes.
                let services = engine.query(ListServices).await?;
                let names =
                    services.iter().filter(|it| !is_in_stack(it, stack)).map(|it| &it.service.spec.name);
                search.other_services = names.filter(|name| search.has_stack_prefix(name)).cloned().collect();
            }
        }
        Ok(())
    }
}

fn is_in_stack(view: &ServiceView, stack: &str) -> bool {
    view.service.spec.labels.get(Stack::LABEL).is_some_and(|label| label == stack)
}

fn none_if_not_found<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(ApiError::NotFound { .. } | ApiError::Ambiguous { .. }) => Ok(None),
        result => result.map(Some),
    }
}

fn has_exited(view: &TaskView) -> bool {
    view.task.outcome.is_some() || view.status.state.is_final()
}

impl LiveObjects {
    pub fn has_services(&self) -> bool {
        !self.services.is_empty()
    }

    /// Whether a line of the access log belongs to one of the services. The line names no stack, and another stack
    /// may have used the service's name earlier.
    pub fn has_served(&self, service: &str, at_micros: u64) -> bool {
        let mut services = self.services.iter().map(|view| &view.service);
        services.any(|it| it.spec.name == service && it.created_at.as_micros() <= at_micros)
    }

    pub async fn find(engine: &Engine, by: &Principal, search: &LogSearch) -> Result<Self, ApiError> {
        let mut live = Self::default();
        if !search.stack.is_empty() {
            live.services = engine.query_as(by, ListServices).await?;
            live.services.retain(|view| is_in_stack(view, &search.stack));
        }
        if !search.service.is_empty() {
            let found = none_if_not_found(engine.query_as(by, GetService(search.service.clone())).await)?;
            live.services.extend(found.filter(|view| view.service.spec.name == search.service));
        }
        if !search.task.is_empty() {
            let found = none_if_not_found(engine.query_as(by, GetTask(search.task.clone())).await)?;
            let output = LogSearch { output: true, allowed_stacks: Vec::new(), ..search.clone() };
            live.task =
                found.filter(|it| output.selects_output(&it.service_name, None, it.task.slot, it.task.id));
        }
        Ok(live)
    }

    pub async fn tasks(&self, engine: &Engine, by: &Principal) -> Result<Vec<TaskView>, ApiError> {
        let mut tasks = Vec::from_iter(self.task.clone());
        for view in &self.services {
            let list = ListTasks { service: Some(view.service.id.to_string()), node: None };
            tasks.extend(none_if_not_found(engine.query_as(by, list).await)?.unwrap_or_default());
        }
        Ok(tasks)
    }

    pub async fn state(&self, engine: &Engine, by: &Principal) -> Result<TargetState, ApiError> {
        if self.services.is_empty() && self.task.is_none() {
            return Ok(TargetState::Removed);
        }
        let may_start = |view: &ServiceView| {
            view.desired == 0 || view.service.spec.task.restart.condition != RestartCondition::None
        };
        if self.services.iter().any(may_start) {
            return Ok(TargetState::Running);
        }
        let tasks = self.tasks(engine, by).await?;
        let desired: u64 = self.services.iter().map(|view| u64::from(view.desired)).sum();
        let is_done = tasks.len() as u64 >= desired && tasks.iter().all(has_exited);
        Ok(if is_done { TargetState::Exited } else { TargetState::Running })
    }
}
