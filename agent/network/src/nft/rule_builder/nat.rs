//! Source and destination address translation.

use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv6Net;
use swarm_model::embed_in_ipv6;

use super::{PORT_KEY, REG_0, REG_1, REG_2, REG_3, REG_4, REG_5, REG_6, REG_7, RuleBuilder, load_port_key};
use crate::nft::expression::{self as make, Expression, Lookup, Meta, Nat, Payload, Register, SlotChoice};

impl RuleBuilder {
    /// Translates the destination to `map`'s value for the protocol and destination port. For IPv6, that IPv4 address
    /// is embedded in the `ipv6` subnet.
    pub fn dnat_by_port(self, map: &str, ipv6: Option<Ipv6Net>) -> Self {
        self.dnat_by_map(format!("{PORT_KEY} map @{map}"), map, |_, _| Vec::new(), ipv6)
    }

    /// Like [`Self::dnat_by_port`], with a backend index (slot) added to the map key for load balancing.
    pub fn dnat_by_slot(self, slot: SlotChoice, map: &str, ipv6: Option<Ipv6Net>) -> Self {
        let pick = |_, to| vec![make::choose_slot(slot, to)];
        self.dnat_by_map(format!("{PORT_KEY} . {} map @{map}", slot_text(slot)), map, pick, ipv6)
    }

    /// Translates the destination through `map`. `slot` builds the instructions that choose the backend index.
    fn dnat_by_map(
        self,
        text: String,
        map: &str,
        slot: impl Fn((Payload, u32), Register) -> Vec<Expression>,
        ipv6: Option<Ipv6Net>,
    ) -> Self {
        let in_ipv4 = || {
            let slot = slot((Payload::IPV4_SOURCE, 4), REG_2);
            let translate = [
                make::lookup(map, REG_0, Lookup::Value(REG_0)),
                make::nat_ipv4(Nat::Destination, REG_0, Some(REG_1)),
            ];
            load_port_key().into_iter().chain(slot).chain(translate).collect::<Vec<_>>()
        };
        let Some(subnet) = ipv6 else { return self.add(format!("dnat ip to {text}"), in_ipv4()) };
        // The map's value overwrites the last four bytes of the subnet and the port after them. The port is preloaded
        // only for `nft`, which cannot list a rule with unknown register contents.
        let preload = [
            make::immediate(REG_0, &subnet.network().octets()),
            make::payload(Payload::DESTINATION_PORT, REG_4),
            make::meta(Meta::L4Proto, REG_5),
            make::payload(Payload::DESTINATION_PORT, REG_6),
        ];
        let slot = slot((Payload::IPV6_SOURCE, 16), REG_7);
        let translate = [
            make::lookup(map, REG_5, Lookup::Value(REG_3)),
            make::nat_ipv6(Nat::Destination, REG_0, Some(REG_4)),
        ];
        let in_ipv6 = preload.into_iter().chain(slot).chain(translate);
        self.add_per_family(
            |rule| rule.add(format!("dnat ip to {text}"), in_ipv4()),
            |rule| rule.add(format!("dnat ip6 to {subnet} | {text}"), in_ipv6),
        )
    }

    /// Like [`Self::dnat_by_slot`], with the backend chosen by a hash of the client's address.
    pub fn dnat_by_client(self, slots: u32, map: &str, ipv6: Option<Ipv6Net>) -> Self {
        let pick =
            |(source, length), to| vec![make::payload(source, to), make::hash((to, length), slots, to)];
        let text = format!("{PORT_KEY} . jhash saddr mod {slots} seed 0x1 map @{map}");
        self.dnat_by_map(text, map, pick, ipv6)
    }

    /// Translates the destination address to `map`'s value for that address and a slot, and keeps the port. For IPv6,
    /// only the last four bytes are replaced.
    pub fn dnat_by_destination(self, slot: SlotChoice, map: &str) -> Self {
        self.dnat_by_address(&slot_text(slot), map, |to, _| vec![make::choose_slot(slot, to)])
    }

