//! The routes of a deployment: the access rules that a rollback keeps, and the checks once all its parts are known.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{FileKey, FileKind, Route, Service, ServiceSpec};

use super::DeploymentBuilder;
use crate::admission::host_sharing::{standby_warnings, unprotected_path_warnings};
use crate::admission::route_access::{protect, separately_added_rules};
use crate::admission::route_auth::check_stored_passwords;
use crate::admission::routes::ServiceChanges;
use crate::store::Store;
use crate::views::{ApiError, ResourceKind};

impl DeploymentBuilder<'_, '_> {
    /// Returns the specs of the stack's services in `store`.
    pub(super) fn own_specs<'s>(&self, store: &'s Store) -> Vec<&'s ServiceSpec> {
        store.services().map(|it| &*it.spec).filter(|spec| self.belongs_to_stack(&spec.labels)).collect()
    }

    /// Gives the `restored` services of revision `to` the access rules that were added separately from the failed
    /// deployment.
    pub fn keep_access_rules(&self, to: u64, restored: &mut [ServiceSpec]) {
        let revisions = self.store.stack(&self.stack).into_iter().flat_map(|it| it.revisions.range(to..));
        let history: Vec<Vec<&ServiceSpec>> =
            revisions.map(|(_, it)| it.services.values().map(|spec| &**spec).collect()).collect();
        let added = separately_added_rules(&history, &self.own_specs(&self.store));
        let foreign = self.store.services().filter(|it| !self.belongs_to_stack(&it.spec.labels));
        let foreign: Vec<&Route> = foreign.flat_map(|it| &it.spec.routes).collect();
        for index in 0..restored.len() {
            let mut routes = std::mem::take(&mut restored[index].routes);
            let others: Vec<&Route> =
                restored.iter().flat_map(|spec| &spec.routes).chain(foreign.iter().copied()).collect();
            protect(&mut routes, &added, &others);
            restored[index].routes = routes;
        }
    }

    /// `files` are the versions that become current with the deployment.
    pub(super) fn check_routes(&mut self, files: &[FileKey]) -> Result<(), ApiError> {
        let before = self.admission.store;
        let is_ours = |service: &&Arc<Service>| self.belongs_to_stack(&service.spec.labels);
        let ours: Vec<&Arc<Service>> = self.store.services().filter(is_ours).collect();
        let old = before.services().filter(is_ours).map(|it| (it.spec.name.as_str(), None));
        let specs = old.chain(ours.iter().map(|it| (it.spec.name.as_str(), Some(&*it.spec)))).collect();
        let changes = ServiceChanges { store: before, specs };
        changes
            .check(self.admission.claims)
            .and_then(|()| self.admission.check_auth_access(&changes))
            .map_err(|(service, error)| error.for_object(ResourceKind::Service, service))?;

        let secrets = || files.iter().filter(|key| key.kind == FileKind::Secret);
        let users = secrets().flat_map(|key| self.store.services_with_file(key.kind, &key.name));
        let names: BTreeSet<&String> =
            users.chain(ours.iter().copied()).flat_map(|service| service.spec.password_secrets()).collect();
        for name in names {
            let version = secrets().find(|key| key.name == *name).map_or(0, |key| key.version);
            check_stored_passwords(&self.store, name, version)?;
        }

        self.claims.hosts.extend(changes.claimed_hosts());
        // These warnings name the other services at an address.
        let may_name_others = |service: &&&Arc<Service>| {
            let mut others =
                service.spec.routes.iter().flat_map(|route| self.store.services_at_address(route));
            !others.any(|other| self.admission.is_foreign(&other.spec.labels))
        };
        let nameable = ours.iter().filter(may_name_others);
        self.warnings.extend(nameable.flat_map(|service| standby_warnings(before, &self.store, service)));
        self.warnings.extend(ours.iter().flat_map(|service| unprotected_path_warnings(&self.store, service)));
        Ok(())
    }
}
