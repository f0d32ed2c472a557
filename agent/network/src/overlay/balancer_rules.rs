//! The firewall of a task's own namespace: it spreads what the task sends to service addresses over their tasks, and brings
//! its questions for names to this node.
//!
//! Built as the node's own (`node/ruleset.rs`): what changes is in maps, a service address leads to the chain for its number of
//! backends. All of it is in the task's namespace, so that the others see its address. A task that may change its own
//! namespace can take it away, and is alone in what it loses.

use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;

use crate::nft::expression::Compare::Equal;
use crate::nft::expression::Spread;
use crate::nft::rule_builder::rule;
use crate::nft::table::HookPoint;
use crate::nft::{Chain, Family, Field, Ownership, Set, SetValue, TABLE, Table};

/// Service address to the chain for its number of backends.
pub const SERVED: &str = "served";
/// The keys of [`SERVED`].
pub const SERVED_KEYS: &str = "served_keys";
/// Service address and slot to a task.
pub const BACKENDS: &str = "backends";
/// All service addresses. Nobody has one: what still goes there is refused.
pub const SERVICES: &str = "services";

/// IPv6 subnets of the task's networks. An IPv6 address there ends with the IPv4 address of the same task or service, so these are all
/// that is kept for them.
pub const IPV6_SUBNETS: &str = "ipv6_subnets";

/// Service addresses that datagrams were sent to: whoever sends them may have to be led elsewhere.
pub const DATAGRAMS: &str = "datagrams";

/// Service addresses with the number of connections that were led to a task, and that found none.
pub const CONNECTIONS: &str = "connections";
pub const REFUSED: &str = "refused";

/// Where tasks ask for names.
const NAME_SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
/// Where the questions are answered: a task may have a name server of its own on port 53.
pub const ANSWERED_AT: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 15353);

pub fn table() -> Table {
    use Field::{Index, Ipv4, Ipv6};
    let set = |name, key, value| Set { name, key, value };
    let name_server = || rule().destination(Ipv4Net::from(*NAME_SERVER.ip()));
    let ask = [
        name_server().udp_to(NAME_SERVER.port()).dnat(ANSWERED_AT),
        name_server().tcp_to(NAME_SERVER.port()).dnat(ANSWERED_AT),
    ];
    let own = || rule().on_subnet_in(IPV6_SUBNETS);
    let balance = || {
        [
            own().udp().destination_in(Equal, SERVICES).note_destination(DATAGRAMS),
            own().verdict_by_destination(SERVED),
        ]
    };
    let refuse = || {
        [
            // The NAT chain missed this packet during a transaction. The client sends it again.
            own().destination_in(Equal, SERVED_KEYS).drop(),
            own().destination_in(Equal, SERVICES).count_destination(REFUSED).reject(),
        ]
    };
    Table {
        family: Family::Inet,
        name: TABLE.to_owned(),
        comment: "service addresses and names".to_owned(),
        ownership: Ownership::Shared,
        sets: vec![
            set(SERVED, &[Ipv4], SetValue::Verdict),
            set(SERVED_KEYS, &[Ipv4], SetValue::None),
            set(BACKENDS, &[Ipv4, Index], SetValue::Fields(&[Ipv4])),
            set(SERVICES, &[Ipv4], SetValue::None),
            set(DATAGRAMS, &[Ipv4], SetValue::Noted),
            set(CONNECTIONS, &[Ipv4], SetValue::Noted),
            set(REFUSED, &[Ipv4], SetValue::Noted),
            set(IPV6_SUBNETS, &[Ipv6], SetValue::None),
        ],
        chains: vec![
            Chain::base("nat_output", "nat", HookPoint::Output, -100, ask.into_iter().chain(balance())),
            // Of containers in this one.
            Chain::base("nat_prerouting", "nat", HookPoint::Prerouting, -100, balance()),
            Chain::base("output", "filter", HookPoint::Output, 0, refuse()),
            Chain::base("forward", "filter", HookPoint::Forward, 0, refuse()),
        ],
    }
}

pub fn pick_chain_name(count: usize) -> String {
    format!("pick_{count}")
}

/// The chain that picks one of `count` slots of the packet's destination.
pub fn pick_chain(count: usize) -> Chain {
    let modulus = u32::try_from(count).expect("a service has fewer than 2^32 backends");
    let rules = [
        rule().count_destination(CONNECTIONS),
        rule().dnat_by_destination(Spread::Random(modulus), BACKENDS),
        // A slot that has just gone: see `node/ruleset.rs`.
        rule().dnat_by_destination(Spread::Zero, BACKENDS),
        rule().drop(),
    ];
    Chain::regular(pick_chain_name(count), rules)
}
