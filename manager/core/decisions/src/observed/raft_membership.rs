//! Reconciles the Raft membership with the nodes that should be managers, one change at a time.
//!
//! The next step depends only on the replicated nodes, the membership and reachability, so a new leader continues the
//! old leader's work. A manager joins as a learner, becomes a voter once it has the log, and leaves in one step. No
//! change may leave the voters without a reachable majority.
//!
//! `manager_core/own_proposals.rs` collects the input and executes the steps.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{NodeId, NodeRole};

use crate::store::Store;

/// The maximum number of managers in a cluster. More would slow every write without adding safety.
pub const MAX_MANAGERS: usize = 15;

pub fn manager_addresses(store: &Store) -> BTreeMap<NodeId, String> {
    store.nodes().filter_map(|node| Some((node.id, node.manager_address.clone()?))).collect()
}

/// A manager that is a Raft member, is about to join, or has just left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMember {
    pub raft_id: u64,
    pub node: NodeId,
    /// The manager's `host:port`.
    pub address: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManagerStatus {
    /// The manager does not have the whole log yet, so it does not vote.
    Joining,
    Reachable,
    Unreachable,
    Leader,
    /// The manager was demoted but is not yet removed from Raft.
    Leaving,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
}

#[derive(Debug, Default)]
pub struct RaftStatus {
    pub membership: Membership,
    pub reachable: BTreeSet<u64>,
    /// The list of Raft members that was last sent to the I/O layer.
    pub notified_members: Vec<RaftMember>,
    /// Whether an `UnregisterManager` proposal for a member that left is in flight.
    pub removal_pending: bool,
}

impl RaftStatus {
    pub fn manager_status(&self, raft_id: Option<u64>, role: NodeRole, leader: u64) -> Option<ManagerStatus> {
        let Some(id) = raft_id else {
            return (role == NodeRole::Manager).then_some(ManagerStatus::Joining);
        };
        Some(match (role, self.membership.voters.contains(&id)) {
            (NodeRole::Worker, _) => ManagerStatus::Leaving,
            (NodeRole::Manager, _) if id == leader => ManagerStatus::Leader,
            (NodeRole::Manager, _) if !self.reachable.contains(&id) => ManagerStatus::Unreachable,
            (NodeRole::Manager, true) => ManagerStatus::Reachable,
            (NodeRole::Manager, false) => ManagerStatus::Joining,
        })
    }
}

