//! Expressions: the instructions that rules are made of.
//!
//! Each function makes one instruction, already encoded. What the rules of this crate need next is one function more,
//! with the attribute numbers of linux/netfilter/nf_tables.h in the order of the kernel's `enum`.

use crate::netlink::{Attributes, KernelFeature};

/// One instruction of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expression {
    /// The kernel's name of it, which is also the name of what the kernel may lack.
    name: &'static str,
    attributes: Vec<u8>,
    pub(super) needs: Option<KernelFeature>,
}

impl Expression {
    fn new(name: &'static str, body: impl FnOnce(&mut Attributes<'_>)) -> Self {
        let mut attributes = Vec::new();
        body(&mut Attributes::new(&mut attributes));
        Self { name, attributes, needs: None }
    }

    fn needing(self, feature: KernelFeature) -> Self {
        Self { needs: Some(feature), ..self }
    }

    /// Appends the expression to the list of a rule.
    pub(super) fn encode(&self, list: &mut Attributes<'_>) {
        const LIST_ELEMENT: u16 = 1;
        const NAME: u16 = 1;
        const DATA: u16 = 2;
        list.nest(LIST_ELEMENT, |a| {
            a.text(NAME, self.name);
            a.nested(DATA, &self.attributes);
        });
    }
}

/// Where the value of an expression goes: one of sixteen cells of four bytes. Longer values take several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Register(pub u8);

impl Register {
    /// A verdict is no value: it has a cell of its own.
    const VERDICT: u32 = 0;

    const fn number(self) -> u32 {
        // NFT_REG32_00 is 8.
        8 + self.0 as u32
    }
}

/// Facts about a packet that are not in it (`enum nft_meta_keys`).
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

/// Facts about a packet's connection (`enum nft_ct_keys`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Conntrack {
    State = 0,
    Direction = 1,
    Status = 2,
    Mark = 3,
    Zone = 17,
}

pub fn conntrack(key: Conntrack, to: Register) -> Expression {
    Expression::new("ct", |a| {
        a.be32(1, to.number());
        a.be32(2, key as u32);
    })
    .needing(KernelFeature::Conntrack)
}

pub fn set_conntrack_mark(from: Register) -> Expression {
    Expression::new("ct", |a| {
        a.be32(2, Conntrack::Mark as u32);
        a.be32(4, from.number());
    })
    .needing(KernelFeature::Conntrack)
}

/// Sets the zone in which packets of the original direction are looked up.
pub fn set_original_zone(from: Register) -> Expression {
    const ORIGINAL: u8 = 0;
    Expression::new("ct", |a| {
        a.be32(2, Conntrack::Zone as u32);
        a.u8(3, ORIGINAL);
        a.be32(4, from.number());
    })
    .needing(KernelFeature::ConntrackZones)
}

/// A part of the packet: the header that it is in, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Payload {
    base: u32,
    offset: u32,
    length: u32,
}

