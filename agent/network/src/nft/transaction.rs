//! Builds nftables transactions, which the kernel applies atomically.

use super::expression::{DATA_VALUE, encode_goto};
use super::rule::Rule;
use super::table::{Chain, Element, ElementValue, Family, Field, HookPoint, Ownership, Set, SetValue, Table};
use crate::netlink::{Attributes, Batch, NetlinkError, RequestNeeds, Socket};

/// An element is smaller than 100 bytes, and the element list of one message must stay below 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 500;

const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NFNL_SUBSYS_NFTABLES: u16 = 10;

#[derive(Debug, Clone, Copy)]
#[repr(u16)]
pub(super) enum MessageType {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    GetChain = 4,
    NewRule = 6,
    GetRule = 7,
    NewSet = 9,
    NewElement = 12,
    GetElement = 13,
    DeleteElement = 14,
}

impl MessageType {
    pub(super) const fn number(self) -> u16 {
        NFNL_SUBSYS_NFTABLES << 8 | self as u16
    }
}

pub(super) fn header(family: u8) -> [u8; 4] {
    [family, 0, 0, 0]
}

/// A list of nftables changes that take effect together at [`Transaction::commit`].
#[derive(Debug)]
pub struct Transaction {
    batch: Batch,
    last_set_id: u32,
}

impl Default for Transaction {
    fn default() -> Self {
        Self::new()
    }
}

impl Transaction {
    pub fn new() -> Self {
        let mut batch = Batch::new();
        batch.push("begin an nftables transaction", BATCH_BEGIN, 0, &batch_header(), |_| {});
        Self { batch, last_set_id: 0 }
    }

    pub fn commit(mut self, socket: &mut Socket) -> Result<(), NetlinkError> {
        if self.batch.len() == 1 {
            return Ok(());
        }
        self.batch.push("commit the nftables transaction", BATCH_END, 0, &batch_header(), |_| {});
        socket.transact(self.batch)
    }

    /// Creates or replaces a table with its chains and empty sets.
    pub fn replace_table(&mut self, table: &Table) {
        self.remove_table(table.family, &table.name);
        self.add_table(table);
        for set in &table.sets {
            self.add_set(table, set);
        }
        for chain in &table.chains {
            self.add_chain(table, chain);
        }
    }

    /// Removes a table if it exists.
    pub fn remove_table(&mut self, family: Family, name: &str) {
        // Deleting a missing table fails, so add the table first. Adding an existing table changes nothing.
        let action = format!("find table {} {name}", family.keyword());
        self.push(action, MessageType::NewTable, libc::NLM_F_CREATE, family, |a| a.text(1, name));
        self.batch.set_needs(RequestNeeds { feature: family.required_feature(), claims_table: true });
        let action = format!("delete table {} {name}", family.keyword());
        self.push(action, MessageType::DeleteTable, 0, family, |a| a.text(1, name));
        self.batch.set_needs(RequestNeeds::for_feature(family.required_feature()));
    }

    fn add_table(&mut self, table: &Table) {
        const TABLE_FLAG_OWNER: u32 = 0x2;
        const TABLE_FLAG_PERSIST: u32 = 0x4;
        let flags = match table.ownership {
            Ownership::Shared => 0,
            Ownership::Owned => TABLE_FLAG_OWNER,
            Ownership::OwnedPersistent => TABLE_FLAG_OWNER | TABLE_FLAG_PERSIST,
        };
        let action = format!("add table {} {}", table.family.keyword(), table.name);
        self.push(action, MessageType::NewTable, libc::NLM_F_CREATE, table.family, |a| {
            a.text(1, &table.name);
            a.be32(2, flags);
            a.bytes(6, &encode_comment(&table.comment));
        });
        self.batch.set_needs(RequestNeeds::for_feature(table.family.required_feature()));
    }

