//! Makes the files of large read-only directories a part of the stack's revisions. Nodes keep the versions. See ADR 34.

use std::collections::BTreeMap;

use swarm_model::{Delivery, EventPayload, ServiceSpec, Task, Timestamp, Verb};

use super::DeploymentBuilder;
use crate::orchestrator::{TaskRun, rollback_repeats_work};
use crate::views::{ChangeAction, ResourceKind, StackChange};

type Deliveries = BTreeMap<String, Delivery>;

impl DeploymentBuilder<'_, '_> {
    /// Returns the client's uploads that belong to the new revision.
    pub fn record_uploads(&mut self, mut uploads: Deliveries) -> Deliveries {
        uploads.retain(|_, it| it.rollback == 0);
        self.add_deliveries(uploads)
    }

    /// Orders back the files that the revisions after `to` have replaced.
    pub fn restore_deliveries(&mut self, to: u64, services: &mut [ServiceSpec]) -> Deliveries {
        let Some(stack) = self.store.stack(&self.stack).cloned() else { return Deliveries::new() };
        let (mut orders, mut replaced_at) = (Deliveries::new(), BTreeMap::new());
        // A log index would start again in a restored cluster, whose nodes remember the last number.
        let rollback = self.admission.now.as_micros();
        for (_, revision) in stack.revisions.range(to + 1..) {
            for (volume, delivery) in &revision.project.deliveries {
                // The revision that such a rollback has undone may no longer be in the history.
                let after = if revision.rollback_to == Some(to) { delivery.after } else { delivery.before };
                let order =
                    orders.entry(volume.clone()).or_insert(Delivery { before: after, after, rollback });
                order.before = delivery.after;
                order.rollback = order.rollback.max(delivery.rollback + 1);
                replaced_at.insert(volume.as_str(), revision.at);
            }
        }
        orders.retain(|_, it| it.before.digest != it.after.digest);
        let orders = self.add_deliveries(orders);
        replaced_at.retain(|volume, _| orders.contains_key(*volume));
        services.iter_mut().for_each(|spec| self.replace_late_tasks(spec, &replaced_at));
        orders
    }

    /// A task that started on the newer files may have loaded them, e.g. after its service rolled back by itself.
    fn replace_late_tasks(&self, spec: &mut ServiceSpec, replaced_at: &BTreeMap<&str, Timestamp>) {
        let since = spec.task.container.volumes().filter_map(|it| replaced_at.get(it)).min();
        let Some((service, since)) = self.store.service_by_name(&spec.name).zip(since) else { return };
        let tasks = || self.store.tasks_of_service(service.id).map(|it| &**it);
        let force_update = service.spec.task.force_update;
        let is_unchanged = service.spec.task == swarm_model::TaskSpec { force_update, ..spec.task.clone() };
        let is_restarted = |task: &Task| {
            let mut events = self.store.audit().latest_changes().take_while(|it| it.time >= *since);
            let name = format!("{}.{}", spec.name, task.slot);
            events.any(|it| matches!(&it.payload, EventPayload::Change(it) if it.verb() == Verb::Restart && it.name == name))
        };
        if is_unchanged
            && spec.schedule.is_none()
            && !rollback_repeats_work(service, tasks().map(TaskRun::from_task))
            && tasks().any(|it| {
                it.is_live()
                    && it.revision == service.revision
                    && (it.created_at >= *since || is_restarted(it))
            })
        {
            spec.task.force_update = force_update + 1;
        }
    }

    /// Drops the volumes that may hold anything but this stack's uploads, and reports the others as changes.
    fn add_deliveries(&mut self, mut deliveries: Deliveries) -> Deliveries {
        deliveries.retain(|name, delivery| {
            self.store.volume(name).is_some_and(|it| {
                !it.removed
                    && self.belongs_to_stack(&it.labels)
                    && it.host_path.is_none()
                    && (delivery.rollback == 0 || self.store.is_only_read(it))
            })
        });
        let change =
            |name: &String| StackChange::new(ChangeAction::Update, ResourceKind::Volume, name.clone());
        self.changes.extend(deliveries.keys().map(change));
        deliveries
    }
}
