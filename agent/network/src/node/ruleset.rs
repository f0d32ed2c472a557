//! The nftables rules of a node. They depend only on its configuration, not on its tasks and ports.
//!
//! One `inet` table handles IPv4 and IPv6. A task's IPv6 address ends with its IPv4 address, so both families share all
//! sets and maps. If tasks have no IPv6 addresses, their IPv6 packets are dropped.
//!
//! Backends, nodes and targets are stored in sets and maps, so a change costs microseconds and the cost per packet does
//! not depend on the number of ports. A published port jumps to the chain for its backend count, which picks a slot at
//! random. Transactions are not atomic for a packet that does two lookups, so a pick of a just-removed slot falls back
//! to slot 0. A packet that finds no slot, or misses its port while the table is replaced, is dropped so that the
//! client resends it. It is never accepted untranslated.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use swarm_model::{ClusterEncryption, NetworkService};

use crate::address_plan::{AddressPlan, MARK_MASK, RETURN_MARK_FLAG};
use crate::backend_slots::AFFINITY_SLOTS;
use crate::nft::expression::Compare::{Equal, NotEqual};
use crate::nft::expression::SlotChoice;
use crate::nft::rule_builder::{ConntrackState, RuleBuilder, rule};
use crate::nft::table::HookPoint;
use crate::nft::{Chain, Family, Field, Ownership, Set, SetValue, TABLE, Table};
use crate::reused_ports;

pub const TUNNEL_INTERFACE: &str = "sw-mesh";
/// The name of the interface that carries VXLAN frames through the WireGuard tunnels.
pub const ENCRYPTED_LINK: &str = "sw-sealed";
/// The interface group of the node's ends of all tasks' veth pairs.
pub const TASK_GROUP: u32 = 77;
/// The interface group of the node's ends of pooled veth pairs that no task uses yet.
pub const POOLED_GROUP: u32 = 79;

/// Maps a node's packet mark to the MAC address of its tunnel.
pub const PEER_MAC_MAP: &str = "peer_mac";
/// Maps the MAC address of a node's tunnel to the node's packet mark.
pub const PEER_MARK_MAP: &str = "peer_mark";
/// Maps the MAC address of a node's tunnel to the node's conntrack zone.
pub const PEER_ZONE_MAP: &str = "peer_zone";
/// The set of all nodes' data addresses.
pub const NODES_SET: &str = "nodes";
/// Maps a published port to the load-balancing chain for its number of backends.
pub const PUBLISHED_MAP: &str = "published";
/// Maps a published port and a backend index to that backend's address and port.
pub const BACKENDS_MAP: &str = "backends";
/// The set of published ports without backends.
pub const UNSERVED_SET: &str = "unserved";
/// The set of published ports whose new connections are dropped, so that clients retry until there is a backend.
pub const HELD_SET: &str = "held";
/// The set of this node's task addresses and ports that other nodes may reach.
pub const TARGETS_SET: &str = "targets";
/// Maps a host-mode port to a task's address and port.
pub const HOST_PORTS_MAP: &str = "host_ports";
/// The keys of [`PUBLISHED_MAP`] and [`HOST_PORTS_MAP`], as sets: older kernels cannot test whether a map has a key.
pub const PUBLISHED_KEYS: &str = "published_keys";
pub const HOST_PORT_KEYS: &str = "host_port_keys";
/// Published ports that are open only at certain addresses.
pub const RESTRICTED_SET: &str = "restricted";
/// The sets of addresses at which each port in [`RESTRICTED_SET`] is open.
pub const RESTRICTED_IPV4: &str = "restricted_ipv4";
pub const RESTRICTED_IPV6: &str = "restricted_ipv6";
/// The set of node ports that tasks may connect to although they are not published ports.
pub const OPEN_TO_TASKS_SET: &str = "open_to_tasks";

/// The set of task addresses that may only reach their overlay networks.
pub const CONFINED_SET: &str = "confined";
/// Addresses of tasks that may connect to every program on this node.
pub const HOST_ACCESS_SET: &str = "host_access";

/// The sets that count, per published port, the connections sent to a backend and the rejected ones.
pub const CONNECTIONS_SET: &str = "connections";
pub const REFUSED_SET: &str = "refused";

/// The set of published ports on which host programs listen at loopback addresses.
pub const LOOPBACK_PROGRAMS: &str = "loopback_programs";

