//! A table of the store: rows by ID, and the set of rows that the next checkpoint must write.

use std::fmt::Debug;
use std::ops::Deref;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_model::{FileId, NetworkId, NodeId, OperatorId, STATE_FORMAT, ServiceId, TaskId};

use super::stored_object::{DecodeError, StoredObject, decode};
use crate::store::format_versions::{FormatGated, strip_unsupported};

/// A value that a table can store. Cloning must be cheap.
pub(crate) trait Row:
    FormatGated + Serialize + DeserializeOwned + Clone + Debug + PartialEq + Send + Sync + 'static
{
    type Id: RowId;

    fn id(&self) -> &Self::Id;

    /// Fixes up a decoded row: migrates data from earlier versions, and restores sharing that serialization lost.
    fn after_load(&mut self) {}
}

pub(crate) trait RowId: Ord + Clone + Debug + Send + Sync + 'static {
    /// Encodes the ID as it appears in a checkpoint key, after the table number.
    fn key_bytes(&self) -> Vec<u8>;
}

/// A map of rows that tracks changes and dereferences to the map. Clones are cheap and independent.
#[derive(Debug, Clone)]
pub(crate) struct Table<R: Row> {
    rows: OrdMap<R::Id, R>,
    /// The IDs of the rows that changed or were removed since the last checkpoint.
    unsaved_ids: OrdSet<R::Id>,
}

/// The interface through which checkpoints save and load a table. `format` is the state format.
pub(super) trait CheckpointTable {
    fn load(&mut self, object: &StoredObject) -> Result<(), DecodeError>;
    fn all_entries(&self, format: u32) -> EncodedRows;
    fn unsaved_entries(&self, format: u32) -> EncodedRows;
    fn mark_saved(&mut self);
}

/// Encoded IDs with their encoded rows. `None` stands for a removed row.
pub(super) type EncodedRows = Box<dyn Iterator<Item = (Vec<u8>, Option<Bytes>)> + Send>;

impl<R: Row> Table<R> {
    pub fn put(&mut self, row: R) {
        self.unsaved_ids.insert(row.id().clone());
        self.rows.insert(row.id().clone(), row);
    }

    /// Returns a table with the rows that satisfy `keeps`.
    pub fn filtered(&self, keeps: impl Fn(&R) -> bool) -> Self {
        let rows = self.rows.iter().filter(|(_, row)| keeps(row)).map(|(id, row)| (id.clone(), row.clone()));
        Self { rows: rows.collect(), unsaved_ids: OrdSet::new() }
    }

    pub fn remove_row(&mut self, id: &R::Id) -> Option<R> {
        let row = self.rows.remove(id)?;
        self.unsaved_ids.insert(id.clone());
        Some(row)
    }

    /// Returns a row for modification and marks it as unsaved. The caller must not change the row's ID.
    pub fn get_mut(&mut self, id: &R::Id) -> Option<&mut R> {
        let row = self.rows.get_mut(id)?;
        self.unsaved_ids.insert(id.clone());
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
        Self { rows: OrdMap::new(), unsaved_ids: OrdSet::new() }
    }
}

/// Compares only the rows, not which of them have been checkpointed.
impl<R: Row> PartialEq for Table<R> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<R: Row> CheckpointTable for Table<R> {
    fn load(&mut self, object: &StoredObject) -> Result<(), DecodeError> {
        let mut row: R = decode(object)?;
        row.after_load();
        self.rows.insert(row.id().clone(), row);
        Ok(())
    }

    fn all_entries(&self, format: u32) -> EncodedRows {
        let rows = self.rows.clone().into_iter();
        Box::new(rows.map(move |(id, row)| (id.key_bytes(), Some(encode(&row, format)))))
    }

    fn unsaved_entries(&self, format: u32) -> EncodedRows {
        let rows = self.rows.clone();
        let encoded = move |id: &R::Id| rows.get(id).map(|row| encode(row, format));
        Box::new(self.unsaved_ids.clone().into_iter().map(move |id| (id.key_bytes(), encoded(&id))))
    }

    fn mark_saved(&mut self) {
        self.unsaved_ids.clear();
    }
}

/// Encodes a row. Debug builds assert that it uses no feature newer than the state format `format`.
fn encode<R: Row>(row: &R, format: u32) -> Bytes {
    let is_supported = || format == STATE_FORMAT || strip_unsupported(&mut row.clone(), format).is_empty();
    debug_assert!(is_supported(), "a manager would drop some of it");
    Bytes::from(rmp_serde::to_vec_named(row).expect("plain data into memory always encodes"))
}

/// A row for a value that does not contain its own ID.
impl<I: RowId, T> Row for (I, T)
where
    Self: FormatGated + Serialize + DeserializeOwned + Clone + Debug + PartialEq + Send + Sync,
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
            fn key_bytes(&self) -> Vec<u8> {
                self.as_u128().to_be_bytes().into()
            }
        }
    )*};
}

ids!(FileId, NetworkId, NodeId, OperatorId, ServiceId, TaskId);

impl RowId for u64 {
    fn key_bytes(&self) -> Vec<u8> {
        self.to_be_bytes().into()
    }
}

impl RowId for String {
    fn key_bytes(&self) -> Vec<u8> {
        self.as_bytes().into()
    }
}

/// The ID of the row in a single-row table.
impl RowId for () {
    fn key_bytes(&self) -> Vec<u8> {
        Vec::new()
    }
}
