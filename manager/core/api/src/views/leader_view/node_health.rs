//! The current faults of a node, as shown by `status`, `node inspect` and the `doctor` commands.

use swarm_model::{FaultScope, NodeCheck, NodeFault, NodeId};

use super::LeaderView;
use crate::observed::raft_membership::ManagerStatus;
use crate::views::{NodeHealth, wording};

impl LeaderView<'_> {
    pub(super) fn node_health(&self, node: NodeId) -> NodeHealth {
        let reported =
            self.observed.reported_faults(node).iter().filter_map(|fault| self.describe_fault(node, fault));
        let disk = self
            .observed
            .fleet
            .disk_shortage(node)
            .filter(|shortage| self.observed.reported_faults(node).iter().all(|it| it.detail != *shortage))
            .map(|shortage| (NodeCheck::Disk, FaultScope::NewTasks, shortage.to_owned()));
        let clock = self.observed.clock_skew(node, self.node).map(|(skew, is_ahead)| {
            let direction = if is_ahead { "ahead of" } else { "behind" };
            let (skew, leader) =
                (wording::duration_in_words(skew, wording::Precision::Rounded), self.hostname(self.node));
            (
                NodeCheck::Clock,
                FaultScope::Node,
                format!("the node's clock is {skew} {direction} the clock of the leader ({leader})"),
            )
        });
        let derived = disk.into_iter().chain(clock);
        let derived = derived
            .map(|(check, scope, detail)| (NodeFault { check, scope, detail: detail.clone() }, detail));
        let freshness = self.observed.health_freshness(node);
        NodeHealth { freshness, faults: reported.chain(derived).collect() }
    }

    /// Whether the manager is reachable by the leader. An unreachable manager is reported as a separate problem.
    fn is_in_quorum(&self, node: NodeId) -> bool {
        let manager = self.store.node(node);
        let status =
            manager.and_then(|it| self.raft_status.manager_status(it.raft_id, it.spec.role, self.raft_id));
        matches!(status, Some(ManagerStatus::Leader | ManagerStatus::Reachable))
    }

    fn forwards_logs(&self, node: NodeId) -> bool {
        let tasks = self.store.tasks_on_node(node).filter(|task| task.outcome.is_none());
        let mut drivers =
            tasks.filter_map(|task| self.store.spec_of(task)?.task.container.log_driver.as_ref());
        drivers.any(|driver| driver.forwards_logs())
    }

    /// Pairs a fault with its message. Returns `None` if the affected peer or task is down or stopped anyway.
    fn describe_fault(&self, node: NodeId, fault: &NodeFault) -> Option<(NodeFault, String)> {
        if self.store.is_limited() && fault.scope == FaultScope::Node {
            // The agent's text may name another stack's log receiver, port or route.
            let summary = match fault.check {
                NodeCheck::Logs if !self.forwards_logs(node) => return None,
                NodeCheck::Logs => Some("cannot forward the logs of a task on this node"),
                NodeCheck::Network => Some("the node's network check fails"),
                _ => None,
            };
            if let Some(summary) = summary {
                let detail = format!("{summary}; an operator without a scope can see the cause");
                return Some((NodeFault { detail: detail.clone(), ..*fault }, detail));
            }
        }
        let message = match fault.scope {
            FaultScope::Node if fault.check == NodeCheck::Raft => {
                let peer =
                    self.store.managers().find(|it| it.manager_address.as_ref() == Some(&fault.detail))?;
                let (name, address) = (wording::node_name(peer), &fault.detail);
                let are_in_quorum = self.is_in_quorum(node) && self.is_in_quorum(peer.id);
                (peer.id != node && are_in_quorum && self.observed.is_path_fault(node, peer.id, fault)).then(|| {
                    format!(
                        "this node cannot connect to the manager {name} at {address}, so leader elections \
                         that need both managers will fail; allow that TCP port between them"
                    )
                })?
            }
            FaultScope::NewTasks | FaultScope::Node | FaultScope::Backends | FaultScope::DeadDisk { .. } => {
                fault.detail.clone()
            }
            FaultScope::Peer(index) => {
                let peer = self.store.node_by_index(index);
                let peer = peer.filter(|peer| self.observed.is_path_fault(node, *peer, fault))?;
                match fault.detail.as_str() {
                    "" => format!(
                        "no reply from {} through the tunnel that carries overlay network traffic",
                        self.hostname(peer)
                    ),
                    dropped => format!("the tunnel to {} drops {dropped}", self.hostname(peer)),
                }
            }
            FaultScope::Task(task) => {
                let task = self.store.task(task).filter(|task| self.observed.serving.is_running(task.id))?;
                format!("{}.{}: {}", self.store.service(task.service)?.spec.name, task.slot, fault.detail)
            }
        };
        Some((fault.clone(), message))
    }
}
