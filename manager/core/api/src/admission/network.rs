//! Creates and removes networks, and checks that services can attach to them and that enough addresses are free.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv6Net};
use swarm_model::{
    DesiredState, Network, NetworkId, NetworkSpec, Service, ServiceMode, ServiceSpec, SpecError,
    StaticAddress, check_service_name, embed_in_ipv6,
};

use super::ports::check_backend_count;
use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::{Action, AddressConflict, Store, stack_of};
use crate::views::{ApiError, NetworkView, ResourceKind, lookup};

const MAX_LABEL_BYTES: usize = 64 << 10;
/// Names that have a special meaning where a network name is expected.
const RESERVED_NAMES: [&str; 6] = ["host", "none", "bridge", "default", "private", "ingress"];
/// The allowed MTUs, from IPv4's minimum to slightly above the largest jumbo frames of network cards.
const MTU_RANGE: std::ops::RangeInclusive<u16> = 576..=9_216;
const IPV4_PREFIX_RANGE: std::ops::RangeInclusive<u8> = 8..=29;
/// The prefix is at most /96, because the last 32 bits of an IPv6 address are the task's IPv4 address.
const IPV6_PREFIX_RANGE: std::ops::RangeInclusive<u8> = 16..=96;
/// The minimum MTU of IPv6 (RFC 8200).
const MIN_IPV6_MTU: u16 = 1_280;
/// The ranges that hosts may use: global unicast addresses, and unique local addresses (RFC 4193).
const IPV6_HOST_RANGES: [Ipv6Net; 2] = [
    Ipv6Net::new_assert(Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0), 3),
    Ipv6Net::new_assert(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7),
];
const MAX_LISTED_SERVICES: usize = 5;

#[derive(Debug, Clone)]
pub struct CreateNetwork(pub NetworkSpec);

impl Command for CreateNetwork {
    type Response = NetworkView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self(spec) = self;
        admission.require_cluster()?;
        check_service_name(&spec.name).map_err(|error| ApiError::Invalid(SpecError::Name(error)))?;
        if RESERVED_NAMES.contains(&spec.name.as_str()) {
            return Err(invalid_field(
                "name",
                format!("{:?} is a reserved network name; choose another name", spec.name),
            ));
        }
        if let Some(holder) = admission.store.network_by_name(&spec.name) {
            return Err(ApiError::AlreadyExists {
                object: format!("the name {:?}", spec.name),
                holder: format!("network {}", holder.id),
                advice: "choose another name, or use the existing network",
            });
        }
        let bytes: usize = spec.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > MAX_LABEL_BYTES {
            let (size, limit) = (bytes as u64, MAX_LABEL_BYTES as u64);
            return Err(ApiError::TooLarge { subject: "the total label size in bytes", size, limit });
        }
        if let Some(mtu) = spec.mtu.filter(|mtu| !MTU_RANGE.contains(mtu)) {
            let reason = format!("{mtu} is not between {} and {}", MTU_RANGE.start(), MTU_RANGE.end());
            return Err(invalid_field("mtu", reason));
        }
        swarm_model::check_docker_as_sent(&spec.docker_as_sent).map_err(ApiError::Invalid)?;
        admission.check_subnet(&spec)?;
        admission.check_ipv6(&spec)?;
        let (size, limit) = (admission.store.networks().len() as u64 + 1, Network::MAX_NETWORK_NUMBER.into());
        if size > limit {
            return Err(ApiError::TooLarge { subject: "the number of networks", size, limit });
        }
        let id = NetworkId((admission.random_id)());
        let (subnet, gateway) = (Network::default_subnet(0), Ipv4Addr::UNSPECIFIED);
        let (version, created_at, next_address) = (0, admission.now, gateway);
        let ipv6_subnet = None;
        let network = Network {
            id,
            number: 0,
            version,
            created_at,
            spec,
            subnet,
            gateway,
            next_address,
            ipv6_subnet,
            releases: Default::default(),
        };
        let action = Action::CreateNetwork(Box::new(network));
        Ok(AdmissionDecision::propose_one(action, CommandSubject::Network(id)))
    }
}

/// Removes a network that no service is attached to.
#[derive(Debug, Clone)]
pub struct RemoveNetwork(pub String);

