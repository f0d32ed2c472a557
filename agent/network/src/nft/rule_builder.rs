//! Rules in the words of `nft`: every word adds its text and its instructions, so that the two cannot differ.

mod one_address;

use std::fmt::Display;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use ipnet::{Ipv4Net, Ipv6Net};
use swarm_model::in_ipv6;

use super::expression::{
    self as make, Compare, Conntrack, Expression, Lookup, Meta, Nat, Payload, Register, Spread, Verdict,
};
use super::rule::{Rule, is_ipv4, is_ipv6};

/// First register; single values are compared here.
const A: Register = Register(0);
/// Second part of a key or value that begins in [`A`].
const B: Register = Register(1);
/// Third part of a key that begins in [`A`].
const C: Register = Register(2);
/// The last quarter of an IPv6 address in [`A`], which is the IPv4 address that goes with it.
const D: Register = Register(3);
/// What is behind an IPv6 address in [`A`].
const E: Register = Register(4);
const F: Register = Register(5);
const G: Register = Register(6);
const H: Register = Register(7);

const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const TCP_FLAG_SYN: u8 = 0x02;
const DIRECTION_REPLY: u8 = 1;
const DESTINATION_TRANSLATED: u32 = 1 << 5;
const ADDRESS_TYPE_UNICAST: u32 = 1;
const ADDRESS_TYPE_LOCAL: u32 = 2;
/// Its bits in the second byte of the IPv4 header; the others tell of congestion.
const SERVICE_CLASS: u8 = 0xfc;
/// Its bits in the first two bytes of the IPv6 header.
const IPV6_SERVICE_CLASS: [u8; 2] = [0x0f, 0xc0];
/// Length of a device name in the kernel.
const NAME_LENGTH: usize = 16;

/// States of connections, as bits (`NF_CT_STATE_BIT`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum State {
    Established = 1 << 1,
    Related = 1 << 2,
    New = 1 << 3,
}

impl State {
    const fn word(self) -> &'static str {
        match self {
            Self::Established => "established",
            Self::Related => "related",
            Self::New => "new",
        }
    }
}

/// A rule in the making. First what packets have to be, then what happens to them. A word that speaks of addresses makes two rules
/// of it, one for each family, unless it is for one alone.
#[derive(Debug)]
pub enum RuleBuilder {
    Any(Rule),
    Ipv4(Rule),
    Ipv6(Rule),
    Both { ipv4: Rule, ipv6: Rule },
}

/// Begins a rule.
pub const fn rule() -> RuleBuilder {
    RuleBuilder::Any(Rule { text: String::new(), expressions: Vec::new() })
}

impl Rule {
    fn add(mut self, words: impl Display, expressions: impl IntoIterator<Item = Expression>) -> Self {
        let space = if self.text.is_empty() { "" } else { " " };
        self.text.push_str(&format!("{space}{words}"));
        self.expressions.extend(expressions);
        self
    }

    fn for_ipv4(self) -> Self {
        self.add("meta nfproto ipv4", is_ipv4())
    }

    fn for_ipv6(self) -> Self {
        self.add("meta nfproto ipv6", is_ipv6())
    }
}

impl RuleBuilder {
    pub fn finish(self) -> Vec<Rule> {
        match self {
            Self::Any(rule) | Self::Ipv4(rule) | Self::Ipv6(rule) => vec![rule],
            Self::Both { ipv4, ipv6 } => vec![ipv4, ipv6],
        }
    }

    fn add(
        self,
        words: impl Display,
        expressions: impl IntoIterator<Item = Expression, IntoIter: Clone>,
    ) -> Self {
        let expressions = expressions.into_iter();
        match self {
            Self::Any(rule) => Self::Any(rule.add(words, expressions)),
            Self::Ipv4(rule) => Self::Ipv4(rule.add(words, expressions)),
            Self::Ipv6(rule) => Self::Ipv6(rule.add(words, expressions)),
            Self::Both { ipv4, ipv6 } => Self::Both {
                ipv4: ipv4.add(&words, expressions.clone()),
                ipv6: ipv6.add(&words, expressions),
            },
        }
    }

