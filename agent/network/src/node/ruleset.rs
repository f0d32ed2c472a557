//! The firewall of a node: rules that are fixed for a configuration, whatever tasks and ports there are.
//!
//! One `inet` table sees IPv4 and IPv6. An IPv6 address of a task ends with its IPv4 address, so both families share all sets and maps.
//! Where tasks have none, no IPv6 packet of theirs goes anywhere.
//!
//! What changes (backends, nodes, targets) is in sets and maps, so that a change costs microseconds and a packet costs the
//! same with one port or ten thousand. A published port leads to the chain for its number of backends, which picks one
//! of the port's slots at random. Transactions are not atomic for a packet that does two lookups, so a pick that hits a
//! slot that has just gone falls back to slot 0. A packet that finds no slot, or that misses its port while the table is
//! replaced, is dropped, so that the client sends it again. It is never let through without its address translated.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use swarm_model::ClusterEncryption;

use crate::address_plan::{AddressPlan, MARK_FLAG, MARK_MASK};
use crate::backend_slots::CLIENT_SLOTS;
use crate::nft::expression::Compare::{Different, Equal};
use crate::nft::expression::Spread;
use crate::nft::rule_builder::{RuleBuilder, State, rule};
use crate::nft::table::HookPoint;
use crate::nft::{Chain, Family, Field, Ownership, Set, SetValue, TABLE, Table};

/// Name of the tunnel device.
pub const TUNNEL: &str = "sw-mesh";
/// Name of the device by which the tunnels' frames go through encrypted ones.
pub const SEALED: &str = "sw-sealed";
/// Device group of the host ends of all tasks' veth pairs.
pub const TASK_GROUP: u32 = 77;
/// Device group of the host ends of pairs that no task has yet.
pub const READY_GROUP: u32 = 79;

/// Mark to hardware address of the node that it stands for.
pub const PEER_MAC: &str = "peer_mac";
/// Hardware address of a node's tunnel to its mark.
pub const PEER_MARK: &str = "peer_mark";
/// Hardware address of a node's tunnel to its conntrack zone.
pub const PEER_ZONE: &str = "peer_zone";
/// Data addresses of all nodes.
pub const NODES: &str = "nodes";
/// Published port to the chain for its number of backends.
pub const PUBLISHED: &str = "published";
/// Published port and slot to backend.
pub const BACKENDS: &str = "backends";
/// Published ports without backends.
pub const UNSERVED: &str = "unserved";
/// What other nodes may reach of this node's tasks.
pub const TARGETS: &str = "targets";
/// Ports of this node alone to a task's port.
pub const HOST_PORTS: &str = "host_ports";
/// The keys of [`PUBLISHED`] and of [`HOST_PORTS`]. On older kernels, a rule cannot test whether a map has a key.
pub const PUBLISHED_KEYS: &str = "published_keys";
pub const HOST_PORT_KEYS: &str = "host_port_keys";
/// Published ports that are open only at certain addresses.
pub const RESTRICTED: &str = "restricted";
/// The addresses at which those ports are open.
pub const RESTRICTED_IPV4: &str = "restricted_ipv4";
pub const RESTRICTED_IPV6: &str = "restricted_ipv6";
/// Ports of nodes that tasks may use although no task is behind them.
pub const OPEN_TO_TASKS: &str = "open_to_tasks";

/// Addresses of tasks that reach nothing but their networks.
pub const CONFINED: &str = "confined";
/// Addresses of tasks that may connect to every program on this node.
pub const HOST_ACCESS: &str = "host_access";

/// Published ports with the number of connections that were led to a backend, and that found none.
pub const CONNECTIONS: &str = "connections";
pub const REFUSED: &str = "refused";

/// Published ports that programs of this machine have on its loopback addresses.
pub const LOOPBACK_PROGRAMS: &str = "loopback_programs";

/// Class of service of what tasks send to other nodes, by which those tell it from what the node itself sends: the address is
/// the same. One of the codes for local use (RFC 2474, section 6). A network that resets it lets the packet through.
const FROM_TASK: u8 = 0x2b;

/// Mark of what a user of the node sends into the tunnel. The frame around it keeps the mark, which no user can set, and the user's socket.
const TUNNELLED: u32 = 0x4000_0000;
/// Mark of the connections that `swarmd dev` proxies from its machine to a node's loopback address. They reach a
/// restricted port whatever its addresses are. Setting a mark requires `CAP_NET_ADMIN` or `CAP_NET_RAW` on the node.
pub const DEV_PROXY: u32 = 0x2000_0000;

