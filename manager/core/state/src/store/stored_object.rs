//! The encoded form of store objects, used in checkpoints and snapshots.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use swarm_model::STATE_FORMAT;

/// The key of a stored object: a table number, then the object's ID or name. Other crates treat it as opaque.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey(pub Bytes);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredObject {
    pub key: ObjectKey,
    pub value: Bytes,
}

#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error(
        "the saved cluster state contains an object of an unknown type (key {0:02x?}): a newer \
    manager wrote it; upgrade swarmd"
    )]
    UnknownTable(Vec<u8>),
    #[error(
        "the cluster state has storage format version {0}, but this swarmd supports up to \
         {STATE_FORMAT}: a newer manager wrote it; upgrade swarmd"
    )]
    UnsupportedFormat(u32),
    #[error("cannot decode an object in the saved cluster state (key {key:02x?})")]
    InvalidValue {
        key: Vec<u8>,
        #[source]
        source: rmp_serde::decode::Error,
    },
}

pub(super) fn decode<T: DeserializeOwned>(object: &StoredObject) -> Result<T, DecodeError> {
    rmp_serde::from_slice(&object.value)
        .map_err(|source| DecodeError::InvalidValue { key: object.key.0.to_vec(), source })
}

pub(super) fn decode_singleton<T: DeserializeOwned>(objects: &[StoredObject], table: u8) -> Option<T> {
    objects.iter().find(|object| *object.key.0 == [table]).and_then(|object| decode(object).ok())
}