impl Command for RemoveNetwork {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let network = lookup::network(admission.store, &self.0)?;
        let name = &network.spec.name;
        let users: Vec<&str> =
            admission.store.services_on_network(name).map(|it| it.spec.name.as_str()).collect();
        if !users.is_empty() {
            return Err(ApiError::FailedPrecondition(format!(
                "network {name} is used by {}; remove those services, or first run: swarmctl \
                 service update --network-rm {name} {}",
                list_names(&users),
                users[0]
            )));
        }
        let tasks = admission.store.tasks_on_network(network.id);
        let stopping: BTreeSet<&str> =
            tasks.map(|(_, task)| service_name_of(admission.store, task.service)).collect();
        if !stopping.is_empty() {
            let stopping: Vec<&str> = stopping.into_iter().collect();
            return Err(ApiError::FailedPrecondition(format!(
                "tasks of {} are still shutting down on network {name}; retry shortly",
                list_names(&stopping)
            )));
        }
        if admission.claims.network_write_count(name) > 0 {
            return Err(ApiError::Unavailable(format!(
                "cannot remove network {name}: another request is attaching a service to it"
            )));
        }
        let actions = vec![Action::RemoveNetwork { network: network.id }];
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions,
            claims: Claims::default(),
            subject: CommandSubject::Nothing,
        }))
    }
}