    /// Like [`Self::dnat_by_destination`], with the destination port in the key before the slot.
    pub fn dnat_by_destination_port(self, slot: SlotChoice, map: &str) -> Self {
        let load =
            |port, to| vec![make::payload(Payload::DESTINATION_PORT, port), make::choose_slot(slot, to)];
        self.dnat_by_address(&format!("th dport . {}", slot_text(slot)), map, load)
    }

    /// `load_rest` loads the rest of the key into the two registers after the address.
    fn dnat_by_address(
        self,
        rest: &str,
        map: &str,
        load_rest: impl Fn(Register, Register) -> Vec<Expression>,
    ) -> Self {
        let mut in_ipv4 = vec![make::payload(Payload::IPV4_DESTINATION, REG_0)];
        in_ipv4.extend(load_rest(REG_1, REG_2));
        in_ipv4.extend([
            make::lookup(map, REG_0, Lookup::Value(REG_0)),
            make::nat_ipv4(Nat::Destination, REG_0, None),
        ]);
        let mut in_ipv6 = vec![
            make::payload(Payload::IPV6_DESTINATION, REG_0),
            make::payload(Payload::IPV6_DESTINATION_SUFFIX, REG_4),
        ];
        in_ipv6.extend(load_rest(REG_5, REG_6));
        in_ipv6.extend([
            make::lookup(map, REG_4, Lookup::Value(REG_3)),
            make::nat_ipv6(Nat::Destination, REG_0, None),
        ]);
        self.add_per_family(
            |rule| rule.add(format!("dnat ip to ip daddr . {rest} map @{map}"), in_ipv4),
            |rule| rule.add(format!("dnat ip6 to ip6 daddr . {rest} map @{map}"), in_ipv6),
        )
    }

    /// Translates the destination address and port.
    pub fn dnat(self, to: SocketAddrV4) -> Self {
        let translate = [
            make::immediate(REG_0, &to.ip().octets()),
            make::immediate(REG_1, &to.port().to_be_bytes()),
            make::nat_ipv4(Nat::Destination, REG_0, Some(REG_1)),
        ];
        self.add(format!("dnat ip to {to}"), translate)
    }

    /// Translates the destination to the backend at the chosen index in `map`, and keeps the port.
    pub fn dnat_to_slot(self, slot: SlotChoice, map: &str) -> Self {
        let translate = [
            make::choose_slot(slot, REG_0),
            make::lookup(map, REG_0, Lookup::Value(REG_0)),
            make::nat_ipv4(Nat::Destination, REG_0, None),
        ];
        self.add(format!("dnat ip to {} map @{map}", slot_text(slot)), translate)
    }

    /// Translates the source address to `to`. For IPv6, `to` is embedded in the `ipv6` subnet.
    pub fn snat(self, to: Ipv4Addr, ipv6: Option<Ipv6Net>) -> Self {
        let in_ipv4 = [make::immediate(REG_0, &to.octets()), make::nat_ipv4(Nat::Source, REG_0, None)];
        let text = format!("snat ip to {to}");
        let Some(subnet) = ipv6 else { return self.add(text, in_ipv4) };
        let to_ipv6 = embed_in_ipv6(subnet, to);
        let in_ipv6 = [make::immediate(REG_0, &to_ipv6.octets()), make::nat_ipv6(Nat::Source, REG_0, None)];
        self.add_per_family(
            |rule| rule.add(text, in_ipv4),
            |rule| rule.add(format!("snat ip6 to {to_ipv6}"), in_ipv6),
        )
    }

    pub fn masquerade(self) -> Self {
        self.add("masquerade", [make::masquerade()])
    }
}

fn slot_text(slot: SlotChoice) -> String {
    match slot {
        SlotChoice::Random(count) => format!("numgen random mod {count}"),
        SlotChoice::Zero => "numgen inc mod 1".to_owned(),
    }
}
