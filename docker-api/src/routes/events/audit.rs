//! Translates audit events, and combines them with the changes of containers.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::Verb;
use swarm_model::stored_text::audit;
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;

use super::containers::{container_events, kill_event, subject};
use super::event::{Event, Type};
use crate::cluster::Cluster;
use crate::container::Container;
use crate::to_docker::familiar_name;
use crate::watch::ContainerChange;

const EVENT_KINDS: [(ObjectKind, Type); 8] = [
    (ObjectKind::Task, Type::CONTAINER),
    (ObjectKind::Service, Type::SERVICE),
    (ObjectKind::Node, Type::NODE),
    (ObjectKind::Secret, Type::SECRET),
    (ObjectKind::Config, Type::CONFIG),
    (ObjectKind::Network, Type::NETWORK),
    (ObjectKind::Volume, Type::VOLUME),
    (ObjectKind::Image, Type::IMAGE),
];
/// The options whose old and new values Docker reports.
const REPORTED_OPTIONS: [&str; 4] = ["replicas", "image", "role", "availability"];

pub fn object_kinds() -> Vec<i32> {
    EVENT_KINDS.map(|(kind, _)| kind.into()).into()
}

pub struct Translator {
    cluster: Cluster,
    /// The containers that the caller sees, by ID.
    containers: BTreeMap<String, Container>,
    /// The IDs of the services that `docker run` created, which have no service events.
    standalone: BTreeSet<String>,
    /// The IDs of the tasks whose container an operator is restarting.
    restarting: BTreeSet<String>,
    /// The last reported update state of each service, by ID.
    update_states: BTreeMap<String, &'static str>,
}

impl Translator {
    pub fn new<'a>(cluster: Cluster, existing: impl IntoIterator<Item = &'a Container>) -> Self {
        let (containers, standalone, restarting, update_states) = Default::default();
        let mut translator = Self { cluster, containers, standalone, restarting, update_states };
        existing.into_iter().for_each(|container| translator.track(container));
        translator
    }

    pub fn add_standalone(&mut self, service_id: String) {
        self.standalone.insert(service_id);
    }

    /// Records the container's current state. As in `docker ps`, a service's task is a container once it has a node.
    fn track(&mut self, container: &Container) {
        let node = container.task.as_ref().map_or("", |task| &task.node_id);
        if container.is_standalone() {
            self.standalone.insert(container.id().to_owned());
        }
        // A visible container that starts again stays visible while its new task waits for a node.
        let is_waiting = node.is_empty() && self.containers.contains_key(container.id());
        if (is_waiting || self.cluster.sees_node(node)) && (container.is_standalone() || !node.is_empty()) {
            self.containers.insert(container.id().to_owned(), container.clone());
        } else {
            self.containers.remove(container.id());
        }
    }

    pub fn translate_change(&mut self, change: &ContainerChange) -> Vec<Event> {
        let Some(container) = change.after.as_ref().or(change.before.as_ref()) else { return Vec::new() };
        let before = self.containers.get(container.id()).cloned();
        match &change.after {
            Some(after) => self.track(after),
            None => _ = self.containers.remove(container.id()),
        }
        let change = ContainerChange { before, after: self.containers.get(container.id()).cloned() };
        let events = container_events(&change, self.restarting.contains(container.task_id()));
        if change.after.is_none() || events.iter().any(|event| event.action == "restart") {
            self.restarting.remove(container.task_id());
        }
        events
    }

    pub fn translate(&mut self, event: &v1::Event) -> Vec<Event> {
        match event.kind() {
            ObjectKind::Task if is_lifecycle_step(event) => Vec::new(),
            ObjectKind::Task => {
                let Some(container) = self.containers.values().find(|it| it.task_id() == event.id) else {
                    return Vec::new();
                };
                let mut events = access_events(&subject(container), event);
                if event.verb() == Verb::Restart {
                    // The changes of the container's status give the later steps of the restart.
                    events =
                        vec![kill_event(&events[0], &container.container_spec().stop_signal, event.time)];
                    self.restarting.insert(event.id.clone());
                }
                events
            }
            ObjectKind::Service if self.standalone.contains(&event.id) => {
                if event.verb() == Verb::Remove {
                    self.standalone.remove(&event.id);
                }
                Vec::new()
            }
            _ => self.object_events(event),
        }
    }

    /// Returns the past events, oldest first. Those of removed containers lack their labels, which are not recorded.
    pub fn replay(&mut self, stored: &[v1::Event]) -> Vec<Event> {
        let (mut past, mut events) = (PastContainers::new(self, stored), Vec::new());
        for event in stored {
            let is_standalone = self.standalone.contains(&event.id) || past.removed.contains(&event.id);
            events.extend(past.events_of(self, event));
            if event.kind() != ObjectKind::Task && !is_standalone {
                events.extend(self.object_events(event));
            }
        }
        let current = self.containers.values().flat_map(|container| {
            container_events(&ContainerChange { before: None, after: Some(container.clone()) }, false)
        });
        // A container's creation has the time of its first task's, and must come first.
        let mut events: Vec<_> = current.chain(events).collect();
        events.sort_by_key(|event| event.at_micros);
        events
    }

    fn object_events(&mut self, event: &v1::Event) -> Vec<Event> {
        let Some((_, kind)) = EVENT_KINDS.into_iter().find(|(kind, _)| *kind == event.kind()) else {
            return Vec::new();
        };
        let actions: &[&str] = match (kind, event.verb()) {
            (Type::IMAGE, Verb::Remove) => &["untag"],
            (Type::IMAGE, Verb::Create | Verb::Update) => &["tag"],
            (Type::VOLUME, Verb::Remove) => &["destroy"],
            (Type::NETWORK, Verb::Remove) => &["destroy", "remove"],
            (_, Verb::Create | Verb::Join) => &["create"],
            (_, Verb::Remove) => &["remove"],
            (Type::IMAGE | Type::VOLUME, _) => &[],
            _ => &["update"],
        };
        let name = if kind == Type::IMAGE { familiar_name(&event.name) } else { &event.name };
        let mut object =
            Event::about(kind, if event.id.is_empty() { name } else { &event.id }).with("name", name);
        for name in REPORTED_OPTIONS {
            if let Some((old, new)) = option_change(event, name) {
                object = object.with(&format!("{name}.old"), old).with(&format!("{name}.new"), new);
            }
        }
        object = match (kind, event.verb()) {
            (Type::VOLUME, _) => object.with("driver", "local"),
            (Type::NETWORK, _) => object.with("type", "overlay"),
            (Type::NODE, Verb::Return) => object.with("state.old", "down").with("state.new", "ready"),
            (Type::NODE, Verb::Down | Verb::Shutdown) => {
                object.with("state.old", "ready").with("state.new", "down")
            }
            (Type::SERVICE, _) => self.with_update_state(object, event),
            _ => object,
        };
        actions.iter().map(|action| object.at(action, event.time)).collect()
    }

    fn with_update_state(&mut self, service: Event, event: &v1::Event) -> Event {
        if event.verb() == Verb::Remove {
            self.update_states.remove(&event.id);
        }
        let Some(new) = update_state(event) else { return service };
        match self.update_states.insert(event.id.clone(), new) {
            Some(old) if old == new => service,
            Some(old) => service.with("updatestate.old", old).with("updatestate.new", new),
            None => service.with("updatestate.new", new),
        }
    }
}

