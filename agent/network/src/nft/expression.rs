//! nftables expressions: the instructions that rules consist of.
//!
//! Each function returns one encoded instruction. To support a new instruction, add a function. The attribute numbers
//! follow the order of the enums in linux/netfilter/nf_tables.h.

use crate::netlink::{Attributes, KernelFeature};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expression {
    /// The kernel's name for the expression type, which also names the feature that the kernel may lack.
    name: &'static str,
    attributes: Vec<u8>,
    pub(super) required_feature: Option<KernelFeature>,
}

impl Expression {
    fn new(name: &'static str, body: impl FnOnce(&mut Attributes<'_>)) -> Self {
        let mut attributes = Vec::new();
        body(&mut Attributes::new(&mut attributes));
        Self { name, attributes, required_feature: None }
    }

    fn with_feature(self, feature: KernelFeature) -> Self {
        Self { required_feature: Some(feature), ..self }
    }

    pub(super) fn encode(&self, list: &mut Attributes<'_>) {
        const LIST_ELEMENT: u16 = 1;
        const ATTR_NAME: u16 = 1;
        const ATTR_DATA: u16 = 2;
        list.nest(LIST_ELEMENT, |a| {
            a.text(ATTR_NAME, self.name);
            a.nest_encoded(ATTR_DATA, &self.attributes);
        });
    }
}

/// One of the sixteen 4-byte registers that hold values. Longer values occupy consecutive registers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Register(pub u8);

impl Register {
    const VERDICT: u32 = 0;

    const fn number(self) -> u32 {
        // NFT_REG32_00 is 8.
        8 + self.0 as u32
    }
}

/// The keys of a packet's metadata (`enum nft_meta_keys`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Meta {
    Mark = 3,
    IifName = 6,
    OifName = 7,
    SocketUser = 10,
    Family = 15,
    L4Proto = 16,
    IifGroup = 21,
    OifGroup = 22,
    IifKind = 26,
    OifKind = 27,
}

pub fn meta(key: Meta, to: Register) -> Expression {
    Expression::new("meta", |a| {
        a.be32(1, to.number());
        a.be32(2, key as u32);
    })
}

pub fn set_meta(key: Meta, from: Register) -> Expression {
    Expression::new("meta", |a| {
        a.be32(2, key as u32);
        a.be32(3, from.number());
    })
}

/// The keys of a packet's conntrack state (`enum nft_ct_keys`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ConntrackKey {
    State = 0,
    Direction = 1,
    Status = 2,
    Mark = 3,
    Zone = 17,
}

pub fn conntrack(key: ConntrackKey, to: Register) -> Expression {
    Expression::new("ct", |a| {
        a.be32(1, to.number());
        a.be32(2, key as u32);
    })
    .with_feature(KernelFeature::Conntrack)
}

pub fn set_conntrack_mark(from: Register) -> Expression {
    Expression::new("ct", |a| {
        a.be32(2, ConntrackKey::Mark as u32);
        a.be32(4, from.number());
    })
    .with_feature(KernelFeature::Conntrack)
}

/// Sets the conntrack zone for the connection's original direction (client to server) only.
pub fn set_original_zone(from: Register) -> Expression {
    const DIRECTION_ORIGINAL: u8 = 0;
    Expression::new("ct", |a| {
        a.be32(2, ConntrackKey::Zone as u32);
        a.u8(3, DIRECTION_ORIGINAL);
        a.be32(4, from.number());
    })
    .with_feature(KernelFeature::ConntrackZones)
}

/// A field of a packet, given by its header, offset and length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Payload {
    base: u32,
    offset: u32,
    length: u32,
}

