//! Converts network attachments in specs, and the network tables that are sent to nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use swarm_model as model;
use swarm_model::{NetworkId, ServiceId};

use super::field::{Entry, named, read};
use super::{ConvertError, WireField};
use crate::v1 as wire;

messages! {
    NetworksDelta { base, version, networks }
    NetworkTable as NetworkFacts {
        name,
        number: named("internal network number"),
        subnet,
        gateway,
        mtu: named("MTU"),
        internal,
        ipv6_subnet: named("IPv6 subnet"),
        encrypted;
        from_wire { endpoints: BTreeMap::new(), services: BTreeMap::new() }
    }
    Endpoint as NetworkEndpoint {
        node: named("internal node number"), service as service_id, name, hostname,
        outdated_nodes: named("internal node number");
        to_wire { address: String::new(), removed: false }
    }
    NetworkService {
        name,
        aliases,
        address,
        backends: named("backend"),
        affinity,
        replica_address: named("address"),
        extra_addresses: named("address"),
        avoided_ports: named("backend"),
        held_ports: named("address");
        to_wire { service_id: String::new(), removed: false }
    }
}

/// A network that is listed twice gets the aliases of both entries.
impl WireField<Vec<wire::NetworkUse>> for BTreeMap<String, BTreeSet<String>> {
    fn from_wire(wire: Vec<wire::NetworkUse>, _: &'static str) -> Result<Self, ConvertError> {
        let mut networks = Self::new();
        for network in wire {
            networks.entry(network.name).or_default().extend(network.aliases);
        }
        Ok(networks)
    }

    fn to_wire(&self) -> Vec<wire::NetworkUse> {
        let networks = self.iter();
        networks.map(|(name, it)| wire::NetworkUse { name: name.clone(), aliases: it.to_wire() }).collect()
    }
}

impl Entry<String, model::StaticAddress> for wire::ChosenAddress {
    fn into_entry(self) -> Result<(String, model::StaticAddress), ConvertError> {
        let ipv6: Option<Ipv6Addr> = named(self.ipv6, "ip6")?;
        let ipv4: Option<Ipv4Addr> = named(self.ipv4, "ip")?;
        let embedded = ipv6.map(|ipv6| Ipv4Addr::from_bits((ipv6.to_bits() & u128::from(u32::MAX)) as u32));
        let ipv4 = ipv4.or(embedded).ok_or(ConvertError::Missing("address"))?;
        Ok((self.network, model::StaticAddress { ipv4, ipv6 }))
    }

    fn from_entry(network: &String, it: &model::StaticAddress) -> Self {
        Self { network: network.clone(), ipv4: it.ipv4.to_wire(), ipv6: it.ipv6.to_wire() }
    }
}

impl Entry<NetworkId, model::TaskNetwork> for wire::TaskNetwork {
    fn into_entry(self) -> Result<(NetworkId, model::TaskNetwork), ConvertError> {
        let (address, aliases) = (named(self.address, "address")?, read(self.aliases)?);
        Ok((read(self.network_id)?, model::TaskNetwork { address, aliases }))
    }

    fn from_entry(id: &NetworkId, it: &model::TaskNetwork) -> Self {
        Self { network_id: id.to_wire(), address: it.address.to_wire(), aliases: it.aliases.to_wire() }
    }
}

impl Entry<NetworkId, model::NetworkChange> for wire::NetworkChange {
    fn into_entry(self) -> Result<(NetworkId, model::NetworkChange), ConvertError> {
        let id = read(self.network_id)?;
        if self.left {
            return Ok((id, model::NetworkChange::Left));
        }
        let (endpoints, services) = (read(self.endpoints)?, read(self.services)?);
        let Some(settings) = self.whole else {
            return Ok((id, model::NetworkChange::Rows { endpoints, services }));
        };
        let mut table: model::NetworkTable = read(settings)?;
        table.apply_rows(endpoints, services);
        Ok((id, model::NetworkChange::Full(Arc::new(table))))
    }

    fn from_entry(id: &NetworkId, change: &model::NetworkChange) -> Self {
        let network = Self { network_id: id.to_wire(), ..Self::default() };
        match change {
            model::NetworkChange::Left => Self { left: true, ..network },
            model::NetworkChange::Rows { endpoints, services } => {
                Self { endpoints: endpoints.to_wire(), services: services.to_wire(), ..network }
            }
            model::NetworkChange::Full(table) => Self {
                whole: Some(table.as_ref().into()),
                endpoints: table.endpoints.iter().map(|(it, row)| wire_endpoint(it, Some(row))).collect(),
                services: table.services.iter().map(|(id, row)| wire_service(id, Some(row))).collect(),
                ..network
            },
        }
    }
}

impl Entry<Ipv4Addr, Option<model::Endpoint>> for wire::NetworkEndpoint {
    fn into_entry(self) -> Result<(Ipv4Addr, Option<model::Endpoint>), ConvertError> {
        Ok((named(self.address.clone(), "address")?, read((!self.removed).then_some(self))?))
    }

    fn from_entry(address: &Ipv4Addr, row: &Option<model::Endpoint>) -> Self {
        wire_endpoint(address, row.as_ref())
    }
}

fn wire_endpoint(address: &Ipv4Addr, row: Option<&model::Endpoint>) -> wire::NetworkEndpoint {
    let fields = row.map(wire::NetworkEndpoint::from).unwrap_or_default();
    wire::NetworkEndpoint { address: address.to_wire(), removed: row.is_none(), ..fields }
}

impl Entry<ServiceId, Option<model::NetworkService>> for wire::NetworkService {
    fn into_entry(self) -> Result<(ServiceId, Option<model::NetworkService>), ConvertError> {
        Ok((read(self.service_id.clone())?, read((!self.removed).then_some(self))?))
    }

    fn from_entry(id: &ServiceId, row: &Option<model::NetworkService>) -> Self {
        wire_service(id, row.as_ref())
    }
}

fn wire_service(id: &ServiceId, row: Option<&model::NetworkService>) -> wire::NetworkService {
    let fields = row.map(wire::NetworkService::from).unwrap_or_default();
    wire::NetworkService { service_id: id.to_wire(), removed: row.is_none(), ..fields }
}