/// Chains that are there where this node switched the machine's forwarding on, for IPv4 and for IPv6. They tell the next process so.
pub const NO_ROUTER: [&str; 2] = ["no_ipv4_router", "no_ipv6_router"];
/// Kinds of devices of other container engines, virtual machines and VPNs, which may be started later.
const FORWARDED_KINDS: [&str; 3] = ["bridge", "tun", "wireguard"];

/// Where hosts have IPv4 addresses beside the one that the cluster knows (RFC 1918, RFC 6598).
const PRIVATE: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
];

/// Where clouds tell a machine its credentials: most of them on link-local addresses; Alibaba, Azure and Oracle on one more each.
const METADATA: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 100, 100, 200), 32),
    Ipv4Net::new_assert(Ipv4Addr::new(168, 63, 129, 16), 32),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 192), 32),
];
/// In IPv6, where nothing link-local is forwarded: Amazon, Google, Oracle, Scaleway, Linode.
const IPV6_METADATA: [Ipv6Addr; 5] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
];
const DNS_PORT: u16 = 53;

pub const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// What the rules depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parameters {
    pub plan: AddressPlan,
    pub index: u16,
    pub vni: u32,
    pub vxlan_port: u16,
    /// Where tasks have IPv6 addresses; `None`: they have none.
    pub ipv6: Option<Ipv6Net>,
    /// Of everything that nodes carry.
    pub encryption: ClusterEncryption,
    /// Bytes of a TCP segment that goes through encrypted tunnels in one piece.
    pub sealed_segment: u16,
    /// Tasks reach the metadata service of the machine's cloud.
    pub open_metadata: bool,
    /// The machine forwarded nothing before this node switched that on: of IPv4, and of IPv6.
    pub was_no_router: [bool; 2],
    /// The egress hook picks the node that a reply returns through. Otherwise one routing rule per node does.
    pub egress_hook: bool,
}

impl Parameters {
    /// Identifies the configuration: elements of a table with another one are worthless.
    pub fn comment(&self) -> String {
        let Self { plan, index, vni, vxlan_port, .. } = self;
        let encryption = match self.encryption {
            ClusterEncryption::Off => "",
            ClusterEncryption::Starting => ", encryption starts",
            ClusterEncryption::On => ", all encrypted",
        };
        format!("swarm node {index} of {}, VNI {vni}, port {vxlan_port}{encryption}", plan.pool())
    }

    /// Begins a rule for packets that can be for a task.
    fn rule(&self) -> RuleBuilder {
        if self.ipv6.is_some() { rule() } else { rule().ipv4() }
    }

    /// Begins a rule for packets to a restricted port at an address where it is not published.
    fn at_other_address(&self) -> RuleBuilder {
        self.rule().port_in(Equal, RESTRICTED).port_and_address_in(
            Different,
            RESTRICTED_IPV4,
            RESTRICTED_IPV6,
        )
    }
}

/// The table that sends packets back to the node through which their connection came in.
pub fn netdev_table(parameters: &Parameters) -> Table {
    let rules = [
        rule().sent_by_user().mark(TUNNELLED).accept(),
        rule().unmarked(MARK_FLAG).accept(),
        rule().receiver_by_mark(MARK_MASK, PEER_MAC),
        // The outer packet would inherit the mark and be routed into the tunnel again.
        rule().unmark(),
    ];
    let to_peer = Chain::base("to_peer", "filter", HookPoint::Egress(TUNNEL.to_owned()), 0, rules);
    Table {
        family: Family::Netdev,
        name: TABLE.to_owned(),
        comment: parameters.comment(),
        ownership: Ownership::Shared,
        sets: vec![Set { name: PEER_MAC, key: &[Field::Mark], value: SetValue::Fields(&[Field::Ether]) }],
        chains: if parameters.egress_hook { vec![to_peer] } else { Vec::new() },
    }
}