/// The DSCP value that marks task traffic to other nodes, which has the same source address as the node's own traffic.
/// It is a local-use code (RFC 2474, section 6). If the network clears it, the packet is treated as the node's.
const TASK_DSCP: u8 = 0x2b;

/// The mark of packets that a local user sends into the tunnel. The outer VXLAN packet inherits the user's socket and
/// this mark, which users cannot set themselves.
const TUNNELLED_MARK: u32 = 0x4000_0000;
/// Mark of the connections that `swarmd dev` proxies from its machine to a node's loopback address. They reach a
/// restricted port whatever its addresses are. Setting a mark requires `CAP_NET_ADMIN` or `CAP_NET_RAW` on the node.
pub const DEV_PROXY_MARK: u32 = 0x2000_0000;

/// The chains that exist only if swarmd enabled IPv4 or IPv6 forwarding, which lets the next swarmd detect that.
pub const NO_TRANSIT_CHAINS: [&str; 2] = ["no_ipv4_router", "no_ipv6_router"];
/// The interface kinds of other container engines, VMs and VPNs, whose forwarded traffic must not be blocked.
const FORWARDED_KINDS: [&str; 3] = ["bridge", "tun", "wireguard"];

/// The private ranges in which hosts may have IPv4 addresses besides their data address (RFC 1918, RFC 6598).
const PRIVATE_RANGES: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
];

/// Cloud metadata services serve credentials here: the link-local range, and an address of Alibaba, Azure and Oracle.
const METADATA_RANGES: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 100, 100, 200), 32),
    Ipv4Net::new_assert(Ipv4Addr::new(168, 63, 129, 16), 32),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 192), 32),
];
/// The IPv6 metadata services of Amazon, Google, Oracle, Scaleway and Linode. Link-local IPv6 is never forwarded.
const IPV6_METADATA: [Ipv6Addr; 5] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
];
const DNS_PORT: u16 = 53;

pub const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// The node configuration that determines the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataPathParams {
    pub address_plan: AddressPlan,
    pub node_index: u16,
    pub vni: u32,
    pub vxlan_port: u16,
    /// The subnet of the tasks' IPv6 addresses, or `None` if tasks have no IPv6.
    pub ipv6: Option<Ipv6Net>,
    pub encryption: ClusterEncryption,
    /// The largest TCP segment, in bytes, that passes through the WireGuard tunnels unfragmented.
    pub encrypted_mss: u16,
    pub allow_metadata: bool,
    /// Whether tasks are also kept from host programs at the public addresses of other nodes.
    pub guards_public_addresses: bool,
    /// Whether IPv4 and IPv6 forwarding, in that order, were off before this node enabled them.
    pub forwarding_was_off: [bool; 2],
    /// Whether the nftables egress hook sends replies back to their entry node. Otherwise routing rules do.
    pub egress_hook: bool,
}

impl DataPathParams {
    /// Returns the table comment that identifies this configuration. A table with another comment is not reused.
    pub fn table_comment(&self) -> String {
        let Self { address_plan, node_index, vni, vxlan_port, .. } = self;
        let encryption = match self.encryption {
            ClusterEncryption::Off => "",
            ClusterEncryption::Starting => ", encryption starts",
            ClusterEncryption::On => ", all encrypted",
        };
        format!(
            "swarm node {node_index} of {}, VNI {vni}, port {vxlan_port}{encryption}",
            address_plan.pool()
        )
    }

    /// Starts a rule that matches the IP versions that tasks use.
    fn rule(&self) -> RuleBuilder {
        if self.ipv6.is_some() { rule() } else { rule().ipv4() }
    }

    /// Starts a rule for packets to a restricted port at an address where it is not published.
    fn restricted_port_rule(&self) -> RuleBuilder {
        let restricted = self.rule().port_in(Equal, RESTRICTED_SET);
        restricted.port_and_address_in(NotEqual, RESTRICTED_IPV4, RESTRICTED_IPV6)
    }
}

