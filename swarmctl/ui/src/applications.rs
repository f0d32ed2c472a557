//! Groups services into applications, and derives their health. An application is a stack, or a service outside stacks.

mod sources;

use std::collections::BTreeMap;

use swarm_model::Lifecycle;
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;
use swarm_proto::v1::stack::State;

pub use sources::{ApplicationDetails, ApplicationSources};

pub struct Application<'a> {
    /// `Stack` or `Service`.
    pub kind: ObjectKind,
    pub name: &'a str,
    pub services: Vec<&'a v1::ServiceSummary>,
    /// `None` for a service, and while the stacks are loading.
    pub stack: Option<&'a v1::Stack>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    Failing(&'static str),
    Warning(&'static str),
    Changing(&'static str),
    /// Some or all services run no tasks, on purpose.
    Idle(&'static str),
    Healthy,
}

impl<'a> Application<'a> {
    /// Returns all applications, by name.
    pub fn all(overview: &'a v1::ClusterOverview, stacks: &'a [v1::Stack]) -> Vec<Self> {
        let new =
            |&(name, kind): &(&'a str, ObjectKind)| Self { kind, name, services: Vec::new(), stack: None };
        let mut all = BTreeMap::new();
        for service in &overview.services {
            all.entry(Self::key_of(service)).or_insert_with_key(new).services.push(service);
        }
        for stack in stacks {
            all.entry((stack.name.as_str(), ObjectKind::Stack)).or_insert_with_key(new).stack = Some(stack);
        }
        all.into_values().collect()
    }

    pub fn of_stack(overview: &'a v1::ClusterOverview, name: &'a str, stack: Option<&'a v1::Stack>) -> Self {
        let services = overview.services.iter().filter(|it| it.stack == name).collect();
        Self { kind: ObjectKind::Stack, name, services, stack }
    }

    /// Returns the name and kind of the application that a service belongs to.
    pub fn key_of(service: &v1::ServiceSummary) -> (&str, ObjectKind) {
        match service.stack.as_str() {
            "" => (&service.name, ObjectKind::Service),
            stack => (stack, ObjectKind::Stack),
        }
    }

    pub fn has_service(&self, name: &str) -> bool {
        self.services.iter().any(|it| it.name == name)
    }

    fn includes(&self, subject: &v1::Subject) -> bool {
        match subject.kind() {
            ObjectKind::Service => self.has_service(&subject.name),
            ObjectKind::Volume => self.stack.is_some_and(|it| it.volumes.contains(&subject.name)),
            kind => kind == self.kind && subject.name == self.name,
        }
    }

    pub fn has_problem(&self, problem: &v1::Problem) -> bool {
        problem.subject.iter().chain(&problem.others).any(|it| self.includes(it))
    }

    pub fn has_operation(&self, operation: &v1::UnderWay) -> bool {
        operation.subject.as_ref().is_some_and(|it| self.includes(it))
    }

    pub fn stopped_services(&self) -> usize {
        self.services.iter().filter(|it| it.current_lifecycle() == Lifecycle::Stopped).count()
    }

    pub fn health(&self, overview: &v1::ClusterOverview) -> Health {
        let problems = overview.problems.iter().filter(|it| self.has_problem(it));
        let has_only_warnings = problems.map(|it| it.is_warning).min();
        // A problem lists only some of the services that it affects.
        let is_down = |it: &&v1::ServiceSummary| {
            it.has_problem
                && it.running == 0
                && it.slots.iter().any(|slot| slot.state() == v1::service_summary::State::Bad)
        };
        if has_only_warnings == Some(true) && !self.services.iter().any(is_down) {
            return Health::Warning("needs attention");
        }
        if self.services.iter().any(|it| it.has_problem) {
            return Health::Failing("failing");
        }
        let (state, stopped) = (self.stack.map_or(State::Done, v1::Stack::state), self.stopped_services());
        match state {
            State::Failed if has_only_warnings.is_some() => Health::Failing("deployment failed"),
            _ if has_only_warnings.is_some() => Health::Failing("needs attention"),
            State::Removing => Health::Changing("being removed"),
            _ if stopped > 0 && stopped == self.services.len() => Health::Idle("stopped"),
            State::Deploying => Health::Changing("deploying"),
            State::RollingBack => Health::Changing("rolling back"),
            _ if overview.under_way.iter().any(|it| self.has_operation(it)) => Health::Changing("updating"),
            State::Failed => Health::Warning("deployment failed"),
            _ if stopped > 0 => Health::Idle("partly stopped"),
            State::Done | State::RolledBack => self.health_of_tasks(),
        }
    }

    fn health_of_tasks(&self) -> Health {
        let services = || self.services.iter();
        if let Some(label) = services().find_map(|it| it.current_lifecycle().stop_label()) {
            return Health::Idle(label);
        }
        let mut slots = services().filter(|it| it.job.is_empty()).flat_map(|it| &it.slots);
        if slots.any(|it| it.state() == v1::service_summary::State::Waits) {
            Health::Changing("starting")
        } else if services().all(|it| it.running == 0) {
            Health::Idle("idle")
        } else {
            Health::Healthy
        }
    }
}