fn update_state(event: &v1::Event) -> Option<&'static str> {
    use v1::update_status::State;
    let details = event.details.as_ref()?;
    Some(match details.update_state() {
        State::Unspecified if event.verb() == Verb::Rollback => "rollback_started",
        State::Unspecified if details.options_after.keys().any(|name| audit::starts_rollout(name)) => {
            "updating"
        }
        State::Unspecified => return None,
        State::Updating => "updating",
        State::Paused => "paused",
        State::Completed => "completed",
        State::RollbackStarted => "rollback_started",
        State::RollbackPaused => "rollback_paused",
        State::RollbackCompleted => "rollback_completed",
    })
}

fn option_change<'a>(event: &'a v1::Event, name: &str) -> Option<(&'a String, &'a String)> {
    let details = event.details.as_ref()?;
    details.options_before.get(name).zip(details.options_after.get(name))
}

fn is_lifecycle_step(event: &v1::Event) -> bool {
    matches!(event.verb(), Verb::Create | Verb::Place | Verb::Finish)
}

/// Translates an operator's access to a container. The audit log has a command's program, but not its arguments.
fn access_events(container: &Event, event: &v1::Event) -> Vec<Event> {
    let command = event.details.as_ref().map_or("", |details| &details.command);
    let at = |action: &str| container.at(action, event.time);
    match event.verb() {
        Verb::Exec => vec![at(&format!("exec_create: {command}")), at(&format!("exec_start: {command}"))],
        Verb::Kill => vec![kill_event(container, "KILL", event.time)],
        Verb::Signal => vec![kill_event(container, command, event.time)],
        Verb::Copy if command.starts_with(audit::COPY_IN_PREFIX) => vec![at("extract-to-dir")],
        Verb::Copy => vec![at("archive-path")],
        verb @ (Verb::Attach | Verb::Restart | Verb::Pause | Verb::Unpause) => vec![at(verb.name())],
        _ => Vec::new(),
    }
}

