//! Verdicts, counters, and changes to packets other than address translation.

use super::{
    DESTINATION, IPV4_DSCP_MASK, IPV6_DSCP_MASK, PORT_KEY, REG_0, REG_1, RuleBuilder, ipv6_dscp,
    load_port_key,
};
use crate::nft::expression::{self as make, ConntrackKey, Expression, Lookup, Meta, Payload, Verdict};

impl RuleBuilder {
    pub fn accept(self) -> Self {
        self.add("accept", [make::verdict(Verdict::Accept)])
    }

    pub fn drop(self) -> Self {
        self.add("drop", [make::verdict(Verdict::Drop)])
    }

    pub fn goto(self, chain: &str) -> Self {
        self.add(format!("goto {chain}"), [make::goto(chain)])
    }

    pub fn reject(self) -> Self {
        self.add("reject", [make::reject()])
    }

    pub fn reject_with_reset(self) -> Self {
        self.add("reject with tcp reset", [make::reject_with_reset()])
    }

    /// Looks up the verdict in `map` by protocol and destination port.
    pub fn verdict_by_port(self, map: &str) -> Self {
        let lookup = make::lookup(map, REG_0, Lookup::Verdict);
        self.add(format!("{PORT_KEY} vmap @{map}"), load_port_key().into_iter().chain([lookup]))
    }

    /// Counts the packet by protocol and destination port in a dynamic set.
    pub fn count_port(self, set: &str) -> Self {
        self.add(
            format!("add @{set} {{ {PORT_KEY} counter }}"),
            load_port_key().into_iter().chain([make::count_in_set(set, REG_0)]),
        )
    }

    /// Looks up the verdict in `map` by destination address. For IPv6, the last four bytes are the key.
    pub fn verdict_by_destination(self, map: &str) -> Self {
        let lookup = |address| [make::payload(address, REG_0), make::lookup(map, REG_0, Lookup::Verdict)];
        self.add_for_address(DESTINATION, |address| format!("{address} vmap @{map}"), lookup)
    }

    /// Adds the destination address to a dynamic set. For IPv6, the last four bytes are stored.
    pub fn record_destination(self, set: &str) -> Self {
        let record = |address| [make::payload(address, REG_0), make::add_to_set(set, REG_0)];
        self.add_for_address(DESTINATION, |address| format!("add @{set} {{ {address} }}"), record)
    }

    /// Like [`Self::record_destination`], with the source port after the address.
    pub fn record_destination_and_source_port(self, set: &str) -> Self {
        let record = |address| {
            [
                make::payload(address, REG_0),
                make::payload(Payload::SOURCE_PORT, REG_1),
                make::add_to_set(set, REG_0),
            ]
        };
        self.add_for_address(DESTINATION, |address| format!("add @{set} {{ {address} . th sport }}"), record)
    }

    /// Counts the packet by destination address in a dynamic set. For IPv6, the last four bytes are the key.
    pub fn count_destination(self, set: &str) -> Self {
        let count = |address| [make::payload(address, REG_0), make::count_in_set(set, REG_0)];
        self.add_for_address(DESTINATION, |address| format!("add @{set} {{ {address} counter }}"), count)
    }

    pub fn set_dscp(self, class: u8) -> Self {
        let in_ipv4 = [
            make::payload(Payload::IPV4_FIRST_BYTES, REG_0),
            make::and_xor(REG_0, &[0xff, !IPV4_DSCP_MASK], &[0, class << 2]),
            make::set_ipv4_payload(Payload::IPV4_FIRST_BYTES, REG_0),
        ];
        let in_ipv6 = [
            make::payload(Payload::IPV6_FIRST_BYTES, REG_0),
            make::and_xor(REG_0, &IPV6_DSCP_MASK.map(|bits| !bits), &ipv6_dscp(class)),
            make::set_payload(Payload::IPV6_FIRST_BYTES, REG_0),
        ];
        self.add_per_family(
            |rule| rule.add(format!("ip dscp set {class:#04x}"), in_ipv4),
            |rule| rule.add(format!("ip6 dscp set {class:#04x}"), in_ipv6),
        )
    }

    /// Clamps a new TCP connection's maximum segment size to the route's MTU.
    pub fn clamp_mss(self) -> Self {
        let clamp = [make::route_mss(REG_0), make::to_network_order(REG_0), make::set_mss(REG_0)];
        self.add("tcp option maxseg size set rt mtu", clamp)
    }

    /// Lowers a new TCP connection's maximum segment size to `bytes`.
    pub fn limit_mss(self, bytes: u16) -> Self {
        let limit = [make::immediate(REG_0, &bytes.to_be_bytes()), make::set_mss(REG_0)];
        self.add(format!("tcp option maxseg size set {bytes}"), limit)
    }

    /// Sets the conntrack zone to `map`'s value for the source MAC address.
    pub fn set_zone_by_mac(self, map: &str) -> Self {
        self.set_by_sender("ct original zone", make::set_original_zone(REG_0), map)
    }

    /// Sets the connection mark to `map`'s value for the source MAC address.
    pub fn set_ct_mark_by_mac(self, map: &str) -> Self {
        self.set_by_sender("ct mark", make::set_conntrack_mark(REG_0), map)
    }

    fn set_by_sender(self, keyword: &str, store: Expression, map: &str) -> Self {
        let load = make::payload(Payload::ETHER_SOURCE, REG_0);
        let set = [load, make::lookup(map, REG_0, Lookup::Value(REG_0)), store];
        self.add(format!("{keyword} set ether saddr map @{map}"), set)
    }

    pub fn restore_mark(self) -> Self {
        self.add(
            "meta mark set ct mark",
            [make::conntrack(ConntrackKey::Mark, REG_0), make::set_meta(Meta::Mark, REG_0)],
        )
    }

    pub fn unmark(self) -> Self {
        self.set_mark(0)
    }

    pub fn set_mark(self, mark: u32) -> Self {
        let set = [make::immediate(REG_0, &mark.to_ne_bytes()), make::set_meta(Meta::Mark, REG_0)];
        self.add(format!("meta mark set {mark:#x}"), set)
    }

    /// Sets the destination MAC address to `map`'s value for the masked packet mark.
    pub fn set_mac_by_mark(self, mask: u32, map: &str) -> Self {
        let set = [
            make::meta(Meta::Mark, REG_0),
            make::and(REG_0, &mask.to_ne_bytes()),
            make::lookup(map, REG_0, Lookup::Value(REG_0)),
            make::set_payload(Payload::ETHER_DESTINATION, REG_0),
        ];
        self.add(format!("ether daddr set meta mark & {mask:#x} map @{map}"), set)
    }
}