impl Payload {
    pub const ETHER_DESTINATION: Self = Self::new(0, 0, 6);
    pub const ETHER_SOURCE: Self = Self::new(0, 6, 6);
    /// The first two bytes of the IPv4 header. Writes must cover both, because checksums are updated in 16-bit words.
    pub const IPV4_FIRST_BYTES: Self = Self::new(1, 0, 2);
    pub const IPV4_SOURCE: Self = Self::new(1, 12, 4);
    pub const IPV4_DESTINATION: Self = Self::new(1, 16, 4);
    /// The first two bytes of the IPv6 header.
    pub const IPV6_FIRST_BYTES: Self = Self::new(1, 0, 2);
    pub const IPV6_SOURCE: Self = Self::new(1, 8, 16);
    pub const IPV6_DESTINATION: Self = Self::new(1, 24, 16);
    /// The last four bytes of the address, in which the cluster's IPv6 addresses embed an IPv4 address.
    pub const IPV6_SOURCE_SUFFIX: Self = Self::new(1, 20, 4);
    pub const IPV6_DESTINATION_SUFFIX: Self = Self::new(1, 36, 4);
    pub const SOURCE_PORT: Self = Self::new(2, 0, 2);
    pub const DESTINATION_PORT: Self = Self::new(2, 2, 2);
    pub const TCP_FLAGS: Self = Self::new(2, 13, 1);
    pub const ICMP_TYPE: Self = Self::new(2, 0, 1);
    pub const ICMP_CODE: Self = Self::new(2, 1, 1);

    const fn new(base: u32, offset: u32, length: u32) -> Self {
        Self { base, offset, length }
    }
}

pub fn payload(part: Payload, to: Register) -> Expression {
    Expression::new("payload", |a| {
        a.be32(1, to.number());
        a.be32(2, part.base);
        a.be32(3, part.offset);
        a.be32(4, part.length);
    })
}

/// Writes to the Ethernet or IPv6 header, neither of which has a checksum.
pub fn set_payload(part: Payload, from: Register) -> Expression {
    const NO_CHECKSUM: u32 = 0;
    write_payload(part, from, NO_CHECKSUM, 0)
}

/// Writes to the IPv4 header and updates its checksum.
pub fn set_ipv4_payload(part: Payload, from: Register) -> Expression {
    const INTERNET_CHECKSUM: u32 = 1;
    const CHECKSUM_OFFSET: u32 = 10;
    write_payload(part, from, INTERNET_CHECKSUM, CHECKSUM_OFFSET)
}

