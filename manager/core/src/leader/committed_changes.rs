//! Passes each committed change to the parts of the leader that it affects.

use swarm_model::{ClusterEncryption, Node, NodeId, Service, ServiceId, Task, Timestamp, UpdateState};

use super::timers::Timer;
use super::transitions::ClusterTransitions;
use super::{Context, Leader, heartbeat_period, release_trials};
use crate::interface::{CloseReason, Effect};
use crate::observed::fleet::reconnect_grace;
use crate::store::{Store, StoreChange};
use crate::views::Change;

impl Leader {
    pub fn handle_change(&mut self, change: &StoreChange, cx: &mut Context<'_>) {
        let store = cx.store;
        self.background.handle_change(change, cx.now);
        match change {
            StoreChange::Cluster => self.cluster_changed(cx),
            StoreChange::Stack(parts) => {
                for part in parts {
                    self.handle_change(part, cx);
                }
                self.timers.set(Timer::Stacks, Some(cx.now));
            }
            StoreChange::Several(parts) => {
                parts.iter().for_each(|part| self.handle_change(part, cx));
            }
            StoreChange::Networks => self.encryption_changed(store),
            StoreChange::Operator(_)
            | StoreChange::Holds
            | StoreChange::FileRemoved
            | StoreChange::Nothing => {}
            StoreChange::Node(id) => self.node_changed(*id, cx),
            StoreChange::NodeRemoved(node) => self.node_removed(node, cx),
            StoreChange::Service { service, before } => self.service_changed(*service, before.as_deref(), cx),
            StoreChange::Lifecycle(id) => self.lifecycle_changed(*id, cx),
            StoreChange::ServiceRemoved(service) => {
                self.dispatcher.service_removed(service, store);
                self.autoscalers.forget(service.id, &mut self.observed);
                self.planner.invalidate_service(service, store);
                cx.change_tracker.record_removal(Change::ServiceRemoved(service.id));
            }
            StoreChange::ServiceForgotten(service) => {
                self.dispatcher.service_forgotten(*service);
                self.planner.service_forgotten(*service, store);
                self.observed.restart_counts.remove(service);
                self.observed.memory.services.remove(service);
                self.timers.set(Timer::Service(*service), None);
            }
            StoreChange::TaskCreated(id) => {
                let Some(task) = store.task(*id) else { return };
                self.observed.count_replacement(task, store);
                self.dispatcher.task_created(task, store);
                self.planner.task_created(task, &mut self.observed, store);
                cx.change_tracker.mark_changed(*id);
            }
            StoreChange::TaskUpdated(before) => self.task_changed(before, cx),
            StoreChange::TaskForgotten(task) => {
                self.refresh_serving(task.id, cx);
                self.observed.tasks.forget(task.id);
                self.dispatcher.task_forgotten(task, store);
                self.planner.task_forgotten(task, store);
                cx.change_tracker
                    .record_removal(Change::TaskRemoved { task: task.id, service: task.service });
            }
            StoreChange::File(id) => {
                self.planner.file_changed();
                store.file(*id).into_iter().for_each(|it| self.dispatcher.file_changed(it, store))
            }
            StoreChange::Certificate(host) => self.dispatcher.certificate_changed(host),
            StoreChange::Volumes(names) => {
                self.dispatcher.volumes_changed(names, store);
                self.planner.volumes_changed(names, &mut self.observed, store);
            }
            StoreChange::Image(name) => cx.change_tracker.mark_changed(name.clone()),
            StoreChange::ImageRemoved(name) => {
                cx.change_tracker.record_removal(Change::ImageRemoved(name.clone()))
            }
        }
    }

    fn cluster_changed(&mut self, cx: &mut Context<'_>) {
        let store = cx.store;
        let Some(cluster) = store.cluster() else { return };
        self.transitions = ClusterTransitions::ALL_DIRTY;
        self.observed.fleet.set_loss_policy(cluster.node_loss);
        self.dispatcher.cluster_changed(cluster, &self.observed.fleet, cx.effects);
        if self.dispatcher.update_proxy_settings(cluster) {
            // The routes' URLs and nodes depend on these settings, so watchers and the overview must read them again.
            store.routed_services().for_each(|service| cx.change_tracker.mark_changed(service.id));
        }
        self.encryption_changed(store);
        // A newer state format may allow storing node downtime and more node details, so check both again.
        store.nodes().for_each(|node| self.shutdowns.recheck_downtime(node.id));
        for (node, facts) in &self.observed.node_facts {
            facts.engine.iter().for_each(|engine| self.registrations.on_description(*node, engine, store));
        }
    }

