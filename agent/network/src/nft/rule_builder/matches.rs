//! Matches on packets, interfaces and connections.

use std::net::Ipv6Addr;

use ipnet::Ipv4Net;

use super::{
    AddressField, DESTINATION, IPV4_DSCP_MASK, IPV6_DSCP_MASK, PORT_KEY, REG_0, REG_1, REG_2, RuleBuilder,
    SOURCE, ipv6_dscp, load_port_key,
};
use crate::nft::expression::{self as make, Compare, ConntrackKey, Expression, Lookup, Meta, Payload};

const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const TCP_FLAG_SYN: u8 = 0x02;
const TCP_FLAG_ACK: u8 = 0x10;
const DIRECTION_REPLY: u8 = 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_CONFIRMED: u32 = 1 << 3;
const IPS_DST_NAT: u32 = 1 << 5;
const ADDRESS_TYPE_UNICAST: u32 = 1;
const ADDRESS_TYPE_LOCAL: u32 = 2;
/// The size of an interface name in the kernel.
const IFNAMSIZ: usize = 16;

/// The conntrack states, as bits (`NF_CT_STATE_BIT`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ConntrackState {
    Established = 1 << 1,
    Related = 1 << 2,
    New = 1 << 3,
}

impl ConntrackState {
    const fn keyword(self) -> &'static str {
        match self {
            Self::Established => "established",
            Self::Related => "related",
            Self::New => "new",
        }
    }
}

impl RuleBuilder {
    /// Matches IPv4 packets. Call this before any match on addresses.
    pub fn ipv4(self) -> Self {
        match self {
            Self::Any(rule) => Self::Ipv4(rule.for_ipv4()),
            Self::Ipv4(rule) | Self::Both { ipv4: rule, .. } => Self::Ipv4(rule),
            Self::Ipv6(_) => unreachable!("no packet is of both families"),
        }
    }

    /// Matches IPv6 packets. Call this before any match on addresses.
    pub fn ipv6(self) -> Self {
        match self {
            Self::Any(rule) => Self::Ipv6(rule.for_ipv6()),
            Self::Ipv6(rule) | Self::Both { ipv6: rule, .. } => Self::Ipv6(rule),
            Self::Ipv4(_) => unreachable!("no packet is of both families"),
        }
    }

    pub fn iif(self, comparison: Compare, name: &str) -> Self {
        self.match_interface("iifname", Meta::IifName, comparison, name)
    }

    pub fn oif(self, comparison: Compare, name: &str) -> Self {
        self.match_interface("oifname", Meta::OifName, comparison, name)
    }

    /// Matches the input interface's type, as in `ip link add`. Physical interfaces have no type.
    pub fn iif_kind(self, kind: &str) -> Self {
        self.match_interface("meta iifkind", Meta::IifKind, Compare::Equal, kind)
    }

    pub fn oif_kind(self, kind: &str) -> Self {
        self.match_interface("meta oifkind", Meta::OifKind, Compare::Equal, kind)
    }

    fn match_interface(self, keyword: &str, key: Meta, comparison: Compare, name: &str) -> Self {
        let mut bytes = name.as_bytes().to_vec();
        bytes.resize(IFNAMSIZ, 0);
        let text = format!("{keyword} {}{name}", operator_text(comparison));
        self.add(text, [make::meta(key, REG_0), make::compare(comparison, REG_0, &bytes)])
    }

    pub fn iif_group(self, comparison: Compare, group: u32) -> Self {
        self.match_group("iifgroup", Meta::IifGroup, comparison, group)
    }

    pub fn oif_group(self, comparison: Compare, group: u32) -> Self {
        self.match_group("oifgroup", Meta::OifGroup, comparison, group)
    }

    fn match_group(self, keyword: &str, key: Meta, comparison: Compare, group: u32) -> Self {
        let text = format!("{keyword} {}{group}", operator_text(comparison));
        self.add(text, [make::meta(key, REG_0), make::compare(comparison, REG_0, &group.to_ne_bytes())])
    }

