//! The current faults of a node. This is the source of node health for `status`, `node inspect` and the doctors.

use swarm_model::{FaultScope, NodeCheck, NodeFault, NodeId};

use super::LeaderView;
use crate::views::{NodeHealth, wording};

impl LeaderView<'_> {
    pub(super) fn node_health(&self, node: NodeId) -> NodeHealth {
        let reported = self.observed.reported_faults(node).iter().filter_map(|fault| self.describe(fault));
        let disk = self
            .observed
            .fleet
            .disk_shortage(node)
            .map(|shortage| (NodeCheck::Disk, FaultScope::NewTasks, shortage.to_owned()));
        let clock = self.observed.clock_skew(node, self.node).map(|(skew, is_ahead)| {
            let direction = if is_ahead { "ahead of" } else { "behind" };
            let (skew, leader) = (wording::span(skew), self.hostname(self.node));
            (
                NodeCheck::Clock,
                FaultScope::Node,
                format!("the clock is {skew} {direction} the leader's ({leader})"),
            )
        });
        let derived = disk.into_iter().chain(clock);
        let derived = derived
            .map(|(check, scope, detail)| (NodeFault { check, scope, detail: detail.clone() }, detail));
        NodeHealth {
            evidence: self.observed.health_evidence(node),
            faults: reported.chain(derived).collect(),
        }
    }

    /// Adds a message that names the peer or task. `None` if that peer or task is not expected to work.
    fn describe(&self, fault: &NodeFault) -> Option<(NodeFault, String)> {
        let message = match fault.scope {
            FaultScope::NewTasks | FaultScope::Node => fault.detail.clone(),
            FaultScope::Peer(index) => {
                let peer = self.store.node_at(index).filter(|peer| self.observed.expects_tunnel_to(*peer))?;
                format!("no reply from {} through the tunnel", self.hostname(peer))
            }
            FaultScope::Task(task) => {
                let task = self.store.task(task).filter(|task| self.observed.serving.contains(task.id))?;
                format!("{}.{}: {}", self.store.service(task.service)?.spec.name, task.slot, fault.detail)
            }
        };
        Some((fault.clone(), message))
    }
}