/// Sets the marks that [`netdev_table`] sets, on a kernel without the egress hook. The packet has been routed by now.
fn tunnel_marks() -> Chain {
    let rules = [
        rule().oif(Different, TUNNEL).accept(),
        rule().sent_by_user().mark(TUNNELLED).accept(),
        rule().unmarked(MARK_FLAG).accept(),
        rule().unmark(),
    ];
    Chain::base("tunnel_marks", "filter", HookPoint::Postrouting, 300, rules)
}

/// The table for everything else.
pub fn inet_table(parameters: &Parameters) -> Table {
    let families = [rule().ipv4(), rule().ipv6()];
    let closed = NO_ROUTER.into_iter().zip(families).zip(parameters.was_no_router);
    let closed =
        closed.filter(|(_, is_closed)| *is_closed).map(|((name, family), _)| no_router(name, family));
    Table {
        family: Family::Inet,
        name: TABLE.to_owned(),
        comment: parameters.comment(),
        ownership: Ownership::Shared,
        sets: inet_sets(),
        chains: [
            raw_prerouting(parameters),
            mangle_prerouting(),
            nat_prerouting(parameters),
            nat_output(parameters),
            untranslated(parameters, "untranslated_input", HookPoint::Input),
            untranslated(parameters, "untranslated_output", HookPoint::Output),
            input(parameters),
            output(parameters),
            forward(parameters),
            nat_postrouting(parameters),
        ]
        .into_iter()
        .chain(closed)
        .chain((!parameters.egress_hook).then(tunnel_marks))
        .collect(),
    }
}

fn inet_sets() -> Vec<Set> {
    use Field::{Ether, Index, Ipv4, Ipv6, Mark, Port, Protocol, Zone};
    let set = |name, key, value| Set { name, key, value };
    vec![
        set(PEER_MARK, &[Ether], SetValue::Fields(&[Mark])),
        set(PEER_ZONE, &[Ether], SetValue::Fields(&[Zone])),
        set(NODES, &[Ipv4], SetValue::None),
        set(PUBLISHED, &[Protocol, Port], SetValue::Verdict),
        set(BACKENDS, &[Protocol, Port, Index], SetValue::Fields(&[Ipv4, Port])),
        set(UNSERVED, &[Protocol, Port], SetValue::None),
        set(TARGETS, &[Ipv4, Protocol, Port], SetValue::None),
        set(HOST_PORTS, &[Protocol, Port], SetValue::Fields(&[Ipv4, Port])),
        set(PUBLISHED_KEYS, &[Protocol, Port], SetValue::None),
        set(HOST_PORT_KEYS, &[Protocol, Port], SetValue::None),
        set(RESTRICTED, &[Protocol, Port], SetValue::None),
        set(RESTRICTED_IPV4, &[Protocol, Port, Ipv4], SetValue::None),
        set(RESTRICTED_IPV6, &[Protocol, Port, Ipv6], SetValue::None),
        set(OPEN_TO_TASKS, &[Protocol, Port], SetValue::None),
        set(LOOPBACK_PROGRAMS, &[Protocol, Port], SetValue::None),
        set(CONFINED, &[Ipv4], SetValue::None),
        set(HOST_ACCESS, &[Ipv4], SetValue::None),
        set(CONNECTIONS, &[Protocol, Port], SetValue::Noted),
        set(REFUSED, &[Protocol, Port], SetValue::Noted),
    ]
}