/// Reconstructs the past runs of containers from the audit log.
#[derive(Default)]
struct PastContainers {
    /// The IDs of the removed services that `docker run` created.
    removed: BTreeSet<String>,
    /// The tasks whose status is still known, and gives their events.
    current_tasks: BTreeSet<String>,
    /// Each service's name and image, as a container event. Its time is that of the service's creation.
    services: BTreeMap<String, Event>,
    /// Each task's container. Its time is that of the task's placement.
    tasks: BTreeMap<String, Event>,
    /// The removed services whose `create` event was returned.
    created: BTreeSet<String>,
}

impl PastContainers {
    fn new(translator: &Translator, stored: &[v1::Event]) -> Self {
        let mut past = Self::default();
        for container in translator.containers.values() {
            past.current_tasks.insert(container.task_id().to_owned());
            past.tasks.insert(container.task_id().to_owned(), subject(container));
        }
        // Only `docker run` creates a stopped service, so its first change of that option is a start.
        let (mut unchanged, mut created_stopped) = (BTreeSet::new(), BTreeSet::new());
        for event in stored.iter().filter(|event| event.kind() == ObjectKind::Service) {
            match (event.verb(), option_change(event, audit::STOPPED_FIELD)) {
                (Verb::Create, _) => _ = unchanged.insert(&event.id),
                (Verb::Remove, _) if created_stopped.contains(&event.id) => {
                    _ = past.removed.insert(event.id.clone())
                }
                (_, Some((_, stopped))) if unchanged.remove(&event.id) && stopped.is_empty() => {
                    created_stopped.insert(&event.id);
                }
                _ => {}
            }
        }
        past
    }

    fn events_of(&mut self, translator: &Translator, event: &v1::Event) -> Vec<Event> {
        match (event.kind(), event.verb()) {
            (ObjectKind::Service, Verb::Remove) if self.created.contains(&event.id) => {
                Vec::from_iter(self.services.get(&event.id).map(|it| it.at("destroy", event.time)))
            }
            (ObjectKind::Service, _) => {
                if let Some(details) = event.details.as_ref().filter(|it| !it.image_after.is_empty()) {
                    let service = Event::about(Type::CONTAINER, &event.id).at("create", event.time);
                    let service = service.with("name", &event.name).with("image", &details.image_after);
                    self.services.insert(event.id.clone(), service);
                }
                Vec::new()
            }
            (ObjectKind::Task, _) if is_lifecycle_step(event) && self.current_tasks.contains(&event.id) => {
                Vec::new()
            }
            (ObjectKind::Task, Verb::Create | Verb::Place) => self.place(translator, event),
            (ObjectKind::Task, Verb::Finish) => {
                self.tasks.get(&event.id).map(|container| run_events(container, event)).unwrap_or_default()
            }
            (ObjectKind::Task, _) => {
                self.tasks.get(&event.id).map(|container| access_events(container, event)).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    fn place(&mut self, translator: &Translator, event: &v1::Event) -> Vec<Event> {
        if event.node_id.is_empty() || !translator.cluster.sees_node(&event.node_id) {
            return Vec::new();
        }
        let service = self.services.get(&event.service_id).cloned();
        let (container, created) = if let Some(existing) = translator.containers.get(&event.service_id) {
            (subject(existing), None)
        } else if let Some(service) = service.clone().filter(|_| self.removed.contains(&event.service_id)) {
            (service.clone(), self.created.insert(event.service_id.clone()).then_some(service))
        } else {
            let attributes = service.map(|it| it.attributes).unwrap_or_default();
            let task = Event { attributes, ..Event::about(Type::CONTAINER, &event.id) }
                .with("name", format!("{}.{}", event.name, event.id))
                .with("com.docker.swarm.node.id", &event.node_id)
                .with("com.docker.swarm.service.id", &event.service_id)
                .with("com.docker.swarm.service.name", event.name.rsplit_once('.').map_or("", |it| it.0))
                .with("com.docker.swarm.task.id", &event.id);
            (task.clone(), Some(task.at("create", event.time)))
        };
        self.tasks.insert(event.id.clone(), container.at("start", event.time));
        Vec::from_iter(created)
    }
}

/// Returns the events of a finished task's run. `start` is its start event.
fn run_events(start: &Event, finish: &v1::Event) -> Vec<Event> {
    let Some(exit_code) = finish.exit_code else { return Vec::new() };
    let was_stopped = finish.state() == v1::TaskState::Shutdown;
    let mut events = vec![start.clone()];
    events.extend(was_stopped.then(|| start.at("kill", finish.time)));
    events.push(start.at("die", finish.time).with("exitCode", exit_code));
    events.extend(was_stopped.then(|| start.at("stop", finish.time)));
    events
}
