//! Lookups of routes, their auth services and their certificates.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{CertificateSource, FileKind, HostCertificate, Route, RouteTls, Service, ServiceSpec};

use super::{Store, stack_of};

impl Store {
    pub fn routed_hosts(&self) -> impl Iterator<Item = &String> {
        self.indexes.services_by_host.keys()
    }

    pub fn services_of_host(&self, host: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        self.indexes.services_by_host.get(host).into_iter().flatten().filter_map(|id| self.service(*id))
    }

    /// Returns the services that have routes, once per host.
    pub fn routed_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.routed_hosts().flat_map(|host| self.services_of_host(host))
    }

    /// Returns the services that have a route with the address of `route`, including one on standby.
    pub fn services_at_address(&self, route: &Route) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        let ids = self.indexes.services_by_route.get(&route.address());
        ids.into_iter().flatten().filter_map(|id| self.service(*id))
    }

    /// Returns a service that shares the host. Its stack owns the host.
    fn host_owner(&self, host: &str) -> Option<&Arc<Service>> {
        let shares = |route: &Route| route.host == host && !route.rules.share_with.is_empty();
        self.services_of_host(host).find(|service| service.spec.routes.iter().any(shares))
    }

    /// Returns the route that the proxies serve at the address of `route`: the owner's, or else the oldest service's.
    fn active_route(&self, route: &Route) -> Option<(&Arc<Service>, &Route)> {
        let is_contested = self.services_at_address(route).nth(1).is_some();
        let owner = is_contested.then(|| self.host_owner(&route.host)).flatten();
        let rank = |it: &&Arc<Service>| (!is_in_stack_of(&it.spec, owner), it.created_at, it.id);
        let service = self.services_at_address(route).min_by_key(rank)?;
        Some((service, service.spec.routes.iter().find(|it| it.has_same_address(route))?))
    }

    /// Returns the service that serves the address instead, if this route of `service` is on standby.
    pub fn standby_for(&self, service: &Service, route: &Route) -> Option<&Arc<Service>> {
        self.services_at_address(route).find(|other| other.id != service.id)?;
        self.active_route(route).map(|(active, _)| active).filter(|active| active.id != service.id)
    }

    /// Returns the services whose routes the tasks of the `removed` service may serve, once per route.
    pub fn route_replacements<'a>(&'a self, removed: &'a Service) -> impl Iterator<Item = &'a Arc<Service>> {
        removed.spec.routes.iter().filter_map(|route| self.route_replacement(removed, route))
    }

    /// Returns the service that has taken over this route of the `removed` service, if the old tasks may serve it.
    pub fn route_replacement(&self, removed: &Service, route: &Route) -> Option<&Arc<Service>> {
        let (service, active) = self.active_route(route)?;
        let is_compatible = route.has_backends()
            && active.has_backends()
            && (route.h2c, route.rules.backend_tls) == (active.h2c, active.rules.backend_tls);
        // A route that was on standby has served nothing, so it has nothing to hand over to the owner.
        let was_standby = stack_of(&service.spec.labels) != stack_of(&removed.spec.labels)
            && is_in_stack_of(&service.spec, self.host_owner(&route.host));
        // The old tasks must not get the requests of a protected route through an open one.
        let loses_protection = |old: &Route| {
            route.may_match_host(&old.host)
                && old.rules.restricts_access()
                && !self.active_route(old).is_some_and(|(_, new)| new.rules.restricts_access())
        };
        (is_compatible && !was_standby && !removed.spec.routes.iter().any(loses_protection))
            .then_some(service)
    }

    /// Returns the ports on which any route uses the service with this name for forward authentication.
    pub fn auth_ports(&self, name: &str) -> BTreeSet<u16> {
        if self.indexes.auth_users.is_empty() {
            return BTreeSet::new();
        }
        let all = (name.to_owned(), 0)..=(name.to_owned(), u16::MAX);
        let targets = self.indexes.auth_users.range(all).map(|(target, _)| target);
        targets.filter(|target| self.is_auth_target(target)).map(|(_, port)| *port).collect()
    }

    /// Whether a route in the proxies' table may use this service name and port for forward authentication.
    fn is_auth_target(&self, target: &(String, u16)) -> bool {
        let users =
            self.indexes.auth_users.get(target).into_iter().flatten().filter_map(|id| self.service(*id));
        users.flat_map(|user| user.forward_auths()).any(|it| it.service == target.0 && it.port == target.1)
    }

    /// Returns the existing services that routes use for forward authentication, once per port.
    pub fn auth_services(&self) -> impl Iterator<Item = (&Arc<Service>, u16)> {
        let targets = self.indexes.auth_users.keys().filter(|target| self.is_auth_target(target));
        targets.filter_map(|(name, port)| Some((self.service_by_name(name)?, *port)))
    }

    /// Returns the services that have a route with forward authentication in any revision.
    pub fn auth_users(&self) -> impl Iterator<Item = &Arc<Service>> {
        let ids: BTreeSet<_> = self.indexes.auth_users.values().flatten().copied().collect();
        ids.into_iter().filter_map(|id| self.service(id))
    }

    /// Whether the proxies send requests to the service's tasks, for its routes or for forward authentication.
    pub fn is_proxied(&self, spec: &ServiceSpec) -> bool {
        spec.has_route_backends() || !self.auth_ports(&spec.name).is_empty()
    }

    /// Whether the service has a row in the proxies' table. A redirect needs a row, although it has no backends.
    pub fn has_route_row(&self, spec: &ServiceSpec) -> bool {
        !spec.routes.is_empty() || self.is_proxied(spec)
    }

    pub fn certificate(&self, host: &str) -> Option<&Arc<HostCertificate>> {
        self.tables.certificates.get(host)
    }

    pub fn certificates(&self) -> impl Iterator<Item = &Arc<HostCertificate>> {
        self.tables.certificates.values()
    }

    /// Returns the required source of the host's certificate, or `None` if no route of the host uses TLS. The
    /// owner's setting wins.
    pub fn certificate_source(&self, host: &str) -> Option<CertificateSource> {
        let owner = self.host_owner(host);
        let of_owner = self.services_of_host(host).filter(|service| is_in_stack_of(&service.spec, owner));
        let routes = of_owner.chain(self.services_of_host(host)).flat_map(|service| &service.spec.routes);
        routes.filter(|route| route.host == host).find_map(|route| match &route.tls {
            RouteTls::Off => None,
            RouteTls::Auto => Some(self.cluster()?.issuers.acme.certificate_source(host)),
            RouteTls::Secret(name) => {
                let version = self.file_by_name(FileKind::Secret, name).map_or(0, |secret| secret.version);
                Some(CertificateSource::Secret { name: name.clone(), version })
            }
        })
    }
}

/// Whether `owner` exists and is in the stack of `spec`, or both are outside stacks.
fn is_in_stack_of(spec: &ServiceSpec, owner: Option<&Arc<Service>>) -> bool {
    owner.is_some_and(|owner| stack_of(&owner.spec.labels) == stack_of(&spec.labels))
}