pub fn desired_members(store: &Store) -> BTreeSet<u64> {
    let managers = store.managers().filter(|node| node.spec.role == NodeRole::Manager);
    managers.filter_map(|node| node.raft_id).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange {
    AddLearner(u64),
    Promote(u64),
    Remove(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStep {
    Change(MemberChange),
    /// The leader was demoted. It transfers leadership so that the new leader can remove it.
    TransferLeadership {
        to: u64,
    },
}

pub struct MembershipInput<'a> {
    pub own_id: u64,
    pub membership: &'a Membership,
    pub desired_members: &'a BTreeSet<u64>,
    /// The members with recent contact, including this manager.
    pub reachable: &'a BTreeSet<u64>,
    /// Whether a member has nearly the whole log.
    pub has_caught_up: &'a dyn Fn(u64) -> bool,
}

impl MembershipInput<'_> {
    /// Returns `None` if the membership is as desired or no change is possible yet.
    pub fn next_step(&self) -> Option<MembershipStep> {
        // An empty set means that this manager has not received the cluster state yet.
        if self.desired_members.is_empty() {
            return None;
        }
        let Membership { voters, learners } = self.membership;
        let change = |change| Some(MembershipStep::Change(change));
        if let Some(id) = learners.iter().find(|id| !self.desired_members.contains(id)) {
            return change(MemberChange::Remove(*id));
        }
        // If no voter can take over leadership, the steps below promote a new manager first.
        if voters.contains(&self.own_id)
            && !self.desired_members.contains(&self.own_id)
            && let Some(to) = self.next_leader()
        {
            return Some(MembershipStep::TransferLeadership { to });
        }
        let leaving = voters.iter().filter(|id| **id != self.own_id && !self.desired_members.contains(id));
        if let Some(id) = leaving.copied().find(|id| self.keeps_quorum(&without_voter(voters, *id))) {
            return change(MemberChange::Remove(id));
        }
        let is_member = |id: &u64| voters.contains(id) || learners.contains(id);
        if let Some(id) = self.desired_members.iter().find(|id| !is_member(id)) {
            return change(MemberChange::AddLearner(*id));
        }
        // Also require reachability: with a short log, a learner that never started still counts as caught up.
        let alive = learners.intersection(self.reachable).copied();
        let ready = alive.filter(|id| (self.has_caught_up)(*id));
        let mut ready = ready.filter(|id| self.keeps_quorum(&with_voter(voters, *id)));
        ready.next().and_then(|id| change(MemberChange::Promote(id)))
    }

    fn next_leader(&self) -> Option<u64> {
        let candidates = self.membership.voters.intersection(self.desired_members).copied();
        candidates
            .filter(|id| self.reachable.contains(id) && (self.has_caught_up)(*id))
            .find(|id| *id != self.own_id)
    }

    fn keeps_quorum(&self, voters: &BTreeSet<u64>) -> bool {
        has_quorum(voters, self.reachable)
    }
}

pub fn has_quorum(voters: &BTreeSet<u64>, reachable: &BTreeSet<u64>) -> bool {
    voters.intersection(reachable).count() > voters.len() / 2
}

pub fn without_voter(voters: &BTreeSet<u64>, id: u64) -> BTreeSet<u64> {
    voters.iter().copied().filter(|voter| *voter != id).collect()
}

fn with_voter(voters: &BTreeSet<u64>, id: u64) -> BTreeSet<u64> {
    voters.iter().copied().chain([id]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the next step of leader 1. `members` has the form "1 2 +3", where a plus marks a learner.
    fn check(members: &str, wanted: &[u64], reachable: &[u64], behind: &[u64], expect: &str) {
        let mut membership = Membership::default();
        for word in members.split_whitespace() {
            match word.strip_prefix('+') {
                Some(learner) => membership.learners.insert(learner.parse().unwrap()),
                None => membership.voters.insert(word.parse().unwrap()),
            };
        }
        let situation = MembershipInput {
            own_id: 1,
            membership: &membership,
            desired_members: &wanted.iter().copied().collect(),
            reachable: &reachable.iter().copied().collect(),
            has_caught_up: &|id| !behind.contains(&id),
        };
        let step = situation.next_step().map_or("nothing".to_owned(), |step| format!("{step:?}"));
        assert_eq!(step, expect, "{members} wanted {wanted:?} reachable {reachable:?} behind {behind:?}");
    }

    #[test]
    fn a_manager_joins_as_learner_before_it_votes() {
        check("1", &[1], &[1], &[], "nothing");
        check("1", &[1, 2, 3], &[1], &[], "Change(AddLearner(2))");
        check("1 +2", &[1, 2, 3], &[1, 2], &[2], "Change(AddLearner(3))");
        check("1 +2 +3", &[1, 2, 3], &[1, 2, 3], &[2], "Change(Promote(3))");
        check("1 +2 3", &[1, 2, 3], &[1, 2, 3], &[2], "nothing");
        check("1 2 3", &[1, 2, 3], &[1, 2, 3], &[], "nothing");
    }

    #[test]
    fn demoted_managers_leave_and_a_demoted_leader_hands_over_first() {
        check("1 2 3", &[1, 2], &[1, 2, 3], &[], "Change(Remove(3))");
        check("1 2 3", &[1, 2], &[1, 2], &[], "Change(Remove(3))");
        check("1 2 3", &[2, 3], &[1, 2, 3], &[2], "TransferLeadership { to: 3 }");
        check("1 2 3", &[2, 3], &[1], &[], "nothing");
        check("1 2 +3", &[1, 2], &[1, 2], &[], "Change(Remove(3))");
        check("1 2", &[1], &[1], &[], "Change(Remove(2))");
    }

    /// Regression test: no remaining manager could take over, and no new manager was promoted.
    #[test]
    fn all_managers_are_replaced_at_once() {
        check("1 2", &[3, 4], &[1, 2, 3, 4], &[], "Change(Remove(2))");
        check("1", &[3, 4], &[1, 3, 4], &[], "Change(AddLearner(3))");
        check("1 +3 +4", &[3, 4], &[1, 3, 4], &[3], "Change(Promote(4))");
        check("1 4 +3", &[3, 4], &[1, 3, 4], &[3], "TransferLeadership { to: 4 }");
        check("1 2 3", &[2, 3], &[1, 2, 3], &[2, 3], "nothing");
    }

    #[test]
    fn no_membership_change_loses_quorum() {
        check("1 2 3", &[1, 2], &[1, 3], &[], "nothing");
        check("1 +2", &[1, 2], &[1], &[], "nothing");
        check("1 2 +3", &[1, 2, 3], &[1, 2], &[], "nothing");
        check("1 2 +3", &[1, 2, 3], &[1, 3], &[], "Change(Promote(3))");
        check("1 2 3", &[], &[1, 2, 3], &[], "nothing");
    }
}
