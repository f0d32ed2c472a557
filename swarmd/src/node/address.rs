//! Determines this node's addresses from the operator's flags or from the machine's interfaces.

use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::{Context, bail, ensure};

/// The addresses at which other nodes reach this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The address of the node's manager.
    advertised: Ipv4Addr,
    /// The advertised port, or `None` to advertise the listen port.
    port: Option<u16>,
    /// The node's address for container traffic between nodes.
    pub data_address: Ipv4Addr,
}

impl NodeAddresses {
    pub fn advertised_socket(&self, listen: SocketAddrV4) -> SocketAddrV4 {
        SocketAddrV4::new(self.advertised, self.port.unwrap_or(listen.port()))
    }

    /// Returns the address for a join request. Without a port, the node will listen on the other managers' port.
    pub fn manager_address(&self, listen: Option<SocketAddrV4>) -> String {
        match self.port.or(listen.map(|listen| listen.port())) {
            Some(port) => SocketAddrV4::new(self.advertised, port).to_string(),
            None => self.advertised.to_string(),
        }
    }
}

/// `advertise` is `HOST[:PORT]` and `data` is `HOST`, where `HOST` is an address or an interface name. An empty
/// `advertise` means the default route's address; an empty `data` means the advertised address. Behind NAT, the
/// advertised address may belong to a router, and `data` must then be given. Fails if this machine lacks the data
/// address or has no default route.
pub fn resolve_addresses(advertise: &str, data: &str) -> anyhow::Result<NodeAddresses> {
    if advertise.matches(':').count() > 1 || data.contains(':') && data.parse::<SocketAddrV4>().is_err() {
        bail!("cannot use an IPv6 address: nodes reach each other only over IPv4; {IPV4_ADVICE}");
    }

    let local =
        LocalAddresses(swarm_network::host_addresses().context("cannot read this machine's addresses")?);
    if advertise.is_empty() {
        let advertised = default_route_address()?;
        let data_address = local.data_address(data, advertised)?;
        return Ok(NodeAddresses { advertised, port: None, data_address });
    }
    local.resolve(advertise, data)
}

/// Whether `address` is the wildcard or belongs to this host. Usually one route lookup; no packet is sent.
pub fn is_usable(address: Ipv4Addr) -> bool {
    let is_listed =
        || swarm_network::host_addresses().map_or(true, |local| local.iter().any(|(_, it)| *it == address));
    // For a secondary address, the kernel picks the primary address as the source, so a mismatch falls back to
    // searching all interfaces.
    address.is_unspecified()
        || address.is_loopback()
        || swarm_agent::source_address(address) == Some(address)
        || is_listed()
}

/// This machine's IPv4 addresses, with their interfaces.
struct LocalAddresses(Vec<(String, Ipv4Addr)>);

impl LocalAddresses {
    fn resolve(&self, advertise: &str, data: &str) -> anyhow::Result<NodeAddresses> {
        let (host, port) = match advertise.rsplit_once(':') {
            Some((host, port)) => {
                let port = port
                    .parse()
                    .with_context(|| format!("invalid port {port:?} in address {advertise:?}"))?;
                (host, Some(port))
            }
            None => (advertise, None),
        };
        let advertised = self.resolve_host(host)?;
        Ok(NodeAddresses { advertised, port, data_address: self.data_address(data, advertised)? })
    }

    fn data_address(&self, text: &str, advertised: Ipv4Addr) -> anyhow::Result<Ipv4Addr> {
        let address = if text.is_empty() { advertised } else { self.resolve_host(text)? };
        let known =
            || self.0.iter().map(|(name, local)| format!("{local} ({name})")).collect::<Vec<_>>().join(", ");
        ensure!(
            self.0.iter().any(|(_, local)| *local == address),
            ForeignAddress { address, known: known() }
        );
        Ok(address)
    }

    /// Parses `host` as an address, or returns the address of the interface with that name.
    fn resolve_host(&self, host: &str) -> anyhow::Result<Ipv4Addr> {
        if let Ok(address) = host.parse::<Ipv4Addr>() {
            ensure!(
                !(address.is_unspecified() || address.is_multicast() || address.is_broadcast()),
                "cannot advertise {address} to other nodes; specify a unicast address of this machine"
            );
            return Ok(address);
        }
        let of_interface = self.0.iter().filter(|(name, _)| name == host).map(|(_, address)| *address);
        match of_interface.collect::<Vec<_>>()[..] {
            [address] => Ok(address),
            [] => {
                bail!("invalid address {host:?}: must be an IPv4 address or a local interface that has one")
            }
            ref several => {
                let several: Vec<String> = several.iter().map(ToString::to_string).collect();
                bail!("interface {host} has multiple addresses; specify one of {}", several.join(", "))
            }
        }
    }
}

