//! The downtime of nodes that announced a shutdown or were lost: its effect on timeouts, and its text for operators.

use std::time::Duration;

use swarm_model::{Downtime, DowntimeCause, NodeId, NodeLossTimeouts, NodeState, ShutdownNotice, Timestamp};

use super::liveness::AGENT_OUTAGE_TIMEOUT;
use super::{Fleet, Liveness, NodeLiveness, NodeVersion};

/// How long after announcing a restart a node's last report still counts as current.
const RESTART_GRACE: Duration = Duration::from_secs(10);
/// How long a host must be unreachable before a machine at another address may replace it. This outlasts a short disconnect.
const REPLACE_HOST_AFTER: Duration = Duration::from_secs(10);
/// The wait before another machine may take over a node whose old address still responds but may be reassigned.
const REPLACE_AGENT_AFTER: Duration = Duration::from_secs(60);

impl NodeLiveness {
    fn shutdown_notice(&self) -> Option<(ShutdownNotice, Timestamp)> {
        match self.downtime {
            Some((DowntimeCause::ShutdownNotice(notice), since)) => Some((notice, since)),
            Some((
                DowntimeCause::Left | DowntimeCause::HostUnresponsive | DowntimeCause::AgentUnresponsive,
                _,
            ))
            | None => None,
        }
    }

    pub(super) fn is_restarting(&self) -> bool {
        matches!(self.shutdown_notice(), Some((ShutdownNotice::Restart, _)))
    }

    /// Returns how long after its last message the agent may be unresponsive because it announced a restart. The time
    /// is unlimited for a node that is already down, so that it is not lost twice.
    pub(super) fn restart_allowance(&self) -> Duration {
        if self.state == NodeState::Down {
            return Duration::MAX;
        }
        let restarts = self.shutdown_notice().filter(|(notice, _)| *notice == ShutdownNotice::Restart);
        restarts.map_or(Duration::ZERO, |(_, since)| {
            (since + ShutdownNotice::MAX_DOWNTIME).since(self.last_contact)
        })
    }

    /// Returns the time until which the host may be off because it announced a shutdown.
    pub(super) fn return_deadline(&self) -> Option<Timestamp> {
        let shut_down = self.shutdown_notice().filter(|(notice, _)| *notice == ShutdownNotice::Shutdown);
        shut_down.map(|(_, since)| since + ShutdownNotice::MAX_DOWNTIME)
    }

    /// Whether the node counts towards detecting a mass outage. A recently lost node counts, because it may be the
    /// first of many behind a dead switch. A node lost long ago does not.
    pub(super) fn should_respond(&self, now: Timestamp, loss: NodeLossTimeouts) -> bool {
        match self.downtime {
            None
            | Some((
                DowntimeCause::ShutdownNotice(ShutdownNotice::Restart) | DowntimeCause::AgentUnresponsive,
                _,
            )) => true,
            Some((
                DowntimeCause::ShutdownNotice(ShutdownNotice::Shutdown | ShutdownNotice::Leave)
                | DowntimeCause::Left,
                _,
            )) => false,
            Some((DowntimeCause::HostUnresponsive, since)) => now.since(since) < loss.mass_outage,
        }
    }
}

impl Fleet {
    pub fn restore_downtime(&mut self, node: NodeId, downtime: &Downtime, now: Timestamp) {
        let Some(member) = self.members.get_mut(&node) else { return };
        let since = downtime.since.min(now);
        let is_overdue = now.since(since) >= ShutdownNotice::MAX_DOWNTIME;
        let cause = match downtime.cause {
            // The announced restart is overdue, but the host may be up: treat the node as not having reported yet.
            DowntimeCause::ShutdownNotice(ShutdownNotice::Restart) if is_overdue => return,
            DowntimeCause::ShutdownNotice(_) if is_overdue => DowntimeCause::HostUnresponsive,
            cause => cause,
        };
        member.downtime = Some((cause, since));
        match cause {
            // The node was ready when its agent stopped. Its host will be probed.
            DowntimeCause::ShutdownNotice(ShutdownNotice::Restart) => {
                member.state = NodeState::Ready;
                self.unreported_nodes.remove(&node);
            }
            DowntimeCause::Left | DowntimeCause::AgentUnresponsive => drop(self.mark_down(node, cause, now)),
            DowntimeCause::ShutdownNotice(ShutdownNotice::Shutdown | ShutdownNotice::Leave)
            | DowntimeCause::HostUnresponsive => {}
        }
    }

