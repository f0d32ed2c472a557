//! The leader's own proposals: Raft membership, root rotation, encryption, state format, stacks and autoscaling.

use swarm_model::{ClusterEncryption, NodeRole, Principal};

use crate::admission::{AdmissionDecision, CommandSubject};
use crate::interface::Effect;
use crate::leader::StackStep;
use crate::manager_core::ManagerCore;
use crate::manager_core::pending_proposals::ProposalOrigin;
use crate::observed::raft_membership::{Membership, MembershipInput, MembershipStep, desired_members};
use crate::store::Action;

impl ManagerCore {
    /// Refreshes the cached Raft membership and reachability, which command validation and API views read.
    pub(super) fn refresh_raft_status(&mut self) {
        let membership = self.consensus.membership();
        let reachable = self.consensus.reachable_members(self.now);
        if membership == self.raft_status.membership && reachable == self.raft_status.reachable {
            return;
        }
        self.raft_status.membership = membership;
        self.raft_status.reachable = reachable;
        for node in self.store.managers() {
            self.change_tracker.mark_changed(node.id);
        }
    }

    /// Takes one step towards the desired Raft membership.
    pub(super) fn reconcile_members(&mut self) {
        if self.leader.is_none() || !self.consensus.may_change_members() {
            return;
        }
        let wanted = desired_members(&self.store);
        let consensus = &self.consensus;
        let situation = MembershipInput {
            own_id: self.config.raft_id,
            membership: &self.raft_status.membership,
            desired_members: &wanted,
            reachable: &self.raft_status.reachable,
            has_caught_up: &|id| consensus.has_caught_up(id),
        };
        match situation.next_step() {
            Some(MembershipStep::Change(change)) => {
                tracing::info!(?change, "changing the set of managers (Raft membership)");
                self.consensus.change_members(change);
            }
            Some(MembershipStep::TransferLeadership { to }) => {
                tracing::info!(raft.to = to, "transferring leadership because this node is being demoted");
                self.consensus.transfer_leadership(to);
            }
            None => self.finish_demotions(),
        }
    }

    /// Finishes a rotation of the root CA once every node has a certificate from the new root.
    pub(super) fn advance_root_rotation(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let Some(root_digest) = leader.transitions.finishable_rotation_digest(&leader.observed, &self.store)
        else {
            return;
        };
        if self.propose(vec![Action::FinishRootRotation { root_digest }]).is_err() {
            self.leader.iter_mut().for_each(|leader| leader.transitions.recheck_rotation());
        }
    }

    /// Switches cluster-wide encryption on, which forbids plaintext, once all nodes encrypt.
    pub(super) fn advance_encryption(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        if leader.transitions.has_started_encryption(&leader.observed, &self.store)
            && self.propose(vec![Action::SetEncryption { encryption: ClusterEncryption::On }]).is_err()
        {
            self.leader.iter_mut().for_each(|leader| leader.transitions.recheck_encryption());
        }
    }

    /// Raises the format version of the replicated state once the last node is upgraded.
    pub(super) fn advance_state_format(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let Some(to) = leader.transitions.next_common_format(&leader.observed, &self.store) else { return };
        if self.propose(vec![Action::RaiseFormat { to }]).is_err() {
            return self.leader.iter_mut().for_each(|leader| leader.transitions.recheck_format());
        }
        tracing::info!(
            format = to,
            "all nodes are upgraded; switching to the new storage format for the cluster state, which \
             older swarmd versions cannot read"
        );
    }