/// Builds the table that sends replies back to the node through which their connection arrived.
pub fn netdev_table(parameters: &DataPathParams) -> Table {
    let rules = [
        rule().sent_by_non_root().set_mark(TUNNELLED_MARK).accept(),
        rule().lacks_mark(RETURN_MARK_FLAG).accept(),
        rule().set_mac_by_mark(MARK_MASK, PEER_MAC_MAP),
        // Clear the mark, or the outer VXLAN packet would inherit it and be routed into the tunnel again.
        rule().unmark(),
    ];
    let to_peer = Chain::base("to_peer", "filter", HookPoint::Egress(TUNNEL_INTERFACE.to_owned()), 0, rules);
    Table {
        family: Family::Netdev,
        name: TABLE.to_owned(),
        comment: parameters.table_comment(),
        ownership: Ownership::Shared,
        sets: vec![Set { name: PEER_MAC_MAP, key: &[Field::Mark], value: SetValue::Fields(&[Field::Ether]) }],
        chains: if parameters.egress_hook { vec![to_peer] } else { Vec::new() },
    }
}

/// Sets the marks that [`netdev_table`] sets, on a kernel without the egress hook. The packet has been routed by now.
fn tunnel_marks_chain() -> Chain {
    let rules = [
        rule().oif(NotEqual, TUNNEL_INTERFACE).accept(),
        rule().sent_by_non_root().set_mark(TUNNELLED_MARK).accept(),
        rule().lacks_mark(RETURN_MARK_FLAG).accept(),
        rule().unmark(),
    ];
    Chain::base("tunnel_marks", "filter", HookPoint::Postrouting, 300, rules)
}

/// Builds the node's main table, with all NAT and filter rules.
pub fn inet_table(parameters: &DataPathParams) -> Table {
    let families = [rule().ipv4(), rule().ipv6()];
    let no_router_chains = NO_TRANSIT_CHAINS.into_iter().zip(families).zip(parameters.forwarding_was_off);
    let no_router_chains = no_router_chains
        .filter(|(_, was_off)| *was_off)
        .map(|((name, family), _)| no_transit_chain(name, family));
    Table {
        family: Family::Inet,
        name: TABLE.to_owned(),
        comment: parameters.table_comment(),
        ownership: Ownership::Shared,
        sets: inet_sets(),
        chains: [
            raw_prerouting(parameters),
            mangle_prerouting(),
            nat_prerouting(parameters),
            nat_output(parameters),
            drop_untranslated(parameters, "untranslated_input", HookPoint::Input),
            drop_untranslated(parameters, "untranslated_output", HookPoint::Output),
            input_chain(parameters),
            output_chain(parameters),
            forward_chain(parameters),
            nat_postrouting(parameters),
        ]
        .into_iter()
        .chain(no_router_chains)
        .chain(parameters.ipv6.map(|_| after_path_filters()))
        .chain((!parameters.egress_hook).then(tunnel_marks_chain))
        .collect(),
    }
}

fn inet_sets() -> Vec<Set> {
    use Field::{Ether, Index, Ipv4, Ipv6, Mark, Port, Protocol, Zone};
    let set = |name, key, value| Set { name, key, value };
    vec![
        set(PEER_MARK_MAP, &[Ether], SetValue::Fields(&[Mark])),
        set(PEER_ZONE_MAP, &[Ether], SetValue::Fields(&[Zone])),
        set(NODES_SET, &[Ipv4], SetValue::None),
        set(PUBLISHED_MAP, &[Protocol, Port], SetValue::Verdict),
        set(BACKENDS_MAP, &[Protocol, Port, Index], SetValue::Fields(&[Ipv4, Port])),
        set(UNSERVED_SET, &[Protocol, Port], SetValue::None),
        set(HELD_SET, &[Protocol, Port], SetValue::Expiring(NetworkService::MAX_HOLD_TIME)),
        set(TARGETS_SET, &[Ipv4, Protocol, Port], SetValue::None),
        set(HOST_PORTS_MAP, &[Protocol, Port], SetValue::Fields(&[Ipv4, Port])),
        set(PUBLISHED_KEYS, &[Protocol, Port], SetValue::None),
        set(HOST_PORT_KEYS, &[Protocol, Port], SetValue::None),
        set(RESTRICTED_SET, &[Protocol, Port], SetValue::None),
        set(RESTRICTED_IPV4, &[Protocol, Port, Ipv4], SetValue::None),
        set(RESTRICTED_IPV6, &[Protocol, Port, Ipv6], SetValue::None),
        set(OPEN_TO_TASKS_SET, &[Protocol, Port], SetValue::None),
        set(LOOPBACK_PROGRAMS, &[Protocol, Port], SetValue::None),
        set(CONFINED_SET, &[Ipv4], SetValue::None),
        set(HOST_ACCESS_SET, &[Ipv4], SetValue::None),
        set(CONNECTIONS_SET, &[Protocol, Port], SetValue::Dynamic),
        set(REFUSED_SET, &[Protocol, Port], SetValue::Dynamic),
        reused_ports::SET,
    ]
}

