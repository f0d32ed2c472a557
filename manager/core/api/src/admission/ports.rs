//! Checks that published ports are free, and assigns automatic port numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use swarm_model::{HostPort, MAX_BACKENDS, PortMode, PortSpec, Protocol, Service, TunnelKey};

use super::{PendingClaims, proxy_ports};
use crate::store::Store;
use crate::views::ApiError;

struct PortAllocator<'a> {
    store: &'a Store,
    claims: &'a PendingClaims,
    /// The service that is being updated, which may reuse its own ports.
    updated_service: Option<&'a Service>,
    /// The ports on which swarmd itself listens, each with a description of its use.
    reserved_ports: BTreeMap<HostPort, &'static str>,
    /// The host-mode ports of other services.
    host_mode_ports: BTreeMap<HostPort, &'a Service>,
    program_on_port: &'a dyn Fn(HostPort) -> Option<String>,
}

pub(super) fn assign_ports(
    store: &Store,
    claims: &PendingClaims,
    program_on_port: &dyn Fn(HostPort) -> Option<String>,
    requested: &[PortSpec],
    updated_service: Option<&Service>,
) -> Result<Vec<PortSpec>, ApiError> {
    if requested.is_empty() {
        return Ok(Vec::new());
    }
    let mut host_mode_ports = BTreeMap::new();
    for other in store.services().filter(|other| updated_service.is_none_or(|own| own.id != other.id)) {
        let ports = other.ports.iter().filter(|port| port.mode == PortMode::Host);
        host_mode_ports.extend(ports.filter_map(host_port).map(|port| (port, &**other)));
    }
    check_no_task_has_port(store, requested)?;
    let reserved = reserved_ports(store);
    PortAllocator {
        store,
        claims,
        updated_service,
        reserved_ports: reserved,
        host_mode_ports,
        program_on_port,
    }
    .assign_ports(requested)
}

/// Rejects a port number that a task got for a host-mode port without a number.
fn check_no_task_has_port(store: &Store, requested: &[PortSpec]) -> Result<(), ApiError> {
    let numbers = requested.iter().filter_map(|port| port.published);
    let numbers: BTreeSet<u16> = numbers.filter(|it| it > PortSpec::AUTOMATIC_RANGE.end()).collect();
    let mut tasks = store.tasks().take_while(|_| !numbers.is_empty()).filter(|task| task.outcome.is_none());
    match tasks.find_map(|task| Some((task.id, task.host_ports.iter().find(|it| numbers.contains(*it))?))) {
        Some((task, port)) => Err(ApiError::AlreadyExists {
            object: format!("port {port}"),
            holder: format!("task {task} in host mode"),
            advice: "publish another port",
        }),
        None => Ok(()),
    }
}

pub(super) fn check_backend_count(subject: &'static str, tasks: u32) -> Result<(), ApiError> {
    let (size, limit) = (u64::from(tasks), MAX_BACKENDS as u64);
    if size > limit { Err(ApiError::TooLarge { subject, size, limit }) } else { Ok(()) }
}

/// Returns the ports on which swarmd itself listens, each with a description of its use. No service can publish them.
pub(super) fn reserved_ports(store: &Store) -> BTreeMap<HostPort, &'static str> {
    let Some(cluster) = store.cluster() else { return BTreeMap::new() };
    let port = |protocol, published| HostPort { protocol, published };
    let managers =
        store.nodes().filter_map(|node| node.manager_address.as_ref()?.rsplit_once(':')?.1.parse().ok());
    let managers = managers.map(|number| (port(Protocol::Tcp, number), "the managers"));
    // The encrypted tunnels use the port numbers right after the plaintext tunnel's, one per key of a node.
    let tunnels = (0..=TunnelKey::MAX_PER_NODE).filter_map(|offset| cluster.data_port.0.checked_add(offset));
    let tunnels =
        tunnels.map(|number| (port(Protocol::Udp, number), "the overlay network tunnels between nodes"));
    let balancers = "the nodes' health endpoint for load balancers (cluster update --health-port)";
    managers.chain(tunnels).chain([(port(Protocol::Tcp, cluster.health_port), balancers)]).collect()
}

