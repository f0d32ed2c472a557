//! Operator accounts, and records of removed operators. Every manager rejects a removed operator, whose record is kept
//! while one of their certificates may be valid.
//!
//! An unscoped operator's certificate is trusted unless the operator was removed, so a manager that has not applied a
//! registration yet need not reject it. All other certificates are valid only together with their account.

use std::sync::Arc;

use swarm_model::{OperatorAccount, OperatorId, RemovedOperator, Timestamp};

use super::table::Table;

/// The operator accounts and removal records. Clones are cheap and independent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Operators {
    pub(super) accounts: Table<Arc<OperatorAccount>>,
    pub(super) removed: Table<(OperatorId, Arc<RemovedOperator>)>,
}

impl FromIterator<OperatorAccount> for Operators {
    fn from_iter<T: IntoIterator<Item = OperatorAccount>>(accounts: T) -> Self {
        let mut operators = Self::default();
        accounts.into_iter().for_each(|account| operators.put_account(account));
        operators
    }
}

impl Operators {
    pub fn account(&self, id: OperatorId) -> Option<&Arc<OperatorAccount>> {
        self.accounts.get(&id)
    }

    /// Finds an account by name. A linear search suffices, because there are few accounts.
    pub fn by_name(&self, name: &str) -> Option<&Arc<OperatorAccount>> {
        self.accounts().find(|account| account.name == name)
    }

    pub fn accounts(&self) -> impl Iterator<Item = &Arc<OperatorAccount>> {
        self.accounts.values()
    }

    pub fn removal(&self, id: OperatorId) -> Option<&Arc<RemovedOperator>> {
        self.removed.get(&id).map(|(_, record)| record)
    }

    pub fn removed(&self) -> impl Iterator<Item = &(OperatorId, Arc<RemovedOperator>)> {
        self.removed.values()
    }

    pub fn count(&self) -> usize {
        self.accounts.len() + self.removed.len()
    }

    /// Whether both values share the same tables, which proves that nothing changed between them.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        let accounts = self.accounts.ptr_eq(&other.accounts);
        let removed = self.removed.ptr_eq(&other.removed);
        (accounts || self.accounts.is_empty() && other.accounts.is_empty())
            && (removed || self.removed.is_empty() && other.removed.is_empty())
    }

    pub(super) fn put_account(&mut self, account: OperatorAccount) {
        self.accounts.put(Arc::new(account));
    }

    pub(super) fn remove_account(&mut self, id: OperatorId) -> Option<Arc<OperatorAccount>> {
        self.accounts.remove_row(&id)
    }

    pub(super) fn put_removed(&mut self, id: OperatorId, record: RemovedOperator) {
        self.removed.put((id, Arc::new(record)));
    }

    /// Drops the records of removed operators whose certificates have all expired.
    pub(super) fn expire(&mut self, now: Timestamp) {
        let expired = self.removed().filter(|(_, record)| record.until <= now).map(|(id, _)| *id);
        for id in expired.collect::<Vec<OperatorId>>() {
            self.removed.remove_row(&id);
        }
    }
}
