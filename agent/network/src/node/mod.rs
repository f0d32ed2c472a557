//! The data path of one node: tunnel, routing mesh, task networks and firewall.
//!
//! The in-memory state is authoritative. An operation changes it and then updates the kernel in one nftables
//! transaction. If the kernel rejects the change because other software modified the tables, they are reloaded from
//! memory in one transaction, which does not affect established connections.

mod attachments;
mod cleanup;
mod counters;
mod dump;
mod encrypted_link;
mod encryption;
mod firewall_socket;
pub(crate) mod foreign_firewalls;
pub(crate) mod forwarding;
mod host_ips;
mod host_programs;
pub(crate) mod kernel_features;
pub(crate) mod kernel_probe;
mod kernel_state;
mod leave_overlays;
mod lost_tasks;
mod mesh;
mod netns_pool;
mod network;
mod occupied_ports;
mod open_errors;
mod port_keys;
mod repair;
mod repair_loop;
mod routing_entries;
mod ruleset;
mod set_elements;
mod task_networks;
mod tunnel;
mod wireguard;

pub use firewall_socket::FirewallSocket;
pub use netns_pool::loopback_only_netns;
pub use network::NodeNetwork;
pub(crate) use ruleset::{DEV_PROXY_MARK, ENCRYPTED_LINK, LOOPBACK, TUNNEL_INTERFACE};