fn raw_prerouting(parameters: &DataPathParams) -> Chain {
    let vxlan_port = parameters.vxlan_port;
    let mut rules = vec![
        // Real VXLAN packets never arrive on loopback. These come from a local user who could impersonate the node.
        rule().iif(Equal, "lo").udp_to(vxlan_port).drop(),
        // Only nodes may send VXLAN packets. The set is checked first, because a route lookup costs far more.
        rule().ipv4().udp_to(vxlan_port).source_in(NotEqual, NODES_SET).received_locally().drop(),
        // The interface that leads into WireGuard may carry only VXLAN packets.
        rule().iif(Equal, ENCRYPTED_LINK).udp_to(vxlan_port).accept(),
        rule().iif(Equal, ENCRYPTED_LINK).drop(),
        // Accept VXLAN only at a node's main address, because containers and broadcasts can reach its other addresses.
        rule().ipv4().udp_to(vxlan_port).destination_in(NotEqual, NODES_SET).received_locally().drop(),
        // Task interfaces accept loopback destinations for replies to the node's own connections. That must not expose
        // the node's loopback services. For IPv6, the kernel enforces this.
        rule().iif_group(Equal, TASK_GROUP).destination(LOOPBACK).drop(),
        rule().iif(Equal, TUNNEL_INTERFACE).destination(LOOPBACK).drop(),
    ];
    if parameters.encryption == ClusterEncryption::On {
        // All nodes encrypt, so an unencrypted VXLAN packet is forged.
        rules.push(rule().ipv4().udp_to(vxlan_port).local_destination().drop());
    }
    // IPv6 has no `rp_filter` to drop spoofed source addresses.
    match parameters.ipv6 {
        Some(_) => rules.extend([
            rule().ipv6().iif_group(Equal, TASK_GROUP).no_reverse_path().drop(),
            // A reverse-path filter, e.g. firewalld's, would drop a visitor's packet from the tunnel. With this mark, the
            // route back to the visitor leads into the tunnel.
            rule().ipv6().iif(Equal, TUNNEL_INTERFACE).set_mark(RETURN_MARK_FLAG),
        ]),
        None => rules.extend([
            rule().ipv6().iif_group(Equal, TASK_GROUP).drop(),
            rule().ipv6().iif(Equal, TUNNEL_INTERFACE).drop(),
        ]),
    }
    rules.extend([
        // Other nodes probe this host when its agent is unresponsive. The kernel replies here, before the host's own
        // firewall can drop the probe.
        rule().iif(Equal, TUNNEL_INTERFACE).tcp_to(vxlan_port).local_destination().reject_with_reset(),
        // Use one conntrack zone per sending node, as connections through two nodes can have equal addresses and ports.
        rule().iif(Equal, TUNNEL_INTERFACE).set_zone_by_mac(PEER_ZONE_MAP),
    ]);
    Chain::base("raw_prerouting", "filter", HookPoint::Prerouting, -300, rules)
}

/// A reverse-path filter must see the return mark on IPv6 packets from the tunnel, and not on replies. Routing needs the
/// opposite.
fn after_path_filters() -> Chain {
    let rules = [
        rule().ipv6().iif(Equal, TUNNEL_INTERFACE).unmark(),
        rule().ipv6().iif_group(Equal, TASK_GROUP).ct_reply().has_ct_mark(RETURN_MARK_FLAG).restore_mark(),
    ];
    Chain::base("after_path_filters", "filter", HookPoint::Prerouting, 300, rules)
}

fn mangle_prerouting() -> Chain {
    let rules = [
        // Record in the connection mark which node the connection came through.
        rule()
            .iif(Equal, TUNNEL_INTERFACE)
            .ct_state(&[ConntrackState::New])
            .set_ct_mark_by_mac(PEER_MARK_MAP),
        // Route replies back through the node in the connection mark.
        rule().ipv4().iif_group(Equal, TASK_GROUP).ct_reply().has_ct_mark(RETURN_MARK_FLAG).restore_mark(),
        // A task with only internal networks may reply but not connect. All its outbound packets pass this hook.
        rule()
            .iif_group(Equal, TASK_GROUP)
            .ct_state(&[ConntrackState::Established, ConntrackState::Related])
            .accept(),
        rule().iif_group(Equal, TASK_GROUP).source_in(Equal, CONFINED_SET).drop(),
    ];
    Chain::base("mangle_prerouting", "filter", HookPoint::Prerouting, -150, rules)
}