    fn encryption_changed(&mut self, store: &Store) {
        self.dispatcher.update_encryption(store);
        if store.cluster().map(|cluster| cluster.encryption).unwrap_or_default() == ClusterEncryption::Off {
            // Old reports of plaintext traffic do not apply to the next start of encryption.
            for report in self.observed.node_facts.values_mut().filter_map(|facts| facts.encryption.as_mut())
            {
                report.plaintext_peers = None;
            }
        }
        self.transitions.recheck_encryption();
        let reporting: Vec<NodeId> = self.observed.node_facts.keys().copied().collect();
        reporting.into_iter().for_each(|node| self.update_cannot_encrypt(node, store));
    }

    fn node_changed(&mut self, id: NodeId, cx: &mut Context<'_>) {
        let store = cx.store;
        let Some(node) = store.node(id) else { return };
        self.shutdowns.recheck_downtime(id);
        self.shutdowns.recheck_shutdown(id);
        // A manager always holds back a state format upgrade, even while down, and this node may have been demoted.
        self.transitions.recheck_format();
        let sent_role = self.observed.node_facts.get(&id).and_then(|facts| facts.sent_role);
        if sent_role.is_some_and(|sent_role| sent_role != node.acting_role())
            && let Some(session) = self.observed.fleet.session(id)
        {
            cx.effects.push(Effect::CloseSession { session, reason: CloseReason::RoleChanged(id) });
            self.close_session(session, cx);
        }
        self.dispatcher.node_changed(node, &self.observed.fleet, cx.effects);
        self.observed.fleet.add(id, cx.now, heartbeat_period(store), reconnect_grace(store.nodes().len()));
        self.planner.node_changed(id, &self.observed.fleet, store);
        self.observed.volumes.retry_placement();
        cx.change_tracker.mark_changed(id);
    }

    fn node_removed(&mut self, node: &Node, cx: &mut Context<'_>) {
        if let Some(session) = self.observed.fleet.remove(node.id) {
            let removed = cx.store.removed_nodes().get(node.id);
            let at = removed.map_or(Timestamp::ZERO, |removed| removed.at);
            cx.effects
                .push(Effect::CloseSession { session, reason: CloseReason::Removed { node: node.id, at } });
        }
        self.dispatcher.node_removed(node, &self.observed.fleet, cx);
        self.shutdowns.forget(node.id);
        self.registrations.forget_node(node.id);
        self.observed.node_facts.remove(&node.id);
        self.observed.volumes.forget_node(node.id);
        self.observed.traffic.forget_node(node.id);
        self.observed.memory.forget_node(node.id);
        self.planner.node_removed(node.id, &mut self.observed, cx.store);
        self.transitions = ClusterTransitions::ALL_DIRTY;
        cx.store.tasks_on_node(node.id).for_each(|task| self.refresh_serving(task.id, cx));
        cx.change_tracker.record_removal(Change::NodeRemoved(node.id));
    }

    fn service_changed(&mut self, id: ServiceId, before: Option<&Service>, cx: &mut Context<'_>) {
        // Recheck the stacks, because a deployment that failed on this update succeeds if it completes after all.
        if before
            .and_then(|it| it.update.as_ref())
            .is_some_and(|it| it.state == UpdateState::Paused || it.second_try.is_some())
        {
            self.timers.set(Timer::Stacks, Some(cx.now));
        }
        let Some(service) = cx.store.service(id) else { return };
        if self.release_monitor.is_active() || release_trials::judged_update(service, cx.store).is_some() {
            self.timers.set(Timer::Releases, Some(cx.now));
        }
        self.dispatcher.service_changed(service, before, &self.observed, cx.store);
        self.autoscalers.track(service, &mut self.observed, &mut self.timers);
        self.planner.service_changed(service, before, &mut self.observed, cx.store);
        if before
            .into_iter()
            .chain([&**service])
            .any(|it| it.update.as_ref().is_some_and(|it| it.failed_revision.is_some()))
        {
            cx.store.tasks_of_service(id).for_each(|task| self.refresh_serving(task.id, cx));
        }

        cx.change_tracker.mark_changed(id);
    }

    fn lifecycle_changed(&mut self, id: ServiceId, cx: &mut Context<'_>) {
        let Some(service) = cx.store.service(id) else { return };
        self.dispatcher.lifecycle_changed(service, cx.store);
        self.autoscalers.track(service, &mut self.observed, &mut self.timers);
        self.planner.lifecycle_changed(service, cx.store, cx.now);
        cx.change_tracker.mark_changed(id);
    }

    fn task_changed(&mut self, before: &Task, cx: &mut Context<'_>) {
        let Some(task) = cx.store.task(before.id) else { return };
        task.node.into_iter().for_each(|node| self.shutdowns.recheck_shutdown(node));
        if self.dispatcher.task_changed(before, task, &mut self.observed, cx) {
            self.planner.wake_dependants(task.service, cx.store);
        }
        if task.outcome.is_some() {
            self.observed.tasks.forget(task.id);
        }
        self.planner.task_changed(before, task, &mut self.observed, cx.store, cx.now);
        cx.change_tracker.mark_changed(task.id);
    }
}