impl Payload {
    pub const ETHER_DESTINATION: Self = Self::new(0, 0, 6);
    pub const ETHER_SOURCE: Self = Self::new(0, 6, 6);
    /// The first two bytes of the header: checksums are mended by pairs.
    pub const IPV4_START: Self = Self::new(1, 0, 2);
    pub const IPV4_SOURCE: Self = Self::new(1, 12, 4);
    pub const IPV4_DESTINATION: Self = Self::new(1, 16, 4);
    /// The first two bytes of the header.
    pub const IPV6_START: Self = Self::new(1, 0, 2);
    pub const IPV6_SOURCE: Self = Self::new(1, 8, 16);
    pub const IPV6_DESTINATION: Self = Self::new(1, 24, 16);
    /// Where the cluster's addresses have that of IPv4.
    pub const IPV6_SOURCE_END: Self = Self::new(1, 20, 4);
    pub const IPV6_DESTINATION_END: Self = Self::new(1, 36, 4);
    pub const DESTINATION_PORT: Self = Self::new(2, 2, 2);
    pub const TCP_FLAGS: Self = Self::new(2, 13, 1);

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

/// Writes into the header of the hardware or of IPv6, which have no checksum.
pub fn set_payload(part: Payload, from: Register) -> Expression {
    const NO_CHECKSUM: u32 = 0;
    write(part, from, NO_CHECKSUM, 0)
}

/// Writes into the IPv4 header and mends its checksum.
pub fn set_ipv4_payload(part: Payload, from: Register) -> Expression {
    const INTERNET_CHECKSUM: u32 = 1;
    const CHECKSUM_OFFSET: u32 = 10;
    write(part, from, INTERNET_CHECKSUM, CHECKSUM_OFFSET)
}

fn write(part: Payload, from: Register, checksum: u32, checksum_offset: u32) -> Expression {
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
    Different = 1,
}

/// The rule goes on if the comparison holds.
pub fn compare(comparison: Compare, register: Register, value: &[u8]) -> Expression {
    Expression::new("cmp", |a| {
        a.be32(1, register.number());
        a.be32(2, comparison as u32);
        a.nest(3, |a| a.bytes(DATA_VALUE, value));
    })
}

/// Keeps the bits of the mask, in place.
pub fn and(register: Register, mask: &[u8]) -> Expression {
    and_xor(register, mask, &vec![0; mask.len()])
}

/// Keeps the bits of the mask and turns those of `xor` over, in place.
pub fn and_xor(register: Register, mask: &[u8], xor: &[u8]) -> Expression {
    Expression::new("bitwise", |a| {
        a.be32(1, register.number());
        a.be32(2, register.number());
        a.be32(3, u32::try_from(mask.len()).expect("a mask has a few bytes"));
        a.nest(4, |a| a.bytes(DATA_VALUE, mask));
        a.nest(5, |a| a.bytes(DATA_VALUE, xor));
    })
}

/// What a lookup is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// The rule goes on if the key is in the set.
    Member,
    /// The rule goes on if the key is not in the set.
    NoMember,
    /// The rule goes on with the map's value in a register, if the key is in the map.
    Value(Register),
    /// The map's value is the verdict.
    Verdict,
}

pub fn lookup(set: &str, key: Register, use_as: Lookup) -> Expression {
    const INVERT: u32 = 1;
    Expression::new("lookup", |a| {
        a.text(1, set);
        a.be32(2, key.number());
        match use_as {
            Lookup::Member => {}
            Lookup::NoMember => a.be32(5, INVERT),
            Lookup::Value(to) => a.be32(3, to.number()),
            Lookup::Verdict => a.be32(3, Register::VERDICT),
        }
    })
}

/// Adds the key to a set that packets may change, unless it is there.
pub fn add_to_set(set: &str, key: Register) -> Expression {
    const ADD: u32 = 0;
    Expression::new("dynset", |a| {
        a.text(1, set);
        a.be32(3, ADD);
        a.be32(4, key.number());
    })
}

