//! Proposals under way: who waits for them, and what they hold.

use std::collections::BTreeMap;

use crate::admission::{Claims, PendingClaims, Subject};
use crate::interface::RequestId;

/// Who made a proposal.
#[derive(Debug)]
pub(super) enum Proposer {
    Request {
        id: RequestId,
        subject: Subject,
        claims: Claims,
    },
    /// The leader, as by an operator's command: data leaves a node that is drained with it, or a stack goes back.
    Itself {
        claims: Claims,
    },
    /// The leader's deciders.
    Plan,
    /// Nodes described themselves anew.
    Registration,
    /// Nodes came or went.
    Absence,
    /// Members left.
    Unseat,
    /// A new root takes over.
    Rotation,
    /// All nodes encrypt.
    Encryption,
    /// Every node was upgraded.
    Format,
}

#[derive(Debug, Default)]
pub(super) struct Writes {
    under_way: BTreeMap<u64, Proposer>,
    pub claims: PendingClaims,
}

impl Writes {
    pub fn add(&mut self, proposal: u64, proposer: Proposer) {
        if let Proposer::Request { claims, .. } | Proposer::Itself { claims } = &proposer {
            self.claims.hold(claims);
        }
        self.under_way.insert(proposal, proposer);
    }

    pub fn take(&mut self, proposal: u64) -> Option<Proposer> {
        self.under_way.remove(&proposal)
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = Proposer> + use<> {
        self.claims = PendingClaims::default();
        std::mem::take(&mut self.under_way).into_values()
    }
}
