//! The tasks of a removed service keep serving its routes until the service that took the routes over is ready.
//!
//! Renaming a service in a Compose file removes one service and creates another in the same deployment. A standby
//! route of another stack takes over in the same way.

use std::time::Duration;

use swarm_model::{Mount, PortMode, Service, ServiceSpec, Task, TaskState};

use super::PlanDraft;
use crate::observed::ObservedTask;
use crate::orchestrator::is_equivalent;
use crate::placement::PlanState;

pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the tasks of this removed service must keep running.
pub(super) fn is_handing_over_routes(removed: &Service, plan: &PlanState, draft: &PlanDraft<'_>) -> bool {
    let (observed, store) = (&*draft.observed, draft.store);
    // The replacement of a service with a renewed volume starts only after the old tasks have released it.
    let awaits_renewal = store.single_node_volumes(&removed.spec).any(|it| it.renewed_from.is_some());
    if !removed.spec.has_route_backends() || !can_overlap(&removed.spec) || awaits_renewal {
        return false;
    }
    let is_unreported = |task: &Task| task.node.is_some_and(|it| !observed.fleet.has_reported(it));
    let may_serve =
        |task: &Task| task.is_live() && (observed.serving.is_backend(task.id) || is_unreported(task));
    store.tasks_of_service(removed.id).any(|task| may_serve(task))
        && store.route_replacements(removed).any(|replacement| awaits_replacement(replacement, plan, draft))
}

/// Whether the service that takes over the routes still lacks a task that has run for its `monitor` period.
fn awaits_replacement(replacement: &Service, plan: &PlanState, draft: &PlanDraft<'_>) -> bool {
    let (observed, store, now) = (&*draft.observed, draft.store, draft.now);
    let spec = &replacement.spec;
    let is_proven = |task: &Task| {
        let Some(ObservedTask { status, since, .. }) = observed.tasks.get(task.id) else {
            return false;
        };
        let is_closed = |port: u16| spec.checks_ports() && status.needs_listener(port);
        is_equivalent(replacement, task.revision)
            && status.state == TaskState::Running
            && !spec.route_ports().into_iter().any(is_closed)
            && *since + spec.update.monitor <= now
    };
    let tasks = || store.tasks_of_service(replacement.id).filter(|task| task.is_live());
    // Do not wait for a replacement that fits on no node: it may need the capacity that the removed service holds.
    let lacks_capacity = plan.is_stuck(replacement.id) && tasks().all(|task| task.node.is_none());
    !replacement.lifecycle().stops_tasks()
        && !replacement.lifecycle().is_off()
        && !lacks_capacity
        && !tasks().any(|task| is_proven(task))
}

/// Whether old and new tasks can run together: the service has no data, static address or host-mode port.
fn can_overlap(spec: &ServiceSpec) -> bool {
    let container = &spec.task.container;
    !(spec.keeps_data()
        || spec.is_fenced()
        || spec.has_static_address()
        || container.mounts.iter().any(Mount::holds_data)
        || spec.ports.iter().any(|port| port.mode == PortMode::Host))
}
