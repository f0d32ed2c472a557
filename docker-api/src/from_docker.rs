//! Converts Docker's specs to this cluster's specs. The managers validate the result.

mod container_spec;
mod mount;
mod network;
mod older_clients;
mod options;
mod run;
mod service;
#[cfg(test)]
mod tests;
mod volume;

use std::collections::{BTreeMap, HashMap};

use crate::error::{Error, Result};
pub use crate::to_docker::str_or_empty;
pub use mount::labelled_volume;
pub use network::network_request;
pub use older_clients::keep_unknown_fields;
pub use options::Warnings;
pub use run::{
    RunContext, RunRequest, add_endpoint, cpu_limit, is_covered_by, recreated_spec, restart_policy,
    standalone_service,
};
pub use service::{SentServiceSpec, service_spec};
pub use volume::{ANONYMOUS_VOLUME_LABEL, apply_driver_options, volume_request};

/// Converts a number to an unsigned type. An absent number becomes 0.
pub fn to_unsigned<T: TryFrom<i64>>(field: &str, number: Option<i64>) -> Result<T> {
    let number = number.unwrap_or(0);
    T::try_from(number).map_err(|_| Error::invalid(format!("invalid {field} {number}: out of range")))
}

/// Converts a limit to `u64`. Docker's -1, which means "unlimited" or "all", becomes `u64::MAX`.
pub fn to_limit(field: &str, number: Option<i64>) -> Result<u64> {
    if number == Some(-1) { Ok(u64::MAX) } else { to_unsigned(field, number) }
}

pub fn nanos_to_micros(field: &str, nanos: Option<i64>) -> Result<Option<u64>> {
    nanos.map(|_| Ok(to_unsigned::<u64>(field, nanos)?.div_ceil(1_000))).transpose()
}

pub fn sorted_map(entries: Option<HashMap<String, String>>) -> BTreeMap<String, String> {
    entries.into_iter().flatten().collect()
}

/// Whether an option has a non-default value. Go clients send zero values for options that are not set.
pub fn is_set<T: Default + PartialEq>(value: &Option<T>) -> bool {
    value.as_ref().is_some_and(|value| *value != T::default())
}

/// Fails with "not supported" for the first of the options that is in use.
pub fn reject_if_set(options: &[(&str, bool)]) -> Result<()> {
    match options.iter().find(|(_, is_used)| *is_used) {
        Some((option, _)) => Err(Error::invalid(format!("{option} is not supported by this cluster"))),
        None => Ok(()),
    }
}

pub fn generated_name(kind: &str) -> String {
    format!("{kind}-{:08x}", rand::random::<u32>())
}
