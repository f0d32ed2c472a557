//! The HTTP proxy must have a node, and must not conflict with anything else on its ports.
//!
//! A routing mesh port or a reserved port conflicts on every node. A host-mode port only takes its service's nodes away
//! from the proxy, which a service may not do while routes exist.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{
    HostPort, Node, NodeId, PortMode, PortSpec, Protocol, ProxySettings, Route, Service, ServiceSpec,
    shell_quote,
};

use super::ports::reserved_ports;
use super::{Admission, PendingClaims};
use crate::store::{ProxyExclusion, ProxyPlacement, Store, host_mode_port};
use crate::views::{ApiError, wording};

/// The maximum number of nodes that a suggested command excludes by name.
const MAX_NAMED_NODES: usize = 8;
/// The number of port pairs from 8080 and 8443 upwards among which a free pair is suggested.
const SUGGESTED_PORT_PAIRS: u16 = 100;

pub(super) fn has_routes(store: &Store, claims: &PendingClaims) -> bool {
    store.routed_hosts().next().is_some() || claims.has_routes()
}

/// Checks that the proxy's ports are free for the routes of `spec`. `current` is the service that `spec` updates.
pub(super) fn check_ports_are_free(
    store: &Store,
    claims: &PendingClaims,
    spec: &ServiceSpec,
    current: Option<&Service>,
) -> Result<(), ApiError> {
    let settings = store.proxy_settings();
    let is_own = |port: &HostPort| {
        let mut in_mesh = spec.ports.iter().filter(|it| it.mode == PortMode::Ingress);
        in_mesh.any(|it| (it.protocol, it.published) == (port.protocol, Some(port.published)))
    };
    match settings.options.ports().into_iter().find(is_own) {
        Some(port) => Err(port_taken_error(store, port, format!("service {:?}", spec.name))),
        None => check_cluster_ports(store, claims, settings, current),
    }
}

/// Rejects proxy ports that are reserved, or that a service other than `current` publishes in the routing mesh.
pub(super) fn check_cluster_ports(
    store: &Store,
    claims: &PendingClaims,
    settings: &ProxySettings,
    current: Option<&Service>,
) -> Result<(), ApiError> {
    let reserved = reserved_ports(store);
    for port in settings.options.ports() {
        let other = store.port_holder(port).filter(|id| current.is_none_or(|own| own.id != *id));
        let holder = match (other.and_then(|id| store.service(id)), reserved.get(&port)) {
            (Some(service), _) => format!("service {:?}", service.spec.name),
            (None, Some(holder)) => (*holder).to_owned(),
            (None, None) if claims.has_port(port) => "a service that is being created".to_owned(),
            (None, None) => continue,
        };
        return Err(port_taken_error(store, port, holder));
    }
    Ok(())
}

/// Rejects the use of a proxy port on all nodes while a service other than `current` has a route.
pub(super) fn check_proxy_port(
    store: &Store,
    claims: &PendingClaims,
    port: HostPort,
    current: Option<&Service>,
) -> Result<(), ApiError> {
    if !store.proxy_settings().options.ports().contains(&port) {
        return Ok(());
    }
    let Some(holder) = proxy_as_holder(store, claims, current) else { return Ok(()) };
    let advice =
        format!("use another port, add a route instead, or move the proxy: {}", ports_command(store));
    Err(ApiError::ProxyPortInUse { port, holder, advice })
}

/// Checks that `spec`, with its assigned `ports`, takes no node from the proxy, and that its new routes get a node.
///
/// `committed` is the store without the earlier parts of a stack deployment, so that their order does not matter.
pub(super) fn check_nodes(
    store: &Store,
    committed: &Store,
    claims: &PendingClaims,
    spec: &ServiceSpec,
    ports: &[PortSpec],
) -> Result<(), ApiError> {
    let current = store.service_by_name(&spec.name).map(|service| &**service);
    let is_new = |route: &Route| {
        current.is_none_or(|it| !it.spec.routes.iter().any(|old| old.has_same_address(route)))
    };
    let adds_route = spec.routes.iter().any(is_new);
    let port = host_mode_port(ports, store.proxy_settings());
    let port = port.filter(|_| !spec.routes.is_empty() || proxy_as_holder(store, claims, current).is_some());
    if port.is_none() && !adds_route {
        return Ok(());
    }
    let after = store.proxy_placement().with_service(spec, ports);
    if !has_routes(committed, claims) {
        return check_has_node(store, &after);
    }
    if let Some(port) = port {
        let before = committed.proxy_placement();
        let is_lost = |node: &&Arc<Node>| spec.task.placement.constraints.iter().all(|it| it.matches(node));
        let lost: Vec<&Node> = before.nodes().filter(is_lost).map(|node| &**node).collect();
        if !lost.is_empty() {
            return Err(lost_nodes_error(store, port, &lost, after.nodes().next().is_some()));
        }
    }
    if adds_route { check_has_node(store, &after) } else { Ok(()) }
}

/// Whether an update to `spec` and `ports` would stop the proxy on a node.
pub(super) fn takes_proxy_node(
    store: &Store,
    claims: &PendingClaims,
    spec: &ServiceSpec,
    ports: &[PortSpec],
) -> bool {
    matches!(check_nodes(store, store, claims, spec, ports), Err(ApiError::ProxyPortInUse { .. }))
}

