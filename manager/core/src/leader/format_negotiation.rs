//! Which format of the replicated state may be written: one that every node knows. Nodes say what they read when their
//! agents register. So a rolling upgrade can be turned back until its last node is upgraded. What came with which format:
//! [`crate::store::format_versions`].
//!
//! Workers read no state, but most of what is new reaches them with their tasks, and an older one would leave it out.

use swarm_model::{Node, NodeId, NodeState, STATE_FORMAT};

use super::Leader;
use crate::store::Store;
use crate::store::format_versions::Novelty;
use crate::views::ApiError;

/// Nodes that are named to the operator.
const MAX_NAMED: usize = 10;

impl Leader {
    pub(super) fn note_format(&mut self, node: NodeId, reads: u32, store: &Store) {
        self.observed.facts.entry(node).or_default().reads_format = Some(reads);
        self.formats_dirty = true;
        if self.observed.fleet.set_outdated(node, reads < store.format()) {
            self.wake_global(store);
        }
    }

    /// A newer format that every node knows by now. Answers once for each time that something moved.
    pub fn readable_format(&mut self, store: &Store) -> Option<u32> {
        let current = store.cluster()?.format;
        if !std::mem::take(&mut self.formats_dirty) || current >= STATE_FORMAT {
            return None;
        }
        let counted = store.nodes().filter(|node| self.counts(node));
        let common = counted.map(|node| self.observed.reads_format(node.id).unwrap_or_default()).min()?;
        (common > current).then_some(common.min(STATE_FORMAT))
    }

    /// The new format could not be proposed.
    pub fn format_not_raised(&mut self) {
        self.formats_dirty = true;
    }

    /// A worker that is down holds up nobody: should it be back as it was, it gets no new tasks.
    fn counts(&self, node: &Node) -> bool {
        node.is_manager() || self.observed.fleet.state(node.id) != NodeState::Down
    }

    /// For who asked for something that a node would drop.
    pub fn refuse_novelty(&self, novelty: Novelty, store: &Store) -> ApiError {
        let missing = store.nodes().filter(|node| self.counts(node)).filter_map(|node| {
            let name = &node.engine.hostname;
            match self.observed.reads_format(node.id) {
                Some(reads) if reads >= novelty.since => None,
                Some(_) => Some(name.clone()),
                None => Some(format!("{name} (version unknown)")),
            }
        });
        let missing: Vec<String> = missing.collect();
        let name = novelty.name;
        if missing.is_empty() {
            return ApiError::FailedPrecondition(format!(
                "cannot use {name} yet: the last node was only just upgraded; retry shortly"
            ));
        }
        let named = missing[..missing.len().min(MAX_NAMED)].join(", ");
        let more = missing.len().saturating_sub(MAX_NAMED);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        ApiError::FailedPrecondition(format!(
            "cannot use {name} until all nodes are upgraded; these nodes run an older swarmd: \
             {named}{more}. Nothing was changed; upgrade them, then retry"
        ))
    }
}