fn raw_prerouting(parameters: &Parameters) -> Chain {
    let vxlan_port = parameters.vxlan_port;
    let mut rules = vec![
        // The kernel's own frames go out to other nodes. What comes by loopback is a local user's, who would speak as this
        // node to its own tunnel.
        rule().iif(Equal, "lo").udp_to(vxlan_port).drop(),
        // Only nodes may speak on the tunnel. The set is asked first: a look at the routes costs each frame far more.
        rule().ipv4().udp_to(vxlan_port).source_in(Different, NODES).taken_here().drop(),
        // Their encrypted tunnels bring such frames and nothing else.
        rule().iif(Equal, SEALED).udp_to(vxlan_port).accept(),
        rule().iif(Equal, SEALED).drop(),
        // And only to the address that each has for it: those of other networks are reached by containers, too, and broadcasts by anybody.
        rule().ipv4().udp_to(vxlan_port).destination_in(Different, NODES).taken_here().drop(),
        // Task devices accept packets for loopback addresses as answers to the node's own connections; nobody else
        // may reach the node's loopback services that way. For IPv6 the kernel sees to it.
        rule().iif_group(Equal, TASK_GROUP).destination(LOOPBACK).drop(),
        rule().iif(Equal, TUNNEL).destination(LOOPBACK).drop(),
    ];
    if parameters.encryption == ClusterEncryption::On {
        // Nobody sends any in the clear, but who would speak as a node.
        rules.push(rule().ipv4().udp_to(vxlan_port).local_destination().drop());
    }
    // IPv6 has no path filter that would notice an address that is made up.
    match parameters.ipv6 {
        Some(_) => rules.push(rule().ipv6().iif_group(Equal, TASK_GROUP).without_way_back().drop()),
        None => rules.extend([
            rule().ipv6().iif_group(Equal, TASK_GROUP).drop(),
            rule().ipv6().iif(Equal, TUNNEL).drop(),
        ]),
    }
    rules.extend([
        // Other nodes ask whether this host lives when its agent is not heard. Its kernel answers here, before any rule of the
        // host's own firewall.
        rule().iif(Equal, TUNNEL).tcp_to(vxlan_port).local_destination().reject_with_reset(),
        // One client port that comes through two nodes to one task is one tuple here: zones keep the two apart.
        rule().iif(Equal, TUNNEL).zone_by_sender(PEER_ZONE),
    ]);
    Chain::base("raw_prerouting", "filter", HookPoint::Prerouting, -300, rules)
}

fn mangle_prerouting() -> Chain {
    let rules = [
        // Remember through which node a connection came …
        rule().iif(Equal, TUNNEL).state(&[State::New]).connection_mark_by_sender(PEER_MARK),
        // … and send the answers back through it.
        rule().iif_group(Equal, TASK_GROUP).reply().connection_mark(MARK_FLAG).mark_as_connection(),
        // A task of internal networks alone answers, and begins nothing: here, because all that it could begin passes.
        rule().iif_group(Equal, TASK_GROUP).state(&[State::Established, State::Related]).accept(),
        rule().iif_group(Equal, TASK_GROUP).source_in(Equal, CONFINED).drop(),
    ];
    Chain::base("mangle_prerouting", "filter", HookPoint::Prerouting, -150, rules)
}

fn nat_prerouting(parameters: &Parameters) -> Chain {
    let for_node = || parameters.rule().iif(Different, TUNNEL).local_destination();
    let rules = [
        // Publishing the tunnel's own port must not cut the node off.
        rule().udp_to(parameters.vxlan_port).accept(),
        // A neighbour can send packets for 127.0.0.1 to this node. The kernel drops them only if they are not translated.
        rule().destination(LOOPBACK).accept(),
        parameters.at_other_address().accept(),
        for_node().dnat_by_port(HOST_PORTS, parameters.ipv6),
        for_node().verdict_by_port(PUBLISHED),
        // What a task wants of another node's published port is served from here. Over IPv6 it goes there: nobody knows all addresses
        // of a node.
        rule().ipv4().iif_group(Equal, TASK_GROUP).destination_in(Equal, NODES).verdict_by_port(PUBLISHED),
    ];
    Chain::base("nat_prerouting", "nat", HookPoint::Prerouting, -100, rules)
}

fn nat_output(parameters: &Parameters) -> Chain {
    let rules = [
        // A database that listens on 127.0.0.1 is not lost to its own machine because the cluster publishes the port.
        parameters.rule().destination_is_loopback().port_in(Equal, LOOPBACK_PROGRAMS).accept(),
        parameters.at_other_address().unmarked(DEV_PROXY).accept(),
        parameters.rule().local_destination().dnat_by_port(HOST_PORTS, parameters.ipv6),
        parameters.rule().local_destination().verdict_by_port(PUBLISHED),
    ];
    Chain::base("nat_output", "nat", HookPoint::Output, -100, rules)
}

