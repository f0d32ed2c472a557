//! The keys that protect a manager's disk.
//!
//! Everything of the cluster's state is written encrypted with the manager's *data key*, which is its own and never
//! leaves it. The data key lies in a file beside the state; with autolock it lies there wrapped with the cluster's
//! *unlock key*, which is replicated and on no disk in the clear. The private key of a manager's certificate is wrapped
//! with the data key, so one file decides whether a disk yields anything.

mod aead;
mod data_key;
mod key_file;
mod unlock_key;

pub use aead::OVERHEAD;
pub use data_key::{DataKey, NAME_BYTES};
pub use key_file::{KeyError, Keyring, Locked, Opened};
pub use unlock_key::{ParseUnlockKeyError, UnlockKey};

#[cfg(test)]
mod tests;