fn nat_prerouting(parameters: &DataPathParams) -> Chain {
    let for_node = || parameters.rule().iif(NotEqual, TUNNEL_INTERFACE).local_destination();
    let rules = [
        // Publishing the tunnel's own port must not cut the node off.
        rule().udp_to(parameters.vxlan_port).accept(),
        // Do not translate outside packets for 127.0.0.1, because the kernel drops them only if they are untranslated.
        rule().destination(LOOPBACK).accept(),
        parameters.restricted_port_rule().accept(),
        for_node().dnat_by_port(HOST_PORTS_MAP, parameters.ipv6),
        for_node().verdict_by_port(PUBLISHED_MAP),
        // A task's connection to another node's published port is balanced locally. IPv6 connections go to that node,
        // because nodes' IPv6 addresses are not all known.
        rule()
            .ipv4()
            .iif_group(Equal, TASK_GROUP)
            .destination_in(Equal, NODES_SET)
            .verdict_by_port(PUBLISHED_MAP),
    ];
    Chain::base("nat_prerouting", "nat", HookPoint::Prerouting, -100, rules)
}

fn nat_output(parameters: &DataPathParams) -> Chain {
    let rules = [
        // A host program on 127.0.0.1, e.g. a database, stays reachable locally when the cluster publishes its port.
        parameters.rule().destination_is_loopback().port_in(Equal, LOOPBACK_PROGRAMS).accept(),
        parameters.restricted_port_rule().lacks_mark(DEV_PROXY_MARK).accept(),
        parameters.rule().local_destination().dnat_by_port(HOST_PORTS_MAP, parameters.ipv6),
        parameters.rule().local_destination().verdict_by_port(PUBLISHED_MAP),
    ];
    Chain::base("nat_output", "nat", HookPoint::Output, -100, rules)
}

/// Drops the first packet of a connection that the NAT chains should have sent to a task, but missed during a transaction.
/// The host would refuse a TCP client, and conntrack would keep a UDP sender away from the tasks for as long as it sends.
/// The drop must come before conntrack confirms the connection, which for the node's own packets is before the input hook.
fn drop_untranslated(parameters: &DataPathParams, name: &str, hook: HookPoint) -> Chain {
    let missed = |keys| {
        parameters.rule().ct_state(&[ConntrackState::New]).port_in(Equal, keys).local_destination().drop()
    };
    let rules = [
        // Only a connection's first packet is dropped. Dropping later ones would only give local senders EPERM.
        rule().ct_confirmed().accept(),
        // Another program's table may have redirected the packet to this port.
        rule().ct_status_dnat().accept(),
        // The NAT chains leave these packets to the host on purpose.
        rule().udp_to(parameters.vxlan_port).accept(),
        parameters.rule().destination_is_loopback().port_in(Equal, LOOPBACK_PROGRAMS).accept(),
        parameters.restricted_port_rule().lacks_mark(DEV_PROXY_MARK).accept(),
        missed(PUBLISHED_KEYS),
        missed(HOST_PORT_KEYS),
        missed(HELD_SET),
    ];
    Chain::base(name, "filter", hook, -1, rules)
}

