//! Invariant 4: never two tasks of one slot desired running, but two under start-first, and where one of them has to leave
//! its node. Looked at when a task joins another one.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{
    AbsenceCause, Availability, Departure, DesiredState, MountKind, Node, NodeId, PortMode, Service,
    ServiceId, ServiceSpec, Task, Timestamp, UpdateOrder, UpdatePolicy,
};

use super::{Seen, Step, Truth};

/// Entries between a plan and what the operator had committed while it was on its way.
const DECIDED_BEFORE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Memory {
    /// When a spec with start-first was last in force.
    started_first: BTreeMap<ServiceId, Timestamp>,
    /// When a node was last known to be down: what it had may come back with it.
    lost: BTreeMap<NodeId, Timestamp>,
}

impl Memory {
    fn note(&mut self, step: &Step<'_>, seen: &Seen) {
        let down = step.after.nodes.keys().filter(|node| seen.is_down(**node));
        self.lost.extend(down.map(|node| (*node, step.now)));
        self.lost.retain(|_, at| step.now.since(*at) < DECIDED_BEFORE);
        self.started_first.retain(|id, _| step.after.services.contains_key(id));
        for service in step.before.services.values().filter(|service| starts_first(service)) {
            self.started_first.insert(service.id, step.now);
        }
    }

    /// By any of its specs, or by one that the operator replaced while the leader's plan was on its way.
    fn may_start_first(&self, step: &Step<'_>, service: &Service) -> bool {
        let lately = |at: &Timestamp| step.now.since(*at) < DECIDED_BEFORE;
        starts_first(service) || self.started_first.get(&service.id).is_some_and(lately)
    }
}

pub fn check(step: &Step<'_>, seen: &Seen, memory: &mut Memory) -> Vec<String> {
    memory.note(step, seen);
    let before = counts(step.before);
    let mut violations = Vec::new();
    for ((service, slot), count) in counts(step.after) {
        let Some(service) = step.after.services.get(&service) else { continue };
        if count <= before.get(&(service.id, slot)).copied().unwrap_or(0) {
            continue;
        }
        let lost = |task: &Task| task.node.is_some_and(|node| memory.lost.contains_key(&node));
        let tasks: Vec<_> = step.after.slot(service.id, slot).filter(|task| wanted(task)).collect();
        // A node runs those with the same data one after the other.
        let one_by_one = service.spec.keeps_data() && tasks.iter().all(|task| task.node == tasks[0].node);
        let leaves = one_by_one || tasks.iter().any(|task| must_leave(step, task) || lost(task));
        let most = if memory.may_start_first(step, service) || leaves { 2 } else { 1 };
        if count > most {
            let place = |task: &Task| {
                let node = step.after.nodes.get(&task.node?)?;
                let (absence, state) = (node.absence.as_ref().map(|it| it.cause), seen.node(node.id));
                Some(format!("{} (published {state:?}, absence {absence:?})", node.engine.hostname))
            };
            let places = tasks.iter().filter_map(|task| place(task)).collect::<Vec<_>>().join(" and ");
            violations.push(format!(
                "{count} tasks of {}.{slot} are desired running, on {places}",
                service.spec.name
            ));
        }
    }
    violations
}

fn wanted(task: &Task) -> bool {
    task.desired == DesiredState::Running && task.outcome.is_none()
}

fn counts(truth: &Truth) -> BTreeMap<(ServiceId, u32), usize> {
    let mut counts = BTreeMap::new();
    for task in truth.tasks.values().filter(|task| wanted(task)) {
        *counts.entry((task.service, task.slot)).or_default() += 1;
    }
    counts
}

/// Its node is drained, gone, or does not fit its constraints any more.
pub fn must_leave(step: &Step<'_>, task: &Task) -> bool {
    let Some(node) = task.node.and_then(|node| step.before.nodes.get(&node)) else { return true };
    let matches = step
        .after
        .spec_of(task)
        .is_none_or(|spec| spec.task.placement.constraints.iter().all(|constraint| constraint.matches(node)));
    let service = step.after.services.get(&task.service);
    let left_data = service.is_some_and(|service| step.after.lacks_data(service, task, task.node));
    let is_emptied = |node: &Node| {
        let goes = [Departure::Shutdown, Departure::Leave].map(AbsenceCause::Departure);
        node.absence.as_ref().is_some_and(|absence| goes.contains(&absence.cause))
    };
    let after = step.after.nodes.get(&node.id);
    node.spec.availability == Availability::Drain
        || is_emptied(node)
        || after.is_some_and(|node| is_emptied(node))
        || !matches
        || left_data
}

/// By any of its specs: an order changes while an update is under way.
fn starts_first(service: &Service) -> bool {
    orders(service).any(|order| order == UpdateOrder::StartFirst)
}

/// By each of them.
pub fn always_starts_first(service: &Service) -> bool {
    orders(service).all(|order| order == UpdateOrder::StartFirst)
}

fn orders(service: &Service) -> impl Iterator<Item = UpdateOrder> {
    let specs = service.revisions.values().chain([&service.spec]);
    specs.flat_map(|spec| [&spec.update, &spec.rollback].map(|policy| update_order(spec, policy)))
}

/// As asked for, or the one that suits the spec.
pub fn update_order(spec: &ServiceSpec, policy: &UpdatePolicy) -> UpdateOrder {
    let volume = |kind: &MountKind| matches!(kind, MountKind::Volume { .. });
    if spec.keeps_data() || spec.is_fenced() || spec.mode.is_job() || spec.carrier().is_some() {
        return UpdateOrder::StopFirst;
    }
    let shares = spec.ports.iter().any(|port| port.mode == PortMode::Host)
        || spec.task.container.mounts.iter().any(|mount| volume(&mount.kind))
        || spec.task.placement.max_replicas_per_node.is_some()
        || !spec.task.container.generic_resources.is_empty();
    policy.order.unwrap_or(if shares { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst })
}