    fn add_set(&mut self, table: &Table, set: &Set) {
        const FLAG_MAP: u32 = 0x8;
        const FLAG_TIMEOUT: u32 = 0x10;
        const FLAG_CHANGED_BY_PACKETS: u32 = 0x20;
        const DATA_IS_VERDICT: u32 = 0xffff_ff00;
        let flags = match set.value {
            SetValue::None => 0,
            SetValue::Dynamic => FLAG_CHANGED_BY_PACKETS,
            SetValue::Expiring(_) => FLAG_TIMEOUT,
            SetValue::Recent(_) => FLAG_CHANGED_BY_PACKETS | FLAG_TIMEOUT,
            SetValue::Fields(_) | SetValue::Verdict => FLAG_MAP,
        };
        self.last_set_id += 1;
        let id = self.last_set_id;
        let action = format!("add set {} {} {}", table.family.keyword(), table.name, set.name);
        self.push(action, MessageType::NewSet, libc::NLM_F_CREATE, table.family, |a| {
            a.text(1, &table.name);
            a.text(2, set.name);
            a.be32(3, flags);
            a.be32(4, Field::total_datatype(set.key));
            a.be32(5, encoded_length(set.key));
            match set.value {
                SetValue::None | SetValue::Dynamic => {}
                SetValue::Expiring(timeout) | SetValue::Recent(timeout) => {
                    a.bytes(11, &(timeout.as_secs() * 1_000).to_be_bytes());
                }
                SetValue::Fields(fields) => {
                    a.be32(6, Field::total_datatype(fields));
                    a.be32(7, encoded_length(fields));
                }
                SetValue::Verdict => {
                    a.be32(6, DATA_IS_VERDICT);
                    a.be32(7, 0);
                }
            }
            a.be32(10, id);
            a.bytes(13, &encode_byte_orders(set));
        });
    }

    pub fn add_chain(&mut self, table: &Table, chain: &Chain) {
        let action = format!("add chain {} {} {}", table.family.keyword(), table.name, chain.name);
        self.push(action, MessageType::NewChain, libc::NLM_F_CREATE, table.family, |a| {
            a.text(1, &table.name);
            a.text(3, &chain.name);
            if let Some(hook) = &chain.hook {
                a.nest(4, |a| {
                    a.be32(1, hook.point.number());
                    a.be32(2, hook.priority.cast_unsigned());
                    if let HookPoint::Egress(interface) = &hook.point {
                        a.text(3, interface);
                    }
                });
                a.text(7, hook.kind);
            }
        });
        let needs = chain.required_feature(table.family);
        self.batch.set_needs(RequestNeeds::for_feature(needs));
        for rule in &chain.rules {
            self.add_rule(table, &chain.name, rule);
            self.batch.set_needs(RequestNeeds::for_feature(rule.required_feature(needs)));
        }
    }

    fn add_rule(&mut self, table: &Table, chain: &str, rule: &Rule) {
        let (family, name) = (table.family.keyword(), &table.name);
        let action = format!("add rule `{}` to chain {family} {name} {chain}", rule.text);
        let flags = libc::NLM_F_CREATE | libc::NLM_F_APPEND;
        self.push(action, MessageType::NewRule, flags, table.family, |a| {
            a.text(1, name);
            a.text(2, chain);
            a.nest(4, |a| rule.expressions.iter().for_each(|expression| expression.encode(a)));
        });
    }

    /// Adds elements to a set. Elements that already exist with the same value are ignored.
    pub fn add_elements(&mut self, table: &Table, set: &str, elements: &[Element]) {
        self.change_elements("add", MessageType::NewElement, libc::NLM_F_CREATE, table, set, elements);
    }

    /// Deletes elements from a set. The transaction fails if an element does not exist.
    pub fn delete_elements(&mut self, table: &Table, set: &str, elements: &[Element]) {
        self.change_elements("delete", MessageType::DeleteElement, 0, table, set, elements);
    }

    fn change_elements(
        &mut self,
        verb: &str,
        message: MessageType,
        flags: i32,
        table: &Table,
        set: &str,
        elements: &[Element],
    ) {
        for part in elements.chunks(ELEMENTS_PER_MESSAGE) {
            let (family, name, count) = (table.family.keyword(), &table.name, part.len());
            let action = format!("{verb} {count} elements of set {family} {name} {set}");
            self.push(action, message, flags, table.family, |a| {
                a.text(1, name);
                a.text(2, set);
                a.nest(3, |a| part.iter().for_each(|element| encode_element(a, element)));
            });
        }
    }

