//! Decides when a cluster-wide transition can finish. Each check runs once after each relevant change.
//!
//! - A root rotation finishes once no node would be locked out.
//! - While encryption is starting, nodes that have established a session use it, and the others send plaintext.
//!   Encryption is on once no node sends plaintext. A node whose host is down does not delay this.
//! - The state format is the newest one that every node supports, so a rolling upgrade can be reverted until its last
//!   node is upgraded. Workers count too: they do not read the state, but an older worker would ignore new task
//!   options. [`crate::store::format_versions`] lists the changes of each format.

use swarm_model::{ClusterEncryption, Node, NodeState, STATE_FORMAT};

use crate::observed::ObservedState;
use crate::store::Store;
use crate::store::format_versions::GatedFeature;
use crate::views::ApiError;

const MAX_LISTED_NODES: usize = 10;

#[derive(Debug)]
pub(crate) struct ClusterTransitions {
    rotation_dirty: bool,
    encryption_dirty: bool,
    format_dirty: bool,
}

impl ClusterTransitions {
    pub const ALL_DIRTY: Self = Self { rotation_dirty: true, encryption_dirty: true, format_dirty: true };

    pub fn recheck_rotation(&mut self) {
        self.rotation_dirty = true;
    }

    pub fn recheck_encryption(&mut self) {
        self.encryption_dirty = true;
    }

    pub fn recheck_format(&mut self) {
        self.format_dirty = true;
    }

    /// Returns the digest of the new root if the rotation can finish.
    pub fn finishable_rotation_digest(&mut self, observed: &ObservedState, store: &Store) -> Option<String> {
        if !std::mem::take(&mut self.rotation_dirty) {
            return None;
        }
        let rotation = store.cluster()?.rotation.as_ref()?;
        let all = store.nodes().all(|node| observed.has_certificate_from(node.id, &rotation.root_digest));
        all.then(|| rotation.root_digest.clone())
    }

    pub fn has_started_encryption(&mut self, observed: &ObservedState, store: &Store) -> bool {
        std::mem::take(&mut self.encryption_dirty)
            && store.cluster().is_some_and(|cluster| cluster.encryption == ClusterEncryption::Starting)
            && observed.unencrypted_nodes(store).next().is_none()
    }

    /// Returns a newer format that every node now supports.
    pub fn next_common_format(&mut self, observed: &ObservedState, store: &Store) -> Option<u32> {
        let current = store.cluster()?.format;
        if !std::mem::take(&mut self.format_dirty) || current >= STATE_FORMAT {
            return None;
        }
        let counted = store.nodes().filter(|node| limits_state_format(observed, node));
        let common = counted.map(|node| observed.supported_format(node.id).unwrap_or_default()).min()?;
        (common > current).then_some(common.min(STATE_FORMAT))
    }
}

/// Whether the node's version can block a state format upgrade. A worker that is down cannot.
fn limits_state_format(observed: &ObservedState, node: &Node) -> bool {
    node.is_manager() || observed.fleet.state(node.id) != NodeState::Down
}

/// Returns the error for a request that uses a feature which some node does not support yet.
pub(crate) fn gated_feature_error(
    observed: &ObservedState,
    feature: GatedFeature,
    store: &Store,
) -> ApiError {
    let missing = store.nodes().filter(|node| limits_state_format(observed, node)).filter_map(|node| {
        let name = &node.engine.hostname;
        match observed.supported_format(node.id) {
            Some(reads) if reads >= feature.min_format => None,
            Some(_) => Some(name.clone()),
            None => Some(format!("{name} (version unknown)")),
        }
    });
    let missing: Vec<String> = missing.collect();
    let name = feature.name;
    if missing.is_empty() {
        return ApiError::FailedPrecondition(format!(
            "cannot use {name} yet: the last node was only just upgraded; retry shortly"
        ));
    }
    let named = missing[..missing.len().min(MAX_LISTED_NODES)].join(", ");
    let more = missing.len().saturating_sub(MAX_LISTED_NODES);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    ApiError::FailedPrecondition(format!(
        "cannot use {name} until all nodes are upgraded; these nodes run an older swarmd: \
         {named}{more}. Nothing was changed; run `swarmctl cluster upgrade`, then retry"
    ))
}
