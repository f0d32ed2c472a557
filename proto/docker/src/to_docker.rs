//! The cluster's objects as Docker's types. The Docker API and `swarmctl inspect` both use these conversions.

pub(crate) mod container;
mod container_spec;
mod image;
mod node;
mod resources;
mod service;
mod task;

use std::collections::{BTreeMap, HashMap};

use bollard_stubs::models as docker;
use swarm_proto::v1;

pub use container_spec::{command_words, container_spec, file_target, health_check, health_test, mount};
pub use image::{ImageDocument, familiar_name, image, image_names, image_reference, split_tag};
pub use node::{generic_resources, node};
pub use resources::{MTU_OPTION, config, network, network_details, secret, volume};
pub use service::{Service, counted_resources, port, service, service_spec, task_spec, update_status};
pub use task::{Task, desired_state, health, task};

/// Docker's built-in networks. Each name is also the network's ID.
pub const BRIDGE: &str = "bridge";
pub const HOST: &str = "host";
pub const NONE: &str = "none";

/// Networks, secrets and configs. Our specs refer to them by name, and Docker's by ID.
///
/// With an empty catalog, the conversions show names, and addresses without a prefix length.
#[derive(Default)]
pub struct Catalog {
    networks: BTreeMap<String, v1::Network>,
    file_ids: BTreeMap<(i32, String), String>,
}

impl Catalog {
    pub fn new(networks: Vec<v1::Network>, files: impl IntoIterator<Item = v1::FileObject>) -> Self {
        Self {
            networks: networks.into_iter().map(|network| (network.name.clone(), network)).collect(),
            file_ids: files.into_iter().map(|file| ((file.kind, file.name), file.id)).collect(),
        }
    }

    /// By name, ID or unique ID prefix.
    pub(crate) fn find_network(&self, name: &str) -> Option<&v1::Network> {
        let mut by_id =
            self.networks.values().filter(|network| !name.is_empty() && network.id.starts_with(name));
        self.networks.get(name).or_else(|| by_id.next().filter(|_| by_id.next().is_none()))
    }

    pub(crate) fn file_name(&self, id: &str) -> Option<&str> {
        self.file_ids.iter().find(|(_, known)| *known == id).map(|((_, name), _)| name.as_str())
    }

    fn network_id(&self, name: &str) -> String {
        self.networks.get(name).map_or(name, |network| &network.id).to_owned()
    }

    fn prefix_length(&self, network: &str) -> Option<i64> {
        self.networks.get(network)?.subnet.split_once('/')?.1.parse().ok()
    }

    fn cidr(&self, v1::NetworkAddress { network, address, .. }: &v1::NetworkAddress) -> String {
        self.prefix_length(network).map_or_else(|| address.clone(), |length| format!("{address}/{length}"))
    }
}

/// RFC 3339, from microseconds since the epoch. `None` for 0.
pub fn time(micros: u64) -> Option<String> {
    let time = jiff::Timestamp::from_microsecond(i64::try_from(micros).ok()?).ok()?;
    (micros != 0).then(|| time.to_string())
}

pub(crate) fn now() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0)
}

pub(crate) fn seconds(micros: u64) -> i64 {
    signed(micros / 1_000_000)
}

/// Docker's durations are in nanoseconds.
pub(crate) fn nanos(micros: u64) -> i64 {
    i64::try_from(micros.saturating_mul(1_000)).unwrap_or(i64::MAX)
}

/// Docker writes "unlimited" and "all" as -1.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(-1)
}

/// Docker omits most empty values.
pub(crate) fn set<T: Default + PartialEq + Clone>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

fn list<T>(items: impl Iterator<Item = T>) -> Option<Vec<T>> {
    Some(items.collect::<Vec<_>>()).filter(|items| !items.is_empty())
}

pub(crate) fn map(entries: &BTreeMap<String, String>) -> HashMap<String, String> {
    entries.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
}

pub(crate) fn version(index: u64) -> Option<docker::ObjectVersion> {
    Some(docker::ObjectVersion { index: Some(index) })
}