    fn push(
        &mut self,
        action: String,
        message: MessageType,
        flags: i32,
        family: Family,
        body: impl FnOnce(&mut Attributes<'_>),
    ) {
        self.batch.push(action, message.number(), flags, &header(family as u8), body);
    }
}

/// Probes whether a table can outlive the socket that owns it (Linux 6.9), using an empty table.
pub fn supports_persistent_tables(socket: &mut Socket) -> Result<bool, NetlinkError> {
    let probe = Table {
        family: Family::Inet,
        name: "swarm-probe".to_owned(),
        comment: String::new(),
        ownership: Ownership::OwnedPersistent,
        sets: Vec::new(),
        chains: Vec::new(),
    };
    let mut transaction = Transaction::new();
    transaction.add_table(&probe);
    transaction.remove_table(probe.family, &probe.name);
    match transaction.commit(socket) {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.errno(), Some(libc::EOPNOTSUPP | libc::EINVAL)) => Ok(false),
        Err(error) => Err(error),
    }
}

fn batch_header() -> [u8; 4] {
    let [high, low] = NFNL_SUBSYS_NFTABLES.to_be_bytes();
    [0, 0, high, low]
}

fn encoded_length(fields: &[Field]) -> u32 {
    u32::try_from(Field::total_length(fields)).expect("keys have a few bytes")
}

/// Encodes the byte orders that the `nft` tool needs to list a set's key (type 0) and value (type 1): 1 is host order,
/// 2 is network order. The kernel only stores this data. Verdicts get no byte order, because `nft` 1.0.6 aborts on a
/// map that has one.
fn encode_byte_orders(set: &Set) -> Vec<u8> {
    let order = |fields: &[Field]| if fields.iter().all(|field| field.is_host_order()) { 1u32 } else { 2 };
    let mut orders = vec![(0, order(set.key))];
    match set.value {
        SetValue::Fields(fields) => orders.push((1, order(fields))),
        SetValue::None
        | SetValue::Dynamic
        | SetValue::Verdict
        | SetValue::Expiring(_)
        | SetValue::Recent(_) => {}
    }
    let mut data = Vec::new();
    for (kind, order) in orders {
        data.extend_from_slice(&[kind, 4]);
        data.extend_from_slice(&order.to_ne_bytes());
    }
    data
}

/// Encodes a comment in the format of the `nft` tool: type 0, length, NUL-terminated text.
fn encode_comment(comment: &str) -> Vec<u8> {
    let length = u8::try_from(comment.len() + 1).expect("our comments are short");
    let mut data = vec![0, length];
    data.extend_from_slice(comment.as_bytes());
    data.push(0);
    data
}

fn encode_element(list: &mut Attributes<'_>, element: &Element) {
    list.nest(1, |a| {
        a.nest(1, |a| a.bytes(DATA_VALUE, &element.key));
        match &element.value {
            ElementValue::None => {}
            ElementValue::Bytes(value) => a.nest(2, |a| a.bytes(DATA_VALUE, value)),
            ElementValue::Goto(chain) => a.nest(2, |a| encode_goto(a, chain)),
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::KernelFeature::{Conntrack, ConntrackZones, InetTables, Masquerade, Nat};
    use crate::nft::expression::{self, Register};

    #[test]
    fn each_message_carries_the_feature_that_it_needs() {
        let rule = |expressions| Rule { text: "any text".to_owned(), expressions };
        let (mark, zone) =
            (expression::set_conntrack_mark(Register(0)), expression::set_original_zone(Register(0)));
        let mut nat = Chain::base("a", "nat", HookPoint::Postrouting, 100, []);
        nat.rules = vec![rule(vec![mark.clone(), expression::masquerade()]), rule(Vec::new())];
        let mut plain = Chain::regular("b".to_owned(), []);
        plain.rules = vec![rule(vec![mark.clone()]), rule(vec![mark, zone])];
        let mut transaction = Transaction::new();
        transaction.replace_table(&Table {
            family: Family::Inet,
            name: "test".to_owned(),
            comment: String::new(),
            ownership: Ownership::Shared,
            sets: Vec::new(),
            chains: vec![nat, plain],
        });
        let intents = transaction.batch.needs();
        let needs: Vec<_> = intents.iter().map(|intent| intent.feature).collect();
        assert_eq!(needs[1..4], [Some(InetTables); 3]);
        assert_eq!(
            needs[4..],
            [Some(Nat), Some(Masquerade), Some(Nat), None, Some(Conntrack), Some(ConntrackZones)]
        );
        let claims: Vec<_> = (0..intents.len()).filter(|at| intents[*at].claims_table).collect();
        assert_eq!(claims, [1]);
    }
}
