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

pub use crate::catalog::Catalog;
pub use container_spec::{command_words, container_spec, file_target, health_check, health_test, mount};
pub use image::{
    ImageDocument, blob_sizes, familiar_name, history_steps, image, image_reference, split_tag,
    tags_and_digests,
};
pub use node::{generic_resources, node};
pub use resources::{MTU_OPTION, config, network, network_as_sent, network_endpoint, secret, volume};
pub use service::{counted_resources, port, service, service_spec, task_spec, update_status};
pub use task::{Task, desired_state, health, task};

/// Docker's built-in networks. Each name is also the network's ID.
pub const BRIDGE_NETWORK: &str = "bridge";
pub const HOST_NETWORK: &str = "host";
pub const NONE_NETWORK: &str = "none";

/// Formats microseconds since the epoch as RFC 3339. Returns `None` for 0.
pub fn format_time(micros: u64) -> Option<String> {
    let time = jiff::Timestamp::from_microsecond(i64::try_from(micros).ok()?).ok()?;
    (micros != 0).then(|| time.to_string())
}

pub(crate) fn now_micros() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0)
}

pub(crate) fn to_seconds(micros: u64) -> i64 {
    to_signed(micros / 1_000_000)
}

/// Converts microseconds to nanoseconds, the unit of Docker's durations.
pub(crate) fn to_nanos(micros: u64) -> i64 {
    i64::try_from(micros.saturating_mul(1_000)).unwrap_or(i64::MAX)
}

/// Converts to `i64`. Larger values become -1, which is how Docker writes "unlimited" and "all".
pub(crate) fn to_signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(-1)
}

/// Returns `None` for a default value, because Docker omits most empty values.
pub(crate) fn non_default<T: Default + PartialEq + Clone>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

fn non_empty<T>(items: impl Iterator<Item = T>) -> Option<Vec<T>> {
    Some(items.collect::<Vec<_>>()).filter(|items| !items.is_empty())
}

pub(crate) fn to_hash_map(entries: &BTreeMap<String, String>) -> HashMap<String, String> {
    entries.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
}

pub(crate) fn object_version(index: u64) -> Option<docker::ObjectVersion> {
    Some(docker::ObjectVersion { index: Some(index) })
}

/// Returns the string form of an optional value, or an empty string.
pub fn str_or_empty(value: &Option<impl AsRef<str>>) -> &str {
    value.as_ref().map_or("", AsRef::as_ref)
}
