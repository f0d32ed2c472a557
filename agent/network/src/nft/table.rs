//! In-memory descriptions of nftables tables, chains and sets.

use std::net::Ipv4Addr;

use super::rule::Rule;
use super::rule_builder::RuleBuilder;
use crate::netlink::KernelFeature;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Family {
    Inet = 1,
    Ipv4 = 2,
    Netdev = 5,
}

impl Family {
    pub(super) const fn required_feature(self) -> Option<KernelFeature> {
        match self {
            Self::Inet => Some(KernelFeature::InetTables),
            Self::Ipv4 => None,
            Self::Netdev => Some(KernelFeature::NetdevTables),
        }
    }

    pub const fn keyword(self) -> &'static str {
        match self {
            Self::Inet => "inet",
            Self::Ipv4 => "ip",
            Self::Netdev => "netdev",
        }
    }
}

/// Who may change a table, and whether it outlives its socket. Ruleset flushes and firewall reloads skip owned tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    /// Any process may change the table, and it outlives the socket.
    Shared,
    /// Only the owning socket may change the table, and it is deleted with the socket (Linux 5.12).
    Owned,
    /// Only the owning socket may change the table. When the socket closes, the table stays, unowned (Linux 6.9).
    OwnedPersistent,
}

/// A table with its sets and chains, but without set elements.
#[derive(Debug, Clone)]
pub struct Table {
    pub family: Family,
    pub name: String,
    /// The comment that `nft list` shows. It is also read back to identify who created the table.
    pub comment: String,
    pub ownership: Ownership,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

impl Table {
    /// Returns an IPv4-only copy of the table that no socket owns, so that any process may change it.
    pub fn to_ipv4_only(&self) -> Self {
        let chain = |chain: &Chain| {
            let rules = chain.rules.iter().filter(|rule| !rule.is_for_ipv6()).map(Rule::to_ipv4_only);
            Chain { rules: rules.collect(), ..chain.clone() }
        };
        let chains = self.chains.iter().map(chain).collect();
        Self { family: Family::Ipv4, ownership: Ownership::Shared, chains, ..self.clone() }
    }
}

/// A set, or a map if it has values.
#[derive(Debug, Clone)]
pub struct Set {
    pub name: &'static str,
    pub key: &'static [Field],
    pub value: SetValue,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetValue {
    None,
    Fields(&'static [Field]),
    Verdict,
    /// A dynamic set without values, to which rules can add elements and counters.
    Dynamic,
    /// A set without values, whose elements the kernel removes after this time.
    Expiring(std::time::Duration),
    /// Both dynamic and expiring.
    Recent(std::time::Duration),
}

/// A field of a set's key or a map's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    Ipv4,
    Ipv6,
    Ether,
    Protocol,
    Port,
    Mark,
    /// A number in host byte order. It is shown as a mark, the only host-order type that `nft` can list.
    Index,
    Zone,
}

impl Field {
    /// Returns the field's length in bytes.
    pub const fn length(self) -> usize {
        match self {
            Self::Protocol => 1,
            Self::Port | Self::Zone => 2,
            Self::Ipv4 | Self::Mark | Self::Index => 4,
            Self::Ether => 6,
            Self::Ipv6 => 16,
        }
    }

    /// Whether the kernel stores the field in host byte order.
    pub(super) const fn is_host_order(self) -> bool {
        match self {
            Self::Mark | Self::Index | Self::Zone => true,
            Self::Ipv4 | Self::Ipv6 | Self::Ether | Self::Protocol | Self::Port => false,
        }
    }

    /// Returns the `nft` tool's type number (libnftables `enum datatypes`). The kernel only stores this number.
    const fn datatype(self) -> u32 {
        match self {
            Self::Ipv4 => 7,
            Self::Ipv6 => 8,
            Self::Ether => 9,
            Self::Protocol => 12,
            Self::Port => 13,
            Self::Mark | Self::Index => 19,
            Self::Zone => 4,
        }
    }

    /// Returns the length of concatenated fields, each of which is padded to four bytes.
    pub fn total_length(fields: &[Self]) -> usize {
        match fields {
            [one] => one.length(),
            many => many.iter().map(|field| field.length().next_multiple_of(4)).sum(),
        }
    }

    /// Returns the type number of concatenated fields, with six bits per field.
    pub(super) fn total_datatype(fields: &[Self]) -> u32 {
        fields.iter().fold(0, |number, field| number << 6 | field.datatype())
    }
}

/// An encoded element of a set or map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    pub key: Vec<u8>,
    pub value: ElementValue,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ElementValue {
    None,
    Bytes(Vec<u8>),
    Goto(String),
}

/// Decodes the IPv4 address at the start of a key or value.
pub fn decode_address(bytes: &[u8]) -> Option<Ipv4Addr> {
    let octets: [u8; 4] = bytes.get(..4)?.try_into().ok()?;
    Some(octets.into())
}

/// Concatenates fields as the kernel compares them, each padded to four bytes.
pub fn concatenate(fields: &[&[u8]]) -> Vec<u8> {
    let mut joined = Vec::with_capacity(fields.len() * 4);
    for field in fields {
        joined.extend_from_slice(field);
        joined.resize(joined.len().next_multiple_of(4), 0);
    }
    joined
}

#[derive(Debug, Clone)]
pub struct Chain {
    pub name: String,
    /// The hook at which packets enter; `None` for a chain that is entered only from other chains.
    pub hook: Option<Hook>,
    pub rules: Vec<Rule>,
}

impl Chain {
    pub(super) fn required_feature(&self, family: Family) -> Option<KernelFeature> {
        match family {
            Family::Netdev => Some(KernelFeature::EgressHook),
            Family::Inet | Family::Ipv4 => {
                self.hook.as_ref().is_some_and(|hook| hook.kind == "nat").then_some(KernelFeature::Nat)
            }
        }
    }

    /// Creates a chain that packets enter from other chains.
    pub fn regular(name: String, rules: impl IntoIterator<Item = RuleBuilder>) -> Self {
        Self { name, hook: None, rules: rules.into_iter().flat_map(RuleBuilder::finish).collect() }
    }

    /// Creates a chain that packets enter from a hook.
    pub fn base(
        name: &str,
        kind: &'static str,
        point: HookPoint,
        priority: i32,
        rules: impl IntoIterator<Item = RuleBuilder>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            hook: Some(Hook { kind, point, priority }),
            rules: rules.into_iter().flat_map(RuleBuilder::finish).collect(),
        }
    }
}

#[derive(Debug, Clone)]
pub struct Hook {
    pub kind: &'static str,
    pub point: HookPoint,
    pub priority: i32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookPoint {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
    Egress(String),
}

impl HookPoint {
    /// Returns the kernel's number for the hook within its family.
    pub(super) const fn number(&self) -> u32 {
        match self {
            Self::Prerouting => 0,
            Self::Input | Self::Egress(_) => 1,
            Self::Forward => 2,
            Self::Output => 3,
            Self::Postrouting => 4,
        }
    }

    pub const fn keyword(&self) -> &'static str {
        match self {
            Self::Prerouting => "prerouting",
            Self::Input => "input",
            Self::Forward => "forward",
            Self::Output => "output",
            Self::Postrouting => "postrouting",
            Self::Egress(_) => "egress",
        }
    }
}
