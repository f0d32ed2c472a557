//! The DNS names of one network.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use swarm_model::{NetworkService, NetworkTable, ServiceId, embed_in_ipv6, extract_ipv4};

/// The label in `tasks.<service>`, which resolves to the task addresses instead of the virtual IP.
const TASKS_LABEL: &str = "tasks";

/// The DNS names of one network's services and tasks, indexed for lookup. All names are in lower case.
#[derive(Debug)]
pub struct Zone {
    table: Arc<NetworkTable>,
    network_name: String,
    addresses: HashMap<String, Vec<Ipv4Addr>>,
    /// The services by name and alias. If several share an alias, the last service in name order wins.
    services: HashMap<String, ServiceId>,
    /// The task addresses by container host name, which clustered applications advertise to each other.
    hosts: HashMap<String, Vec<Ipv4Addr>>,
    /// The task addresses by the name that Compose gives a container, e.g. `shop-db-1`.
    containers: HashMap<String, Vec<Ipv4Addr>>,
    reverse_names: HashMap<Ipv4Addr, String>,
    /// For each stack, an index of only that stack's services and tasks.
    stacks: HashMap<String, Arc<Zone>>,
}

/// Returns the stacks that a service can belong to. The service `db` of the stack `shop` is named `shop_db` and has the
/// alias `db`. A prefix test could not distinguish the stack `shop` from the stack `shop_test`.
fn stacks_of(service: &NetworkService) -> impl Iterator<Item = &str> {
    service.aliases.iter().filter_map(|alias| service.name.strip_suffix(alias.as_str())?.strip_suffix('_'))
}

/// Returns the names that Compose would give a task's container, e.g. `shop-db-1` for `shop_db.1`.
fn compose_names<'a>(service: &'a NetworkService, task: &'a str) -> impl Iterator<Item = String> {
    stacks_of(service).filter_map(move |stack| {
        let (name, slot) = task.strip_prefix(stack)?.strip_prefix('_')?.rsplit_once('.')?;
        Some(format!("{stack}-{name}-{slot}"))
    })
}

/// Indexes the tasks by their Compose names. The index of a stack has none, so that they shadow no other stack's names.
fn container_names(table: &NetworkTable) -> HashMap<String, Vec<Ipv4Addr>> {
    let mut names: HashMap<String, Vec<Ipv4Addr>> = HashMap::new();
    for (&address, endpoint) in &table.endpoints {
        let service = table.services.get(&endpoint.service);
        for name in service.into_iter().flat_map(|it| compose_names(it, &endpoint.name)) {
            names.entry(name.to_lowercase()).or_default().push(address);
        }
    }
    names
}

impl Zone {
    pub fn new(table: &Arc<NetworkTable>) -> Self {
        let mut members: HashMap<&str, BTreeSet<ServiceId>> = HashMap::new();
        for (id, service) in &table.services {
            for stack in stacks_of(service) {
                members.entry(stack).or_default().insert(*id);
            }
        }
        let index = |ids: &BTreeSet<ServiceId>| Arc::new(Self::build_index(table, |id| ids.contains(id)));
        let stacks = members.iter().map(|(stack, ids)| ((*stack).to_owned(), index(ids))).collect();
        Self { stacks, containers: container_names(table), ..Self::build_index(table, |_| true) }
    }

    pub fn stack_zone(&self, stack: &str) -> Option<Arc<Self>> {
        self.stacks.get(stack).cloned()
    }

    fn build_index(table: &Arc<NetworkTable>, includes: impl Fn(&ServiceId) -> bool) -> Self {
        let (addresses, services, hosts, containers, reverse_names, stacks) = Default::default();
        let mut zone = Self {
            table: Arc::clone(table),
            network_name: table.name.to_lowercase(),
            addresses,
            services,
            hosts,
            containers,
            reverse_names,
            stacks,
        };
        for (&address, endpoint) in table.endpoints.iter().filter(|(_, it)| includes(&it.service)) {
            zone.add_addresses(&endpoint.name, [address]);
            zone.reverse_names.insert(address, endpoint.name.to_lowercase());
            if !["", "localhost"].contains(&&*endpoint.hostname) {
                zone.hosts.entry(endpoint.hostname.to_lowercase()).or_default().push(address);
            }
        }
        let mut services: Vec<_> = table.services.iter().filter(|(id, _)| includes(id)).collect();
        services.sort_by_key(|(_, service)| &service.name);
        // An alias that several services share leads only to those with a task, if there are any.
        let with_tasks: BTreeSet<ServiceId> = table.endpoints.values().map(|it| it.service).collect();
        let active = services.iter().filter(|(id, _)| with_tasks.contains(*id));
        let active_aliases: BTreeSet<&String> = active.flat_map(|&(_, it)| &it.aliases).collect();
        for (id, service) in services {
            let tasks = || service.backends.iter().copied();
            let is_offered = |alias: &&String| with_tasks.contains(id) || !active_aliases.contains(*alias);
            for name in service.aliases.iter().filter(is_offered).chain([&service.name]) {
                match service.replica_address.or(service.address) {
                    Some(address) => zone.add_addresses(name, [address]),
                    None => zone.add_addresses(name, tasks()),
                }
                zone.add_addresses(&format!("{TASKS_LABEL}.{name}"), tasks());
                zone.services.insert(name.to_lowercase(), *id);
            }
            for address in service.virtual_ips() {
                zone.reverse_names.insert(address, service.name.to_lowercase());
            }
        }
        zone
    }