    /// Adds what each family has its own way for.
    fn add_each(self, to_ipv4: impl FnOnce(Rule) -> Rule, to_ipv6: impl FnOnce(Rule) -> Rule) -> Self {
        match self {
            Self::Any(rule) => {
                Self::Both { ipv4: to_ipv4(rule.clone().for_ipv4()), ipv6: to_ipv6(rule.for_ipv6()) }
            }
            Self::Ipv4(rule) => Self::Ipv4(to_ipv4(rule)),
            Self::Ipv6(rule) => Self::Ipv6(to_ipv6(rule)),
            Self::Both { ipv4, ipv6 } => Self::Both { ipv4: to_ipv4(ipv4), ipv6: to_ipv6(ipv6) },
        }
    }
}

/// What packets have to be.
impl RuleBuilder {
    /// It is an IPv4 packet. To be said before anything of its addresses.
    pub fn ipv4(self) -> Self {
        match self {
            Self::Any(rule) => Self::Ipv4(rule.for_ipv4()),
            Self::Ipv4(rule) | Self::Both { ipv4: rule, .. } => Self::Ipv4(rule),
            Self::Ipv6(_) => unreachable!("no packet is of both families"),
        }
    }

    /// It is an IPv6 packet. To be said before anything of its addresses.
    pub fn ipv6(self) -> Self {
        match self {
            Self::Any(rule) => Self::Ipv6(rule.for_ipv6()),
            Self::Ipv6(rule) | Self::Both { ipv6: rule, .. } => Self::Ipv6(rule),
            Self::Ipv4(_) => unreachable!("no packet is of both families"),
        }
    }

    pub fn iif(self, comparison: Compare, name: &str) -> Self {
        self.device("iifname", Meta::IifName, comparison, name)
    }

    pub fn oif(self, comparison: Compare, name: &str) -> Self {
        self.device("oifname", Meta::OifName, comparison, name)
    }

    /// The kind of device, as `ip link add` has it. Hardware has none.
    pub fn iif_kind(self, kind: &str) -> Self {
        self.device("meta iifkind", Meta::IifKind, Compare::Equal, kind)
    }

    pub fn oif_kind(self, kind: &str) -> Self {
        self.device("meta oifkind", Meta::OifKind, Compare::Equal, kind)
    }

    fn device(self, word: &str, key: Meta, comparison: Compare, name: &str) -> Self {
        let mut bytes = name.as_bytes().to_vec();
        bytes.resize(NAME_LENGTH, 0);
        let text = format!("{word} {}{name}", sign(comparison));
        self.add(text, [make::meta(key, A), make::compare(comparison, A, &bytes)])
    }

    pub fn iif_group(self, comparison: Compare, group: u32) -> Self {
        self.group("iifgroup", Meta::IifGroup, comparison, group)
    }

    pub fn oif_group(self, comparison: Compare, group: u32) -> Self {
        self.group("oifgroup", Meta::OifGroup, comparison, group)
    }

    fn group(self, word: &str, key: Meta, comparison: Compare, group: u32) -> Self {
        let text = format!("{word} {}{group}", sign(comparison));
        self.add(text, [make::meta(key, A), make::compare(comparison, A, &group.to_ne_bytes())])
    }

    /// The source is in the network.
    pub fn source(self, net: Ipv4Net) -> Self {
        self.address("ip saddr", Payload::IPV4_SOURCE, net)
    }

    /// The destination is in the network.
    pub fn destination(self, net: Ipv4Net) -> Self {
        self.address("ip daddr", Payload::IPV4_DESTINATION, net)
    }

    pub fn ipv6_destination(self, address: Ipv6Addr) -> Self {
        let compare = [
            make::payload(Payload::IPV6_DESTINATION, A),
            make::compare(Compare::Equal, A, &address.octets()),
        ];
        self.ipv6().add(format!("ip6 daddr {address}"), compare)
    }

