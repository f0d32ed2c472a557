//! Finds the stack that an event's object belongs to. The event stores it, because another stack may reuse the name.

use std::sync::Arc;

use swarm_model::{ChangeDetail, ChangeRecord, EventPayload, ObjectKind, Scope, ServiceId};

use crate::store::Store;

impl Store {
    pub(super) fn stack_of_event(&self, payload: &EventPayload) -> Option<Arc<str>> {
        if self.state_format() < 14 {
            return None;
        }
        let stack = match payload {
            EventPayload::Task(task) => self.service_owner(task.service),
            EventPayload::Change(change) => self.stack_of_change(change),
            EventPayload::Node(_) => None,
        }?;
        // Consecutive task events often belong to one stack, so they share the allocation.
        let last = self.tables.audit.tasks.newest_first().next().and_then(|event| event.stack.as_ref());
        Some(last.filter(|last| ***last == *stack).map_or_else(|| stack.into(), Arc::clone))
    }

    fn service_owner(&self, service: ServiceId) -> Option<&str> {
        Scope::owner(&self.service_record(service)?.service.spec.labels)
    }

    fn stack_of_change<'a>(&'a self, change: &'a ChangeRecord) -> Option<&'a str> {
        let ChangeRecord { id, name, .. } = change;
        match change.kind {
            ObjectKind::Stack => Some(name),
            ObjectKind::Service => self.service_owner(id.parse().ok()?),
            ObjectKind::Task => self.service_owner(self.task(id.parse().ok()?)?.service),
            ObjectKind::Secret | ObjectKind::Config => Scope::owner(&self.file(id.parse().ok()?)?.labels),
            ObjectKind::Network => Scope::owner(&self.network(id.parse().ok()?)?.spec.labels),
            ObjectKind::Volume => self.stack_of_volume_change(change),
            ObjectKind::Image => self.image(name)?.stack.as_deref(),
            ObjectKind::Cluster | ObjectKind::Operator | ObjectKind::Node | ObjectKind::Registry => None,
        }
    }

    /// A move names several volumes, and an unmount names a service. All of them must belong to the stack.
    fn stack_of_volume_change(&self, change: &ChangeRecord) -> Option<&str> {
        let owner = |name: &str| match self.volume(name) {
            Some(volume) => Scope::owner(&volume.labels),
            None => Scope::owner(&self.slot_of_volume(name)?.0.spec.labels),
        };
        let mut owners = change.name.split(", ").map(owner);
        let stack = owners.next()??;
        if matches!(change.detail, Some(ChangeDetail::Unmounted { .. })) {
            return self.volume(&change.name)?.unmounts.last()?.stack.as_deref().filter(|it| *it == stack);
        }
        owners.all(|other| other == Some(stack)).then_some(stack)
    }
}