    /// Whether this zone was built from this very `Arc`, so that it does not need to be rebuilt.
    pub fn is_built_from(&self, table: &Arc<NetworkTable>) -> bool {
        Arc::ptr_eq(&self.table, table)
    }

    /// Adds addresses to a name. They accumulate, because several services may share an alias.
    fn add_addresses(&mut self, name: &str, addresses: impl IntoIterator<Item = Ipv4Addr>) {
        let entry = self.addresses.entry(name.to_lowercase()).or_default();
        entry.extend(addresses);
        entry.sort_unstable();
        entry.dedup();
    }

    /// Returns the addresses of `name`, which may end with the network's name.
    pub fn find(&self, name: &str) -> Option<&[Ipv4Addr]> {
        self.find_in(&self.addresses, name)
    }

    /// Returns the service that `name` refers to, and its number of backends on this network.
    pub fn find_service(&self, name: &str) -> Option<(ServiceId, usize)> {
        let name = name.strip_prefix(TASKS_LABEL).and_then(|rest| rest.strip_prefix('.')).unwrap_or(name);
        let id = *self.services.get(name)?;
        Some((id, self.table.services[&id].backends.len()))
    }

    /// Returns `task` in the IP version of `address`, if `task` is the only replica behind that virtual IP.
    pub fn sole_replica_address(&self, address: IpAddr, task: Ipv4Addr) -> Option<IpAddr> {
        let endpoint = self.table.endpoints.get(&task)?;
        let mut replicas = self.table.endpoints.values().filter(|other| other.service == endpoint.service);
        // Compare task names, because during an update the old and the new task of one replica share a name.
        if self.table.services.get(&endpoint.service)?.address? != self.to_ipv4(address)?
            || replicas.any(|other| other.name != endpoint.name)
        {
            return None;
        }
        match address {
            IpAddr::V4(_) => Some(task.into()),
            IpAddr::V6(_) => Some(embed_in_ipv6(self.table.ipv6_subnet?, task).into()),
        }
    }

    fn to_ipv4(&self, address: IpAddr) -> Option<Ipv4Addr> {
        match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => extract_ipv4(self.table.ipv6_subnet?, address),
        }
    }

    pub fn find_container(&self, name: &str) -> Option<&[Ipv4Addr]> {
        self.find_in(&self.containers, name)
    }

    pub fn find_host(&self, name: &str) -> Option<&[Ipv4Addr]> {
        self.find_in(&self.hosts, name)
    }

    fn find_in<'a>(&self, names: &'a HashMap<String, Vec<Ipv4Addr>>, name: &str) -> Option<&'a [Ipv4Addr]> {
        let short = || name.strip_suffix(&*self.network_name)?.strip_suffix('.');
        names.get(name).or_else(|| names.get(short()?)).map(Vec::as_slice)
    }

    pub fn find_tasks(&self, service: &str) -> Option<&[Ipv4Addr]> {
        self.find(&format!("{TASKS_LABEL}.{service}"))
    }

    /// Converts `addresses` to their IPv6 counterparts. Yields nothing if the network has no IPv6 subnet.
    pub fn to_ipv6(&self, addresses: &[Ipv4Addr]) -> impl Iterator<Item = Ipv6Addr> {
        let subnet = self.table.ipv6_subnet.into_iter();
        subnet.flat_map(|subnet| addresses.iter().map(move |address| embed_in_ipv6(subnet, *address)))
    }

    /// Returns the name of the task or service at `address`, followed by the network's name.
    pub fn reverse_lookup(&self, address: IpAddr) -> Option<String> {
        self.reverse_names.get(&self.to_ipv4(address)?).map(|name| format!("{name}.{}", self.network_name))
    }
}
