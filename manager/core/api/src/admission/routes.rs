//! The entry points for the admission of routes.
//!
//! The rules that involve other services compare the state before and after a whole write. The order in which a stack
//! deployment changes its services therefore does not matter.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{ClusterEncryption, Route, RouteTls, Service, ServiceSpec};

use super::proxy_ports::check_ports_are_free;
use super::{Admission, PendingClaims, host_sharing, route_auth};
use crate::store::{Store, stack_of};
use crate::views::ApiError;

/// The maximum number of routes in a cluster. Every node's proxy holds all routes and their certificates.
const MAX_ROUTES: usize = 5_000;

/// The services that one write creates, updates or removes.
pub(super) struct ServiceChanges<'a> {
    /// The state before the write.
    pub store: &'a Store,
    /// The new specs by service name. `None` removes the service.
    pub specs: BTreeMap<&'a str, Option<&'a ServiceSpec>>,
}

/// An error, with the name of the changed service that causes it.
pub(super) type ServiceError<'a> = (&'a str, ApiError);

impl<'a> ServiceChanges<'a> {
    pub fn single(store: &'a Store, name: &'a str, spec: Option<&'a ServiceSpec>) -> Self {
        Self { store, specs: [(name, spec)].into() }
    }

    pub fn before(&self, name: &str) -> Option<&'a ServiceSpec> {
        self.store.service_by_name(name).map(|service| &*service.spec)
    }

    pub fn after(&self, name: &str) -> Option<&'a ServiceSpec> {
        self.specs.get(name).copied().unwrap_or_else(|| self.before(name))
    }

    /// Returns the hosts whose routes change, each with a service that changes them.
    pub fn changed_hosts(&self) -> BTreeMap<&'a str, &'a str> {
        let mut hosts = BTreeMap::new();
        for (&name, &after) in &self.specs {
            let before = self.before(name);
            for (spec, other) in [(before, after), (after, before)] {
                let Some(spec) = spec else { continue };
                let other = other.filter(|it| stack_of(&it.labels) == stack_of(&spec.labels));
                let differs = |route: &&Route| other.is_none_or(|it| !it.routes.contains(route));
                hosts.extend(spec.routes.iter().filter(differs).map(|route| (route.host.as_str(), name)));
            }
        }
        hosts
    }

    pub fn claimed_hosts(&self) -> Vec<String> {
        self.changed_hosts().into_keys().map(str::to_owned).collect()
    }

    /// Checks the rules that involve the routes or the existence of other services.
    pub fn check(&self, claims: &PendingClaims) -> Result<(), ServiceError<'a>> {
        host_sharing::check(self, claims)?;
        route_auth::check_auth_services(self)
    }
}

impl Admission<'_> {
    /// Checks the routes of `spec`. `current` is the service that `spec` updates.
    pub(super) fn check_routes(&self, spec: &ServiceSpec, current: Option<&Service>) -> Result<(), ApiError> {
        if self.is_stack_part {
            return check_own_routes(self.store, self.claims, spec, current);
        }
        check(self.store, self.claims, spec, current)?;
        let changes = ServiceChanges::single(self.store, &spec.name, Some(spec));
        self.check_auth_access(&changes).map_err(|(_, error)| error)
    }
}

/// Checks the routes of a write that changes only this service, apart from the caller's permissions.
pub(super) fn check(
    store: &Store,
    claims: &PendingClaims,
    spec: &ServiceSpec,
    current: Option<&Service>,
) -> Result<(), ApiError> {
    check_own_routes(store, claims, spec, current)?;
    ServiceChanges::single(store, &spec.name, Some(spec)).check(claims).map_err(|(_, error)| error)?;
    let names: BTreeSet<&String> = spec.password_secrets().collect();
    names.into_iter().try_for_each(|name| route_auth::check_stored_passwords(store, name, 0))
}

fn check_own_routes(
    store: &Store,
    claims: &PendingClaims,
    spec: &ServiceSpec,
    current: Option<&Service>,
) -> Result<(), ApiError> {
    if spec.routes.is_empty() {
        return Ok(());
    }
    let others = store.services().filter(|service| current.is_none_or(|own| own.id != service.id));
    let count = spec.routes.len() + others.map(|service| service.spec.routes.len()).sum::<usize>();
    if count > MAX_ROUTES {
        let subject = "the number of routes";
        return Err(ApiError::TooLarge { subject, size: count as u64, limit: MAX_ROUTES as u64 });
    }
    check_ports_are_free(store, claims, spec, current)?;
    super::certificates::check_wildcards(store, spec, current)?;
    spec.routes.iter().try_for_each(|route| check_same_certificate(route, spec))?;
    route_auth::check_secrets_exist(store, claims, spec, current)
}

/// Checks that a service's routes for one host use the same certificate. Routes of different services may differ while
/// a deployment changes them one by one; the first service's certificate then applies.
fn check_same_certificate(route: &Route, spec: &ServiceSpec) -> Result<(), ApiError> {
    let differs = |it: &Route| it.host == route.host && it.tls != route.tls && it.tls != RouteTls::Off;
    if route.tls != RouteTls::Off && spec.routes.iter().any(differs) {
        return Err(ApiError::FailedPrecondition(format!(
            "the routes of {} ask for different certificates, but a host has only one; give them the same TLS option",
            route.host
        )));
    }
    Ok(())
}

/// Warns when a service first has both routes and an encrypted network, as proxy traffic bypasses that network.
pub(super) fn plaintext_warning(store: &Store, spec: &ServiceSpec) -> Option<String> {
    let is_encrypted = |name: &&String| store.network_by_name(name).is_some_and(|it| it.spec.encrypted);
    let network = |spec: &ServiceSpec| {
        spec.task.container.networks.keys().find(is_encrypted).filter(|_| spec.has_route_backends()).cloned()
    };
    let is_known = store.service_by_name(&spec.name).is_some_and(|current| network(&current.spec).is_some());
    let network = network(spec).filter(|_| !is_known)?;
    (store.cluster()?.encryption == ClusterEncryption::Off).then(|| {
        format!(
            "requests to the routes of service {} cross nodes unencrypted, although network {network} is \
             encrypted; to encrypt them, run `swarmctl cluster update --encrypt-networks true`",
            spec.name
        )
    })
}
