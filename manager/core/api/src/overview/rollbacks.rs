//! Recent automatic rollbacks, for the alert webhook. They come from the audit trail, so all leaders agree on them.

use std::time::Duration;

use swarm_model::{ChangeRecord, Event, EventPayload, ObjectKind, Timestamp, Verb, stored_text};

use super::view::{Problem, Subject};
use crate::store::Store;

const ROLLBACK_LIST_PERIOD: Duration = Duration::from_hours(1);
/// A service's rollback this close to its stack's rollback belongs to the same failure.
const SAME_FAILURE_WINDOW: Duration = Duration::from_secs(10);
const MAX_LISTED_ROLLBACKS: usize = 200;

/// Returns the recent automatic rollbacks, newest first.
pub(super) fn recent_rollbacks(store: &Store, now: Timestamp) -> Vec<Problem> {
    let events = store
        .audit()
        .latest_changes()
        .take_while(|event| now.since(event.time) < ROLLBACK_LIST_PERIOD + SAME_FAILURE_WINDOW);
    let all: Vec<(&Event, &ChangeRecord)> =
        events.filter_map(automatic_rollback).take(MAX_LISTED_ROLLBACKS).collect();
    let is_part_of_stack = |event: &Event, service: &ChangeRecord| {
        all.iter().any(|(other, stack)| {
            let distance = other.time.since(event.time).max(event.time.since(other.time));
            distance < SAME_FAILURE_WINDOW && stack_contains(stack, service)
        })
    };
    let listed = all.iter().filter(|(event, change)| {
        now.since(event.time) < ROLLBACK_LIST_PERIOD && !is_part_of_stack(event, change)
    });
    listed.map(|(event, change)| rollback_warning(store, event.time, change)).collect()
}

fn automatic_rollback(event: &Event) -> Option<(&Event, &ChangeRecord)> {
    let EventPayload::Change(change) = &event.payload else { return None };
    (change.verb() == Verb::Rollback && change.by.is_none()).then_some((event, &**change))
}

/// Whether the service belongs to the stack. Uses only the two records, because the service may have been removed.
fn stack_contains(stack: &ChangeRecord, service: &ChangeRecord) -> bool {
    let has_prefix = service.name.strip_prefix(&stack.name).is_some_and(|rest| rest.starts_with('_'));
    (stack.kind, service.kind) == (ObjectKind::Stack, ObjectKind::Service)
        && (has_prefix || stored_text::failed_service(&stack.description()) == Some(&service.name))
}

fn rollback_warning(store: &Store, at: Timestamp, change: &ChangeRecord) -> Problem {
    let (id, cause) = if change.kind == ObjectKind::Stack {
        (&change.name, format!("the deployment failed: {}", change.description()))
    } else {
        // The audit record lacks the failure reason, so use the service's update status, unless a newer one replaced
        // it.
        let service = store.service_by_name(&change.name).filter(|it| it.id.to_string() == change.id);
        let update = service.and_then(|it| it.update.as_ref()).filter(|it| it.started_at <= at);
        let cause = update.map_or_else(
            || format!("an update failed; restored: {}", change.description()),
            |it| it.message.clone(),
        );
        (&change.id, cause)
    };
    let subject = Subject { kind: change.kind, id: id.clone(), name: change.name.clone() };
    let id = format!("rollback {id} {}", at.as_micros());
    Problem { is_warning: true, ..Problem::new(id, subject, "rolled back", at, cause) }
}
