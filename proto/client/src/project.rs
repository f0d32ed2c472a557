//! A Compose project as containers: one per replica.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::ServiceSpec;
use swarm_proto::v1;

use crate::container::{Container, ContainerState, exit_code, is_up, project_of, replica_count, short_name};
use crate::standalone::is_auto_removed;
use crate::watch::Watch;

/// The services of a stack and of its one-off containers, with their tasks.
#[derive(Debug, Default)]
pub struct ProjectState {
    pub stack: String,
    pub services: Vec<v1::Service>,
    tasks: Vec<v1::Task>,
}

impl ProjectState {
    pub fn from_watch(stack: &str, watch: &Watch) -> Self {
        Self::new(stack, watch.services.values(), watch.tasks.values())
    }

    pub fn new<'a>(
        stack: &str,
        services: impl IntoIterator<Item = &'a v1::Service>,
        tasks: impl IntoIterator<Item = &'a v1::Task>,
    ) -> Self {
        let services: Vec<_> =
            services.into_iter().filter(|it| project_of(it) == Some(stack)).cloned().collect();
        let ids: BTreeSet<&str> = services.iter().map(|service| service.id.as_str()).collect();
        let tasks =
            tasks.into_iter().filter(|task| ids.contains(task.service_id.as_str())).cloned().collect();
        Self { stack: stack.to_owned(), services, tasks }
    }

    pub fn service(&self, full_name: &str) -> Option<&v1::Service> {
        self.services.iter().find(|service| service.name() == full_name)
    }

    pub fn task(&self, id: &str) -> Option<&v1::Task> {
        self.tasks.iter().find(|task| task.id == id)
    }

    pub fn tasks_of<'a>(&'a self, service: &'a v1::Service) -> impl Iterator<Item = &'a v1::Task> + Clone {
        self.tasks.iter().filter(|task| task.service_id == service.id)
    }

    /// Returns the service's name in the Compose files. For a one-off container, that is the service that it runs.
    pub fn short_name<'a>(&self, service: &'a v1::Service) -> &'a str {
        short_name(&self.stack, service)
    }

    /// Returns all containers, including one-off containers, ordered by name.
    pub fn containers(&self) -> Vec<Container<'_>> {
        let mut all: Vec<_> = self.services.iter().flat_map(|service| self.containers_of(service)).collect();
        // The leader removes such a container some seconds after its exit.
        all.retain(|it| !(it.state == ContainerState::Exited && is_auto_removed(it.service)));
        all.sort_by_cached_key(Container::name);
        all
    }

    /// Returns the service's containers, ordered by slot. A replica without a task counts as created.
    pub fn containers_of<'a>(&'a self, service: &'a v1::Service) -> Vec<Container<'a>> {
        let mut slots: BTreeMap<u32, Vec<&v1::Task>> = BTreeMap::new();
        for task in self.tasks_of(service).filter(|task| task.desired() != v1::DesiredState::Remove) {
            slots.entry(task.slot).or_default().push(task);
        }
        let missing = (replica_count(service) as usize).saturating_sub(slots.len());
        let spec = service
            .spec
            .as_ref()
            .filter(|_| missing > 0)
            .and_then(|it| ServiceSpec::try_from(it.clone()).ok());
        let first = slots
            .keys()
            .next_back()
            .copied()
            .filter(|_| spec.is_some_and(|it| it.leaves_slot_gaps()))
            .unwrap_or(1);
        let free: Vec<u32> = (first..).filter(|slot| !slots.contains_key(slot)).take(missing).collect();
        slots.extend(free.into_iter().map(|slot| (slot, Vec::new())));
        slots.into_iter().map(|(slot, tasks)| Container::of_slot(service, slot, &tasks)).collect()
    }

    /// Returns the tasks that have run the container. A stop and a start keep the container, but replace its task.
    pub fn runs_of<'a>(&'a self, container: &Container<'a>) -> impl Iterator<Item = &'a v1::Task> {
        let (slot, revision) = (container.slot, container.task.map(|task| task.revision));
        self.tasks_of(container.service).filter(move |task| {
            let has_run = is_up(task) || exit_code(task).is_some();
            has_run && (task.slot, Some(task.revision)) == (slot, revision)
        })
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{Mount, MountKind, ServiceMode, SystemFields};

    use super::*;

    #[test]
    fn a_replica_without_a_task_has_the_number_that_the_managers_will_give_it() {
        let bind =
            Mount { kind: MountKind::bind("/data".to_owned()), target: "/data".to_owned(), read_only: false };
        let container = v1::ContainerSpec {
            image: Some(v1::ImageRef { name: "web:1".to_owned(), ..Default::default() }),
            ..Default::default()
        };
        let task = v1::TaskSpec { container: Some(container), ..Default::default() };
        let plain = v1::ServiceSpec { name: "web".to_owned(), task: Some(task), ..Default::default() };
        for (mounts, expected) in [(vec![], [2, 3]), (vec![bind], [1, 2])] {
            let mut spec = ServiceSpec::try_from(plain.clone()).unwrap();
            spec.mode = ServiceMode::Replicated { replicas: 2 };
            spec.labels.set_has_containers(true);
            spec.task.container.mounts = mounts;
            let service = v1::Service { spec: Some((&spec).into()), ..Default::default() };
            let state = ProjectState {
                tasks: vec![v1::Task { slot: 2, ..Default::default() }],
                ..Default::default()
            };
            assert_eq!(Vec::from_iter(state.containers_of(&service).iter().map(|it| it.slot)), expected);
        }
    }
}