/// Drops the first packet of a connection that the NAT chains should have sent to a task, but missed during a transaction.
/// The host would refuse a TCP client, and conntrack would keep a UDP sender away from the tasks for as long as it sends.
/// The drop must come before conntrack confirms the connection, which for the node's own packets is before the input hook.
fn untranslated(parameters: &Parameters, name: &str, hook: HookPoint) -> Chain {
    let missed =
        |keys| parameters.rule().state(&[State::New]).port_in(Equal, keys).local_destination().drop();
    let rules = [
        // Dropping a later packet would not change its connection, and a local sender would get EPERM.
        rule().confirmed().accept(),
        // Another program's table may have redirected the packet to this port.
        rule().translated().accept(),
        // The NAT chains leave these packets to the host on purpose.
        rule().udp_to(parameters.vxlan_port).accept(),
        parameters.rule().destination_is_loopback().port_in(Equal, LOOPBACK_PROGRAMS).accept(),
        parameters.at_other_address().unmarked(DEV_PROXY).accept(),
        missed(PUBLISHED_KEYS),
        missed(HOST_PORT_KEYS),
    ];
    Chain::base(name, "filter", hook, -1, rules)
}

fn input(parameters: &Parameters) -> Chain {
    let unserved = || parameters.rule().state(&[State::New]).port_in(Equal, UNSERVED);
    let unrestricted = || unserved().port_in(Different, RESTRICTED);
    let at_own_address = || unserved().port_and_address_in(Equal, RESTRICTED_IPV4, RESTRICTED_IPV6);
    let rules = [
        rule().state(&[State::Established, State::Related]).accept(),
        // The tunnel leads to tasks alone.
        rule().iif(Equal, TUNNEL).drop(),
        // Their programs answer there, also while the service has no task.
        parameters.rule().destination_is_loopback().port_in(Equal, LOOPBACK_PROGRAMS).accept(),
        // `new`: the port may also be the local end of a connection that the node itself opened.
        unrestricted().tcp().count_port(REFUSED).reject_with_reset(),
        unrestricted().count_port(REFUSED).reject(),
        at_own_address().tcp().count_port(REFUSED).reject_with_reset(),
        at_own_address().count_port(REFUSED).reject(),
        rule().icmp().accept(),
        rule().iif_group(Equal, TASK_GROUP).source_in(Equal, HOST_ACCESS).accept(),
        // A node's services are no business of tasks, its own and those of other nodes, unless they are opened to them.
        rule().iif_group(Equal, TASK_GROUP).port_in(Different, OPEN_TO_TASKS).reject(),
        rule().service_class(FROM_TASK).port_in(Different, OPEN_TO_TASKS).reject(),
    ];
    Chain::base("input", "filter", HookPoint::Input, 0, rules)
}

fn output(parameters: &Parameters) -> Chain {
    let rules = [
        // The routing rule that keeps users off the tunnel does not hold for a socket that is bound to a device.
        rule().udp_to(parameters.vxlan_port).sent_by_user().unmarked(TUNNELLED).drop(),
        // Users of the node reach its tasks as everybody does: by published ports.
        rule().translated().accept(),
        rule().oif_group(Equal, TASK_GROUP).state(&[State::New]).sent_by_user().reject(),
    ];
    Chain::base("output", "filter", HookPoint::Output, 0, rules)
}

/// A machine in two networks does not become a way from one into the other because it is a node.
fn no_router(name: &str, family: RuleBuilder) -> Chain {
    let mut rules = vec![
        rule().iif_group(Equal, TASK_GROUP).accept(),
        rule().oif_group(Equal, TASK_GROUP).accept(),
        rule().iif(Equal, TUNNEL).accept(),
        rule().translated().accept(),
    ];
    rules.extend(
        FORWARDED_KINDS
            .iter()
            .flat_map(|kind| [rule().iif_kind(kind).accept(), rule().oif_kind(kind).accept()]),
    );
    rules.push(family.drop());
    Chain::base(name, "filter", HookPoint::Forward, 1, rules)
}

