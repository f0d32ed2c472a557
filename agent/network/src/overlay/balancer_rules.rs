//! The nftables rules in a task's namespace. They balance traffic to service addresses and redirect DNS queries to the
//! node.
//!
//! As in `node/ruleset.rs`, changing data is in maps, and a service address jumps to the chain for its backend count.
//! Translation happens in the client's namespace, so backends see the client's address. A task that may change its
//! namespace can delete the rules, which affects only that task.

use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;
use swarm_model::NetworkService;

use crate::nft::expression::Compare::Equal;
use crate::nft::expression::SlotChoice;
use crate::nft::rule_builder::rule;
use crate::nft::table::HookPoint;
use crate::nft::{Chain, Family, Field, Ownership, Set, SetValue, TABLE, Table};
use crate::reused_ports;

/// Maps a service address to the load-balancing chain for its number of backends, if it has several. The kernel
/// validates the whole map after each addition, so the usual service with one backend has a rule instead.
pub const SERVED_MAP: &str = "served";
/// The set of service addresses that have backends.
pub const SERVED_KEYS: &str = "served_keys";
/// Maps a service address and a backend index to that backend's address.
pub const BACKENDS_MAP: &str = "backends";
/// Like [`BACKENDS_MAP`], for the TCP ports that avoid some backends.
pub const PORT_BACKENDS_MAP: &str = "port_backends";
/// Such a port has fewer backends than its chain draws from. After this many misses, it uses its first backend.
const PORT_DRAWS: usize = 3;
/// The set of all service addresses. No interface has them, so untranslated packets to them are rejected.
pub const SERVICES_SET: &str = "services";
/// The addresses and ports whose SYN packets are dropped, so that clients retry. Elements expire, because the daemon or
/// the managers may fail before they remove them.
pub const HELD_SET: &str = "held";
/// The clients whose new connections to this task are dropped, because they are meant for an earlier user of its address.
pub const BLOCKED_SET: &str = "blocked";

/// The set of the task's IPv6 subnets. No other IPv6 state is needed, because IPv6 addresses end in IPv4 addresses.
pub const IPV6_SUBNETS: &str = "ipv6_subnets";

/// The set of service addresses that received UDP traffic, whose flows must be deleted when a backend is removed.
pub const UDP_SERVICES: &str = "datagrams";

/// The sets that count, per service address, the connections sent to a backend and the rejected ones.
pub const CONNECTIONS_SET: &str = "connections";
pub const REFUSED_SET: &str = "refused";

/// The address to which tasks send DNS queries.
const NAME_SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
/// The address at which the node serves DNS queries. It leaves port 53 free for a DNS server in the task.
pub const DNS_LISTEN_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 15353);

pub fn balancer_table() -> Table {
    use Field::{Index, Ipv4, Ipv6, Port, Protocol};
    let set = |name, key, value| Set { name, key, value };
    let name_server = || rule().destination(Ipv4Net::from(*NAME_SERVER.ip()));
    let redirect_dns = [
        name_server().udp_to(NAME_SERVER.port()).dnat(DNS_LISTEN_ADDRESS),
        name_server().tcp_to(NAME_SERVER.port()).dnat(DNS_LISTEN_ADDRESS),
    ];
    let on_overlay = || rule().destination_subnet_in(IPV6_SUBNETS);
    let balance = || {
        [
            on_overlay().udp().destination_in(Equal, SERVICES_SET).record_destination(UDP_SERVICES),
            on_overlay().verdict_by_destination(SERVED_MAP),
            on_overlay().destination_in(Equal, SERVED_KEYS).goto(&balancer_chain_name(1)),
        ]
    };
    let block = on_overlay().source_in(Equal, BLOCKED_SET).local_destination().drop();
    let held = || on_overlay().tcp_syn().endpoint_in(HELD_SET);
    let refuse = || {
        [
            reused_ports::record(rule()),
            // A task that starts or stops may need its own service.
            held().local_destination().accept(),
            held().drop(),
            // Drop a packet that the NAT chain missed during an nftables update, so that the client sends it again.
            on_overlay().destination_in(Equal, SERVED_KEYS).drop(),
            on_overlay().destination_in(Equal, SERVICES_SET).count_destination(REFUSED_SET).reject(),
        ]
    };
    Table {
        family: Family::Inet,
        name: TABLE.to_owned(),
        comment: "service addresses and names".to_owned(),
        ownership: Ownership::Shared,
        sets: vec![
            set(SERVED_MAP, &[Ipv4], SetValue::Verdict),
            set(SERVED_KEYS, &[Ipv4], SetValue::None),
            set(BACKENDS_MAP, &[Ipv4, Index], SetValue::Fields(&[Ipv4])),
            set(PORT_BACKENDS_MAP, &[Ipv4, Port, Index], SetValue::Fields(&[Ipv4])),
            set(SERVICES_SET, &[Ipv4], SetValue::None),
            set(HELD_SET, &[Ipv4, Protocol, Port], SetValue::Expiring(NetworkService::MAX_HOLD_TIME)),
            set(BLOCKED_SET, &[Ipv4], SetValue::None),
            set(UDP_SERVICES, &[Ipv4], SetValue::Dynamic),
            set(CONNECTIONS_SET, &[Ipv4], SetValue::Dynamic),
            set(REFUSED_SET, &[Ipv4], SetValue::Dynamic),
            set(IPV6_SUBNETS, &[Ipv6], SetValue::None),
            reused_ports::SET,
        ],
        chains: vec![
            balancer_chain(1),
            Chain::base(
                "nat_output",
                "nat",
                HookPoint::Output,
                -100,
                redirect_dns.into_iter().chain(balance()),
            ),
            // Balances traffic from containers nested in this task. Only the first packet of a flow passes this chain.
            Chain::base(
                "nat_prerouting",
                "nat",
                HookPoint::Prerouting,
                -100,
                [block].into_iter().chain(balance()),
            ),
            Chain::base("output", "filter", HookPoint::Output, 0, refuse()),
            Chain::base("forward", "filter", HookPoint::Forward, 0, refuse()),
        ],
    }
}

pub fn balancer_chain_name(count: usize) -> String {
    format!("pick_{count}")
}

/// Builds the chain that picks one of `count` backends of the packet's destination service.
pub fn balancer_chain(count: usize) -> Chain {
    let modulus = u32::try_from(count).expect("a service has fewer than 2^32 backends");
    let draws = std::iter::repeat_n(SlotChoice::Random(modulus), if count > 2 { PORT_DRAWS } else { 0 });
    let by_port = draws
        .chain([SlotChoice::Zero])
        .map(|slot| rule().tcp().dnat_by_destination_port(slot, PORT_BACKENDS_MAP));
    let by_address = [
        rule().dnat_by_destination(SlotChoice::Random(modulus), BACKENDS_MAP),
        // Fall back to the first backend if the picked one was just removed from the map.
        rule().dnat_by_destination(SlotChoice::Zero, BACKENDS_MAP),
        rule().drop(),
    ];
    let rules = [rule().count_destination(CONNECTIONS_SET)].into_iter().chain(by_port).chain(by_address);
    Chain::regular(balancer_chain_name(count), rules)
}
