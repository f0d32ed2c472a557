//! Probes the hosts of unresponsive nodes, stops traffic to their tasks, and marks the nodes as down.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use swarm_model::{
    DesiredState, DowntimeCause, HostProbe, ManagerMessage, NodeId, Task, TaskState, TaskStatus,
};

use super::dispatch::node_gateway_address;
use super::{Context, Leader};
use crate::interface::{CloseReason, Effect, SessionId};
use crate::observed::fleet::{Fleet, Liveness, LostNode, tasks_keep_running};
use crate::store::Store;

/// The maximum number of hosts that are probed at once. Other nodes wait, and are not marked down before their probe.
const MAX_CONCURRENT_PROBES: usize = 256;

impl Leader {
    pub(super) fn check_liveness(&mut self, cx: &mut Context<'_>) {
        let found = self.observed.fleet.check_deadlines(cx.now);
        probe_hosts(&mut self.observed.fleet, self.own_node, &found.nodes_to_probe, cx);
        for node in found.changed_nodes {
            self.liveness_changed(node, cx);
        }
        for node in found.overdue_nodes {
            tracing::warn!(node.id = %node, "node is still offline after its planned shutdown and did \
            not return in the expected time");
            self.shutdowns.recheck_downtime(node);
            cx.change_tracker.mark_changed(node);
        }
        if !found.lost_nodes.is_empty() {
            self.check_failovers(cx);
        }
        for lost in found.lost_nodes {
            let cause = self.observed.fleet.downtime_cause(lost.node).flatten();
            tracing::warn!(node.id = %lost.node, ?cause, "node is down: heartbeat timed out");
            let reason = CloseReason::HeartbeatTimeout(lost.node);
            cx.effects.extend(lost.session.map(|session| Effect::CloseSession { session, reason }));
            self.node_lost(lost.node, cx);
        }
    }

    pub(super) fn on_probes_succeeded(&mut self, nodes: &[NodeId], cx: &mut Context<'_>) {
        for node in nodes.iter().take(MAX_CONCURRENT_PROBES) {
            if self.observed.fleet.record_probe_success(*node, cx.now) {
                self.liveness_changed(*node, cx);
            }
        }
    }

    pub(super) fn on_probes_failed(&mut self, nodes: &[NodeId], prober: NodeId) {
        for node in nodes.iter().take(MAX_CONCURRENT_PROBES) {
            self.observed.fleet.record_probe_failure(*node, prober);
        }
    }

    pub(super) fn liveness_changed(&mut self, id: NodeId, cx: &mut Context<'_>) {
        let store = cx.store;
        let Some(node) = store.node(id) else { return };
        let liveness = self.observed.fleet.liveness(id);
        // A node that announced its restart needs no warning.
        let announced =
            liveness < Liveness::HostUnresponsive && self.observed.fleet.shutdown_notice(id).is_some();
        if liveness != Liveness::Responsive && !announced {
            tracing::warn!(node.id = %id, hostname = node.engine.hostname, silent = ?liveness, "node is not sending heartbeats");
        }
        self.dispatcher.liveness_changed(id, &self.observed, store);
        self.planner.refresh_node(id, &self.observed.fleet, store);
        cx.change_tracker.mark_changed(id);
        let leased =
            store.tasks_on_node(id).filter(|task| store.spec_of(task).is_some_and(|spec| spec.is_fenced()));
        leased.for_each(|task| self.planner.mark_dirty(task));
    }

    fn node_lost(&mut self, node: NodeId, cx: &mut Context<'_>) {
        self.shutdowns.recheck_downtime(node);
        self.dispatcher.close_session(node);
        self.liveness_changed(node, cx);
        self.node_changed_state(node, cx);
    }

    /// Handles a leaving node's final message, which means that none of its tasks runs any more. The session is closed
    /// only after that is committed, so that the node can rely on it.
    pub(super) fn on_node_leaving(&mut self, node: NodeId, cx: &mut Context<'_>) {
        tracing::info!(node.id = %node, "node is leaving the cluster");
        let LostNode { session, .. } = self.observed.fleet.mark_down(node, DowntimeCause::Left, cx.now);
        self.shutdowns.node_left(node, session);
        self.node_lost(node, cx);
    }