fn input_chain(parameters: &DataPathParams) -> Chain {
    let unserved = || parameters.rule().ct_state(&[ConntrackState::New]).port_in(Equal, UNSERVED_SET);
    let unrestricted = || unserved().port_in(NotEqual, RESTRICTED_SET);
    let at_own_address = || unserved().port_and_address_in(Equal, RESTRICTED_IPV4, RESTRICTED_IPV6);
    let rules = [
        reused_ports::drop_errors(rule().iif(Equal, TUNNEL_INTERFACE)),
        rule().ct_state(&[ConntrackState::Established, ConntrackState::Related]).accept(),
        // Traffic from the tunnel may reach only tasks, not the host.
        rule().iif(Equal, TUNNEL_INTERFACE).drop(),
        // Host programs on loopback stay reachable while the service has no task.
        parameters.rule().destination_is_loopback().port_in(Equal, LOOPBACK_PROGRAMS).accept(),
        // Match only new connections: the port may also be the local port of a connection that the node opened.
        unrestricted().tcp().count_port(REFUSED_SET).reject_with_reset(),
        unrestricted().count_port(REFUSED_SET).reject(),
        at_own_address().tcp().count_port(REFUSED_SET).reject_with_reset(),
        at_own_address().count_port(REFUSED_SET).reject(),
        rule().icmp().accept(),
        rule().iif_group(Equal, TASK_GROUP).source_in(Equal, HOST_ACCESS_SET).accept(),
        // Tasks of this or any other node may reach only the host ports that are explicitly opened to tasks.
        rule().iif_group(Equal, TASK_GROUP).port_in(NotEqual, OPEN_TO_TASKS_SET).reject(),
        rule().dscp(TASK_DSCP).port_in(NotEqual, OPEN_TO_TASKS_SET).reject(),
    ];
    Chain::base("input", "filter", HookPoint::Input, 0, rules)
}

fn output_chain(parameters: &DataPathParams) -> Chain {
    let rules = [
        // Block non-root users here too, because sockets bound to an interface bypass the routing rule that blocks
        // them.
        rule().udp_to(parameters.vxlan_port).sent_by_non_root().lacks_mark(TUNNELLED_MARK).drop(),
        reused_ports::record(parameters.rule()),
        // Local users may reach tasks only through published ports.
        rule().ct_status_dnat().accept(),
        rule().oif_group(Equal, TASK_GROUP).ct_state(&[ConntrackState::New]).sent_by_non_root().reject(),
    ];
    Chain::base("output", "filter", HookPoint::Output, 0, rules)
}

/// Builds the chain that keeps a multi-homed host from routing between its networks once swarmd enables forwarding.
fn no_transit_chain(name: &str, family: RuleBuilder) -> Chain {
    let mut rules = vec![
        rule().iif_group(Equal, TASK_GROUP).accept(),
        rule().oif_group(Equal, TASK_GROUP).accept(),
        rule().iif(Equal, TUNNEL_INTERFACE).accept(),
        rule().ct_status_dnat().accept(),
    ];
    rules.extend(
        FORWARDED_KINDS
            .iter()
            .flat_map(|kind| [rule().iif_kind(kind).accept(), rule().oif_kind(kind).accept()]),
    );
    rules.push(family.drop());
    Chain::base(name, "filter", HookPoint::Forward, 1, rules)
}

fn forward_chain(parameters: &DataPathParams) -> Chain {
    let vxlan_port = parameters.vxlan_port;
    let new = || rule().ipv4().iif_group(Equal, TASK_GROUP).ct_state(&[ConntrackState::New]);
    let proxy = || new().source(parameters.address_plan.proxy_address(parameters.node_index).into());
    let mut rules = vec![
        // Drop containers' packets to the VXLAN port: they would leave with this node's address, which other nodes
        // trust.
        rule().ipv4().udp_to(vxlan_port).destination_in(Equal, NODES_SET).drop(),
        rule().oif(Equal, ENCRYPTED_LINK).drop(),
    ];
    if parameters.encryption != ClusterEncryption::Off {
        // Limit the MSS, because path MTU discovery does not always reach clients. Older connections are fragmented.
        rules.push(rule().oif(Equal, TUNNEL_INTERFACE).tcp_syn().limit_mss(parameters.encrypted_mss));
    }
    rules.extend([
        rule().oif(Equal, TUNNEL_INTERFACE).tcp_syn().clamp_mss(),
        reused_ports::record(parameters.rule().oif(Equal, TUNNEL_INTERFACE)),
        reused_ports::drop_errors(rule().iif(Equal, TUNNEL_INTERFACE)),
        // Most packets are accepted by this rule.
        rule().ct_state(&[ConntrackState::Established, ConntrackState::Related]).accept(),
        new().destination_in(Equal, NODES_SET).set_dscp(TASK_DSCP),
        // Hosts may have IPv6 addresses in any range, so all new IPv6 connections of tasks are marked.
        rule().ipv6().iif_group(Equal, TASK_GROUP).ct_state(&[ConntrackState::New]).set_dscp(TASK_DSCP),
    ]);
    rules.extend(parameters.guards_public_addresses.then(|| new().set_dscp(TASK_DSCP)));
    rules.extend(PRIVATE_RANGES.map(|net| new().destination(net).set_dscp(TASK_DSCP)));
    rules.extend([
        rule().iif(Equal, TUNNEL_INTERFACE).oif_group(Equal, TASK_GROUP).endpoint_in(TARGETS_SET).accept(),
        rule().iif(Equal, TUNNEL_INTERFACE).drop(),
        rule().oif(Equal, TUNNEL_INTERFACE).ct_status_dnat().accept(),
        // The HTTP proxy connects to tasks directly. For a remote task, that task's node checks that the port is
        // allowed.
        proxy().oif(Equal, TUNNEL_INTERFACE).accept(),
        proxy().oif_group(Equal, TASK_GROUP).endpoint_in(TARGETS_SET).accept(),
        rule().oif(Equal, TUNNEL_INTERFACE).drop(),
        rule().oif_group(Equal, TASK_GROUP).ct_status_dnat().accept(),
        rule().oif_group(Equal, TASK_GROUP).drop(),
    ]);
    if !parameters.allow_metadata {
        let task = || rule().iif_group(Equal, TASK_GROUP);
        // Allow DNS before blocking the metadata services, because cloud DNS servers share their addresses.
        rules.extend([task().udp_to(DNS_PORT).accept(), task().tcp_to(DNS_PORT).accept()]);
        rules.extend(METADATA_RANGES.map(|net| task().destination(net).reject()));
        rules.extend(IPV6_METADATA.map(|address| task().ipv6_destination(address).reject()));
    }
    Chain::base("forward", "filter", HookPoint::Forward, 0, rules)
}

