//! The copy of the store on which a scoped caller's reads run.
//!
//! The copy starts empty and receives only the nodes, the cluster's settings and the scope's objects. Lookups,
//! suggestions and counts therefore cannot find a foreign object, and a new table is hidden until it is added here.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{Cluster, FileKind, JoinSecrets, Node, Scope, Unmount, Volume};

use super::Store;
use super::indexes::Indexes;
use super::state::ScopeLimit;
use super::tables::Tables;

/// Replaces the name of a foreign service that affects an object of the scope.
pub const FOREIGN_SERVICE: &str = "a service of another stack";

impl Store {
    /// Returns the part of the store that `scope` may read. The cost grows with the nodes and the scope's tasks.
    pub fn limited_to(&self, scope: &Arc<Scope>) -> Self {
        let all = &self.tables;
        let mut tables = Tables {
            clock: all.clock.clone(),
            format: all.format.clone(),
            nodes: all.nodes.clone(),
            audit: all.audit.limited_to(scope),
            services: all.services.filtered(|record| scope.owns(&record.service.spec.labels)),
            files: all.files.filtered(|file| file.kind != FileKind::Registry && scope.owns(&file.labels)),
            networks: all.networks.filtered(|network| scope.owns(&network.spec.labels)),
            stacks: all.stacks.filtered(|stack| scope.allows_stack(&stack.name)),
            restores: all.restores.filtered(|run| run.volumes().all(|name| self.owns_volume(scope, name))),
            holds: all.holds.filtered(|hold| hold.volumes.keys().all(|name| self.owns_volume(scope, name))),
            ..Tables::default()
        };
        if let Some(cluster) = self.cluster() {
            tables.cluster.put(Arc::new(public_settings(cluster)));
        }
        for task in tables.services.keys().flat_map(|service| self.tasks_of_service(*service)) {
            tables.tasks.put(Arc::clone(task));
        }
        for node in self.nodes().filter(|node| node.downtime.is_some()) {
            let mut node = Node::clone(node);
            node.downtime.iter_mut().for_each(|it| it.running.retain(|task| tables.tasks.contains_key(task)));
            tables.nodes.put(Arc::new(node));
        }
        for volume in self.volumes().filter(|volume| self.owns_volume(scope, &volume.name)) {
            tables.volumes.put(without_foreign_unmounts(volume, scope));
        }
        self.images_readable_by(scope).for_each(|image| tables.images.put(image));
        let limit = ScopeLimit { scope: Arc::clone(scope), whole: self.clone() };
        let indexes = Indexes::from_tables(&tables);
        Self { applied: self.applied, tables, indexes, limit: Some(Arc::new(limit)) }
    }

    pub fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// Returns the store with all objects, for facts that depend on foreign ones. Show no name from it.
    pub fn whole(&self) -> &Self {
        self.limit.as_ref().map_or(self, |limit| &limit.whole)
    }

    /// Whether this store omits an object with these labels.
    pub fn hides(&self, labels: &BTreeMap<String, String>) -> bool {
        self.limit.as_ref().is_some_and(|limit| !limit.scope.owns(labels))
    }

    pub fn hides_secret(&self, name: &str) -> bool {
        self.whole().file_by_name(FileKind::Secret, name).is_some_and(|secret| self.hides(&secret.labels))
    }

    /// Lists the users of an object. One last entry stands for all foreign users, so the object never seems unused.
    pub fn user_names(&self, users_in: impl Fn(&Self) -> Vec<String>) -> Vec<String> {
        let mut users = users_in(self);
        if self.is_limited() && users_in(self.whole()).len() > users.len() {
            users.push(FOREIGN_SERVICE.to_owned());
        }
        users
    }
}

/// Removes the keys, the alert webhook, the cluster's backups and the records that name services.
fn public_settings(cluster: &Cluster) -> Cluster {
    Cluster {
        root_key: String::new(),
        join: JoinSecrets { worker: String::new(), manager: String::new() },
        alert_webhook: None,
        alert_failure: None,
        announced_problems: BTreeMap::new(),
        removed_binds: Vec::new(),
        backups: None,
        ..cluster.clone()
    }
}

fn without_foreign_unmounts(volume: &Arc<Volume>, scope: &Scope) -> Arc<Volume> {
    let is_own = |unmount: &Unmount| unmount.stack.as_ref().is_some_and(|it| scope.allows_stack(it));
    let mut volume = Arc::clone(volume);
    if !volume.unmounts.iter().all(is_own) {
        Arc::make_mut(&mut volume).unmounts.retain(is_own);
    }
    volume
}