    fn address(self, word: &str, part: Payload, net: Ipv4Net) -> Self {
        let net = net.trunc();
        let compare = [
            make::payload(part, A),
            make::and(A, &net.netmask().octets()),
            make::compare(Compare::Equal, A, &net.network().octets()),
        ];
        self.ipv4().add(format!("{word} {net}"), compare)
    }

    /// The source is a loopback address.
    pub fn source_is_loopback(self) -> Self {
        self.loopback("saddr", Payload::IPV4_SOURCE, Payload::IPV6_SOURCE)
    }

    /// The destination is a loopback address.
    pub fn destination_is_loopback(self) -> Self {
        self.loopback("daddr", Payload::IPV4_DESTINATION, Payload::IPV6_DESTINATION)
    }

    fn loopback(self, word: &str, in_ipv4: Payload, in_ipv6: Payload) -> Self {
        let first = [
            make::payload(in_ipv4, A),
            make::and(A, &[0xff, 0, 0, 0]),
            make::compare(Compare::Equal, A, &[127, 0, 0, 0]),
        ];
        let own = Ipv6Addr::LOCALHOST.octets();
        let only = [make::payload(in_ipv6, A), make::compare(Compare::Equal, A, &own)];
        self.add_each(
            |rule| rule.add(format!("ip {word} 127.0.0.0/8"), first),
            |rule| rule.add(format!("ip6 {word} ::1"), only),
        )
    }

    /// The source is in the set of IPv4 addresses, or is not. An IPv6 address is if it ends with one of them.
    pub fn source_in(self, comparison: Compare, set: &str) -> Self {
        self.address_in("saddr", Payload::IPV4_SOURCE, Payload::IPV6_SOURCE_END, comparison, set)
    }

    /// The same of the destination.
    pub fn destination_in(self, comparison: Compare, set: &str) -> Self {
        self.address_in("daddr", Payload::IPV4_DESTINATION, Payload::IPV6_DESTINATION_END, comparison, set)
    }

    fn address_in(
        self,
        word: &str,
        in_ipv4: Payload,
        in_ipv6: Payload,
        comparison: Compare,
        set: &str,
    ) -> Self {
        let lookup = |part| [make::payload(part, A), make::lookup(set, A, membership(comparison))];
        let is = format!("{}@{set}", sign(comparison));
        self.add_each(
            |rule| rule.add(format!("ip {word} {is}"), lookup(in_ipv4)),
            |rule| rule.add(format!("ip6 {word} & {IPV6_END} {is}"), lookup(in_ipv6)),
        )
    }

    /// The destination is an IPv4 address, or an IPv6 one of a subnet in the set.
    pub fn on_subnet_in(self, set: &str) -> Self {
        let lookup = [
            make::payload(Payload::IPV6_DESTINATION, A),
            make::and(A, &(!u128::from(u32::MAX)).to_be_bytes()),
            make::lookup(set, A, Lookup::Member),
        ];
        let text = format!("ip6 daddr & ffff:ffff:ffff:ffff:ffff:ffff:: @{set}");
        self.add_each(|rule| rule, |rule| rule.add(text, lookup))
    }

    /// The sender is not reached by the device that the packet came by.
    pub fn without_way_back(self) -> Self {
        let is_none = make::compare(Compare::Equal, A, &0u32.to_ne_bytes());
        self.add("fib saddr . iif oif 0", [make::way_back(A), is_none])
    }

    /// The destination is an address of this machine.
    pub fn local_destination(self) -> Self {
        let is = make::compare(Compare::Equal, A, &ADDRESS_TYPE_LOCAL.to_ne_bytes());
        self.add("fib daddr type local", [make::destination_type(A), is])
    }

