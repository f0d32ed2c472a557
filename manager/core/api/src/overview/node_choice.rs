//! Explains why a task runs on its node.

use swarm_model::Task;

use super::view::Fact;
use crate::scheduler::{ChoiceReason, MemoryAmount, NodeChoice};
use crate::views::LeaderView;
use crate::views::wording::node_name;

pub(super) fn placement_fact(view: &LeaderView<'_>, task: &Task) -> Option<Fact> {
    let (store, task) = (view.store, Some(task).filter(|it| it.is_live())?);
    let (service, node) = (store.service(task.service)?, store.node(task.node?)?);
    let (spec, choice) = (&service.spec, view.plan_state.scheduler.choice(task.id));
    let reason = match choice.map(|it| it.reason) {
        Some(ChoiceReason::OnlyCandidate) => "it was the only suitable node",
        Some(ChoiceReason::SpreadPreference) => "its spread group had the fewest tasks of the service",
        Some(ChoiceReason::LeastOverload) => "the other nodes were more likely to run out of memory",
        Some(ChoiceReason::FewestReplicas) => "it had the fewest tasks of the service",
        Some(ChoiceReason::NotTight) => "the next best node would have been more than 70% full",
        Some(ChoiceReason::BestFit) => {
            "the nodes were nearly full, and the reservation fitted most closely there"
        }
        Some(ChoiceReason::MostFreeMemory) => "it had more free memory than the next best node",
        Some(ChoiceReason::FewestTasks) => "it had fewer tasks than the next best node",
        Some(ChoiceReason::Tie) => "no node was better by memory, replicas or tasks",
        Some(ChoiceReason::Required) | None if spec.mode.is_global() => "the service runs on every node",
        Some(ChoiceReason::Required) | None if spec.primary_service().is_some() => {
            "its primary task runs there"
        }
        Some(ChoiceReason::Required) | None
            if store.pinned_data_node(service, task.revision, task.slot).is_some() =>
        {
            "the data of the service or its stack is there"
        }
        Some(ChoiceReason::Required) | None if spec.task.placement.group.is_some() => {
            "its placement group runs there"
        }
        Some(ChoiceReason::Required) if view.plan_state.moved_tasks.contains_key(&task.id) => {
            "it moved there to free capacity on another node"
        }
        Some(ChoiceReason::Required) => "the node had its image or the files of its previous container",
        None => "the reason is unknown, because the leader has changed since",
    };
    let mut text = format!("{}.{} on {}: {reason}", spec.name, task.slot, node_name(node));
    if let Some(NodeChoice { task_mib, node_mib: node_mib @ 1.., .. }) = choice {
        let [task, used] = [task_mib, node_mib].map(|mib| MemoryAmount::floor(u64::from(mib) << 20));
        text += &format!(
            " (expected memory: {task} for the task, {used} of the node's {})",
            MemoryAmount::floor(node.engine.capacity().memory_bytes)
        );
    }
    Some(Fact::new("placement", text))
}
