//! Checks the nodes whose deadline has passed, detects mass outages, and marks nodes as down.

use std::time::Duration;

use swarm_model::{DowntimeCause, NodeId, NodeState, Timestamp};

use super::liveness::LivenessVerdict;
use super::{Fleet, Liveness, LivenessFindings, LostNode, NodeLiveness, probe_round_duration};

impl Fleet {
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Restarts all timeouts after the leader was stalled, because the missing heartbeats were its own fault. Agents
    /// may have disconnected meanwhile, and get the same time to reconnect as with a new leader.
    pub fn restart_timeouts(&mut self, now: Timestamp, reconnect_grace: Duration) {
        for member in self.members.values_mut() {
            member.last_contact = now;
            member.last_host_contact = now;
            member.probe = None;
            member.reconnect_grace = reconnect_grace;
        }
    }

    /// Checks the liveness of nodes that are due. Deadlines move here, so that heartbeats need not reorder them.
    pub fn check_deadlines(&mut self, now: Timestamp) -> LivenessFindings {
        if let Some(any) = self.members.values().next() {
            let responding = self
                .members
                .values()
                .filter(|it| it.is_monitored() && it.last_host_contact > it.last_contact);
            self.probe_pacing.update(now, any.timeouts(self.loss_policy), || responding.count());
        }
        let mut found = LivenessFindings::default();
        let (mut host_outage, mut agent_outages) = (None, [None; 2]);
        while let Some(&(deadline, node)) = self.deadlines.first()
            && deadline <= now
        {
            self.deadlines.pop_first();
            self.drop_lost_probers(node, now);
            let Some(member) = self.members.get(&node) else { continue };
            if !member.is_monitored() {
                self.mark_overdue(node, now);
                found.overdue_nodes.push(node);
                continue;
            }
            let timeouts = member.timeouts(self.loss_policy);
            let evidence = member.liveness_evidence(
                now,
                timeouts.check_interval(),
                self.probe_pacing.max_validity(),
                self.outage_seen_at,
            );
            let (was_in_outage, restarts) = (member.in_agent_outage, member.is_restarting());
            let needs_probe = evidence.since_agent_contact >= timeouts.probe_delay();
            let has_turn = now >= member.last_host_contact;
            let probe_at = member.last_contact + timeouts.probe_delay();
            let in_host_outage = timeouts.is_suspected(&evidence)
                && *host_outage.get_or_insert_with(|| self.detect_host_outage(now, timeouts.probe_delay()));
            let in_agent_outage = was_in_outage
                || timeouts.is_agent_late(&evidence)
                    && *agent_outages[usize::from(restarts)]
                        .get_or_insert_with(|| self.is_agent_outage(now, restarts));
            let round = if in_host_outage {
                probe_round_duration(self.unreachable_in_outage)
            } else {
                Duration::ZERO
            };
            let next = if needs_probe { now + timeouts.check_interval().max(round) } else { probe_at };
            match timeouts.evaluate(&evidence, in_host_outage, in_agent_outage) {
                LivenessVerdict::Lost => {
                    let cause = timeouts.loss_cause(&evidence);
                    found.lost_nodes.push(self.mark_down(node, cause, now));
                }
                LivenessVerdict::NotLost(liveness) => {
                    found.nodes_to_probe.extend((needs_probe && has_turn).then_some(node));
                    self.deadlines.insert((next, node));
                    let Some(member) = self.members.get_mut(&node) else { continue };
                    member.next_check_at = Some(next);
                    member.in_agent_outage = in_agent_outage;
                    if std::mem::replace(&mut member.liveness, liveness) != liveness {
                        found.changed_nodes.push(node);
                    }
                }
            }
        }
        found
    }

    /// Whether there is a mass outage: at least half of the hosts, and more than one, do not respond.
    ///
    /// Hosts behind a dead switch time out up to one heartbeat apart, so hosts count as soon as they are due for a
    /// probe. After the first host returns, the outage lasts long enough to probe the others once more.
    fn detect_host_outage(&mut self, now: Timestamp, response_time: Duration) -> bool {
        let unresponsive = |it: &NodeLiveness| {
            now.since(it.last_host_contact) >= it.timeouts(self.loss_policy).probe_delay()
        };
        let (mut unreachable_hosts, mut expected) = (0, 0);
        for member in self.members.values().filter(|it| it.should_respond(now, self.loss_policy)) {
            expected += 1;
            unreachable_hosts += usize::from(unresponsive(member));
        }
        if unreachable_hosts > 1 && unreachable_hosts * 2 >= expected {
            (self.unreachable_in_outage, self.expected_in_outage, self.outage_seen_at) =
                (unreachable_hosts, expected, now);
            self.outage_until = now + response_time.max(probe_round_duration(unreachable_hosts) * 2);
        }
        now < self.outage_until
    }

    /// Whether at least half of the agents, and more than one, are unresponsive while their hosts are up. Agents that
    /// announced a restart count only for other restarting agents, because an upgrade may have failed.
    fn is_agent_outage(&self, now: Timestamp, restarts: bool) -> bool {
        let (mut unresponsive, mut expected) = (0, 0);
        for member in self.members.values().filter(|it| it.should_respond(now, self.loss_policy)) {
            expected += 1;
            // Agents that failed together time out up to one heartbeat apart.
            let is_unresponsive = now.since(member.last_contact)
                + member.timeouts(self.loss_policy).probe_delay()
                >= self.loss_policy.agent
                && (restarts || !member.is_restarting());
            // Allow half the agent timeout for a host response, because probes of many hosts are spread over time.
            unresponsive += usize::from(
                is_unresponsive && now.since(member.last_host_contact) < self.loss_policy.agent / 2,
            );
        }
        unresponsive > 1 && unresponsive * 2 >= expected
    }

    /// Marks the node as down. If only its agent is unresponsive, its host is still probed and its tasks may serve.
    pub fn mark_down(&mut self, node: NodeId, cause: DowntimeCause, now: Timestamp) -> LostNode {
        self.unreported_nodes.remove(&node);
        let Some(member) = self.members.get_mut(&node) else { return LostNode { node, session: None } };
        if let Some(deadline) = member.next_check_at.take() {
            self.deadlines.remove(&(deadline, node));
        }
        member.state = NodeState::Down;
        member.since = now;
        member.liveness = Liveness::Responsive;
        member.probe = None;
        match member.return_deadline().filter(|until| *until > now) {
            Some(until) => member.next_check_at = Some(until),
            None => {
                member.downtime = Some((cause, now));
                if cause == DowntimeCause::AgentUnresponsive {
                    member.liveness = Liveness::AgentUnresponsive;
                    member.next_check_at = Some(now + member.timeouts(self.loss_policy).check_interval());
                }
            }
        }
        self.deadlines.extend(member.next_check_at.map(|deadline| (deadline, node)));
        let session = member.session.take();
        if let Some(session) = session {
            self.sessions.remove(&session);
        }
        LostNode { node, session }
    }
}