    pub(super) fn advance_stacks(&mut self) {
        let steps = self.leader.as_mut().map(|leader| leader.stack_steps(&self.store, self.now));
        for step in steps.into_iter().flatten() {
            match step {
                StackStep::Propose(action) => {
                    self.propose_internal(AdmissionDecision::propose_one(action, CommandSubject::Nothing))
                }
                StackStep::Remove(command) => {
                    // Admission rejects the removal while the object is in use.
                    if let Ok(decision) = self.admit(&Principal::Manager, command) {
                        self.propose_internal(decision);
                    }
                }
                StackStep::Retry(stack) => {
                    let by = stack.revisions.get(&(stack.revision - 1)).and_then(|it| it.by.clone());
                    let by = by.map_or(Principal::Manager, |actor| self.deployer(actor, &stack.name));
                    let decision = self.with_admission(&by, |admission| admission.retry_stack(&stack));
                    self.propose_internal(decision);
                }
                StackStep::RollBack { stack, failure_reason: reason } => {
                    tracing::warn!(
                        stack.name = stack.name,
                        reason,
                        "deployment failed; rolling back the stack"
                    );
                    // Use the deployer's permissions: objects that the restored services read may have changed owner
                    // since.
                    let by = stack.current_revision().and_then(|revision| revision.by.clone());
                    // A revision has no operator only if the manager itself deployed it.
                    let by = by.map_or(Principal::Manager, |actor| self.deployer(actor, &stack.name));
                    let decision =
                        self.with_admission(&by, |admission| admission.roll_back_stack(&stack, reason));
                    self.propose_internal(decision);
                }
            }
        }
    }

    /// Returns the deployer of a stack with their current scope. The scope of a removed account is unknown, so it is
    /// limited to that stack.
    fn deployer(&self, actor: swarm_model::Actor, stack: &str) -> Principal {
        let operators = self.store.operators();
        let scope = match operators.by_name(&actor.name) {
            Some(account) => account.scope.clone(),
            None => {
                let was_removed = operators.removed().any(|(_, removed)| removed.name == actor.name);
                let (stacks, hosts) = (vec![stack.to_owned()], vec!["*".to_owned()]);
                was_removed.then(|| swarm_model::Scope { stacks, hosts, images: Vec::new() })
            }
        };
        match scope.filter(|_| actor.role < swarm_model::OperatorRole::Admin) {
            Some(scope) => Principal::Scoped(actor, scope.into()),
            None => Principal::Operator(actor),
        }
    }

    pub(super) fn schedule_background_work(&mut self, effects: &mut Vec<Effect>) {
        let Some(mut background) = self.leader.as_mut().map(|it| std::mem::take(&mut it.background)) else {
            return;
        };
        let overview = background.needs_overview(&self.store, self.now).then(|| {
            self.refresh_overview();
            Some(self.overview.as_ref()?.view_if_changed(None, None)?.overview)
        });
        if let Ok(view) = self.leader_view(&self.store) {
            background.schedule(&view, overview.flatten().as_deref(), self.now);
        }
        effects.extend(background.queue.orders.drain(..).map(Effect::Work));
        for command in std::mem::take(&mut background.queue.commands) {
            match self.admit(&Principal::Manager, command) {
                Ok(decision) => self.propose_internal(decision),
                Err(error) => tracing::warn!(%error, "cannot apply the result of background work"),
            }
            background.awaited_index = self.consensus.last_index();
        }
        if let Some(leader) = &mut self.leader {
            leader.observed.dns_failures.clone_from(background.dns_failures());
            leader.background = background;
        }
    }

    pub(super) fn apply_autoscaling(&mut self) {
        let changes = self.leader.as_mut().map(|leader| leader.decide_scaling(&self.store, self.now));
        for change in changes.into_iter().flatten() {
            let service = change.service;
            match self.with_admission(&Principal::Manager, |admission| change.admit(admission)) {
                Ok(decision) => self.propose_internal(decision),
                Err(error) => {
                    tracing::warn!(service.id = %service, %error, "cannot autoscale the service; retrying later");
                    self.leader.iter_mut().for_each(|it| it.autoscalers.postpone(service, self.now));
                }
            }
        }
    }

    /// Records in the store that demoted managers have left the Raft membership.
    fn finish_demotions(&mut self) {
        let Membership { voters, learners } = &self.raft_status.membership;
        let is_member = |id: &u64| voters.contains(id) || learners.contains(id);
        let left = self.store.managers().filter(|node| node.spec.role == NodeRole::Worker);
        let left = left.filter_map(|node| Some((node.id, node.raft_id.filter(|id| !is_member(id))?)));
        let actions: Vec<_> =
            left.map(|(node, raft_id)| Action::UnregisterManager { node, raft_id }).collect();
        if actions.is_empty() || self.raft_status.removal_pending {
            return;
        }
        if let Ok(proposal) = self.propose(actions) {
            self.raft_status.removal_pending = true;
            self.pending_writes.add(proposal, ProposalOrigin::Demotion);
        }
    }
}