    pub fn source(self, net: Ipv4Net) -> Self {
        self.match_address("ip saddr", Payload::IPV4_SOURCE, net)
    }

    pub fn destination(self, net: Ipv4Net) -> Self {
        self.match_address("ip daddr", Payload::IPV4_DESTINATION, net)
    }

    pub fn ipv6_destination(self, address: Ipv6Addr) -> Self {
        let compare = equals(make::payload(Payload::IPV6_DESTINATION, REG_0), &address.octets());
        self.ipv6().add(format!("ip6 daddr {address}"), compare)
    }

    fn match_address(self, keyword: &str, part: Payload, net: Ipv4Net) -> Self {
        let net = net.trunc();
        let compare =
            masked_equals(make::payload(part, REG_0), &net.netmask().octets(), &net.network().octets());
        self.ipv4().add(format!("{keyword} {net}"), compare)
    }

    pub fn source_is_loopback(self) -> Self {
        self.match_loopback("saddr", Payload::IPV4_SOURCE, Payload::IPV6_SOURCE)
    }

    pub fn destination_is_loopback(self) -> Self {
        self.match_loopback("daddr", Payload::IPV4_DESTINATION, Payload::IPV6_DESTINATION)
    }

    fn match_loopback(self, keyword: &str, in_ipv4: Payload, in_ipv6: Payload) -> Self {
        let ipv4 = masked_equals(make::payload(in_ipv4, REG_0), &[0xff, 0, 0, 0], &[127, 0, 0, 0]);
        let ipv6 = equals(make::payload(in_ipv6, REG_0), &Ipv6Addr::LOCALHOST.octets());
        self.add_per_family(
            |rule| rule.add(format!("ip {keyword} 127.0.0.0/8"), ipv4),
            |rule| rule.add(format!("ip6 {keyword} ::1"), ipv6),
        )
    }

    /// Matches a source that is (or is not) in a set of IPv4 addresses. For IPv6, the last four bytes are looked up.
    pub fn source_in(self, comparison: Compare, set: &str) -> Self {
        self.address_in(SOURCE, comparison, set)
    }

    /// Like [`Self::source_in`], for the destination address.
    pub fn destination_in(self, comparison: Compare, set: &str) -> Self {
        self.address_in(DESTINATION, comparison, set)
    }

    fn address_in(self, field: AddressField, comparison: Compare, set: &str) -> Self {
        let lookup = |address| {
            [make::payload(address, REG_0), make::lookup(set, REG_0, membership_lookup(comparison))]
        };
        let operator = operator_text(comparison);
        self.add_for_address(field, |address| format!("{address} {operator}@{set}"), lookup)
    }

    /// Matches all IPv4 packets, and IPv6 packets whose destination subnet is in the set.
    pub fn destination_subnet_in(self, set: &str) -> Self {
        let lookup = [
            make::payload(Payload::IPV6_DESTINATION, REG_0),
            make::and(REG_0, &(!u128::from(u32::MAX)).to_be_bytes()),
            make::lookup(set, REG_0, Lookup::Member),
        ];
        let text = format!("ip6 daddr & ffff:ffff:ffff:ffff:ffff:ffff:: @{set}");
        self.add_per_family(|rule| rule, |rule| rule.add(text, lookup))
    }

    /// Matches packets whose source is not routed through the interface that they arrived on.
    pub fn no_reverse_path(self) -> Self {
        let is_none = make::compare(Compare::Equal, REG_0, &0u32.to_ne_bytes());
        self.add("fib saddr . iif oif 0", [make::reverse_path(REG_0), is_none])
    }

    pub fn local_destination(self) -> Self {
        self.add(
            "fib daddr type local",
            equals(make::destination_type(REG_0), &ADDRESS_TYPE_LOCAL.to_ne_bytes()),
        )
    }

    /// Matches packets that this machine receives itself: those to a local, broadcast or multicast address.
    pub fn received_locally(self) -> Self {
        let is = make::compare(Compare::NotEqual, REG_0, &ADDRESS_TYPE_UNICAST.to_ne_bytes());
        self.add("fib daddr type != unicast", [make::destination_type(REG_0), is])
    }