fn write_payload(part: Payload, from: Register, checksum: u32, checksum_offset: u32) -> Expression {
    Expression::new("payload", |a| {
        a.be32(2, part.base);
        a.be32(3, part.offset);
        a.be32(4, part.length);
        a.be32(5, from.number());
        a.be32(6, checksum);
        a.be32(7, checksum_offset);
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Compare {
    Equal = 0,
    NotEqual = 1,
}

/// Continues the rule only if the comparison holds.
pub fn compare(comparison: Compare, register: Register, value: &[u8]) -> Expression {
    Expression::new("cmp", |a| {
        a.be32(1, register.number());
        a.be32(2, comparison as u32);
        a.nest(3, |a| a.bytes(DATA_VALUE, value));
    })
}

/// Computes `register &= mask`.
pub fn and(register: Register, mask: &[u8]) -> Expression {
    and_xor(register, mask, &vec![0; mask.len()])
}

/// Computes `register = (register & mask) ^ xor`.
pub fn and_xor(register: Register, mask: &[u8], xor: &[u8]) -> Expression {
    Expression::new("bitwise", |a| {
        a.be32(1, register.number());
        a.be32(2, register.number());
        a.be32(3, u32::try_from(mask.len()).expect("a mask has a few bytes"));
        a.nest(4, |a| a.bytes(DATA_VALUE, mask));
        a.nest(5, |a| a.bytes(DATA_VALUE, xor));
    })
}

/// How the result of a set or map lookup is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    Member,
    NonMember,
    /// The rule continues if the key is in the map, with the map's value in this register.
    Value(Register),
    /// The map's value is the verdict.
    Verdict,
}

pub fn lookup(set: &str, key: Register, use_as: Lookup) -> Expression {
    const LOOKUP_INVERT: u32 = 1;
    Expression::new("lookup", |a| {
        a.text(1, set);
        a.be32(2, key.number());
        match use_as {
            Lookup::Member => {}
            Lookup::NonMember => a.be32(5, LOOKUP_INVERT),
            Lookup::Value(to) => a.be32(3, to.number()),
            Lookup::Verdict => a.be32(3, Register::VERDICT),
        }
    })
}

/// Adds the key to a dynamic set, unless it is already a member.
pub fn add_to_set(set: &str, key: Register) -> Expression {
    const DYNSET_OP_ADD: u32 = 0;
    Expression::new("dynset", |a| {
        a.text(1, set);
        a.be32(3, DYNSET_OP_ADD);
        a.be32(4, key.number());
    })
}

/// Counts the packet under its key in a dynamic set.
pub fn count_in_set(set: &str, key: Register) -> Expression {
    const DYNSET_OP_ADD: u32 = 0;
    Expression::new("dynset", |a| {
        a.text(1, set);
        a.be32(3, DYNSET_OP_ADD);
        a.be32(4, key.number());
        a.nest(7, |a| a.text(1, "counter"));
    })
}

pub fn immediate(to: Register, value: &[u8]) -> Expression {
    Expression::new("immediate", |a| {
        a.be32(1, to.number());
        a.nest(2, |a| a.bytes(DATA_VALUE, value));
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Verdict {
    Drop = 0,
    Accept = 1,
}

pub fn verdict(verdict: Verdict) -> Expression {
    Expression::new("immediate", |a| {
        a.be32(1, Register::VERDICT);
        a.nest(2, |a| a.nest(DATA_VERDICT, |a| a.be32(VERDICT_CODE, verdict as u32)));
    })
}

pub fn goto(chain: &str) -> Expression {
    Expression::new("immediate", |a| {
        a.be32(1, Register::VERDICT);
        a.nest(2, |a| encode_goto(a, chain));
    })
}

pub(super) fn encode_goto(data: &mut Attributes<'_>, chain: &str) {
    data.nest(DATA_VERDICT, |a| {
        a.be32(VERDICT_CODE, libc::NFT_GOTO.cast_unsigned());
        a.text(VERDICT_CHAIN, chain);
    });
}

/// How a rule chooses the index (slot) of a backend in a load-balancing map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotChoice {
    /// A random backend index below the given count.
    Random(u32),
    Zero,
}

pub fn choose_slot(choice: SlotChoice, to: Register) -> Expression {
    const NUMGEN_INCREMENTAL: u32 = 0;
    const NUMGEN_RANDOM: u32 = 1;
    let (kind, count) = match choice {
        SlotChoice::Zero => (NUMGEN_INCREMENTAL, 1),
        SlotChoice::Random(count) => (NUMGEN_RANDOM, count),
    };
    Expression::new("numgen", |a| {
        a.be32(1, to.number());
        a.be32(2, count);
        a.be32(3, kind);
    })
    .with_feature(KernelFeature::Numgen)
}

/// Hashes the value to a number below `count`. The result is the same on every machine.
pub fn hash((value, length): (Register, u32), count: u32, to: Register) -> Expression {
    const SEED: u32 = 1;
    const HASH_JENKINS: u32 = 0;
    Expression::new("hash", |a| {
        a.be32(1, value.number());
        a.be32(2, to.number());
        a.be32(3, length);
        a.be32(4, count);
        a.be32(5, SEED);
        a.be32(7, HASH_JENKINS);
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Nat {
    Source = 0,
    Destination = 1,
}

/// Translates IPv4 packets. Other packets pass unchanged.
pub fn nat_ipv4(kind: Nat, address: Register, port: Option<Register>) -> Expression {
    nat(Protocol::Ipv4, kind, address, port)
}

/// Translates IPv6 packets. The address occupies four registers.
pub fn nat_ipv6(kind: Nat, address: Register, port: Option<Register>) -> Expression {
    nat(Protocol::Ipv6, kind, address, port)
}

fn nat(family: Protocol, kind: Nat, address: Register, port: Option<Register>) -> Expression {
    Expression::new("nat", |a| {
        a.be32(1, kind as u32);
        a.be32(2, family as u32);
        a.be32(3, address.number());
        if let Some(port) = port {
            a.be32(5, port.number());
        }
    })
    .with_feature(KernelFeature::Nat)
}

/// A netfilter protocol family (`NFPROTO_…`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Protocol {
    Ipv4 = 2,
    Ipv6 = 10,
}

pub fn masquerade() -> Expression {
    Expression::new("masq", |_| {}).with_feature(KernelFeature::Masquerade)
}

/// Loads the type of the packet's destination address (local, unicast …).
pub fn destination_type(to: Register) -> Expression {
    const ADDRESS_TYPE: u32 = 3;
    const FLAG_DADDR: u32 = 1 << 1;
    Expression::new("fib", |a| {
        a.be32(1, to.number());
        a.be32(2, ADDRESS_TYPE);
        a.be32(3, FLAG_DADDR);
    })
    .with_feature(KernelFeature::Fib)
}

/// Loads the input interface's index if the route to the packet's source uses that interface, and 0 otherwise.
pub fn reverse_path(to: Register) -> Expression {
    const RESULT_OIF: u32 = 1;
    const FLAGS_SADDR_IIF: u32 = 1 << 0 | 1 << 3;
    Expression::new("fib", |a| {
        a.be32(1, to.number());
        a.be32(2, RESULT_OIF);
        a.be32(3, FLAGS_SADDR_IIF);
    })
    .with_feature(KernelFeature::Fib)
}

pub fn reject_with_reset() -> Expression {
    const TCP_RESET: u32 = 1;
    Expression::new("reject", |a| {
        a.be32(1, TCP_RESET);
        a.u8(2, 0);
    })
    .with_feature(KernelFeature::Reject)
}

/// Rejects the packet with ICMP or ICMPv6 "port unreachable", depending on its family.
pub fn reject() -> Expression {
    const ICMPX_UNREACHABLE: u32 = 2;
    const PORT_UNREACHABLE: u8 = 1;
    Expression::new("reject", |a| {
        a.be32(1, ICMPX_UNREACHABLE);
        a.u8(2, PORT_UNREACHABLE);
    })
    .with_feature(KernelFeature::Reject)
}

/// Rejects the packet with ICMP "port unreachable", for IPv4-only tables, which lack the family-neutral form.
pub fn reject_ipv4() -> Expression {
    const ICMP_UNREACHABLE: u32 = 0;
    const PORT_UNREACHABLE: u8 = 3;
    Expression::new("reject", |a| {
        a.be32(1, ICMP_UNREACHABLE);
        a.u8(2, PORT_UNREACHABLE);
    })
    .with_feature(KernelFeature::Reject)
}

/// Loads the next hop of the packet's route.
pub fn next_hop(family: Protocol, to: Register) -> Expression {
    let key = match family {
        Protocol::Ipv4 => 1,
        Protocol::Ipv6 => 2,
    };
    Expression::new("rt", |a| {
        a.be32(1, to.number());
        a.be32(2, key);
    })
}

/// Sends the frame through the interface whose index is in the register.
pub fn forward(interface: Register) -> Expression {
    Expression::new("fwd", |a| a.be32(1, interface.number())).with_feature(KernelFeature::Forward)
}

/// Loads the TCP maximum segment size of the packet's route, in host byte order.
pub fn route_mss(to: Register) -> Expression {
    const ROUTE_KEY_MSS: u32 = 3;
    Expression::new("rt", |a| {
        a.be32(1, to.number());
        a.be32(2, ROUTE_KEY_MSS);
    })
}

/// Converts a 2-byte value from host to network byte order, in place.
pub fn to_network_order(register: Register) -> Expression {
    const HOST_TO_NETWORK: u32 = 1;
    Expression::new("byteorder", |a| {
        a.be32(1, register.number());
        a.be32(2, register.number());
        a.be32(3, HOST_TO_NETWORK);
        a.be32(4, 2);
        a.be32(5, 2);
    })
}

/// Lowers the TCP maximum segment size option to the register's value.
pub fn set_mss(from: Register) -> Expression {
    const TCP_OPTION_MSS: u8 = 2;
    const EXTHDR_OP_TCPOPT: u32 = 1;
    Expression::new("exthdr", |a| {
        a.u8(2, TCP_OPTION_MSS);
        a.be32(3, 2);
        a.be32(4, 2);
        a.be32(6, EXTHDR_OP_TCPOPT);
        a.be32(7, from.number());
    })
}

// The attribute types for values and verdicts, in expressions and in set elements.
pub(super) const DATA_VALUE: u16 = 1;
pub(super) const DATA_VERDICT: u16 = 2;
pub(super) const VERDICT_CODE: u16 = 1;
pub(super) const VERDICT_CHAIN: u16 = 2;