pub(super) fn check_has_node(store: &Store, placement: &ProxyPlacement<'_>) -> Result<(), ApiError> {
    let Some((node, exclusion)) = placement.obstacle() else { return Ok(()) };
    let fix = match exclusion {
        ProxyExclusion::Constraint(_) => {
            "change the nodes' labels, or replace the constraints, e.g. with none: swarmctl cluster update \
             --proxy-constraint ''"
                .to_owned()
        }
        ProxyExclusion::Port { .. } => {
            format!(
                "limit that service to other nodes with a constraint, or move the proxy: {}",
                ports_command(store)
            )
        }
    };
    Err(ApiError::FailedPrecondition(format!(
        "no node can run the HTTP proxy that serves routes, e.g. not {}, because {exclusion}; {fix}",
        wording::node_name(node)
    )))
}

impl Admission<'_> {
    /// Rejects a proxy port that a host program uses on one of the proxy's nodes, unless `is_exempt` accepts the pair.
    pub(super) fn check_proxy_programs(
        &self,
        settings: &ProxySettings,
        placement: &ProxyPlacement<'_>,
        is_exempt: impl Fn(NodeId, HostPort) -> bool,
    ) -> Result<(), ApiError> {
        let mut conflicts = Vec::new();
        for port in settings.options.ports() {
            for (id, program) in (self.programs_on_port)(port) {
                let node = self
                    .store
                    .node(id)
                    .filter(|it| placement.exclusion(it).is_none() && !is_exempt(id, port));
                conflicts.extend(node.map(|node| (&**node, port, program)));
            }
        }
        let Some((_, port, holder)) = conflicts.first().cloned() else { return Ok(()) };
        let mut nodes: Vec<&Node> = conflicts.iter().map(|(node, ..)| *node).collect();
        nodes.sort_by_key(|node| node.id);
        nodes.dedup_by_key(|node| node.id);
        let mut advice = format!(
            "routes need that port, so stop the program, or move the proxy: {}",
            ports_command(self.store)
        );
        if placement.nodes().count() > nodes.len() {
            advice += &format!(", or: {}", exclusion_command(self.store, settings, &nodes));
        }
        Err(ApiError::ProxyPortInUse { port, holder, advice })
    }

    /// Checks the host programs if `spec` has the cluster's first route. Later, the nodes report conflicts themselves.
    pub(super) fn check_first_route(&self, spec: &ServiceSpec) -> Result<(), ApiError> {
        if spec.routes.is_empty() || self.store.routed_hosts().next().is_some() {
            return Ok(());
        }
        let placement = self.store.proxy_placement().with_service(spec, &spec.ports);
        self.check_proxy_programs(self.store.proxy_settings(), &placement, |_, _| false)
    }
}

/// Describes the proxy as the user of a port, if a service other than `current` has a route.
fn proxy_as_holder(store: &Store, claims: &PendingClaims, current: Option<&Service>) -> Option<String> {
    match store.routed_services().find(|it| current.is_none_or(|own| own.id != it.id)) {
        Some(service) => Some(format!("the HTTP proxy, because service {:?} has a route", service.spec.name)),
        None => claims.has_routes().then(|| "the HTTP proxy, because a route is being added".to_owned()),
    }
}

fn port_taken_error(store: &Store, port: HostPort, holder: String) -> ApiError {
    let advice = format!("routes need that port, so free it, or move the proxy: {}", ports_command(store));
    ApiError::ProxyPortInUse { port, holder, advice }
}

/// Explains that a host-mode port would stop the proxy on the `lost` nodes. `has_others` is whether any node is left.
fn lost_nodes_error(store: &Store, port: HostPort, lost: &[&Node], has_others: bool) -> ApiError {
    let names: Vec<String> = lost.iter().map(|node| wording::node_name(node)).collect();
    let holder =
        format!("the HTTP proxy, which serves routes on {}", wording::join_names(&names, names.len()));
    let advice = if has_others {
        let command = exclusion_command(store, store.proxy_settings(), lost);
        format!("use another port, or point the routes' DNS records at other nodes and then run: {command}")
    } else {
        format!(
            "use another port, or limit the service to nodes that `swarmctl cluster update --proxy-constraint` \
             excludes, or move the proxy: {}",
            ports_command(store)
        )
    };
    ApiError::ProxyPortInUse { port, holder, advice }
}

/// Returns the command that moves the proxy to ports that the cluster does not use.
fn ports_command(store: &Store) -> String {
    let published =
        store.services().flat_map(|service| &service.ports).filter(|it| it.protocol == Protocol::Tcp);
    let others = reserved_ports(store).into_keys().chain(store.proxy_settings().options.ports());
    let used: BTreeSet<u16> =
        published.filter_map(|it| it.published).chain(others.map(|it| it.published)).collect();
    let mut pairs = (0..SUGGESTED_PORT_PAIRS).map(|offset| [8080 + offset, 8443 + offset]);
    let free = pairs.find(|pair| pair.iter().all(|port| !used.contains(port)));
    let ports = free.map_or_else(|| "HTTP,HTTPS".to_owned(), |[http, https]| format!("{http},{https}"));
    format!("swarmctl cluster update --proxy-ports {ports}")
}

/// Returns the command that also excludes `nodes`. It repeats the other constraints, because the flag replaces the list.
fn exclusion_command(store: &Store, settings: &ProxySettings, nodes: &[&Node]) -> String {
    let by_name = |node: &&Node| {
        let name = store.node_argument(node);
        format!("{}!={name}", if name == node.engine.hostname { "node.hostname" } else { "node.id" })
    };
    let added = match nodes.len() {
        ..=MAX_NAMED_NODES => nodes.iter().map(by_name).collect(),
        _ => vec!["node.labels.KEY!=VALUE".to_owned()],
    };
    let constraints = settings.constraints.iter().map(ToString::to_string).chain(added);
    let flags: Vec<String> =
        constraints.map(|it| format!("--proxy-constraint {}", shell_quote(&it))).collect();
    format!("swarmctl cluster update {}", flags.join(" "))
}