/// Returns the source address that this machine uses for the default route.
fn default_route_address() -> anyhow::Result<Ipv4Addr> {
    // A documentation address (RFC 5737) matches only the default route.
    if let Some(address) = swarm_agent::source_address(Ipv4Addr::new(203, 0, 113, 1)) {
        return Ok(address);
    }
    require_ipv4().map_err(|error| anyhow::anyhow!("{error}; {IPV4_ADVICE}"))?;
    bail!("cannot detect this machine's address: no default route; specify the address with --advertise-addr")
}

pub const IPV4_ADVICE: &str = "give each host an IPv4 address, e.g. in a private network or a VPN";

/// Fails on a host that has only IPv6.
pub fn require_ipv4() -> anyhow::Result<()> {
    let has_ipv4 = swarm_network::host_addresses()?.iter().any(|(_, it)| !it.is_loopback());
    ensure!(
        has_ipv4 || !has_public_ipv6(),
        "this machine has only IPv6, but nodes reach each other over IPv4"
    );
    Ok(())
}

/// Whether visitors may come over IPv6, for which the MTU of the interface with `data_address` is too small.
pub fn lacks_ipv6_mtu(data_address: Ipv4Addr) -> bool {
    has_public_ipv6()
        && swarm_network::examine_host_network(data_address)
            .is_ok_and(|it| it.mtu.is_some_and(|mtu| mtu < swarm_agent::host_checks::MIN_IPV6_MTU))
}

/// Whether an interface has an address in 2000::/3.
fn has_public_ipv6() -> bool {
    std::fs::read_to_string("/proc/net/if_inet6")
        .is_ok_and(|it| it.lines().any(|line| line.starts_with(['2', '3'])))
}

#[derive(Debug, thiserror::Error)]
#[error(
    "this machine does not have the address {address}; it has {known}. If {address} is a NAT \
     address that forwards to this machine, specify a local address with --data-path-addr"
)]
pub struct ForeignAddress {
    address: Ipv4Addr,
    known: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(advertise: &str, data: &str) -> String {
        let local = |name: &str, address: [u8; 4]| (name.to_owned(), Ipv4Addr::from(address));
        let local = LocalAddresses(vec![
            local("eth0", [10, 0, 0, 1]),
            local("eth1", [10, 1, 0, 1]),
            local("eth2", [10, 2, 0, 1]),
            local("eth2", [10, 2, 0, 2]),
        ]);
        match local.resolve(advertise, data) {
            Ok(addresses) => format!("{} {}", addresses.manager_address(None), addresses.data_address),
            Err(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn addresses_and_interfaces_take_an_optional_port() {
        assert_eq!(resolved("10.0.0.1", ""), "10.0.0.1 10.0.0.1");
        assert_eq!(resolved("eth0:99", "eth1"), "10.0.0.1:99 10.1.0.1");
        assert!(resolved("eth2", "").contains("specify one of 10.2.0.1, 10.2.0.2"));
        for bad in ["0.0.0.0", "x", "10.0.0.1:x", ""] {
            assert!(!resolved(bad, "").contains("10.0.0.1 "), "{bad}");
        }
    }

    #[test]
    fn a_foreign_advertised_address_requires_a_local_data_address() {
        assert!(
            resolved("192.0.2.1", "").contains("does not have the address 192.0.2.1; it has 10.0.0.1 (eth0)")
        );
        assert!(resolved("10.0.0.1", "192.0.2.1").contains("does not have"));
        assert_eq!(resolved("192.0.2.1", "10.0.0.1"), "192.0.2.1 10.0.0.1");
    }

    #[test]
    fn the_advertised_port_defaults_to_the_listen_port() {
        let listen = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 7);
        for (port, expect) in [(None, "10.0.0.1:7"), (Some(99), "10.0.0.1:99")] {
            let advertised = Ipv4Addr::new(10, 0, 0, 1);
            let addresses = NodeAddresses { advertised, port, data_address: advertised };
            assert_eq!(addresses.advertised_socket(listen).to_string(), expect);
            assert_eq!(addresses.manager_address(Some(listen)), expect);
        }
    }
}