    /// This machine takes it: it is for one of its addresses, for all machines, or for a group.
    pub fn taken_here(self) -> Self {
        let is = make::compare(Compare::Different, A, &ADDRESS_TYPE_UNICAST.to_ne_bytes());
        self.add("fib daddr type != unicast", [make::destination_type(A), is])
    }

    /// It comes from a socket of this namespace that is not root's.
    pub fn sent_by_user(self) -> Self {
        let is = make::compare(Compare::Different, A, &0u32.to_ne_bytes());
        self.add("meta skuid != 0", [make::meta(Meta::SocketUser, A), is])
    }

    /// The class of service in the header is this one (six bits).
    pub fn service_class(self, class: u8) -> Self {
        let is = |start, mask: [u8; 2], class: [u8; 2]| {
            [make::payload(start, A), make::and(A, &mask), make::compare(Compare::Equal, A, &class)]
        };
        let in_ipv4 = is(Payload::IPV4_START, [0, SERVICE_CLASS], [0, class << 2]);
        let in_ipv6 = is(Payload::IPV6_START, IPV6_SERVICE_CLASS, ipv6_class(class));
        self.add_each(
            |rule| rule.add(format!("ip dscp {class:#04x}"), in_ipv4),
            |rule| rule.add(format!("ip6 dscp {class:#04x}"), in_ipv6),
        )
    }

    pub fn tcp(self) -> Self {
        self.add("meta l4proto tcp", is_protocol(TCP))
    }

    pub fn udp(self) -> Self {
        self.add("meta l4proto udp", is_protocol(UDP))
    }

    /// Echo requests and what else speaks about packets instead of being for a port.
    pub fn icmp(self) -> Self {
        self.add_each(
            |rule| rule.add("meta l4proto icmp", is_protocol(ICMP)),
            |rule| rule.add("meta l4proto ipv6-icmp", is_protocol(ICMPV6)),
        )
    }

    pub fn udp_to(self, port: u16) -> Self {
        self.add(format!("udp dport {port}"), is_protocol(UDP).into_iter().chain(is_to(port)))
    }

    pub fn tcp_to(self, port: u16) -> Self {
        self.add(format!("tcp dport {port}"), is_protocol(TCP).into_iter().chain(is_to(port)))
    }

    pub fn tcp_syn(self) -> Self {
        let flags = [
            make::payload(Payload::TCP_FLAGS, A),
            make::and(A, &[TCP_FLAG_SYN]),
            make::compare(Compare::Different, A, &[0]),
        ];
        self.add("tcp flags syn", is_protocol(TCP).into_iter().chain(flags))
    }

    /// Protocol and destination port are in the set, or are not.
    pub fn port_in(self, comparison: Compare, set: &str) -> Self {
        let lookup = make::lookup(set, A, membership(comparison));
        self.add(format!("{PORT} {}@{set}", sign(comparison)), port().into_iter().chain([lookup]))
    }

    /// Destination, protocol and port are in the set. Addresses are as for [`Self::source_in`].
    pub fn endpoint_in(self, set: &str) -> Self {
        let key = |address| {
            [
                make::payload(address, A),
                make::meta(Meta::L4Proto, B),
                make::payload(Payload::DESTINATION_PORT, C),
                make::lookup(set, A, Lookup::Member),
            ]
        };
        self.add_each(
            |rule| rule.add(format!("ip daddr . {PORT} @{set}"), key(Payload::IPV4_DESTINATION)),
            |rule| {
                let text = format!("ip6 daddr & {IPV6_END} . {PORT} @{set}");
                rule.add(text, key(Payload::IPV6_DESTINATION_END))
            },
        )
    }

    /// Whether protocol, destination port and destination address are in the set of the packet's family.
    pub fn port_and_address_in(self, comparison: Compare, ipv4_set: &str, ipv6_set: &str) -> Self {
        let lookup = |address, set| {
            port()
                .into_iter()
                .chain([make::payload(address, C), make::lookup(set, A, membership(comparison))])
        };
        let text = |family, set| format!("{PORT} . {family} daddr {}@{set}", sign(comparison));
        self.add_each(
            |rule| rule.add(text("ip", ipv4_set), lookup(Payload::IPV4_DESTINATION, ipv4_set)),
            |rule| rule.add(text("ip6", ipv6_set), lookup(Payload::IPV6_DESTINATION, ipv6_set)),
        )
    }

