//! Invariant 4: never two tasks of one slot desired running, but two under start-first.

use std::collections::BTreeMap;

use swarm_model::{DesiredState, MountKind, NodeState, PortMode, ServiceSpec, UpdateOrder};

use super::Mirror;

pub fn check(mirror: &Mirror) -> Vec<String> {
    let mut slots: BTreeMap<_, u32> = BTreeMap::new();
    for view in mirror.tasks.values() {
        if view.task.desired == DesiredState::Running && view.task.outcome.is_none() {
            *slots.entry((view.task.service, view.task.slot)).or_default() += 1;
        }
    }
    slots
        .into_iter()
        .filter_map(|((service, slot), count)| {
            let spec = &mirror.services.get(&service)?.service.spec;
            // What a lost node had may come back with it.
            let lost = mirror
                .tasks
                .values()
                .filter(|view| (view.task.service, view.task.slot) == (service, slot))
                .any(|view| {
                    view.task
                        .node
                        .and_then(|node| mirror.nodes.get(&node))
                        .is_some_and(|it| it.state == NodeState::Down)
                });
            // One of a version without mounts serves until its successor has gone back to the data.
            let revisions = &mirror.services.get(&service)?.service.revisions;
            let has_no_data = mirror.tasks.values().map(|view| &view.task).any(|task| {
                (task.service, task.slot, task.desired) == (service, slot, DesiredState::Running)
                    && revisions.get(&task.revision).is_some_and(|it| it.task.container.mounts.is_empty())
            });
            let most = if lost || starts_first(spec) || spec.keeps_data() && has_no_data { 2 } else { 1 };
            (count > most).then(|| format!("{count} tasks of {}.{slot} are desired running", spec.name))
        })
        .collect()
}

fn starts_first(spec: &ServiceSpec) -> bool {
    let pinned = spec.ports.iter().any(|port| port.mode == PortMode::Host)
        || spec.task.container.mounts.iter().any(|mount| matches!(mount.kind, MountKind::Volume { .. }));
    match spec.update.order {
        Some(order) => order == UpdateOrder::StartFirst,
        None => !pinned,
    }
}