    /// Presumes that unreported tasks still run if their host is up while its agent is restarting or unresponsive.
    pub(super) fn presume_running(&mut self, cx: &mut Context<'_>) {
        for node in cx.store.nodes() {
            let keeps_running =
                self.observed.fleet.downtime_cause(node.id).flatten().is_some_and(tasks_keep_running);
            let Some(downtime) = node.downtime.as_ref().filter(|_| keeps_running) else { continue };
            let was_running = |task: &&Task| {
                task.outcome.is_none()
                    && task.desired == DesiredState::Running
                    && downtime.running.contains(&task.id)
            };
            for task in cx.store.tasks_on_node(node.id).map(|task| &**task).filter(was_running) {
                let run_duration = Some(cx.now.since(task.desired_since));
                let status = TaskStatus { run_duration, ..TaskStatus::new(TaskState::Running, cx.now) };
                self.observed.tasks.record_status(task.id, status, cx.now);
                self.planner.release_start_slot(task.id, &self.observed, cx.store);
                self.refresh_serving(task.id, cx);
            }
        }
    }

    /// Reconciles the tasks of a node that went up or down.
    pub(super) fn node_changed_state(&mut self, node: NodeId, cx: &mut Context<'_>) {
        cx.change_tracker.mark_changed(node);
        self.transitions.recheck_format();
        self.transitions.recheck_encryption();
        self.planner.eligibility_changed(node, &self.observed.fleet, cx.store);
        for task in cx.store.tasks_on_node(node).filter(|task| task.outcome.is_none()) {
            self.refresh_serving(task.id, cx);
            self.planner.mark_dirty(task);
            if cx.store.service(task.service).is_some_and(|service| service.spec.keeps_data()) {
                // Notify watchers, because the task's displayed status shows whether it is waiting for this node.
                cx.change_tracker.mark_changed(task.id);
            }
        }
    }
}

/// Probes each unresponsive node from the leader's node and two others, in case only the leader's link is broken.
fn probe_hosts(fleet: &mut Fleet, own_node: NodeId, suspects: &[NodeId], cx: &mut Context<'_>) {
    let (store, now) = (cx.store, cx.now);
    if suspects.is_empty() {
        return;
    }
    let mut probes: BTreeMap<SessionId, Vec<HostProbe>> = BTreeMap::new();
    let mut probed = 0;
    let connected = store.nodes().filter(|node| fleet.session(node.id).is_some());
    let address_owners = connected.map(|node| (node.engine.data_address, node.id)).collect();
    for node in suspects {
        let Some(probe) =
            build_host_probe(*node, store, &address_owners).filter(|_| probed < MAX_CONCURRENT_PROBES)
        else {
            continue;
        };
        let probers = fleet.choose_probers(own_node, *node, now);
        if fleet.start_probe(*node, &probers, now) {
            probed += 1;
            for prober in probers {
                probes.entry(prober.session).or_default().push(probe.clone());
            }
        }
    }
    cx.effects.extend(probes.into_iter().map(|(session, probes)| {
        let message = ManagerMessage::ProbeHosts(probes);
        Effect::Session { session, message }
    }));
}

/// Builds the probe for a node. `address_owners` has the addresses of connected nodes, because a response from an
/// address that another node has taken over proves nothing.
fn build_host_probe(
    id: NodeId,
    store: &Store,
    address_owners: &BTreeMap<Ipv4Addr, NodeId>,
) -> Option<HostProbe> {
    let underlay = store.node(id)?.engine.data_address;
    let mut addresses = vec![node_gateway_address(id, store)?];
    if address_owners.get(&underlay).is_none_or(|owner| *owner == id) {
        addresses.push(underlay);
    }
    Some(HostProbe { node: id, addresses })
}