impl Admission<'_> {
    fn check_subnet(&self, spec: &NetworkSpec) -> Result<(), ApiError> {
        let Some(subnet) = spec.subnet else {
            return match spec.gateway {
                None => Ok(()),
                Some(gateway) => {
                    Err(invalid_field("gateway", format!("{gateway} requires a --subnet that contains it")))
                }
            };
        };
        let pool = self.require_cluster()?.gateway_pool;
        let reject = |reason: String| Err(invalid_field("subnet", reason));
        if !IPV4_PREFIX_RANGE.contains(&subnet.prefix_len()) {
            return reject(format!(
                "the prefix length of {subnet} must be between /{} and /{}",
                IPV4_PREFIX_RANGE.start(),
                IPV4_PREFIX_RANGE.end()
            ));
        }
        if subnet != subnet.trunc() {
            return reject(format!("{subnet} has host bits set; use {}", subnet.trunc()));
        }
        let first = subnet.network();
        if first.is_loopback() || first.is_multicast() || first.is_link_local() || first.is_unspecified() {
            return reject(format!("{subnet} is a reserved address range; use a subnet of 10.0.0.0/8"));
        }
        if subnets_overlap(subnet.into(), pool.into()) {
            return reject(format!(
                "{subnet} overlaps the gateway pool {pool}, which provides task addresses for \
                 published ports"
            ));
        }
        if let Some(node) = self.store.nodes().find(|node| subnet.contains(&node.engine.data_address)) {
            return reject(format!(
                "node {} has address {}, which is inside {subnet}, so tasks could not reach that \
                 node or other hosts in the subnet; choose another subnet, or omit --subnet",
                node.engine.hostname, node.engine.data_address
            ));
        }
        let gateway = spec.gateway.unwrap_or(Ipv4Addr::from_bits(first.to_bits() + 1));
        let is_host = subnet.contains(&gateway) && gateway != first && gateway != subnet.broadcast();
        if is_host {
            Ok(())
        } else {
            Err(invalid_field("gateway", format!("{gateway} is not a usable host address in {subnet}")))
        }
    }

    fn check_ipv6(&self, spec: &NetworkSpec) -> Result<(), ApiError> {
        if let Some(mtu) = spec.mtu.filter(|mtu| spec.ipv6 && *mtu < MIN_IPV6_MTU) {
            return Err(invalid_field("mtu", format!("{mtu} is below the IPv6 minimum of {MIN_IPV6_MTU}")));
        }
        let Some(subnet) = spec.ipv6_subnet else { return Ok(()) };
        let gateways = Network::default_ipv6_subnet(self.require_cluster()?.id, 0);
        let reject = |reason: String| Err(invalid_field("subnet", reason));
        if !IPV6_PREFIX_RANGE.contains(&subnet.prefix_len()) {
            let (first, last) = (IPV6_PREFIX_RANGE.start(), IPV6_PREFIX_RANGE.end());
            return reject(format!("the prefix length of {subnet} must be between /{first} and /{last}"));
        }
        if subnet != subnet.trunc() {
            return reject(format!("{subnet} has host bits set; use {}", subnet.trunc()));
        }
        if !IPV6_HOST_RANGES.iter().any(|hosts| hosts.contains(&subnet)) {
            return reject(format!("{subnet} is a reserved address range; use a subnet of fd00::/8"));
        }
        if subnets_overlap(subnet.into(), gateways.into()) {
            return reject(format!(
                "{subnet} overlaps the gateway network {gateways}, which provides task addresses \
                 for published ports"
            ));
        }
        Ok(())
    }

    /// Checks that the service's networks exist, do not overlap, and have enough free addresses.
    pub(super) fn check_networks(
        &self,
        spec: &ServiceSpec,
        current: Option<&Service>,
    ) -> Result<(), ApiError> {
        let mut subnets: Vec<&Arc<Network>> = Vec::new();
        for name in spec.task.container.networks.keys() {
            let network =
                self.store.network_by_name(name).ok_or_else(|| network_not_found(self.store, name))?;
            let pairs = subnets.iter().flat_map(|&other| {
                let ipv6 = network.ipv6_subnet.zip(other.ipv6_subnet);
                let ipv6 = ipv6.map(|(one, two)| (other, IpNet::from(one), IpNet::from(two)));
                [Some((other, network.subnet.into(), other.subnet.into())), ipv6].into_iter().flatten()
            });
            if let Some((other, one, two)) =
                pairs.into_iter().find(|(_, one, two)| subnets_overlap(*one, *two))
            {
                return Err(ApiError::FailedPrecondition(format!(
                    "cannot attach a task to both networks {name} and {}: their subnets overlap \
                     ({one} and {two})",
                    other.spec.name
                )));
            }
            self.check_static_address(network, spec, current)?;
            self.check_free_addresses(network, spec, current)?;
            subnets.push(network);
        }
        Ok(())
    }

    fn check_static_address(
        &self,
        network: &Network,
        spec: &ServiceSpec,
        current: Option<&Service>,
    ) -> Result<(), ApiError> {
        let name = &network.spec.name;
        let Some(StaticAddress { ipv4, ipv6 }) = spec.task.container.chosen_addresses.get(name) else {
            return Ok(());
        };
        if !matches!(spec.mode.slot_count(), Some(0 | 1)) {
            return Err(invalid_field(
                "network",
                format!(
                    "ip={ipv4} requires a single task, but service {} can have several tasks; use \
                     --replicas 1, or omit ip= and use the service's stable virtual IP",
                    spec.name
                ),
            ));
        }
        check_ipv6(network, *ipv4, *ipv6)?;
        if !network.is_assignable(*ipv4) {
            let (subnet, gateway) = (network.subnet, network.gateway);
            let reason = format!(
                "ip={ipv4} is not a usable task address in network {name} (subnet {subnet}, \
                     gateway {gateway})"
            );
            return Err(invalid_field("network", reason));
        }
        if self.store.defers_static_addresses(spec) {
            return Ok(());
        }
        let holder = match self.store.address_conflict(network, *ipv4, current.map(|service| service.id)) {
            None => return Ok(()),
            Some(AddressConflict::Service) => "a service as its virtual IP".to_owned(),
            Some(AddressConflict::Replica(service)) => {
                format!("service {} for its replica", service.spec.name)
            }
            Some(AddressConflict::RequestedBy(service)) => {
                format!("service {} as a static address", service.spec.name)
            }
            Some(AddressConflict::Task(task)) => {
                let (service, slot) = (service_name_of(self.store, task.service), task.slot);
                let ends = if task.desired > DesiredState::Running { ", which is shutting down" } else { "" };
                format!("task {service}.{slot}{ends}")
            }
        };
        let object = format!("{ipv4} in network {name}");
        Err(ApiError::AlreadyExists {
            object,
            holder,
            advice: "choose another address (swarmctl network inspect lists the addresses in use)",
        })
    }

    fn check_free_addresses(
        &self,
        network: &Network,
        spec: &ServiceSpec,
        current: Option<&Service>,
    ) -> Result<(), ApiError> {
        let replicas = self.max_concurrent_tasks(spec);
        let name = &network.spec.name;
        let is_attached = |service: &Service| service.spec.task.container.networks.contains_key(name);
        if current.is_some_and(|service| {
            is_attached(service) && self.max_concurrent_tasks(&service.spec) >= replicas
        }) {
            return Ok(());
        }
        let allocated = current.map_or(0, |service| {
            let tasks = self.store.tasks_of_service(service.id).filter(|task| task.outcome.is_none());
            let tasks = tasks.filter(|task| task.networks.contains_key(&network.id)).count();
            let reserved = self.store.reusable_address(service, network.id, None);
            tasks + usize::from(service.addresses.contains_key(&network.id)) + usize::from(reserved.is_some())
        });
        check_backend_count("the number of tasks of a service on a network", replicas)?;
        let free = (self.store.free_address_count(network) + allocated)
            .saturating_sub(self.pending_address_count(network, current));
        // Add one address for the service's virtual IP, and one for the first new task of an update.
        let needed = usize::try_from(replicas).unwrap_or(usize::MAX).saturating_add(2);
        if needed <= free {
            return Ok(());
        }
        let fix = match stack_of(&network.spec.labels) {
            Some(stack) => format!(
                "use fewer replicas, or set a larger subnet under networks.NAME.ipam.config in the Compose \
                 file, then recreate the network: swarmctl down -p {stack} && swarmctl up -p {stack}"
            ),
            None => "use fewer replicas, or create a network with a larger --subnet".to_owned(),
        };
        Err(ApiError::FailedPrecondition(format!(
            "network {name} ({}) has {free} free addresses, but service {} needs {needed}: one per \
             task, one virtual IP and one spare for updates; {fix}",
            network.subnet, spec.name
        )))
    }

    /// Counts the addresses that unplaced replicas of other services will need. A task gets its address at placement.
    fn pending_address_count(&self, network: &Network, current: Option<&Service>) -> usize {
        let others = self
            .store
            .services_on_network(&network.spec.name)
            .filter(|it| current.is_none_or(|own| own.id != it.id));
        let unplaced = |service: &Arc<Service>| {
            let replicas = match service.spec.mode {
                ServiceMode::Replicated { replicas } => replicas,
                ServiceMode::Global if service.spec.task.placement.constraints.is_empty() => {
                    self.max_concurrent_tasks(&service.spec)
                }
                ServiceMode::Global | ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => 0,
            };
            let tasks = self.store.tasks_of_service(service.id);
            let placed =
                tasks.filter(|task| task.outcome.is_none() && task.networks.contains_key(&network.id));
            let reserved = self.store.reusable_address(service, network.id, None);
            (replicas as usize).saturating_sub(placed.count() + usize::from(reserved.is_some()))
        };
        others.map(unplaced).sum()
    }
}

