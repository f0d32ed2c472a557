//! What the leader knew when it proposed each log entry that is not committed yet.
//!
//! A decision is judged by this record, not by the state at its commit: a slow disk or an election can put any time
//! between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use swarm_model::{AbsenceCause, Node, NodeId, NodeState};

use super::{Seen, Truth};

#[derive(Debug)]
pub struct Proposal {
    /// The replicated state that the leader had applied.
    pub state: Rc<Truth>,
    /// The nodes that the leader had marked down.
    pub down: BTreeSet<NodeId>,
}

/// By log index.
#[derive(Debug, Default)]
pub struct Proposals(BTreeMap<u64, Rc<Proposal>>);

impl Proposals {
    /// The current leader appended entries at `indexes`. They replace those of an earlier leader.
    pub fn record(&mut self, indexes: &[u64], state: &Rc<Truth>, seen: &Seen) {
        let down = state.nodes.values().filter(|node| is_down(node, seen)).map(|node| node.id).collect();
        let proposal = Rc::new(Proposal { state: Rc::clone(state), down });
        self.0.extend(indexes.iter().map(|index| (*index, Rc::clone(&proposal))));
    }

    pub fn at(&self, index: u64) -> Option<&Proposal> {
        self.0.get(&index).map(Rc::as_ref)
    }

    pub fn forget_up_to(&mut self, index: u64) {
        self.0 = self.0.split_off(&(index + 1));
    }
}

/// Until a new leader publishes a node's state, the committed absence tells whether the node is down.
fn is_down(node: &Node, seen: &Seen) -> bool {
    match seen.node(node.id) {
        Some(state) => state == NodeState::Down,
        None => {
            let cause = node.absence.as_ref().map(|absence| absence.cause);
            matches!(cause, Some(AbsenceCause::Left | AbsenceCause::AgentSilent))
        }
    }
}