    /// The connection is in one of these states.
    pub fn state(self, states: &[State]) -> Self {
        let bits = states.iter().fold(0, |bits, &state| bits | state as u32);
        let words: Vec<&str> = states.iter().map(|state| state.word()).collect();
        self.add(
            format!("ct state {}", words.join(",")),
            has_bits(make::conntrack(Conntrack::State, A), bits),
        )
    }

    /// An answer to whoever began the connection.
    pub fn reply(self) -> Self {
        let is = make::compare(Compare::Equal, A, &[DIRECTION_REPLY]);
        self.add("ct direction reply", [make::conntrack(Conntrack::Direction, A), is])
    }

    /// The connection's destination has been translated.
    pub fn translated(self) -> Self {
        let status = make::conntrack(Conntrack::Status, A);
        self.add("ct status dnat", has_bits(status, DESTINATION_TRANSLATED))
    }

    /// Conntrack has stored the connection, so its address translation is fixed.
    pub fn confirmed(self) -> Self {
        const IPS_CONFIRMED: u32 = 1 << 3;
        self.add("ct status confirmed", has_bits(make::conntrack(Conntrack::Status, A), IPS_CONFIRMED))
    }

    /// The connection's mark has one of these bits.
    pub fn connection_mark(self, bits: u32) -> Self {
        self.add(format!("ct mark & {bits:#x} != 0"), has_bits(make::conntrack(Conntrack::Mark, A), bits))
    }

    /// The packet's mark has none of these bits.
    pub fn unmarked(self, bits: u32) -> Self {
        let none = [
            make::meta(Meta::Mark, A),
            make::and(A, &bits.to_ne_bytes()),
            make::compare(Compare::Equal, A, &0u32.to_ne_bytes()),
        ];
        self.add(format!("meta mark & {bits:#x} == 0"), none)
    }
}

/// What happens to them.
impl RuleBuilder {
    pub fn accept(self) -> Self {
        self.add("accept", [make::verdict(Verdict::Accept)])
    }

    pub fn drop(self) -> Self {
        self.add("drop", [make::verdict(Verdict::Drop)])
    }

    pub fn reject(self) -> Self {
        self.add("reject", [make::reject()])
    }

    pub fn reject_with_reset(self) -> Self {
        self.add("reject with tcp reset", [make::reject_with_reset()])
    }

    /// The map has the verdict for protocol and destination port.
    pub fn verdict_by_port(self, map: &str) -> Self {
        let lookup = make::lookup(map, A, Lookup::Verdict);
        self.add(format!("{PORT} vmap @{map}"), port().into_iter().chain([lookup]))
    }

    /// Sets the destination to what the map has for protocol and destination port, in IPv6 to what goes with that in the subnet.
    pub fn dnat_by_port(self, map: &str, ipv6: Option<Ipv6Net>) -> Self {
        self.dnat_by(format!("{PORT} map @{map}"), map, |_, _| Vec::new(), ipv6)
    }

    /// The same by protocol, destination port and a slot.
    pub fn dnat_by_slot(self, slot: Spread, map: &str, ipv6: Option<Ipv6Net>) -> Self {
        let pick = |_, to| vec![make::spread(slot, to)];
        self.dnat_by(format!("{PORT} . {} map @{map}", number(slot)), map, pick, ipv6)
    }

