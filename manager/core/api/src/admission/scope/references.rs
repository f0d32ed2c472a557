//! Checks the references of a service spec that affect other services: routes, ports, dependencies, groups and aliases.
//!
//! They give the container no access, so a reference that an unscoped operator added may stay as it is. The patterns are
//! exhaustive, so that a new field does not compile until it is classified.

use swarm_model::{
    HostPort, Placement, PortSpec, Route, RouteRules, RouteTls, Scope, Service, ServiceSpec, Stack, TaskSpec,
};

use super::{ScopeCheck, Verdict};
use crate::store::{ProxyExclusion, stack_of};
use crate::views::{ApiError, ResourceKind};

/// The container labels by which Docker's tools select the containers of a stack.
const SELECTOR_LABELS: [&str; 2] = [Stack::LABEL, Stack::COMPOSE_PROJECT_LABEL];

impl ScopeCheck<'_, '_> {
    /// Checks everything that `spec` refers to. `current` is the own service that `spec` updates.
    #[rustfmt::skip]
    pub(super) fn check_spec(&self, spec: &ServiceSpec, current: Option<&Service>) -> Verdict {
        let ServiceSpec {
            // These are checked below.
            task, ports, routes, depends_on, sleep,
            // `check_identity` checks these.
            name: _, labels: _,
            // These affect only the service's own tasks.
            mode: _, update: _, rollback: _, on_node_loss: _, follow_tag: _, endpoint_mode: _, session_affinity: _,
            schedule: _, stopped: _, autoscale: _, canary: _, readiness: _, replace_outliers: _, docker_as_sent: _, exposed_ports: _,
        } = spec;
        let TaskSpec { container: _, placement, limits: _, reservations: _, restart: _, force_update: _ } = task;
        // Nodes belong to no stack.
        let Placement { group, constraints: _, preferences: _, max_replicas_per_node: _, platforms: _, devices: _ } =
            placement;
        self.check_or_keep(spec, current, |spec| self.check_access(spec))?;
        let before = current.map(|service| &*service.spec);
        self.check_selector_labels(spec, before)?;
        self.check_network_names(spec, before)?;
        // A service's dependencies may sleep with it.
        let kept = before.filter(|it| sleep.is_none() || it.sleep == *sleep).map(|it| &it.depends_on);
        for name in depends_on.keys().filter(|name| kept.is_none_or(|it| !it.contains_key(*name))) {
            self.check_name(ResourceKind::Service, name, None)?;
        }
        if let Some(group) = group {
            self.check_group(group, spec, before)?;
        }
        ports.iter().try_for_each(|port| self.check_port(port, current))?;
        // A host was shared with a stack, so a service that changes its stack keeps no route.
        let before = before.filter(|it| stack_of(&it.labels) == stack_of(&spec.labels));
        routes.iter().try_for_each(|route| {
            let kept = before.and_then(|it| it.routes.iter().find(|old| old.has_same_address(route)));
            self.check_route(spec, route, kept)
        })
    }

