//! Balances a new connection again if it has the source port of an earlier one whose task is no longer a backend.
//!
//! Conntrack keeps the old translation for days if the old connection ended unseen, e.g. on a dead host. Such an entry
//! looks like that of an idle client, which must survive, until a SYN arrives for it. A rule records that SYN, and the
//! entry is deleted before the client repeats it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::conntrack;
use crate::netlink::{IpFamily, NetlinkError, Socket};
use crate::nft::rule_builder::RuleBuilder;
use crate::nft::table::decode_address;
use crate::nft::{Field, Set, SetValue, Table, read};

/// An element must outlast the interval at which the set is read.
pub const SET: Set = Set {
    name: "reused_ports",
    key: &[Field::Ipv4, Field::Port],
    value: SetValue::Recent(Duration::from_secs(3)),
};

/// Pairs of a backend and a client's port.
pub type Flows = BTreeSet<(Ipv4Addr, u16)>;

pub fn record(rule: RuleBuilder) -> RuleBuilder {
    rule.tcp_first_syn().ct_assured().ct_status_dnat().record_destination_and_source_port(SET.name)
}

/// A node that is back without the task answers that SYN with an error, which would end the client's attempt. Clients
/// ignore this error on a connection that is established.
pub fn drop_errors(rule: RuleBuilder) -> RuleBuilder {
    rule.icmp_host_unreachable().ct_assured().ct_status_dnat().drop()
}

pub fn recorded(socket: &mut Socket, table: &Table) -> Result<Flows, NetlinkError> {
    let decode = |key: &[u8]| Some((decode_address(key)?, u16::from_be_bytes(*key.get(4..)?.first_chunk()?)));
    let elements = read::elements(socket, table.family, &table.name, SET.name)?;
    Ok(elements.iter().filter_map(|it| decode(&it.key)).collect())
}

/// Takes tens of milliseconds.
pub fn delete(socket: &mut Socket, families: &[IpFamily], flows: &Flows) -> Result<usize, NetlinkError> {
    let mut entries = conntrack::translated_connections(socket, families)?;
    entries.retain(|it| flows.contains(&(*it.reply_source.ip(), it.original_source.port())));
    conntrack::delete_entries(socket, &entries)
}
