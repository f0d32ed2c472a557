//! A table of the store: rows by id, and which of them the next checkpoint has to write.

use std::fmt::Debug;
use std::ops::Deref;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_model::{FileId, NetworkId, NodeId, OperatorId, STATE_FORMAT, ServiceId, TaskId};

use super::stored_object::{DecodeError, StoredObject, decode};
use crate::store::format_versions::{Written, hold_back};

/// What a table holds. A clone is cheap.
pub(crate) trait Row:
    Written + Serialize + DeserializeOwned + Clone + Debug + PartialEq + Send + Sync + 'static
{
    type Id: RowId;

    fn id(&self) -> &Self::Id;

    /// After it was read: mends what earlier versions wrote otherwise, and what writing takes apart.
    fn settle(&mut self) {}
}

pub(crate) trait RowId: Ord + Clone + Debug + Send + Sync + 'static {
    /// As keys of checkpoints have it, behind the number of the table.
    fn bytes(&self) -> Vec<u8>;
}

/// A clone is cheap, and stays as it is. It is read as the map that it is.
#[derive(Debug, Clone)]
pub(crate) struct Table<R: Row> {
    rows: OrdMap<R::Id, R>,
    /// What differs from the last checkpoint that was cut.
    unsaved: OrdSet<R::Id>,
}

/// A table as checkpoints see it. `format` is that of the state.
pub(super) trait Saved {
    /// # Errors
    /// This version cannot read it.
    fn load(&mut self, object: &StoredObject) -> Result<(), DecodeError>;
    fn all(&self, format: u32) -> Entries;
    fn unsaved(&self, format: u32) -> Entries;
    /// A checkpoint has it all.
    fn saved(&mut self);
}

/// Ids, with what is there; `None`: it is gone.
pub(super) type Entries = Box<dyn Iterator<Item = (Vec<u8>, Option<Bytes>)> + Send>;

impl<R: Row> Table<R> {
    pub fn put(&mut self, row: R) {
        self.unsaved.insert(row.id().clone());
        self.rows.insert(row.id().clone(), row);
    }

    pub fn take(&mut self, id: &R::Id) -> Option<R> {
        let row = self.rows.remove(id)?;
        self.unsaved.insert(id.clone());
        Some(row)
    }

    /// For a change of anything but the id.
    pub fn get_mut(&mut self, id: &R::Id) -> Option<&mut R> {
        let row = self.rows.get_mut(id)?;
        self.unsaved.insert(id.clone());
        Some(row)
    }
}

impl<R: Row> Deref for Table<R> {
    type Target = OrdMap<R::Id, R>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl<R: Row> Default for Table<R> {
    fn default() -> Self {
        Self { rows: OrdMap::new(), unsaved: OrdSet::new() }
    }
}

/// Equal rows; what was already checkpointed is no part of it.
impl<R: Row> PartialEq for Table<R> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<R: Row> Saved for Table<R> {
    fn load(&mut self, object: &StoredObject) -> Result<(), DecodeError> {
        let mut row: R = decode(object)?;
        row.settle();
        self.rows.insert(row.id().clone(), row);
        Ok(())
    }

    fn all(&self, format: u32) -> Entries {
        let rows = self.rows.clone().into_iter();
        Box::new(rows.map(move |(id, row)| (id.bytes(), Some(encode(&row, format)))))
    }

    fn unsaved(&self, format: u32) -> Entries {
        let rows = self.rows.clone();
        let encoded = move |id: &R::Id| rows.get(id).map(|row| encode(row, format));
        Box::new(self.unsaved.clone().into_iter().map(move |id| (id.bytes(), encoded(&id))))
    }

    fn saved(&mut self) {
        self.unsaved.clear();
    }
}

/// `apply` makes nothing new before every manager knows it.
fn encode<R: Row>(row: &R, format: u32) -> Bytes {
    let is_known = || format == STATE_FORMAT || hold_back(&mut row.clone(), format).is_empty();
    debug_assert!(is_known(), "a manager would drop some of it");
    Bytes::from(rmp_serde::to_vec_named(row).expect("plain data into memory always encodes"))
}

/// What does not say itself what it is called.
impl<I: RowId, T> Row for (I, T)
where
    Self: Written + Serialize + DeserializeOwned + Clone + Debug + PartialEq + Send + Sync,
    T: 'static,
{
    type Id = I;

    fn id(&self) -> &I {
        &self.0
    }
}

macro_rules! ids {
    ($($id:ty),*) => {$(
        impl RowId for $id {
            fn bytes(&self) -> Vec<u8> {
                self.as_u128().to_be_bytes().into()
            }
        }
    )*};
}

ids!(FileId, NetworkId, NodeId, OperatorId, ServiceId, TaskId);

impl RowId for u64 {
    fn bytes(&self) -> Vec<u8> {
        self.to_be_bytes().into()
    }
}

impl RowId for String {
    fn bytes(&self) -> Vec<u8> {
        self.as_bytes().into()
    }
}

/// Of a table with one row.
impl RowId for () {
    fn bytes(&self) -> Vec<u8> {
        Vec::new()
    }
}