    /// Records the node's announced restart, shutdown or leave, or clears it. Returns whether the notice changed.
    pub fn set_shutdown_notice(
        &mut self,
        node: NodeId,
        notice: Option<ShutdownNotice>,
        now: Timestamp,
    ) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        let has_changed = member.shutdown_notice().map(|(known, _)| known) != notice;
        if has_changed {
            member.downtime = notice.map(|notice| (DowntimeCause::ShutdownNotice(notice), now));
        }
        has_changed
    }

    /// Whether the machine that last ran the node has shut down or has been unreachable for a long time.
    pub fn is_host_gone(&self, node: NodeId, now: Timestamp) -> bool {
        let Some(member) = self.members.get(&node) else { return false };
        let is_unreachable = now.since(member.last_host_contact) >= REPLACE_HOST_AFTER;
        match member.downtime {
            Some((DowntimeCause::ShutdownNotice(ShutdownNotice::Shutdown) | DowntimeCause::Left, _))
                if member.session.is_none() =>
            {
                true
            }
            Some((DowntimeCause::ShutdownNotice(ShutdownNotice::Restart), _))
                if member.state != NodeState::Down =>
            {
                is_unreachable
            }
            // `since` may predate this leader, whose own record of host contact starts only at its election.
            Some((DowntimeCause::HostUnresponsive, since)) => {
                is_unreachable || now.since(since) >= REPLACE_HOST_AFTER
            }
            Some(_) | None => is_unreachable || now.since(member.last_contact) >= REPLACE_AGENT_AFTER,
        }
    }

    pub fn shutdown_notice(&self, node: NodeId) -> Option<ShutdownNotice> {
        self.members.get(&node)?.shutdown_notice().map(|(notice, _)| notice)
    }

    /// Marks a node that did not return from its shutdown in time as lost.
    pub(super) fn mark_overdue(&mut self, node: NodeId, now: Timestamp) {
        if let Some(member) = self.members.get_mut(&node) {
            member.next_check_at = None;
            member.downtime = Some((DowntimeCause::HostUnresponsive, now));
        }
    }

    /// Returns the cause of current or announced downtime, if any. The outer `None` means the node's state is unknown.
    pub fn downtime_cause(&self, node: NodeId) -> Option<Option<DowntimeCause>> {
        let member = self.members.get(&node).filter(|member| member.state != NodeState::Unknown)?;
        Some(member.downtime.map(|(cause, _)| cause))
    }

    /// Returns when the node announced a restart or shutdown from which it is expected to return.
    pub fn away_since(&self, node: NodeId) -> Option<Timestamp> {
        let (notice, since) = self.members.get(&node)?.shutdown_notice()?;
        (notice != ShutdownNotice::Leave).then_some(since)
    }

    /// Returns when the last report of an unresponsive agent becomes too old to show as current. `None` if the agent is
    /// responsive, has not reported yet, or announced a shutdown.
    pub fn report_stale_at(&self, node: NodeId) -> Option<Timestamp> {
        let member = self.members.get(&node)?;
        if member.liveness == Liveness::Responsive || member.state == NodeState::Unknown {
            return None;
        }
        match member.shutdown_notice() {
            Some((ShutdownNotice::Restart, since)) => Some(since + RESTART_GRACE),
            Some((ShutdownNotice::Shutdown, _)) => None,
            Some((ShutdownNotice::Leave, _)) | None => Some(member.last_contact),
        }
    }

    /// Whether a node that may still serve has an agent that is disconnected or unresponsive.
    pub fn has_unresponsive_agent(&self) -> bool {
        let is_unresponsive =
            |member: &NodeLiveness| member.session.is_none() || member.liveness != Liveness::Responsive;
        self.members.values().any(|member| member.is_monitored() && is_unresponsive(member))
    }

    pub fn explain_state(&self, node: NodeId) -> String {
        let Some(member) = self.members.get(&node) else { return "not a member of the cluster".to_owned() };
        if let Some((notice, _)) =
            member.shutdown_notice().filter(|_| member.liveness < Liveness::HostUnresponsive)
        {
            return describe_notice(notice, member.state).to_owned();
        }
        match (member.liveness, member.state, member.session) {
            (_, NodeState::Down, _) if matches!(member.downtime, Some((DowntimeCause::Left, _))) => {
                "the node left the cluster; remove it with swarmctl node rm".to_owned()
            }
            (Liveness::AgentUnresponsive, NodeState::Down, _) => {
                "swarmd is not responding, but the host is reachable; tasks with local data keep \
                 running, and other tasks are replaced"
                    .to_owned()
            }
            (_, NodeState::Down, _) => {
                format!(
                    "marked down after {} s without a heartbeat",
                    member.since.since(member.last_contact).as_secs()
                )
            }
            (Liveness::AgentTimedOut, ..) => format!(
                "swarmd is not responding on at least half of the nodes, including this one, but \
                 the host is reachable; its tasks keep running, but are replaced if swarmd stays \
                 unresponsive for {} min",
                AGENT_OUTAGE_TIMEOUT.as_secs() / 60
            ),
            (Liveness::AgentUnresponsive, ..) => format!(
                "swarmd is not responding, but the host is reachable; its tasks keep running, but are \
                 replaced if swarmd stays unresponsive for {} s",
                self.loss_policy.agent.as_secs()
            ),
            (Liveness::HostUnresponsive, ..) => {
                "the host is unreachable; no new connections are routed to it".to_owned()
            }
            (Liveness::HostInMassOutage, ..) => format!(
                "task replacement is delayed: {} of {} nodes are unreachable, so a network switch \
                 may have failed or this manager may be disconnected",
                self.unreachable_in_outage, self.expected_in_outage
            ),
            (Liveness::Responsive, NodeState::Ready, Some(_)) => {
                match member.disk_shortage.as_ref().or(member.start_error.as_ref()) {
                    Some(shortage) => format!("not accepting new tasks: {shortage}"),
                    None if member.cannot_encrypt => {
                        "not accepting new tasks: the node cannot encrypt traffic, which the \
                         cluster requires; run swarmctl cluster doctor"
                            .to_owned()
                    }
                    None if member.version == NodeVersion::Unsupported => format!(
                        "its swarmd is older than {}, so its tasks, published ports and routes are not updated; upgrade it",
                        swarm_model::PREVIOUS_RELEASE
                    ),
                    None if member.version == NodeVersion::Outdated => {
                        "not accepting new tasks: this node runs an older swarmd than all other nodes; \
                         upgrade it"
                            .to_owned()
                    }
                    None => String::new(),
                }
            }
            (Liveness::Responsive, NodeState::Ready, None) => {
                "the node's swarmd is not connected to the leader".to_owned()
            }
            (Liveness::Responsive, NodeState::Unknown, _) => {
                "no heartbeat since the current leader was elected".to_owned()
            }
        }
    }
}

fn describe_notice(notice: ShutdownNotice, state: NodeState) -> &'static str {
    match (notice, state) {
        (ShutdownNotice::Restart, _) => {
            "swarmd is restarting; tasks keep running, and are not replaced if it returns within 10 \
             minutes"
        }
        (ShutdownNotice::Shutdown, NodeState::Down) => {
            "the host was shut down; tasks with local data are waiting for it to return"
        }
        (ShutdownNotice::Shutdown, NodeState::Ready | NodeState::Unknown) => {
            "the host is shutting down; tasks with local data stop until it returns, and other \
             tasks are rescheduled"
        }
        (ShutdownNotice::Leave, _) => "the node is leaving the cluster; its tasks are being rescheduled",
    }
}

pub fn tasks_keep_running(cause: DowntimeCause) -> bool {
    match cause {
        DowntimeCause::ShutdownNotice(ShutdownNotice::Restart) | DowntimeCause::AgentUnresponsive => true,
        DowntimeCause::ShutdownNotice(ShutdownNotice::Shutdown | ShutdownNotice::Leave)
        | DowntimeCause::HostUnresponsive
        | DowntimeCause::Left => false,
    }
}