    /// `slot`: puts the last part of the key into a register, from the client's address with its length if it wants.
    fn dnat_by(
        self,
        text: String,
        map: &str,
        slot: impl Fn((Payload, u32), Register) -> Vec<Expression>,
        ipv6: Option<Ipv6Net>,
    ) -> Self {
        let in_ipv4 = || {
            let slot = slot((Payload::IPV4_SOURCE, 4), C);
            let translate =
                [make::lookup(map, A, Lookup::Value(A)), make::nat_ipv4(Nat::Destination, A, Some(B))];
            port().into_iter().chain(slot).chain(translate).collect::<Vec<_>>()
        };
        let Some(subnet) = ipv6 else { return self.add(format!("dnat ip to {text}"), in_ipv4()) };
        // The map's value takes the place of the subnet's last quarter, and of the port behind that. That there is one already is for
        // `nft`, which lists no rules where it does not see what is in a register.
        let begin = [
            make::immediate(A, &subnet.network().octets()),
            make::payload(Payload::DESTINATION_PORT, E),
            make::meta(Meta::L4Proto, F),
            make::payload(Payload::DESTINATION_PORT, G),
        ];
        let slot = slot((Payload::IPV6_SOURCE, 16), H);
        let translate =
            [make::lookup(map, F, Lookup::Value(D)), make::nat_ipv6(Nat::Destination, A, Some(E))];
        let in_ipv6 = begin.into_iter().chain(slot).chain(translate);
        self.add_each(
            |rule| rule.add(format!("dnat ip to {text}"), in_ipv4()),
            |rule| rule.add(format!("dnat ip6 to {subnet} | {text}"), in_ipv6),
        )
    }

    /// The same by protocol, destination port and the slot that belongs to the client's address.
    pub fn dnat_by_client(self, slots: u32, map: &str, ipv6: Option<Ipv6Net>) -> Self {
        let pick =
            |(source, length), to| vec![make::payload(source, to), make::hash((to, length), slots, to)];
        let text = format!("{PORT} . jhash saddr mod {slots} seed 0x1 map @{map}");
        self.dnat_by(text, map, pick, ipv6)
    }

    /// Counts for protocol and destination port, in a set that packets may change.
    pub fn count_port(self, set: &str) -> Self {
        self.add(
            format!("add @{set} {{ {PORT} counter }}"),
            port().into_iter().chain([make::count_in_set(set, A)]),
        )
    }

    /// The map has the verdict for the destination. Addresses are as for [`Self::source_in`].
    pub fn verdict_by_destination(self, map: &str) -> Self {
        let lookup = |address| [make::payload(address, A), make::lookup(map, A, Lookup::Verdict)];
        self.add_each(
            |rule| rule.add(format!("ip daddr vmap @{map}"), lookup(Payload::IPV4_DESTINATION)),
            |rule| {
                let text = format!("ip6 daddr & {IPV6_END} vmap @{map}");
                rule.add(text, lookup(Payload::IPV6_DESTINATION_END))
            },
        )
    }

    /// Notes the destination in a set that packets may change. Addresses are as for [`Self::source_in`].
    pub fn note_destination(self, set: &str) -> Self {
        let note = |address| [make::payload(address, A), make::add_to_set(set, A)];
        self.add_each(
            |rule| rule.add(format!("add @{set} {{ ip daddr }}"), note(Payload::IPV4_DESTINATION)),
            |rule| {
                let text = format!("add @{set} {{ ip6 daddr & {IPV6_END} }}");
                rule.add(text, note(Payload::IPV6_DESTINATION_END))
            },
        )
    }

    /// Counts for the destination, in a set that packets may change. Addresses are as for [`Self::source_in`].
    pub fn count_destination(self, set: &str) -> Self {
        let count = |address| [make::payload(address, A), make::count_in_set(set, A)];
        self.add_each(
            |rule| rule.add(format!("add @{set} {{ ip daddr counter }}"), count(Payload::IPV4_DESTINATION)),
            |rule| {
                let text = format!("add @{set} {{ ip6 daddr & {IPV6_END} counter }}");
                rule.add(text, count(Payload::IPV6_DESTINATION_END))
            },
        )
    }

