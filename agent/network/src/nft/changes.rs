//! The delta between two states of nftables sets, and the order in which it is committed to the kernel.

use std::collections::{BTreeMap, BTreeSet};

use super::{Chain, Element, Table, Transaction};
use crate::netlink::{NetlinkError, Socket};

/// The elements to delete and to add, by set name.
#[derive(Debug, Default)]
pub struct SetChanges {
    pub delete: BTreeMap<&'static str, Vec<Element>>,
    pub add: BTreeMap<&'static str, Vec<Element>>,
    /// The distinct numbers of backends that services have after the change. Each needs a load-balancing chain.
    pub backend_counts: BTreeSet<usize>,
}

impl SetChanges {
    pub fn is_empty(&self) -> bool {
        self.delete.is_empty() && self.add.is_empty()
    }

    /// Adds `chains` to `table`, then changes all elements in one transaction. `table_of` gives the table of a set.
    ///
    /// The chains are committed first, because a packet in flight sees old rules but new set elements. It could follow
    /// a new element into a chain that is still empty for it, and pass untranslated: a TCP client would be refused, and
    /// a UDP sender would stay without a backend.
    pub fn commit<'a>(
        &self,
        socket: &mut Socket,
        table: &Table,
        chains: impl IntoIterator<Item = Chain>,
        table_of: impl Fn(&str) -> &'a Table,
    ) -> Result<(), NetlinkError> {
        let mut transaction = Transaction::new();
        chains.into_iter().for_each(|chain| transaction.add_chain(table, &chain));
        transaction.commit(socket)?;
        let mut transaction = Transaction::new();
        for (set, elements) in &self.delete {
            transaction.delete_elements(table_of(set), set, elements);
        }
        for (set, elements) in &self.add {
            transaction.add_elements(table_of(set), set, elements);
        }
        transaction.commit(socket)
    }

    pub fn replace(&mut self, set: &'static str, old: Option<Element>, new: Option<Element>) {
        if old != new {
            if let Some(old) = old {
                self.delete.entry(set).or_default().push(old);
            }
            if let Some(new) = new {
                self.add.entry(set).or_default().push(new);
            }
        }
    }
}

/// Deletes elements that may have expired. Deleting a missing element would fail, so each is added first.
pub fn delete_expiring(
    socket: &mut Socket,
    table: &Table,
    set: &'static str,
    elements: &[Element],
) -> Result<(), NetlinkError> {
    if elements.is_empty() {
        return Ok(());
    }
    let mut transaction = Transaction::new();
    transaction.add_elements(table, set, elements);
    transaction.delete_elements(table, set, elements);
    transaction.commit(socket)
}
