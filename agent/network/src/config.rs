//! Configuration of a node's data path.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::{Ipv4Net, Ipv6Net};
use swarm_model::{DataPort, Protocol};

/// The settings of this node's data path. All nodes must use the same pool, VNI and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeNetworkConfig {
    /// The node's index, starting at 1. It determines which subnet of `pool` belongs to the node.
    pub index: u16,
    /// The node's address on the host network, through which other nodes reach its tunnel.
    pub data_address: Ipv4Addr,
    /// The address range from which all tasks get their address for published ports and external traffic.
    pub pool: Ipv4Net,
    /// The range (/96 or larger) for tasks' IPv6 addresses, which end in the task's IPv4 gateway address. With `None`,
    /// tasks have no IPv6 address and published ports work only over IPv4.
    pub ipv6: Option<Ipv6Net>,
    /// The VXLAN network identifier of the mesh tunnel.
    pub vni: u32,
    pub vxlan_port: u16,
    /// The MTU of the host network in bytes. `None` uses the MTU of the interface that has `data_address`.
    pub mtu: Option<u16>,
    /// The number of task network namespaces that are created in advance, so that attaching a task is fast.
    pub spare_namespaces: usize,
    /// The ports of nodes that tasks may connect to even though no task publishes them.
    pub ports_open_to_tasks: BTreeSet<(Protocol, u16)>,
    /// Whether tasks may access the cloud's metadata service, which exposes the machine's credentials.
    pub allow_metadata: bool,
    /// Whether tasks are also kept from host programs at the public addresses of other nodes.
    pub guards_public_addresses: bool,
    /// Whether the nftables tables outlive their owning socket, if the kernel supports that (Linux 6.9).
    pub persistent_tables: bool,
    /// Use the nftables egress hook if the kernel has it. On by default, unless `SWARM_NO_EGRESS_HOOK` is set.
    pub use_egress_hook: bool,
}

impl NodeNetworkConfig {
    /// The default address range for tasks, large enough for 4095 nodes.
    pub const DEFAULT_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 192, 0, 0), 10);
    pub const DEFAULT_VNI: u32 = 4096;
    pub const DEFAULT_VXLAN_PORT: u16 = DataPort::FOR_NEW_CLUSTERS.0;
    pub const DEFAULT_SPARE_NAMESPACES: usize = 16;
    /// DNS is open by default, because tasks use their node's name servers, which may run on a node.
    pub const DEFAULT_OPEN_PORTS: [(Protocol, u16); 2] = [(Protocol::Udp, 53), (Protocol::Tcp, 53)];

    pub fn new(index: u16, data_address: Ipv4Addr) -> Self {
        Self {
            index,
            data_address,
            pool: Self::DEFAULT_POOL,
            ipv6: None,
            vni: Self::DEFAULT_VNI,
            vxlan_port: Self::DEFAULT_VXLAN_PORT,
            mtu: None,
            spare_namespaces: Self::DEFAULT_SPARE_NAMESPACES,
            ports_open_to_tasks: Self::DEFAULT_OPEN_PORTS.into(),
            allow_metadata: false,
            guards_public_addresses: false,
            persistent_tables: true,
            use_egress_hook: std::env::var_os("SWARM_NO_EGRESS_HOOK").is_none(),
        }
    }
}
