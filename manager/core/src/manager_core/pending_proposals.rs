//! Uncommitted Raft proposals: the requests that wait for them, and the resources that they reserve.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::Scope;

use crate::admission::{Claims, CommandSubject, PendingClaims};
use crate::interface::RequestId;

/// The origin of a proposal whose outcome needs handling. Other proposals are not tracked.
#[derive(Debug)]
pub(super) enum ProposalOrigin {
    Request {
        id: RequestId,
        subject: CommandSubject,
        claims: Claims,
        /// The scope of the caller, which limits the response.
        scope: Option<Arc<Scope>>,
    },
    /// A command of the leader itself, e.g. a volume move from a drained node or a stack rollback.
    Internal { claims: Claims },
    /// The leader's decisions about which tasks to create, stop and place.
    Plan,
    /// A proposal to record that demoted managers have left the Raft membership.
    Demotion,
}

#[derive(Debug, Default)]
pub(super) struct PendingWrites {
    by_proposal: BTreeMap<u64, ProposalOrigin>,
    pub claims: PendingClaims,
}

impl PendingWrites {
    pub fn add(&mut self, proposal: u64, proposer: ProposalOrigin) {
        if let ProposalOrigin::Request { claims, .. } | ProposalOrigin::Internal { claims } = &proposer {
            self.claims.acquire(claims);
        }
        self.by_proposal.insert(proposal, proposer);
    }

    pub fn take(&mut self, proposal: u64) -> Option<ProposalOrigin> {
        self.by_proposal.remove(&proposal)
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = ProposalOrigin> + use<> {
        self.claims = PendingClaims::default();
        std::mem::take(&mut self.by_proposal).into_values()
    }
}
