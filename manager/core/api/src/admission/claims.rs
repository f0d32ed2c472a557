//! Tracks the resources that proposed but unapplied writes will allocate or change, so that two writes do not allocate
//! the same resource and no decision relies on state that is about to change.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{FileKind, HostPort, ServiceId, VolumeScope};

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Claims {
    pub ports: Vec<HostPort>,
    pub node_index: Option<u16>,
    /// The services that the write changes or removes, or whose data it moves.
    pub services: Vec<ServiceId>,
    /// The secrets and configs that the write changes or removes.
    pub files: Vec<(FileKind, String)>,
    /// The secrets and configs that the write's services use.
    pub used_files: Vec<(FileKind, String)>,
    /// The networks that the write's services are attached to.
    pub networks: Vec<String>,
    /// The hosts of the routes that the write adds or changes.
    pub hosts: Vec<String>,
    pub new_volumes: Vec<(String, VolumeScope)>,
    pub removes_node: bool,
}

/// The resources reserved by all unapplied writes. Each map value counts the writes that reserve its key.
#[derive(Debug, Default)]
pub struct PendingClaims {
    ports: BTreeSet<HostPort>,
    node_indexes: BTreeSet<u16>,
    /// The number of pending writes per service. There can be several, although only one of them will succeed.
    services: BTreeMap<ServiceId, usize>,
    node_removals: usize,
    files: BTreeSet<(FileKind, String)>,
    used_files: BTreeMap<(FileKind, String), usize>,
    networks: BTreeMap<String, usize>,
    hosts: BTreeMap<String, usize>,
    new_volumes: BTreeMap<(String, VolumeScope), usize>,
}

impl Claims {
    /// Adds further claims of the same write.
    pub fn merge(&mut self, others: Self) {
        let Self {
            ports,
            node_index,
            services,
            files,
            used_files,
            networks,
            hosts,
            new_volumes,
            removes_node,
        } = others;
        self.ports.extend(ports);
        self.node_index = self.node_index.or(node_index);
        self.services.extend(services);
        self.files.extend(files);
        self.used_files.extend(used_files);
        self.networks.extend(networks);
        self.hosts.extend(hosts);
        self.new_volumes.extend(new_volumes);
        self.removes_node |= removes_node;
    }
}

impl PendingClaims {
    pub fn acquire(&mut self, claims: &Claims) {
        self.ports.extend(&claims.ports);
        self.node_indexes.extend(claims.node_index);
        for service in &claims.services {
            *self.services.entry(*service).or_default() += 1;
        }
        self.files.extend(claims.files.iter().cloned());
        for file in &claims.used_files {
            *self.used_files.entry(file.clone()).or_default() += 1;
        }
        for network in &claims.networks {
            *self.networks.entry(network.clone()).or_default() += 1;
        }
        for host in &claims.hosts {
            *self.hosts.entry(host.clone()).or_default() += 1;
        }
        for volume in &claims.new_volumes {
            *self.new_volumes.entry(volume.clone()).or_default() += 1;
        }
        self.node_removals += usize::from(claims.removes_node);
    }

    pub fn release(&mut self, claims: &Claims) {
        for port in &claims.ports {
            self.ports.remove(port);
        }
        if let Some(index) = claims.node_index {
            self.node_indexes.remove(&index);
        }
        for service in &claims.services {
            decrement(&mut self.services, service);
        }
        for file in &claims.files {
            self.files.remove(file);
        }
        for file in &claims.used_files {
            decrement(&mut self.used_files, file);
        }
        for network in &claims.networks {
            decrement(&mut self.networks, network);
        }
        for host in &claims.hosts {
            decrement(&mut self.hosts, host);
        }
        for volume in &claims.new_volumes {
            decrement(&mut self.new_volumes, volume);
        }
        self.node_removals -= usize::from(claims.removes_node);
    }

    pub fn has_port(&self, port: HostPort) -> bool {
        self.ports.contains(&port)
    }

    pub fn claims_host(&self, host: &str) -> bool {
        self.hosts.contains_key(host)
    }

    pub fn has_routes(&self) -> bool {
        !self.hosts.is_empty()
    }

    pub fn changes_service(&self, service: ServiceId) -> bool {
        self.services.contains_key(&service)
    }

    pub fn changes_file(&self, kind: FileKind, name: &str) -> bool {
        self.files.contains(&(kind, name.to_owned()))
    }

    /// Whether a pending write changes this secret or config, or changes a service that uses it.
    pub fn uses_file(&self, kind: FileKind, name: &str) -> bool {
        self.used_files.contains_key(&(kind, name.to_owned())) || self.changes_file(kind, name)
    }

    pub fn network_write_count(&self, name: &str) -> usize {
        self.networks.get(name).copied().unwrap_or_default()
    }

    pub fn creates_volume(&self, name: &str, scope: VolumeScope) -> bool {
        self.new_volumes.contains_key(&(name.to_owned(), scope))
    }

    pub fn removes_node(&self) -> bool {
        self.node_removals > 0
    }

    pub fn has_node_index(&self, index: u16) -> bool {
        self.node_indexes.contains(&index)
    }
}

fn decrement<K: Ord>(writes: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = writes.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            writes.remove(key);
        }
    }
}