/// Counts the packet for its key, in a set that packets may change.
pub fn count_in_set(set: &str, key: Register) -> Expression {
    const ADD: u32 = 0;
    Expression::new("dynset", |a| {
        a.text(1, set);
        a.be32(3, ADD);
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

/// How to pick one of several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spread {
    /// A random number below the count.
    Random(u32),
    /// Always zero.
    Zero,
}

pub fn spread(spread: Spread, to: Register) -> Expression {
    const IN_TURN: u32 = 0;
    const RANDOM: u32 = 1;
    let (kind, count) = match spread {
        Spread::Zero => (IN_TURN, 1),
        Spread::Random(count) => (RANDOM, count),
    };
    Expression::new("numgen", |a| {
        a.be32(1, to.number());
        a.be32(2, count);
        a.be32(3, kind);
    })
    .needing(KernelFeature::Numgen)
}

/// A number below `count` that follows from the value: on every machine the same.
pub fn hash((value, length): (Register, u32), count: u32, to: Register) -> Expression {
    const SEED: u32 = 1;
    const JENKINS: u32 = 0;
    Expression::new("hash", |a| {
        a.be32(1, value.number());
        a.be32(2, to.number());
        a.be32(3, length);
        a.be32(4, count);
        a.be32(5, SEED);
        a.be32(7, JENKINS);
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Nat {
    Source = 0,
    Destination = 1,
}

/// Translates IPv4 packets; others pass as they are.
pub fn nat_ipv4(kind: Nat, address: Register, port: Option<Register>) -> Expression {
    nat(Protocol::Ipv4, kind, address, port)
}

/// The same for IPv6, whose addresses take four registers.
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
    .needing(KernelFeature::Nat)
}

/// Families of packets (`NFPROTO_…`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Protocol {
    Ipv4 = 2,
    Ipv6 = 10,
}

pub fn masquerade() -> Expression {
    Expression::new("masq", |_| {}).needing(KernelFeature::Masquerade)
}

/// Type of the packet's destination address (local, unicast …).
pub fn destination_type(to: Register) -> Expression {
    const ADDRESS_TYPE: u32 = 3;
    const OF_DESTINATION: u32 = 1 << 1;
    Expression::new("fib", |a| {
        a.be32(1, to.number());
        a.be32(2, ADDRESS_TYPE);
        a.be32(3, OF_DESTINATION);
    })
    .needing(KernelFeature::Fib)
}

/// Number of the device through which the packet's sender is reached, if it is the one that the packet came by; else 0.
pub fn way_back(to: Register) -> Expression {
    const DEVICE_NUMBER: u32 = 1;
    const OF_SOURCE_BY_DEVICE: u32 = 1 << 0 | 1 << 3;
    Expression::new("fib", |a| {
        a.be32(1, to.number());
        a.be32(2, DEVICE_NUMBER);
        a.be32(3, OF_SOURCE_BY_DEVICE);
    })
    .needing(KernelFeature::Fib)
}

/// Refuses a TCP connection as its own end would.
pub fn reject_with_reset() -> Expression {
    const TCP_RESET: u32 = 1;
    Expression::new("reject", |a| {
        a.be32(1, TCP_RESET);
        a.u8(2, 0);
    })
    .needing(KernelFeature::Reject)
}

/// Answers that nobody listens on the port, in the packet's own family.
pub fn reject() -> Expression {
    const UNREACHABLE_IN_ANY_FAMILY: u32 = 2;
    const PORT: u8 = 1;
    Expression::new("reject", |a| {
        a.be32(1, UNREACHABLE_IN_ANY_FAMILY);
        a.u8(2, PORT);
    })
    .needing(KernelFeature::Reject)
}

/// The same for tables of IPv4 alone, which know no other answer.
pub fn reject_ipv4() -> Expression {
    const UNREACHABLE: u32 = 0;
    const PORT: u8 = 3;
    Expression::new("reject", |a| {
        a.be32(1, UNREACHABLE);
        a.u8(2, PORT);
    })
    .needing(KernelFeature::Reject)
}

/// The next hop of the packet's route.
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
    Expression::new("fwd", |a| a.be32(1, interface.number())).needing(KernelFeature::Forward)
}

/// Largest TCP segment that fits the packet's route, in host byte order.
pub fn route_max_segment(to: Register) -> Expression {
    const TCP_MAX_SEGMENT: u32 = 3;
    Expression::new("rt", |a| {
        a.be32(1, to.number());
        a.be32(2, TCP_MAX_SEGMENT);
    })
}

/// Host to network byte order, two bytes in place.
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

/// Lowers the TCP option for the largest segment to the register's value.
pub fn set_max_segment(from: Register) -> Expression {
    const MAX_SEGMENT: u8 = 2;
    const IN_TCP_OPTIONS: u32 = 1;
    Expression::new("exthdr", |a| {
        a.u8(2, MAX_SEGMENT);
        a.be32(3, 2);
        a.be32(4, 2);
        a.be32(6, IN_TCP_OPTIONS);
        a.be32(7, from.number());
    })
}

// How values and verdicts are nested, in expressions and in elements of sets.
pub(super) const DATA_VALUE: u16 = 1;
pub(super) const DATA_VERDICT: u16 = 2;
pub(super) const VERDICT_CODE: u16 = 1;
pub(super) const VERDICT_CHAIN: u16 = 2;
