//! Decides which nodes run the HTTP proxy.
//!
//! A node runs it if the node satisfies the proxy constraints, and no service can have a task there that publishes one
//! of the proxy's ports in host mode. A stopped service counts too, so that starting and scaling always work.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, LazyLock};

use swarm_model::{Constraint, HostPort, Node, NodeId, PortMode, PortSpec, ProxySettings, ServiceSpec};

use super::Store;

/// Why a node does not run the proxy.
#[derive(Debug, Clone, Copy)]
pub enum ProxyExclusion<'a> {
    Constraint(&'a Constraint),
    Port { service: &'a str, port: HostPort },
}

/// A service that publishes a port of the proxy in host mode.
struct Publisher<'a> {
    spec: &'a ServiceSpec,
    port: HostPort,
    /// The nodes of the service's live tasks. A task keeps running when its node stops satisfying the constraints.
    task_nodes: BTreeSet<NodeId>,
}

pub struct ProxyPlacement<'a> {
    store: &'a Store,
    settings: &'a ProxySettings,
    publishers: Vec<Publisher<'a>>,
}

impl Store {
    pub fn proxy_settings(&self) -> &ProxySettings {
        static DEFAULT: LazyLock<ProxySettings> = LazyLock::new(ProxySettings::default);
        self.cluster().map_or(&*DEFAULT, |cluster| &cluster.proxy)
    }

    /// Returns the rule that selects the proxy's nodes. This reads every service.
    pub fn proxy_placement(&self) -> ProxyPlacement<'_> {
        ProxyPlacement::new(self, self.proxy_settings())
    }
}

impl<'a> ProxyPlacement<'a> {
    pub fn new(store: &'a Store, settings: &'a ProxySettings) -> Self {
        let whole = store.whole();
        let publishers = whole.services().filter_map(|service| {
            let port = host_mode_port(&service.ports, settings)?;
            let tasks = whole.tasks_of_service(service.id).filter(|task| task.is_live());
            Some(Publisher {
                spec: &service.spec,
                port,
                task_nodes: tasks.filter_map(|it| it.node).collect(),
            })
        });
        Self { store, settings, publishers: publishers.collect() }
    }

    /// Returns the placement after `spec`, whose assigned ports are `ports`, is deployed.
    pub fn with_service(mut self, spec: &'a ServiceSpec, ports: &[PortSpec]) -> Self {
        self.publishers.retain(|it| it.spec.name != spec.name);
        let port = host_mode_port(ports, self.settings);
        self.publishers.extend(port.map(|port| Publisher { spec, port, task_nodes: BTreeSet::new() }));
        self
    }

    /// Returns why the node does not run the proxy, or `None` if it does.
    pub fn exclusion(&self, node: &Node) -> Option<ProxyExclusion<'a>> {
        if let Some(constraint) = self.settings.constraints.iter().find(|it| !it.matches(node)) {
            return Some(ProxyExclusion::Constraint(constraint));
        }
        let publisher = self.publishers.iter().find(|it| {
            it.task_nodes.contains(&node.id)
                || it.spec.task.placement.constraints.iter().all(|constraint| constraint.matches(node))
        })?;
        let is_foreign = self.store.hides(&publisher.spec.labels);
        let service = if is_foreign { "of another stack" } else { &publisher.spec.name };
        Some(ProxyExclusion::Port { service, port: publisher.port })
    }

    /// Returns the nodes that run the proxy while any route exists, including those that are down.
    pub fn nodes(&self) -> impl Iterator<Item = &'a Arc<Node>> {
        self.store.nodes().filter(|node| self.exclusion(node).is_none())
    }

    /// If every node is excluded, returns one of them with the reason, preferably a node that meets the constraints.
    pub fn obstacle(&self) -> Option<(&'a Arc<Node>, ProxyExclusion<'a>)> {
        let all: Option<Vec<_>> =
            self.store.nodes().map(|node| Some((node, self.exclusion(node)?))).collect();
        all?.into_iter().min_by_key(|(_, exclusion)| matches!(exclusion, ProxyExclusion::Constraint(_)))
    }
}

/// Returns a port of the proxy that `ports` publishes in host mode.
pub fn host_mode_port(ports: &[PortSpec], settings: &ProxySettings) -> Option<HostPort> {
    let is_published = |port: &HostPort| {
        let mut on_host = ports.iter().filter(|it| it.mode == PortMode::Host);
        on_host.any(|it| (it.protocol, it.published) == (port.protocol, Some(port.published)))
    };
    settings.options.ports().into_iter().find(is_published)
}

impl fmt::Display for ProxyExclusion<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Constraint(constraint) => write!(f, "the proxy constraint {constraint} is not met"),
            Self::Port { service, port } => {
                write!(f, "service {service} can publish port {port} there in host mode")
            }
        }
    }
}
