//! Marks the rows of the route table that a change affects. A row also depends on other services and on secrets.

use std::collections::BTreeSet;

use swarm_model::{FileKind, FileObject, Service, ServiceId};

use super::Dispatcher;
use crate::store::{Store, stack_of};

pub(super) fn auth_targets(store: &Store) -> BTreeSet<(ServiceId, u16)> {
    store.auth_services().map(|(service, port)| (service.id, port)).collect()
}

impl Dispatcher {
    /// Handles a service that was created (no `before`), changed or removed (no `after`).
    pub(super) fn mark_route_rows(
        &mut self,
        before: Option<&Service>,
        after: Option<&Service>,
        store: &Store,
    ) {
        let versions = || before.into_iter().chain(after);
        versions().for_each(|service| self.mark_route_row(service, store));
        let has_same_routes = before.zip(after).is_some_and(|(before, after)| {
            before.spec.routes == after.spec.routes
                && before.forward_auths().eq(after.forward_auths())
                && stack_of(&before.spec.labels) == stack_of(&after.spec.labels)
        });
        if has_same_routes {
            return;
        }
        // The other routes of a host may enter or leave standby, which must happen in the same table version.
        let hosts: BTreeSet<&String> = versions().flat_map(|it| &it.spec.routes).map(|it| &it.host).collect();
        for other in hosts.into_iter().flat_map(|host| store.services_of_host(host)) {
            self.routes.mark_service(other.id);
        }
        let targets = auth_targets(store);
        for (service, _) in &targets ^ &self.auth_targets {
            self.routes.mark_service(service);
            store.tasks_of_service(service).for_each(|task| self.mark_assignment(task.id, store));
        }
        self.auth_targets = targets;
    }

    pub fn mark_routes(&mut self, service: ServiceId) {
        self.routes.mark_service(service);
    }

    pub(super) fn mark_route_row(&mut self, service: &Service, store: &Store) {
        if store.has_route_row(&service.spec) {
            self.routes.mark_service(service.id);
        }
    }

    pub(super) fn mark_password_users(&mut self, file: &FileObject, store: &Store) {
        for service in store.services_with_file(file.kind, &file.name) {
            let mut names = service.revisions.values().flat_map(|spec| spec.password_secrets());
            if file.kind == FileKind::Secret && names.any(|name| *name == file.name) {
                self.mark_route_row(service, store);
            }
        }
    }
}
