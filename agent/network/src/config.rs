//! Configuration of a node's data path.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::{Ipv4Net, Ipv6Net};
use swarm_model::{DataPort, Protocol};

/// How this node takes part in the cluster's network. All nodes must agree on pool, VNI and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeNetworkConfig {
    /// The node's number, from 1; it gives the node its block of the pool.
    pub index: u16,
    /// The node's address on the underlay, through which other nodes reach its tunnel.
    pub data_address: Ipv4Addr,
    /// Gateway addresses of all tasks of all nodes.
    pub pool: Ipv4Net,
    /// Where tasks have IPv6 addresses besides, each with its gateway address at its end (a /96 or larger); `None`: nowhere, and
    /// published ports answer over IPv4 alone.
    pub ipv6: Option<Ipv6Net>,
    /// VXLAN network identifier of the mesh tunnel.
    pub vni: u32,
    /// UDP port of the tunnel.
    pub vxlan_port: u16,
    /// MTU of the underlay in bytes; `None` takes that of the device that holds the data address.
    pub mtu: Option<u16>,
    /// How many task networks are kept prepared, so that attaching one costs no time.
    pub prepared: usize,
    /// Ports of nodes that tasks may use although no task is behind them.
    pub open_to_tasks: BTreeSet<(Protocol, u16)>,
    /// Tasks may ask the metadata service of the machine's cloud, which tells its credentials.
    pub open_metadata: bool,
    /// Have the kernel keep the firewall's tables when nobody has their socket any more, if it can (Linux 6.9). Without, a
    /// node does what it does on older kernels.
    pub lasting_tables: bool,
    /// Use the nftables egress hook if the kernel has it. On by default, unless `SWARM_NO_EGRESS_HOOK` is set.
    pub egress_hook: bool,
}

impl NodeNetworkConfig {
    /// The gateway pool where none is configured: room for 4095 nodes.
    pub const DEFAULT_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 192, 0, 0), 10);
    pub const DEFAULT_VNI: u32 = 4096;
    pub const DEFAULT_VXLAN_PORT: u16 = DataPort::USUAL.0;
    pub const DEFAULT_PREPARED: usize = 16;
    /// Tasks ask the name servers that their node asks, and one of the nodes may be that.
    pub const DEFAULT_OPEN_TO_TASKS: [(Protocol, u16); 2] = [(Protocol::Udp, 53), (Protocol::Tcp, 53)];

    /// A node with the defaults for everything but its number and address.
    pub fn new(index: u16, data_address: Ipv4Addr) -> Self {
        Self {
            index,
            data_address,
            pool: Self::DEFAULT_POOL,
            ipv6: None,
            vni: Self::DEFAULT_VNI,
            vxlan_port: Self::DEFAULT_VXLAN_PORT,
            mtu: None,
            prepared: Self::DEFAULT_PREPARED,
            open_to_tasks: Self::DEFAULT_OPEN_TO_TASKS.into(),
            open_metadata: false,
            lasting_tables: true,
            egress_hook: std::env::var_os("SWARM_NO_EGRESS_HOOK").is_none(),
        }
    }
}