    /// Sets the destination to the address that the map has for it and a slot, in IPv6 to what goes with that in the same subnet; the
    /// port stays.
    pub fn dnat_by_destination(self, slot: Spread, map: &str) -> Self {
        let in_ipv4 = [
            make::payload(Payload::IPV4_DESTINATION, A),
            make::spread(slot, B),
            make::lookup(map, A, Lookup::Value(A)),
            make::nat_ipv4(Nat::Destination, A, None),
        ];
        let in_ipv6 = [
            make::payload(Payload::IPV6_DESTINATION, A),
            make::payload(Payload::IPV6_DESTINATION_END, E),
            make::spread(slot, F),
            make::lookup(map, E, Lookup::Value(D)),
            make::nat_ipv6(Nat::Destination, A, None),
        ];
        let slot = number(slot);
        self.add_each(
            |rule| rule.add(format!("dnat ip to ip daddr . {slot} map @{map}"), in_ipv4),
            |rule| rule.add(format!("dnat ip6 to ip6 daddr . {slot} map @{map}"), in_ipv6),
        )
    }

    /// Sets the destination.
    pub fn dnat(self, to: SocketAddrV4) -> Self {
        let translate = [
            make::immediate(A, &to.ip().octets()),
            make::immediate(B, &to.port().to_be_bytes()),
            make::nat_ipv4(Nat::Destination, A, Some(B)),
        ];
        self.add(format!("dnat ip to {to}"), translate)
    }

    /// Sets the destination to the address that the map has for a slot; the port stays.
    pub fn dnat_to_slot(self, slot: Spread, map: &str) -> Self {
        let translate = [
            make::spread(slot, A),
            make::lookup(map, A, Lookup::Value(A)),
            make::nat_ipv4(Nat::Destination, A, None),
        ];
        self.add(format!("dnat ip to {} map @{map}", number(slot)), translate)
    }

    pub fn set_service_class(self, class: u8) -> Self {
        let in_ipv4 = [
            make::payload(Payload::IPV4_START, A),
            make::and_xor(A, &[0xff, !SERVICE_CLASS], &[0, class << 2]),
            make::set_ipv4_payload(Payload::IPV4_START, A),
        ];
        let in_ipv6 = [
            make::payload(Payload::IPV6_START, A),
            make::and_xor(A, &IPV6_SERVICE_CLASS.map(|bits| !bits), &ipv6_class(class)),
            make::set_payload(Payload::IPV6_START, A),
        ];
        self.add_each(
            |rule| rule.add(format!("ip dscp set {class:#04x}"), in_ipv4),
            |rule| rule.add(format!("ip6 dscp set {class:#04x}"), in_ipv6),
        )
    }

    /// Sets the source, in IPv6 to what goes with it in the subnet.
    pub fn snat(self, to: Ipv4Addr, ipv6: Option<Ipv6Net>) -> Self {
        let in_ipv4 = [make::immediate(A, &to.octets()), make::nat_ipv4(Nat::Source, A, None)];
        let text = format!("snat ip to {to}");
        let Some(subnet) = ipv6 else { return self.add(text, in_ipv4) };
        let twin = in_ipv6(subnet, to);
        let in_ipv6 = [make::immediate(A, &twin.octets()), make::nat_ipv6(Nat::Source, A, None)];
        self.add_each(|rule| rule.add(text, in_ipv4), |rule| rule.add(format!("snat ip6 to {twin}"), in_ipv6))
    }

    pub fn masquerade(self) -> Self {
        self.add("masquerade", [make::masquerade()])
    }

    /// Lowers the segment size that a TCP connection begins with to what its route takes.
    pub fn clamp_segments(self) -> Self {
        let clamp = [make::route_max_segment(A), make::to_network_order(A), make::set_max_segment(A)];
        self.add("tcp option maxseg size set rt mtu", clamp)
    }