impl PortAllocator<'_> {
    /// Assigns every published port number. An updated service keeps its automatically assigned numbers.
    fn assign_ports(&self, requested: &[PortSpec]) -> Result<Vec<PortSpec>, ApiError> {
        let mut own: BTreeSet<HostPort> = BTreeSet::new();
        for port in requested {
            let Some(published) = port.published else { continue };
            let number = HostPort { protocol: port.protocol, published };
            self.check_port_free(number, port)?;
            if port.mode == PortMode::Ingress {
                proxy_ports::check_proxy_port(self.store, self.claims, number, self.updated_service)?;
                self.check_no_host_port(number)?;
            }
            own.insert(number);
        }
        let mut existing: BTreeMap<_, Vec<u16>> = BTreeMap::new();
        for port in self.updated_service.into_iter().flat_map(|service| &service.ports) {
            existing.entry((port.mode, port.protocol, port.target)).or_default().extend(port.published);
        }
        // For each port range, the port numbers that have not been tried for automatic assignment yet.
        let mut untried = BTreeMap::new();
        let mut ports = Vec::with_capacity(requested.len());
        for port in requested {
            let published = match port.published {
                Some(published) => published,
                None if port.is_chosen_per_task() => {
                    ports.push(port.clone());
                    continue;
                }
                None => {
                    let existing =
                        existing.get(&(port.mode, port.protocol, port.target)).map_or(&[][..], Vec::as_slice);
                    let untried = untried
                        .entry((port.protocol, port.published_range))
                        .or_insert_with(|| automatic_range(port));
                    self.pick_automatic_port(port, existing, untried, &own)?
                }
            };
            own.insert(HostPort { protocol: port.protocol, published });
            ports.push(PortSpec { published: Some(published), ..port.clone() });
        }
        Ok(ports)
    }

    fn check_port_free(&self, port: HostPort, spec: &PortSpec) -> Result<(), ApiError> {
        let own = self.updated_service.map(|service| service.id);
        let holder = match self.store.port_holder(port) {
            Some(holder) if Some(holder) == own => return Ok(()),
            _ if self.reserved_ports.contains_key(&port) => self.reserved_ports[&port].to_owned(),
            Some(holder) => self.store.service(holder).map_or_else(
                || format!("service {holder}"),
                |service| format!("service {:?}", service.spec.name),
            ),
            None if self.claims.has_port(port) => "a service that is being created".to_owned(),
            None => return Ok(()),
        };
        Err(ApiError::AlreadyExists {
            object: format!("published port {port}"),
            holder,
            advice: if spec.host_ips.is_empty() {
                "publish another port, or omit the published port to get a free one"
            } else {
                "a port number cannot be shared, even at different host addresses, so publish another port"
            },
        })
    }

    /// Rejects a routing mesh port that another service publishes in host mode, which would hide it on that node.
    fn check_no_host_port(&self, number: HostPort) -> Result<(), ApiError> {
        match self.host_mode_ports.get(&number) {
            Some(holder) => Err(ApiError::AlreadyExists {
                object: format!("port {number}"),
                holder: format!("service {:?} in host mode", holder.spec.name),
                advice: "publish another port",
            }),
            None => Ok(()),
        }
    }

    /// Keeps the published port that the service already has for this target port, or else picks a free one.
    fn pick_automatic_port(
        &self,
        port: &PortSpec,
        existing: &[u16],
        untried: &mut RangeInclusive<u16>,
        own: &BTreeSet<HostPort>,
    ) -> Result<u16, ApiError> {
        let number = |published| HostPort { protocol: port.protocol, published };
        let range = automatic_range(port);
        let kept = existing
            .iter()
            .copied()
            .find(|existing| range.contains(existing) && !own.contains(&number(*existing)));
        let free = |published: &u16| {
            let port = number(*published);
            !self.reserved_ports.contains_key(&port)
                && proxy_ports::check_proxy_port(self.store, self.claims, port, self.updated_service).is_ok()
                && !self.host_mode_ports.contains_key(&port)
                && self.store.port_holder(port).is_none()
                && !self.claims.has_port(port)
                && !own.contains(&port)
                && (self.program_on_port)(port).is_none()
        };
        kept.or_else(|| untried.find(free)).ok_or_else(|| {
            let (protocol, first, last) = (port.protocol, range.start(), range.end());
            ApiError::FailedPrecondition(match port.published_range {
                Some(_) => {
                    format!("all {protocol} ports from {first} to {last} are in use; publish a larger range")
                }
                None => format!(
                    "all automatically assigned {protocol} ports ({first} to {last}) are in use; \
                     specify a port outside that range"
                ),
            })
        })
    }
}

fn automatic_range(port: &PortSpec) -> RangeInclusive<u16> {
    port.published_range.map_or(PortSpec::AUTOMATIC_RANGE, |(first, last)| first..=last)
}

fn host_port(port: &PortSpec) -> Option<HostPort> {
    Some(HostPort { protocol: port.protocol, published: port.published? })
}