fn forward(parameters: &Parameters) -> Chain {
    let vxlan_port = parameters.vxlan_port;
    let new = || rule().ipv4().iif_group(Equal, TASK_GROUP).state(&[State::New]);
    let proxy = || new().source(parameters.plan.proxy_address(parameters.index).into());
    let mut rules = vec![
        // A container's packets leave with the node's address, which the other nodes trust on the tunnel port: those of other
        // container engines too.
        rule().ipv4().udp_to(vxlan_port).destination_in(Equal, NODES).drop(),
        rule().oif(Equal, SEALED).drop(),
    ];
    if parameters.encryption != ClusterEncryption::Off {
        // What began before that is sent in two pieces: clients do not always hear that they should send less.
        rules.push(rule().oif(Equal, TUNNEL).tcp_syn().limit_segments(parameters.sealed_segment));
    }
    rules.extend([
        rule().oif(Equal, TUNNEL).tcp_syn().clamp_segments(),
        // Most packets end here.
        rule().state(&[State::Established, State::Related]).accept(),
        new().destination_in(Equal, NODES).set_service_class(FROM_TASK),
        // Hosts have IPv6 addresses from anywhere.
        rule().ipv6().iif_group(Equal, TASK_GROUP).state(&[State::New]).set_service_class(FROM_TASK),
    ]);
    rules.extend(PRIVATE.map(|net| new().destination(net).set_service_class(FROM_TASK)));
    rules.extend([
        rule().iif(Equal, TUNNEL).oif_group(Equal, TASK_GROUP).endpoint_in(TARGETS).accept(),
        rule().iif(Equal, TUNNEL).drop(),
        rule().oif(Equal, TUNNEL).translated().accept(),
        // The HTTP proxy connects to tasks directly. Another node checks its own targets.
        proxy().oif(Equal, TUNNEL).accept(),
        proxy().oif_group(Equal, TASK_GROUP).endpoint_in(TARGETS).accept(),
        rule().oif(Equal, TUNNEL).drop(),
        rule().oif_group(Equal, TASK_GROUP).translated().accept(),
        rule().oif_group(Equal, TASK_GROUP).drop(),
    ]);
    if !parameters.open_metadata {
        let task = || rule().iif_group(Equal, TASK_GROUP);
        // Clouds have their name servers at the same addresses.
        rules.extend([task().udp_to(DNS_PORT).accept(), task().tcp_to(DNS_PORT).accept()]);
        rules.extend(METADATA.map(|net| task().destination(net).reject()));
        rules.extend(IPV6_METADATA.map(|address| task().ipv6_destination(address).reject()));
    }
    Chain::base("forward", "filter", HookPoint::Forward, 0, rules)
}

fn nat_postrouting(parameters: &Parameters) -> Chain {
    let (tunnel, ipv6) = (parameters.plan.tunnel_address(parameters.index), parameters.ipv6);
    let task = || rule().iif_group(Equal, TASK_GROUP);
    let rules = [
        // The node's own connections have no client to show, and its address would be a martian on that very node.
        rule().ipv4().oif(Equal, TUNNEL).source_in(Equal, NODES).snat(tunnel, ipv6),
        // So would be that of another node, with which its tasks' connections come.
        rule().ipv6().oif(Equal, TUNNEL).service_class(FROM_TASK).snat(tunnel, ipv6),
        parameters.rule().oif(Equal, TUNNEL).source_is_loopback().snat(tunnel, ipv6),
        parameters.rule().oif_group(Equal, TASK_GROUP).source_is_loopback().snat(tunnel, ipv6),
        // A task that reaches itself or a neighbour through a published port: the answer has to come by here.
        task().oif_group(Equal, TASK_GROUP).translated().snat(tunnel, ipv6),
        task().oif(Equal, TUNNEL).translated().snat(tunnel, ipv6),
        task().oif_group(Different, TASK_GROUP).oif(Different, TUNNEL).masquerade(),
    ];
    Chain::base("nat_postrouting", "nat", HookPoint::Postrouting, 100, rules)
}

/// In place of a number of slots: there are [`CLIENT_SLOTS`], and the client's address says which one is picked.
pub const BY_CLIENT: usize = 0;

/// Name of the chain that picks one of `count` slots.
pub fn pick_chain_name(count: usize) -> String {
    if count == BY_CLIENT { "pick_by_client".to_owned() } else { format!("pick_{count}") }
}

/// The chain that picks one of `count` slots of the packet's port; shared by all ports with that many backends.
pub fn pick_chain(count: usize, ipv6: Option<Ipv6Net>) -> Chain {
    let modulus = u32::try_from(count).expect("a port has fewer than 2^32 backends");
    let rules = [
        rule().count_port(CONNECTIONS),
        match count {
            BY_CLIENT => rule().dnat_by_client(CLIENT_SLOTS, BACKENDS, ipv6),
            _ => rule().dnat_by_slot(Spread::Random(modulus), BACKENDS, ipv6),
        },
        rule().dnat_by_slot(Spread::Zero, BACKENDS, ipv6),
        rule().drop(),
    ];
    Chain::regular(pick_chain_name(count), rules)
}
