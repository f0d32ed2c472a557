//! Converts nodes, their specs and their descriptions of themselves.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model as model;
use swarm_model::{GenericSupply, Machine};

use super::field::{Entry, named, or_empty, read};
use super::{ConvertError, WireField, check_limit, invalid};
use crate::v1 as wire;

messages! {
    DockerSettings { subnet_pools, subnet_size, docker_as_sent }
    NodeSpec { role, availability, labels }
    EngineDescription {
        hostname,
        platform,
        resources: or_empty,
        labels,
        data_address: named("data address"),
        version,
        generic_resources: generic_supplies,
        devices: decode_devices,
        unsupported_limits: or_empty,
        memory_limit_bytes,
        lacks_ipv6_mtu,
    }
    UnsupportedLimits { memory, swap, cpu_quota, cpu_shares, cpuset, pids }
    Platform { os, arch; finish(canonical_platform) }
    Machine { addresses_since_boot: machine_addresses, id, address as data_address: named("data address"), is_duplicate }
}

enums! {
    NodeRole: "role" { Worker, Manager } or Worker;
    Availability as NodeAvailability: "availability" { Active, Pause, Drain, DrainWithData } or Active;
    NodeState: "node state" { Unknown, Ready, Down };
    ClaimVerdict: "verdict" { Granted, Wait, Duplicate };
}

fn canonical_platform(it: model::Platform) -> Result<model::Platform, ConvertError> {
    Ok(model::Platform { os: it.os.to_ascii_lowercase(), arch: model::Platform::canonical_arch(&it.arch) })
}

fn machine_addresses(addresses: Vec<String>) -> Result<Vec<std::net::Ipv4Addr>, ConvertError> {
    check_limit("the number of the machine's addresses", addresses.len(), Machine::MAX_ADDRESSES)?;
    named(addresses, "data address")
}

fn decode_devices(names: Vec<String>) -> Result<BTreeSet<String>, ConvertError> {
    check_limit("number of CDI devices on the node", names.len(), model::MAX_DEVICE_NAMES)?;
    match names.iter().find(|name| model::split_device_name(name).is_none()) {
        Some(wrong) => Err(invalid("device name", wrong)),
        None => read(names),
    }
}

/// Converts a node's generic resources, with size limits so that a node cannot exhaust the managers' memory.
fn generic_supplies(
    list: Vec<wire::GenericResource>,
) -> Result<BTreeMap<String, GenericSupply>, ConvertError> {
    let entries = list.iter().map(|resource| resource.names.len().max(1)).sum();
    check_limit("number of generic resources on the node", entries, GenericSupply::MAX_ENTRIES)?;
    let texts = list.iter().flat_map(|resource| resource.names.iter().chain([&resource.kind]));
    let longest = texts.map(String::len).max().unwrap_or(0);
    check_limit("length in bytes of a generic resource's name", longest, GenericSupply::MAX_NAME_BYTES)?;
    read(list)
}

impl Entry<String, GenericSupply> for wire::GenericResource {
    fn into_entry(self) -> Result<(String, GenericSupply), ConvertError> {
        Ok(match self.names.is_empty() {
            true => (self.kind, GenericSupply::Count(self.amount)),
            false => (self.kind, GenericSupply::Names(read(self.names)?)),
        })
    }

    fn from_entry(kind: &String, supply: &GenericSupply) -> Self {
        let names = match supply {
            GenericSupply::Count(_) => Vec::new(),
            GenericSupply::Names(names) => names.to_wire(),
        };
        Self { kind: kind.clone(), amount: supply.amount(), names }
    }
}

/// Converts the resource units of one kind that are assigned to a task, e.g. GPU IDs.
impl Entry<String, Vec<String>> for wire::GenericResource {
    fn into_entry(self) -> Result<(String, Vec<String>), ConvertError> {
        Ok((self.kind, self.names))
    }

    fn from_entry(kind: &String, names: &Vec<String>) -> Self {
        Self { kind: kind.clone(), amount: names.len() as u64, names: names.clone() }
    }
}

impl From<model::ClaimVerdict> for wire::CheckMachineResponse {
    fn from(verdict: model::ClaimVerdict) -> Self {
        Self { verdict: verdict.to_wire() }
    }
}

impl TryFrom<wire::CheckMachineResponse> for model::ClaimVerdict {
    type Error = ConvertError;

    fn try_from(response: wire::CheckMachineResponse) -> Result<Self, ConvertError> {
        read(response.verdict)
    }
}

/// Converts the replicated fields. The caller adds the observed fields: state, reservations and leadership.
impl From<&model::Node> for wire::Node {
    fn from(node: &model::Node) -> Self {
        Self {
            id: node.id.to_string(),
            meta: Some(wire::Meta::new(node.version, node.created_at, node.updated_at)),
            spec: node.spec.to_wire(),
            engine: node.engine.to_wire(),
            index: node.index.into(),
            manager_address: node.manager_address.to_wire(),
            ..Self::default()
        }
    }
}