    fn check_selector_labels(&self, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Verdict {
        for key in SELECTOR_LABELS {
            let [new, old] = [Some(spec), before]
                .map(|spec| spec.map(|it| [it.labels.get(key), it.task.container.labels.get(key)]));
            let mut added = new.into_iter().flatten().flatten();
            added.try_for_each(|value| match old.is_some_and(|old| old.contains(&Some(value))) {
                true => Ok(()),
                false => self.check_stack_name(value),
            })?;
        }
        Ok(())
    }

    /// On a network with foreign services, a name, alias, host name or address could attract their connections.
    fn check_network_names(&self, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Verdict {
        let old_name = before.map(|it| &it.name);
        let (container, before) = (&spec.task.container, before.map(|it| &it.task.container));
        let old_hostname = before.and_then(|it| it.hostname.as_ref());
        let own_names = [(Some(&spec.name), old_name), (container.hostname.as_ref(), old_hostname)];
        for (network, aliases) in &container.networks {
            let address = container.chosen_addresses.get(network);
            let has_new_address =
                address.is_some() && address != before.and_then(|it| it.chosen_addresses.get(network));
            let known = before.and_then(|it| it.networks.get(network));
            let mut added: Vec<&String> =
                aliases.iter().filter(|alias| known.is_none_or(|it| !it.contains(*alias))).collect();
            added.extend(
                own_names.iter().filter(|(new, old)| known.is_none() || new != old).filter_map(|it| it.0),
            );
            let competes = |other: &Service| {
                let names = other.spec.task.container.networks.get(network).into_iter().flatten();
                let mut names = names.chain([&other.spec.name]);
                has_new_address
                    || added.iter().any(|alias| alias.contains('.'))
                    || names.any(|name| added.iter().any(|alias| alias.eq_ignore_ascii_case(name)))
            };
            let is_shared =
                self.store.services_on_network(network).any(|it| self.is_foreign(it) && competes(it));
            self.check_not_shared(ResourceKind::Network, network, is_shared)?;
        }
        Ok(())
    }

    /// The constraints and the data of one member decide the node of all members.
    fn check_group(&self, group: &str, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Verdict {
        let is_shared = self.store.group_members(group).any(|it| self.is_foreign(it));
        let placement = before.map(|it| &it.task.placement).filter(|it| it.group.as_deref() == Some(group));
        let stack = Scope::owner(&spec.labels).unwrap_or_default();
        let is_allowed = match placement {
            Some(old) => !is_shared || old.constraints == spec.task.placement.constraints,
            None => {
                let rest = group.strip_prefix(stack);
                !is_shared && rest.is_some_and(|it| it.is_empty() || it.starts_with(['-', '_', '.']))
            }
        };
        match is_allowed {
            true => Ok(()),
            false => Err(self.denied(&format!(
                "placement group {group:?} is outside your scope: its name must start with {stack}-, and no other \
                 stack may use it"
            ))),
        }
    }

    fn check_port(&self, port: &PortSpec, current: Option<&Service>) -> Verdict {
        let PortSpec {
            protocol,
            mode,
            published,
            published_range,
            target: _,
            traffic: _,
            proxy_protocol: _,
            host_ips: _,
        } = *port;
        let is_same = |it: &PortSpec| (it.protocol, it.mode, it.published) == (protocol, mode, published);
        let may_take = |it: &HostPort| {
            let range = published.map(|number| (number, number)).or(published_range);
            it.protocol == protocol
                && range.is_some_and(|(first, last)| (first..=last).contains(&it.published))
        };
        let mut before = current.into_iter().flat_map(|it| &it.spec.ports);
        let is_kept = before.any(|it| is_same(it) && it.published_range == published_range);
        let proxy_ports = self.store.proxy_settings().options.ports();
        if let Some(port) = proxy_ports.into_iter().find(may_take).filter(|_| !is_kept) {
            let reason =
                format!("port {port} belongs to the HTTP proxy, which all stacks share; add a route instead");
            return Err(self.denied(&reason));
        }
        let is_held = current.is_some_and(|it| it.ports.iter().any(is_same));
        let Some(number) = published.filter(|_| !is_held) else { return Ok(()) };
        // A stopped container has no assigned ports, but needs those of its spec to start again.
        let foreign = self.store.services().filter(|it| self.is_foreign(it));
        let mut ports = foreign.flat_map(|it| it.ports.iter().chain(&it.spec.ports));
        let mut tasks = self.store.tasks().take_while(|_| number > *PortSpec::AUTOMATIC_RANGE.end());
        let is_taken = ports.any(|it| (it.protocol, it.published) == (protocol, published))
            || tasks.any(|it| {
                it.outcome.is_none() && it.host_ports.contains(&number) && !self.owns_service(it.service)
            });
        match is_taken {
            true => Err(taken_error(
                format!("published port {}", HostPort { protocol, published: number }),
                "publish another port, or omit the published port to get a free one",
            )),
            false => Ok(()),
        }
    }

    /// `kept` is the service's current route at the same address.
    #[rustfmt::skip]
    fn check_route(&self, spec: &ServiceSpec, route: &Route, kept: Option<&Route>) -> Verdict {
        let Route { tls, rules, host: _, path: _, port: _, strip_path: _, h2c: _, timeout: _, max_body_bytes: _ } =
            route;
        let RouteRules {
            basic_auth, forward_auth, share_with,
            // These change only the route's own requests and responses.
            allow: _, rate_limit: _, request_headers: _, response_headers: _, hsts: _, cors: _, redirect: _,
            redirect_paths: _, redirect_status: _, trailing_slash: _, add_prefix: _, compress: _, sticky: _,
            backend_tls: _, retry: _,
        } = rules;
        if kept.is_none_or(|it| it.rules.share_with != *share_with) {
            self.check_host(spec, route, kept.is_none())?;
        }
        self.check_proxy_has_ports(kept.is_none())?;
        match tls {
            RouteTls::Secret(name) if kept.is_none_or(|it| it.tls != *tls) => {
                self.check_own(ResourceKind::Secret, name)?;
            }
            RouteTls::Secret(_) | RouteTls::Auto | RouteTls::Off => {}
        }
        if let Some(name) = basic_auth && kept.is_none_or(|it| it.rules.basic_auth != *basic_auth) {
            self.check_own(ResourceKind::Secret, name)?;
        }
        if let Some(auth) = forward_auth && kept.is_none_or(|it| it.rules.forward_auth != *forward_auth) {
            self.check_name(ResourceKind::Service, &auth.service, None)?;
        }
        Ok(())
    }

    /// The scope must allow the host, and foreign routes that may match the same requests must have agreed to share it.
    fn check_host(&self, spec: &ServiceSpec, route: &Route, is_new: bool) -> Verdict {
        let (host, stack) = (&route.host, stack_of(&spec.labels));
        if !self.scope.allows_host(host) {
            return Err(self.denied(&format!(
                "the route host {host} is outside your scope; choose another host, or ask an admin to add it with \
                 --route-host"
            )));
        }
        let foreign = self.store.services().filter(|it| self.is_foreign(it)).flat_map(|it| &it.spec.routes);
        let foreign: Vec<&Route> =
            foreign.filter(|it| it.may_match_host(host) || route.may_match_host(&it.host)).collect();
        let of_host = self.admission.committed_store.services_of_host(host);
        let of_stack = of_host.filter(|it| !self.is_foreign(it) && stack_of(&it.spec.labels) == stack);
        let own: Vec<&Route> =
            of_stack.flat_map(|it| &it.spec.routes).filter(|it| it.host == *host).collect();
        let is_owner = own.iter().any(|it| !it.rules.share_with.is_empty());
        let is_compatible = |other: &&Route| {
            let shares = |it: &&Route| stack.is_some_and(|stack| it.rules.share_with.contains(stack));
            let is_shared = foreign.iter().filter(|it| it.host == other.host).any(shares);
            if other.host != *host {
                return is_shared || !own.is_empty();
            }
            let takes_address = is_new && other.has_same_address(route);
            !takes_address && (is_owner || is_shared && route.rules.share_with.is_empty())
        };
        match foreign.iter().all(is_compatible) {
            true => Ok(()),
            false => Err(taken_error(
                format!("host {host}"),
                "choose another host, or ask its owner to add `share_with: [STACK]` to their route and use a free path",
            )),
        }
    }

    /// Reports a foreign service on the proxy's ports before the general rules do, because they name the service.
    fn check_proxy_has_ports(&self, is_new_route: bool) -> Verdict {
        let in_mesh =
            |port: &HostPort| self.store.port_holder(*port).is_some_and(|id| !self.owns_service(id));
        let on_hosts = || match is_new_route.then(|| self.store.proxy_placement().obstacle())?? {
            (_, ProxyExclusion::Port { service, port }) => {
                (self.ownership(ResourceKind::Service, service) == Some(false)).then_some(port)
            }
            (_, ProxyExclusion::Constraint(_)) => None,
        };
        match self.store.proxy_settings().options.ports().into_iter().find(in_mesh).or_else(on_hosts) {
            Some(port) => Err(taken_error(
                format!("port {port}"),
                "routes need that port, so ask an admin to free it or to move the proxy",
            )),
            None => Ok(()),
        }
    }
}

fn taken_error(object: String, advice: &'static str) -> ApiError {
    ApiError::AlreadyExists { object, holder: "a service outside your scope".to_owned(), advice }
}
