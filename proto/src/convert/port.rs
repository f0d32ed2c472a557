//! Converts published ports, and the ports that a task must listen on to be ready.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use swarm_model as model;

use super::field::named;
use super::{ConvertError, WireField};
use crate::v1 as wire;

messages! {
    PortSpec {
        protocol,
        mode,
        target: named("target port"),
        published: named("published port"),
        traffic,
        proxy_protocol,
        host_ips: host_ips,
        published_range,
    }
    PortStatus {
        open_ports as open: named("container port"),
        missing_ports as missing: named("container port"),
        waived_ports as waived: named("container port"),
        listening_ports as listening: named("container port"),
        awaits_expected,
        loopback_ports as loopback: named("container port"),
        client_ports as with_clients: named("container port"),
    }
    WaivablePorts { routes: named("container port"), published: named("container port") }
}

pairs! {
    port_spec::Range(u16, u16) { first: named("published port"), last: named("published port") }
}

enums! {
    Protocol as port_spec::Protocol: "protocol" { Tcp, Udp } or Tcp;
    PortMode as port_spec::Mode: "port mode" { Ingress, Host } or Ingress;
    TrafficPolicy as port_spec::Traffic: "traffic" { Cluster, PreferLocal, LocalOnly };
    SessionAffinity: "session-affinity" { None, ClientIp };
    EndpointMode: "endpoint-mode" { Vip, Dnsrr };
}

/// Returns the addresses sorted and without duplicates, so that equal sets compare equal.
pub(super) fn host_ips(texts: Vec<String>) -> Result<Vec<IpAddr>, ConvertError> {
    let addresses: BTreeSet<IpAddr> = named(texts, "host-ip")?;
    Ok(addresses.into_iter().collect())
}

impl From<wire::ReadinessPolicy> for model::ReadinessPolicy {
    fn from(it: wire::ReadinessPolicy) -> Self {
        let timeout = (it.timeout != 0).then(|| Duration::from_micros(it.timeout));
        Self { timeout, skips_ports: it.skip_ports, ignores_requests: it.ignore_requests }
    }
}

/// Converts the readiness policy. The default policy is omitted from the wire message.
impl WireField<Option<wire::ReadinessPolicy>> for model::ReadinessPolicy {
    fn from_wire(policy: Option<wire::ReadinessPolicy>, _: &'static str) -> Result<Self, ConvertError> {
        Ok(policy.unwrap_or_default().into())
    }

    fn to_wire(&self) -> Option<wire::ReadinessPolicy> {
        let policy = wire::ReadinessPolicy {
            timeout: self.timeout.to_wire(),
            skip_ports: self.skips_ports,
            ignore_requests: self.ignores_requests,
        };
        (!self.is_default()).then_some(policy)
    }
}

impl WireField<u32> for model::FailingCheck {
    fn from_wire(port: u32, name: &'static str) -> Result<Self, ConvertError> {
        Ok(if port == 0 { Self::AllPorts } else { Self::Port(u16::from_wire(port, name)?) })
    }

    fn to_wire(&self) -> u32 {
        match self {
            Self::AllPorts => 0,
            Self::Port(port) => (*port).into(),
        }
    }
}
