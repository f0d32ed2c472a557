//! Keeps tasks off a volume's owner while another node has newer data, or may have.
//!
//! A state from a cluster backup can name an owner that has since been replaced, e.g. by a failover to a warm copy. Only the nodes
//! know that, from the epochs of the tasks that they ran.

use swarm_model::{NodeId, NodeState, Service, ServiceSpec, TaskId};

use super::PlanDraft;
use crate::scheduler::reason::BlockReason;
use crate::store::Store;

/// Returns why none of the tasks may be placed. If only some slots are outdated, their tasks are removed from `tasks`.
pub(super) fn outdated_data_reason(
    service: &Service,
    spec: &ServiceSpec,
    tasks: &mut Vec<TaskId>,
    draft: &mut PlanDraft<'_>,
) -> Option<BlockReason> {
    outdated_volume_reason(spec, draft)
        .or_else(|| {
            let node = draft
                .observed
                .volumes
                .awaited_node()
                .filter(|_| draft.store.has_owned_volume(service, spec))?;
            waiting_reason(node, "the service's data may have moved there", draft.store)
        })
        .or_else(|| drop_outdated_slots(service, tasks, draft))
}

fn waiting_reason(node: NodeId, cause: &str, store: &Store) -> Option<BlockReason> {
    let holder = store.node_argument(store.node(node)?);
    let summary = format!("waiting for node {holder}: {cause} after the cluster backup was made");
    let remove = format!("swarmctl node rm --force {holder}");
    let reason = BlockReason::new(summary).suggest("to check whether the node is up", "swarmctl node ls");
    Some(reason.suggest_with_caution(
        "if the node is permanently lost",
        remove,
        "abandons any newer data on that node",
    ))
}

fn successor_reason(volume: &str, node: NodeId, store: &Store) -> Option<BlockReason> {
    waiting_reason(node, &format!("it took over volume {volume}"), store)
}

/// Returns why a task of the spec must not be placed on the owner of its volumes, if there is a reason.
fn outdated_volume_reason(spec: &ServiceSpec, draft: &PlanDraft<'_>) -> Option<BlockReason> {
    let (reports, store) = (&draft.observed.volumes, draft.store);
    store.single_node_volumes(spec).find_map(|volume| {
        let name = &volume.name;
        // A volume that has never had an owner must not start with the data of an earlier volume of that name.
        if volume.is_new() {
            let reason =
                || BlockReason::new(format!("the data of an earlier volume {name} is being deleted"));
            if volume.stale_copies.iter().any(|node| draft.observed.fleet.accepts_new_tasks(*node)) {
                return Some(reason().into_transient());
            }
            if volume.renewed_from.is_some_and(|node| draft.observed.fleet.state(node) != NodeState::Down) {
                return Some(reason().suggest("to check whether its node is up", "swarmctl node ls"));
            }
        }
        if reports.node_with_newer_copy(volume).is_some() {
            return Some(BlockReason::new(format!("another node has a newer copy of volume {name}")));
        }
        if let Some(node) = reports.awaited_successor(name, volume.owner, store) {
            return successor_reason(name, node, store);
        }
        let cause = format!("volume {name} may have failed over to its warm (standby) copy there");
        waiting_reason(reports.unreported_copy_node(volume)?, &cause, store)
    })
}

/// Removes the tasks whose per-replica volume is outdated, and returns why if no task is left.
fn drop_outdated_slots(
    service: &Service,
    tasks: &mut Vec<TaskId>,
    draft: &mut PlanDraft<'_>,
) -> Option<BlockReason> {
    let (reports, store) = (&draft.observed.volumes, draft.store);
    service.spec.task.container.templated_volumes().next()?;
    let outdated = |slot| match reports.outdated_slot_volume(service, slot, store) {
        Some((name, _)) => Some(BlockReason::new(format!("another node has a newer copy of volume {name}"))),
        None => reports
            .awaited_slot_successor(service, slot, store)
            .and_then(|(name, node)| successor_reason(&name, node, store)),
    };
    let reason = service.data.keys().find_map(|slot| outdated(*slot))?;
    // The slot of a new task is known once its creation is committed.
    if tasks.iter().any(|it| store.task(*it).is_none()) {
        draft.waiting_services.push(service.id);
    }
    tasks.retain(|it| store.task(*it).is_some_and(|it| outdated(it.slot).is_none()));
    tasks.is_empty().then_some(reason)
}
