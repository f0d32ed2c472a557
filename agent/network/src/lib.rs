//! The data path of a node: how packets reach the tasks of a cluster.
//!
//! [`NodeNetwork`] owns all kernel state that one node has for the cluster: the tunnel to the other nodes, the routing
//! mesh of published ports, a network namespace and a routed veth pair per task, host ports, outbound NAT, and the
//! overlay networks. [`DevNetwork`] creates the nodes' network namespaces for a cluster on one machine.
//!
//! The kernel is configured only through netlink, over sockets that stay open. Once configured, packets flow without
//! this process, so killing, restarting or upgrading the daemon does not disturb traffic. The caller decides which
//! tasks and backends exist; this crate does not depend on managers, images or processes.

#![deny(unsafe_code)]

mod address_plan;
mod backend_slots;
mod config;
mod conntrack;
mod dev;
mod error;
mod host_checks;
mod ip_protocol;
mod listeners;
mod mesh;
mod netlink;
mod netns;
mod nft;
mod node;
mod overlay;
mod reset;
mod reused_ports;
mod shared_tables;
mod sys;
mod sysctl;
pub mod tunnels;
mod unanswered;

pub use address_plan::{AddressPlan, AddressPlanError};
pub use config::NodeNetworkConfig;
pub use dev::DevNetwork;
pub use error::{DevError, MeshError, OpenError, OverlayError, PrepareError, TaskError};
pub use host_checks::{
    HostNetworkReport, default_deny_inputs, examine_host_network, find_blocking_firewalls, host_addresses,
    host_networks,
};
pub use listeners::{HostIps, ListeningPrograms, tcp_listeners_in_netns};
pub use mesh::{ConnectionCounters, HostPort, Mesh, PortStats, TargetPort};
pub use netlink::NetlinkError;
pub use netns::{connect_within, tcp_socket_within, udp_socket_within};
pub use node::foreign_firewalls::DroppingChain;
pub use node::kernel_probe::{KernelSupport, probe_kernel};
pub use node::{FirewallSocket, NodeNetwork, loopback_only_netns};
pub use overlay::{DnsSockets, Overlay, OverlayReport};
pub use swarm_model::Protocol;