    /// Matches packets from a non-root socket in this namespace.
    pub fn sent_by_non_root(self) -> Self {
        let is = make::compare(Compare::NotEqual, REG_0, &0u32.to_ne_bytes());
        self.add("meta skuid != 0", [make::meta(Meta::SocketUser, REG_0), is])
    }

    /// Matches the 6-bit DSCP value.
    pub fn dscp(self, class: u8) -> Self {
        let is =
            |start, mask: [u8; 2], class: [u8; 2]| masked_equals(make::payload(start, REG_0), &mask, &class);
        let in_ipv4 = is(Payload::IPV4_FIRST_BYTES, [0, IPV4_DSCP_MASK], [0, class << 2]);
        let in_ipv6 = is(Payload::IPV6_FIRST_BYTES, IPV6_DSCP_MASK, ipv6_dscp(class));
        self.add_per_family(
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

    pub fn icmp_host_unreachable(self) -> Self {
        const DESTINATION_UNREACHABLE: u8 = 3;
        const HOST_UNREACHABLE: u8 = 1;
        let kind = equals(make::payload(Payload::ICMP_TYPE, REG_0), &[DESTINATION_UNREACHABLE]);
        let code = equals(make::payload(Payload::ICMP_CODE, REG_0), &[HOST_UNREACHABLE]);
        self.ipv4()
            .icmp()
            .add("icmp type destination-unreachable", kind)
            .add("icmp code host-unreachable", code)
    }

    pub fn icmp(self) -> Self {
        self.add_per_family(
            |rule| rule.add("meta l4proto icmp", is_protocol(ICMP)),
            |rule| rule.add("meta l4proto ipv6-icmp", is_protocol(ICMPV6)),
        )
    }

    pub fn udp_to(self, port: u16) -> Self {
        self.add(format!("udp dport {port}"), is_protocol(UDP).into_iter().chain(is_destination_port(port)))
    }

    pub fn tcp_to(self, port: u16) -> Self {
        self.add(format!("tcp dport {port}"), is_protocol(TCP).into_iter().chain(is_destination_port(port)))
    }

    pub fn tcp_syn(self) -> Self {
        let flags = [
            make::payload(Payload::TCP_FLAGS, REG_0),
            make::and(REG_0, &[TCP_FLAG_SYN]),
            make::compare(Compare::NotEqual, REG_0, &[0]),
        ];
        self.add("tcp flags syn", is_protocol(TCP).into_iter().chain(flags))
    }

    /// Matches a client's SYN, and not the server's.
    pub fn tcp_first_syn(self) -> Self {
        let flags = masked_equals(
            make::payload(Payload::TCP_FLAGS, REG_0),
            &[TCP_FLAG_SYN | TCP_FLAG_ACK],
            &[TCP_FLAG_SYN],
        );
        self.add("tcp flags & (syn | ack) == syn", is_protocol(TCP).into_iter().chain(flags))
    }

    /// Matches packets whose protocol and destination port are (or are not) in the set.
    pub fn port_in(self, comparison: Compare, set: &str) -> Self {
        let lookup = make::lookup(set, REG_0, membership_lookup(comparison));
        self.add(
            format!("{PORT_KEY} {}@{set}", operator_text(comparison)),
            load_port_key().into_iter().chain([lookup]),
        )
    }

    /// Matches a destination address, protocol and port in the set. For IPv6, the last four address bytes are used.
    pub fn endpoint_in(self, set: &str) -> Self {
        let key = |address| {
            [
                make::payload(address, REG_0),
                make::meta(Meta::L4Proto, REG_1),
                make::payload(Payload::DESTINATION_PORT, REG_2),
                make::lookup(set, REG_0, Lookup::Member),
            ]
        };
        self.add_for_address(DESTINATION, |address| format!("{address} . {PORT_KEY} @{set}"), key)
    }

    /// Matches packets whose protocol, destination port and address are (or are not) in the set for their family.
    pub fn port_and_address_in(self, comparison: Compare, ipv4_set: &str, ipv6_set: &str) -> Self {
        let lookup = |address, set| {
            load_port_key().into_iter().chain([
                make::payload(address, REG_2),
                make::lookup(set, REG_0, membership_lookup(comparison)),
            ])
        };
        let text = |family, set| format!("{PORT_KEY} . {family} daddr {}@{set}", operator_text(comparison));
        self.add_per_family(
            |rule| rule.add(text("ip", ipv4_set), lookup(Payload::IPV4_DESTINATION, ipv4_set)),
            |rule| rule.add(text("ip6", ipv6_set), lookup(Payload::IPV6_DESTINATION, ipv6_set)),
        )
    }

    pub fn ct_state(self, states: &[ConntrackState]) -> Self {
        let bits = states.iter().fold(0, |bits, &state| bits | state as u32);
        let words: Vec<&str> = states.iter().map(|state| state.keyword()).collect();
        self.add(
            format!("ct state {}", words.join(",")),
            has_bits(make::conntrack(ConntrackKey::State, REG_0), bits),
        )
    }

    pub fn ct_reply(self) -> Self {
        self.add(
            "ct direction reply",
            equals(make::conntrack(ConntrackKey::Direction, REG_0), &[DIRECTION_REPLY]),
        )
    }

    /// Matches connections whose destination has been translated.
    pub fn ct_status_dnat(self) -> Self {
        let status = make::conntrack(ConntrackKey::Status, REG_0);
        self.add("ct status dnat", has_bits(status, IPS_DST_NAT))
    }

    /// Matches connections that have completed their handshake.
    pub fn ct_assured(self) -> Self {
        self.add("ct status assured", has_bits(make::conntrack(ConntrackKey::Status, REG_0), IPS_ASSURED))
    }

    /// Matches connections that conntrack has stored, whose address translation is therefore fixed.
    pub fn ct_confirmed(self) -> Self {
        self.add("ct status confirmed", has_bits(make::conntrack(ConntrackKey::Status, REG_0), IPS_CONFIRMED))
    }

    /// Matches connections whose mark has any of these bits.
    pub fn has_ct_mark(self, bits: u32) -> Self {
        self.add(
            format!("ct mark & {bits:#x} != 0"),
            has_bits(make::conntrack(ConntrackKey::Mark, REG_0), bits),
        )
    }

    /// Matches packets whose mark has none of these bits.
    pub fn lacks_mark(self, bits: u32) -> Self {
        let none = masked_equals(make::meta(Meta::Mark, REG_0), &bits.to_ne_bytes(), &0u32.to_ne_bytes());
        self.add(format!("meta mark & {bits:#x} == 0"), none)
    }
}

/// Matches if `load` puts `value` into [`REG_0`].
fn equals(load: Expression, value: &[u8]) -> [Expression; 2] {
    [load, make::compare(Compare::Equal, REG_0, value)]
}

fn masked_equals(load: Expression, mask: &[u8], value: &[u8]) -> [Expression; 3] {
    [load, make::and(REG_0, mask), make::compare(Compare::Equal, REG_0, value)]
}

fn is_protocol(number: u8) -> [Expression; 2] {
    equals(make::meta(Meta::L4Proto, REG_0), &[number])
}

fn is_destination_port(port: u16) -> [Expression; 2] {
    equals(make::payload(Payload::DESTINATION_PORT, REG_0), &port.to_be_bytes())
}

/// Matches if the value that `load` puts into [`REG_0`] has any of the bits.
fn has_bits(load: Expression, bits: u32) -> [Expression; 3] {
    let mask = make::and(REG_0, &bits.to_ne_bytes());
    [load, mask, make::compare(Compare::NotEqual, REG_0, &0u32.to_ne_bytes())]
}

const fn membership_lookup(comparison: Compare) -> Lookup {
    match comparison {
        Compare::Equal => Lookup::Member,
        Compare::NotEqual => Lookup::NonMember,
    }
}

const fn operator_text(comparison: Compare) -> &'static str {
    match comparison {
        Compare::Equal => "",
        Compare::NotEqual => "!= ",
    }
}
