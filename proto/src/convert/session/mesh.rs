//! Converts routing mesh updates. The wire has one row per node or port; the model has one map per attribute.

use std::collections::BTreeMap;

use swarm_model as model;

use super::encryption::tunnel_keys;
use crate::convert::field::{named, read};
use crate::convert::port::host_ips;
use crate::convert::{ConvertError, WireField};
use crate::v1 as wire;

impl TryFrom<wire::MeshDelta> for model::MeshDelta {
    type Error = ConvertError;

    fn try_from(delta: wire::MeshDelta) -> Result<Self, ConvertError> {
        let mut mesh = Self {
            base: read(delta.base)?,
            version: named(delta.version, "version")?,
            nodes: BTreeMap::new(),
            ports: BTreeMap::new(),
            policies: BTreeMap::new(),
            host_ips: BTreeMap::new(),
            health_port: named(delta.health_port, "health port")?,
            tunnel_keys: BTreeMap::new(),
            encryption: read(delta.encryption)?,
        };
        for node in delta.nodes {
            let address = named(node.data_address, "data address")?;
            let index = named(node.index, "internal node number")?;
            mesh.nodes.insert(index, address);
            if !node.tunnel_keys.is_empty() {
                mesh.tunnel_keys.insert(index, tunnel_keys(node.tunnel_keys)?);
            }
        }
        for port in delta.ports {
            let key = (read(port.protocol)?, named(port.published, "published port")?);
            let policy = model::PortPolicy {
                affinity: read(port.affinity)?,
                traffic: read(port.traffic)?,
                is_held: port.is_held,
            };
            if policy != model::PortPolicy::default() {
                mesh.policies.insert(key, policy);
            }
            if !port.host_ips.is_empty() {
                mesh.host_ips.insert(key, host_ips(port.host_ips)?);
            }
            mesh.ports.insert(key, (!port.removed).then_some(named(port.backends, "backend")?));
        }
        Ok(mesh)
    }
}

impl From<&model::MeshDelta> for wire::MeshDelta {
    fn from(delta: &model::MeshDelta) -> Self {
        let nodes = delta.nodes.iter().map(|(index, address)| wire::MeshNode {
            index: index.to_wire(),
            data_address: address.to_wire(),
            tunnel_keys: delta.tunnel_keys.get(index).map_or_else(Vec::new, WireField::to_wire),
        });
        let ports = delta.ports.iter().map(|(port @ (protocol, published), backends)| {
            let policy = delta.policies.get(port).copied().unwrap_or_default();
            wire::MeshPort {
                protocol: protocol.to_wire(),
                published: published.to_wire(),
                removed: backends.is_none(),
                backends: backends.as_ref().map_or_else(Vec::new, WireField::to_wire),
                traffic: policy.traffic.to_wire(),
                affinity: policy.affinity.to_wire(),
                is_held: policy.is_held,
                host_ips: delta.host_ips.get(port).map_or_else(Vec::new, WireField::to_wire),
            }
        });
        Self {
            base: delta.base.to_wire(),
            version: delta.version.to_wire(),
            nodes: nodes.collect(),
            ports: ports.collect(),
            health_port: delta.health_port.to_wire(),
            encryption: delta.encryption.to_wire(),
        }
    }
}
