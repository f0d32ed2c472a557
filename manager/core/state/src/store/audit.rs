//! Derives audit events from actions, and appends them to the audit trail.

mod changes;
#[cfg(test)]
mod description_tests;
mod events;
mod format_13;
mod owner;
mod size_limit;
mod spec_diff;

use std::sync::Arc;

use swarm_model::{Actor, Event, EventId, EventPayload, TaskRecord, Timestamp};

use super::audit_trail::Audit;
use super::{Action, Store};

pub use size_limit::stored_changes;
pub use spec_diff::{changed_fields, initial_fields};

/// An event that is recorded after its action has succeeded.
pub(super) struct PendingEvent {
    pub payload: EventPayload,
    /// The object's stack before the action. It applies if the action removes the object.
    pub earlier_stack: Option<Arc<str>>,
}

pub(super) fn event_for_action(store: &Store, by: Option<&Actor>, action: &Action) -> Option<PendingEvent> {
    let payload = events::event_for_action(store, by, action)?;
    Some(PendingEvent { earlier_stack: store.stack_of_event(&payload), payload })
}

impl Store {
    pub fn audit(&self) -> &Audit {
        &self.tables.audit
    }

    pub(super) fn record_event(&mut self, id: EventId, time: Timestamp, event: PendingEvent) {
        let PendingEvent { payload, earlier_stack } = event;
        let stack = self.stack_of_event(&payload).or(earlier_stack);
        self.tables.audit.push(Event { id, time, payload, stack });
    }

    /// Returns a service's name. Consecutive events often belong to one service, so they share the allocation.
    fn shared_service_name(&self, service: swarm_model::ServiceId) -> Arc<str> {
        let last = self.tables.audit.tasks.newest_first().next();
        match last.map(|event| &event.payload) {
            Some(EventPayload::Task(TaskRecord { service: same, service_name, .. })) if *same == service => {
                Arc::clone(service_name)
            }
            _ => self.service_record(service).map_or("", |record| &record.service.spec.name).into(),
        }
    }
}