fn nat_postrouting(parameters: &DataPathParams) -> Chain {
    let (tunnel, ipv6) = (parameters.address_plan.tunnel_address(parameters.node_index), parameters.ipv6);
    let task = || rule().iif_group(Equal, TASK_GROUP);
    let rules = [
        // Use the tunnel address as the source of the node's own connections, because the receiving node would drop
        // packets from a node's main address as martian.
        rule().ipv4().oif(Equal, TUNNEL_INTERFACE).source_in(Equal, NODES_SET).snat(tunnel, ipv6),
        // Also use the tunnel address for IPv6 connections from another node's tasks, which carry that node's address.
        rule().ipv6().oif(Equal, TUNNEL_INTERFACE).dscp(TASK_DSCP).snat(tunnel, ipv6),
        parameters.rule().oif(Equal, TUNNEL_INTERFACE).source_is_loopback().snat(tunnel, ipv6),
        parameters.rule().oif_group(Equal, TASK_GROUP).source_is_loopback().snat(tunnel, ipv6),
        // Hairpin NAT: when a task reaches any task through a published port, replies must return through this node.
        task().oif_group(Equal, TASK_GROUP).ct_status_dnat().snat(tunnel, ipv6),
        task().oif(Equal, TUNNEL_INTERFACE).ct_status_dnat().snat(tunnel, ipv6),
        task().oif_group(NotEqual, TASK_GROUP).oif(NotEqual, TUNNEL_INTERFACE).masquerade(),
    ];
    Chain::base("nat_postrouting", "nat", HookPoint::Postrouting, 100, rules)
}

/// The backend count that stands for session affinity, in which a hash of the client's address picks the backend.
pub const AFFINITY_SLOT_COUNT: usize = 0;

/// Returns the name of the chain that picks one of `count` backends.
pub fn balancer_chain_name(count: usize) -> String {
    if count == AFFINITY_SLOT_COUNT { "pick_by_client".to_owned() } else { format!("pick_{count}") }
}

/// Builds the chain that picks one of `count` backends for a port. All ports with `count` backends share it.
pub fn balancer_chain(count: usize, ipv6: Option<Ipv6Net>) -> Chain {
    let modulus = u32::try_from(count).expect("a port has fewer than 2^32 backends");
    let rules = [
        rule().count_port(CONNECTIONS_SET),
        match count {
            AFFINITY_SLOT_COUNT => rule().dnat_by_client(AFFINITY_SLOTS, BACKENDS_MAP, ipv6),
            _ => rule().dnat_by_slot(SlotChoice::Random(modulus), BACKENDS_MAP, ipv6),
        },
        rule().dnat_by_slot(SlotChoice::Zero, BACKENDS_MAP, ipv6),
        rule().drop(),
    ];
    Chain::regular(balancer_chain_name(count), rules)
}
