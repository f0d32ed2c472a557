//! Derives the audit event of an action. This runs before the action is applied, while the old state is still available.

mod secrets;

use swarm_model::{Actor, EventPayload, NodeId, NodeRecord, Outcome, TaskId, TaskRecord, TaskStep, shorten};

use super::changes::{MAX_REASON_LEN, describe_change};
use super::{format_13, size_limit};
use crate::store::{Action, Store};

/// Returns the audit event for an action, or `None` if the action is internal or cannot be applied.
pub(in crate::store) fn event_for_action(
    store: &Store,
    by: Option<&Actor>,
    action: &Action,
) -> Option<EventPayload> {
    match action {
        Action::CreateTask(new) => Some(EventPayload::Task(TaskRecord {
            task: new.id,
            service: new.service,
            service_name: store.shared_service_name(new.service),
            slot: new.slot,
            node: new.place.map(|(node, _)| node),
            step: TaskStep::Created,
        })),
        Action::PlaceTask { task, node, .. } => task_event(store, *task, Some(*node), TaskStep::Placed),
        Action::FinishTask { task, outcome } => task_event(store, *task, None, finished_step(outcome)),
        Action::RecordDowntime { node, cause, .. } => {
            let hostname = store.node(*node)?.engine.hostname.as_str().into();
            Some(EventPayload::Node(NodeRecord { node: *node, hostname, downtime: *cause }))
        }
        change => change_event(store, by, change),
    }
}

fn change_event(store: &Store, by: Option<&Actor>, action: &Action) -> Option<EventPayload> {
    let mut record = describe_change(store, by, action)?;
    record.by = by.cloned();
    if store.state_format() < 14 {
        record.difference = format_13::legacy_change_text(store, action, record.detail.take().as_ref());
    }
    record.detail = record.detail.take().map(|detail| secrets::name_secrets(store, action, detail));
    record.detail.iter_mut().for_each(size_limit::limit_detail);
    Some(EventPayload::Change(Box::new(record)))
}

fn task_event(store: &Store, task: TaskId, node: Option<NodeId>, step: TaskStep) -> Option<EventPayload> {
    let task = store.task(task)?;
    Some(EventPayload::Task(TaskRecord {
        task: task.id,
        service: task.service,
        service_name: store.shared_service_name(task.service),
        slot: task.slot,
        node: node.or(task.node),
        step,
    }))
}

/// Builds a finished task's audit step. If it has a typed cause, the text is omitted, as it varies by version.
fn finished_step(outcome: &Outcome) -> TaskStep {
    let mut cause = outcome.cause.clone();
    let mut reason = if cause.is_some() { String::new() } else { outcome.reason.clone() };
    shorten(cause.as_mut().and_then(|cause| cause.error_mut()).unwrap_or(&mut reason), MAX_REASON_LEN);
    let ran = outcome.ran_since.map(|since| outcome.at.since(since).as_secs());
    TaskStep::Finished {
        state: outcome.state,
        exit_code: outcome.exit_code,
        ran_seconds: ran.map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX)),
        reason: reason.into(),
        cause,
    }
}