fn check_ipv6(network: &Network, ipv4: Ipv4Addr, ipv6: Option<Ipv6Addr>) -> Result<(), ApiError> {
    let (Some(ipv6), name) = (ipv6, &network.spec.name) else { return Ok(()) };
    let reject = |reason: String| Err(invalid_field("network", format!("ip6={ipv6}: {reason}")));
    match network.ipv6_subnet {
        None => reject(format!("IPv6 is not enabled on network {name}; create the network with --ipv6")),
        Some(_) if !network.is_assignable(ipv4) => reject(format!(
            "a task's IPv6 address is derived from its IPv4 address, which must be in {}; specify \
             only ip=ADDRESS",
            network.subnet
        )),
        Some(subnet) if embed_in_ipv6(subnet, ipv4) != ipv6 => reject(format!(
            "a task's IPv6 address is derived from its IPv4 address; for {ipv4} it must be {}",
            embed_in_ipv6(subnet, ipv4)
        )),
        Some(_) => Ok(()),
    }
}

fn subnets_overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

fn invalid_field(field: &'static str, reason: String) -> ApiError {
    ApiError::Invalid(SpecError::Invalid { field, reason })
}

fn service_name_of(store: &Store, service: swarm_model::ServiceId) -> &str {
    store.service_record(service).map_or("a service", |record| &record.service.spec.name)
}

fn list_names(services: &[&str]) -> String {
    let more = services.len().saturating_sub(MAX_LISTED_SERVICES);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("{}{more}", services[..services.len().min(MAX_LISTED_SERVICES)].join(", "))
}

fn network_not_found(store: &Store, query: &str) -> ApiError {
    let candidates = lookup::similar_names(query, store.networks().map(|network| network.spec.name.as_str()));
    ApiError::NotFound { kind: ResourceKind::Network, query: query.to_owned(), candidates }
}