    /// Lowers the segment size that a TCP connection begins with to this many bytes.
    pub fn limit_segments(self, bytes: u16) -> Self {
        let limit = [make::immediate(A, &bytes.to_be_bytes()), make::set_max_segment(A)];
        self.add(format!("tcp option maxseg size set {bytes}"), limit)
    }

    /// Tracks the connection in the zone that the map has for the sender's hardware address.
    pub fn zone_by_sender(self, map: &str) -> Self {
        let set = [
            make::payload(Payload::ETHER_SOURCE, A),
            make::lookup(map, A, Lookup::Value(A)),
            make::set_original_zone(A),
        ];
        self.add(format!("ct original zone set ether saddr map @{map}"), set)
    }

    /// Marks the connection with what the map has for the sender's hardware address.
    pub fn connection_mark_by_sender(self, map: &str) -> Self {
        let set = [
            make::payload(Payload::ETHER_SOURCE, A),
            make::lookup(map, A, Lookup::Value(A)),
            make::set_conntrack_mark(A),
        ];
        self.add(format!("ct mark set ether saddr map @{map}"), set)
    }

    /// Marks the packet as its connection is.
    pub fn mark_as_connection(self) -> Self {
        self.add(
            "meta mark set ct mark",
            [make::conntrack(Conntrack::Mark, A), make::set_meta(Meta::Mark, A)],
        )
    }

    pub fn unmark(self) -> Self {
        self.mark(0)
    }

    pub fn mark(self, mark: u32) -> Self {
        let set = [make::immediate(A, &mark.to_ne_bytes()), make::set_meta(Meta::Mark, A)];
        self.add(format!("meta mark set {mark:#x}"), set)
    }

    /// Sends the frame to the hardware address that the map has for the masked mark.
    pub fn receiver_by_mark(self, mask: u32, map: &str) -> Self {
        let set = [
            make::meta(Meta::Mark, A),
            make::and(A, &mask.to_ne_bytes()),
            make::lookup(map, A, Lookup::Value(A)),
            make::set_payload(Payload::ETHER_DESTINATION, A),
        ];
        self.add(format!("ether daddr set meta mark & {mask:#x} map @{map}"), set)
    }
}

/// The bits of the cluster's IPv6 addresses that are the IPv4 address.
const IPV6_END: &str = "::ffff:ffff";
/// The key of every set of ports.
const PORT: &str = "meta l4proto . th dport";

/// A class of service where the IPv6 header has it: across the border of its first two bytes.
const fn ipv6_class(class: u8) -> [u8; 2] {
    [class >> 2, class << 6]
}

/// Protocol in [`A`], destination port in [`B`].
fn port() -> [Expression; 2] {
    [make::meta(Meta::L4Proto, A), make::payload(Payload::DESTINATION_PORT, B)]
}

fn is_protocol(number: u8) -> [Expression; 2] {
    [make::meta(Meta::L4Proto, A), make::compare(Compare::Equal, A, &[number])]
}

/// The destination port of TCP or UDP.
fn is_to(port: u16) -> [Expression; 2] {
    [make::payload(Payload::DESTINATION_PORT, A), make::compare(Compare::Equal, A, &port.to_be_bytes())]
}

/// The value that `load` puts into [`A`] has one of the bits.
fn has_bits(load: Expression, bits: u32) -> [Expression; 3] {
    [load, make::and(A, &bits.to_ne_bytes()), make::compare(Compare::Different, A, &0u32.to_ne_bytes())]
}

const fn membership(comparison: Compare) -> Lookup {
    match comparison {
        Compare::Equal => Lookup::Member,
        Compare::Different => Lookup::NoMember,
    }
}

const fn sign(comparison: Compare) -> &'static str {
    match comparison {
        Compare::Equal => "",
        Compare::Different => "!= ",
    }
}

fn number(slot: Spread) -> String {
    match slot {
        Spread::Random(count) => format!("numgen random mod {count}"),
        Spread::Zero => "numgen inc mod 1".to_owned(),
    }
}
