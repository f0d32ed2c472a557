//! Certificates of nodes: tells every node which roots to believe, and knows from its report which root issued its own.
//! While the root is replaced, says how far that is, and when it may end: once no node is left that would be shut out.

use std::sync::Arc;

use swarm_model::{Certificate, Cluster, ManagerMessage, NodeId};

use super::Leader;
use crate::interface::{Effect, SessionId};
use crate::store::Store;

impl Leader {
    /// For a session that begins.
    pub(super) fn trust(&mut self, session: SessionId, store: &Store) -> Option<Effect> {
        let roots = self.roots(store.cluster()?);
        Some(Effect::Session { session, message: ManagerMessage::Trust(roots) })
    }

    /// The text is made once for all sessions.
    fn roots(&mut self, cluster: &Cluster) -> Arc<str> {
        if self.told_roots.is_empty() {
            self.told_roots = cluster.roots().into();
        }
        Arc::clone(&self.told_roots)
    }

    pub(super) fn cluster_changed(&mut self, store: &Store, effects: &mut Vec<Effect>) {
        let Some(cluster) = store.cluster() else { return };
        self.rotation_dirty = true;
        self.formats_dirty = true;
        self.observed.fleet.set_loss(cluster.node_loss);
        self.mesh.set_health_port(cluster.health_port);
        self.encryption_changed(store);
        // Perhaps it may be noted from now on.
        store.nodes().for_each(|node| self.recheck_absence(node.id));
        self.hear_descriptions_again(store);
        let roots: Arc<str> = cluster.roots().into();
        if roots == self.told_roots {
            return;
        }
        self.told_roots = Arc::clone(&roots);
        effects.extend(self.observed.fleet.sessions().map(|session| {
            let message = ManagerMessage::Trust(Arc::clone(&roots));
            Effect::Session { session, message }
        }));
    }

    pub(super) fn certified(&mut self, node: NodeId, certificate: Certificate) {
        self.observed.facts.entry(node).or_default().certificate = Some(certificate);
        self.rotation_dirty = true;
    }

    /// The digest of the root that may take over now. Answers once for each time that something moved.
    pub fn finished_rotation(&mut self, store: &Store) -> Option<String> {
        if !std::mem::take(&mut self.rotation_dirty) {
            return None;
        }
        let rotation = store.cluster()?.rotation.as_ref()?;
        let all = store.nodes().all(|node| self.observed.has_certificate_of(node.id, &rotation.root_digest));
        all.then(|| rotation.root_digest.clone())
    }

    /// The end of a rotation could not be proposed.
    pub fn rotation_unfinished(&mut self) {
        self.rotation_dirty = true;
    }
}
