//! Reads the nested, optional fields of API objects, for clients.

use std::collections::BTreeMap;

use swarm_model::{Constraint, Verb};

use crate::v1::{self, TaskState};

impl v1::Task {
    /// Returns `SERVICE.SLOT`, e.g. `shop_web.2`.
    pub fn name(&self) -> String {
        format!("{}.{}", self.service_name, self.slot)
    }

    pub fn state(&self) -> TaskState {
        self.status.as_ref().map_or(TaskState::New, v1::TaskStatus::state)
    }

    /// Whether the task's container runs. The task stays in the starting state until its health check passes.
    pub fn has_container(&self) -> bool {
        matches!(self.state(), TaskState::Starting | TaskState::Running)
    }

    pub fn has_ended(&self) -> bool {
        self.state() >= TaskState::Complete
    }

    /// Whether the task runs or is about to run.
    pub fn is_live(&self) -> bool {
        self.desired() <= v1::DesiredState::Running && !self.has_ended()
    }

    /// Whether the task has passed its checks, and waits only for ports that its service does not declare.
    pub fn awaits_undeclared_ports(&self) -> bool {
        let ports = self.status.as_ref().and_then(|status| status.ports.as_ref());
        self.state() == TaskState::Starting
            && ports.is_some_and(|it| it.awaits_expected && it.open.is_empty())
    }

    /// Removes the old tasks that still run beside their replacements. Scripts expect one container per replica.
    pub fn remove_standbys(tasks: &mut Vec<Self>) {
        let mut newest = BTreeMap::new();
        for task in tasks
            .iter()
            .filter(|it| it.is_live() && (it.state() == TaskState::Running || it.awaits_undeclared_ports()))
        {
            let revision = newest.entry((task.service_id.clone(), task.slot)).or_insert(0);
            *revision = task.revision.max(*revision);
        }
        tasks.retain(|it| {
            it.has_ended()
                || newest.get(&(it.service_id.clone(), it.slot)).is_none_or(|newest| it.revision >= *newest)
        });
    }

    /// Returns the restarts of the container within this task, which do not change the task's state.
    pub fn container_restarts(&self) -> v1::ContainerRestarts {
        self.status.as_ref().and_then(|status| status.restarts).unwrap_or_default()
    }
}

impl v1::Service {
    pub fn name(&self) -> &str {
        self.spec.as_ref().map_or("", |spec| &spec.name)
    }
}

impl v1::ServiceSpec {
    pub fn container(&self) -> Option<&v1::ContainerSpec> {
        self.task.as_ref()?.container.as_ref()
    }

    pub fn image(&self) -> Option<&v1::ImageRef> {
        self.container()?.image.as_ref()
    }

    pub fn mounts(&self) -> impl Iterator<Item = &v1::Mount> {
        self.container().into_iter().flat_map(|container| &container.mounts)
    }

    /// Returns each mount of a named volume, with that name.
    pub fn volume_mounts(&self) -> impl Iterator<Item = (&v1::Mount, &str)> {
        self.mounts().filter_map(|mount| match &mount.kind {
            Some(v1::mount::Kind::VolumeName(name)) if !name.is_empty() => Some((mount, name.as_str())),
            _ => None,
        })
    }
}

impl v1::Node {
    pub fn satisfies(&self, constraint: &Constraint) -> bool {
        let spec = self.spec.clone().and_then(|it| it.try_into().ok());
        let engine = self.engine.clone().and_then(|it| it.try_into().ok());
        let (Ok(id), Some(spec), Some(engine)) = (self.id.parse(), spec, engine) else { return false };
        constraint.matches_parts(id, &spec, &engine)
    }
}

impl v1::Event {
    pub fn verb(&self) -> Verb {
        Verb::from_name(&self.verb)
    }
}
