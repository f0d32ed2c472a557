//! The file that holds the data key, in plaintext or wrapped with the unlock key.
//!
//! The file is replaced durably by a rename, so a power cut leaves the old or the new version. A manager cannot read
//! its disk without the file, so it is created once, before anything is encrypted.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use zeroize::Zeroizing;

use super::{DataKey, UnlockKey};
use crate::durable_directories::create_directory;

const FILE_NAME: &str = "data.key";
const KEY_FILE_FORMAT: u32 = 1;
/// The size limit for the file, which normally has about 200 bytes.
const MAX_FILE_BYTES: u64 = 4 << 10;
const DATA_KEY_CONTEXT: &[u8] = b"swarm data key 1";
/// The encryption context of a private key's PEM text, which is wrapped with the data key.
const PRIVATE_KEY_CONTEXT: &[u8] = b"swarm node key 1";

/// Errors of the data key file. The messages are written for an operator whose manager does not start.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot {action} the manager's data key {path}", path = path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "the manager's data key {path} is missing, so its state cannot be decrypted. Restore the \
         file if you have a copy. Otherwise, if the cluster has other managers, run `swarmctl node \
         rm --force` for this node on one of them, move this node's data directory aside, and join \
         again; if this is the only manager, restore the cluster from a backup. (State from swarmd \
         versions without encryption has no key file and is not supported.)", path = path.display()
    )]
    Missing { path: PathBuf },
    #[error("the manager's data key {path} is corrupt: {reason}. Restore the file if you have a copy. \
         Otherwise, if the cluster has other managers, run `swarmctl node rm --force` for this node \
         on one of them, move this node's data directory aside, and join again; if this is the only \
         manager, restore the cluster from a backup",
            path = path.display())]
    Damaged { path: PathBuf, reason: &'static str },
    #[error(
        "wrong unlock key: this manager was locked with key {expected_key_id}, but key {given_key_id} was \
         given. If the key was rotated while this manager was down, use the previous key; `swarmctl \
         cluster unlock-key` on an unlocked manager prints the current key and its number"
    )]
    WrongKey { expected_key_id: String, given_key_id: String },
}

#[derive(Serialize, Deserialize)]
struct KeyFileContent {
    format: u32,
    /// The plain or wrapped data key, in Base64.
    key: String,
    /// The ID of the unlock key that wraps the data key.
    #[serde(skip_serializing_if = "Option::is_none")]
    locked_with: Option<String>,
    /// The version of the cluster's autolock setting that the file reflects.
    version: u64,
    /// The checksum of the other fields.
    crc32: u32,
}

#[derive(Debug)]
pub enum OpenedKeyFile {
    Unlocked(Keyring),
    Locked(Locked),
}

#[derive(Debug, Clone)]
pub struct Keyring(Arc<KeyringInner>);

#[derive(Debug)]
struct KeyringInner {
    path: PathBuf,
    key: DataKey,
    lock: watch::Sender<LockState>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LockState {
    unlock_key_id: Option<String>,
    /// The version of the cluster's autolock setting that the file reflects.
    version: u64,
}

/// A data key that is still wrapped with the unlock key.
#[derive(Debug)]
pub struct Locked {
    path: PathBuf,
    wrapped_key: Vec<u8>,
    unlock_key_id: String,
    version: u64,
}

impl Keyring {
    /// Durably creates a new data key, and `directory` if necessary. Data under an earlier key becomes unreadable.
    pub fn create(directory: &Path) -> Result<Self, KeyError> {
        let path = directory.join(FILE_NAME);
        create_directory(directory).map_err(|source| io_error("create", &path, source))?;
        let ring = Self::new(path, DataKey::generate(), LockState::default());
        ring.write(None, LockState::default())?;
        Ok(ring)
    }

    pub fn open(directory: &Path) -> Result<OpenedKeyFile, KeyError> {
        let path = directory.join(FILE_NAME);
        let content = read(&path)?;
        let damaged = |reason| KeyError::Damaged { path: path.clone(), reason };
        let bytes = Zeroizing::new(
            STANDARD.decode(&content.key).map_err(|_| damaged("the key is not valid base64"))?,
        );
        match content.locked_with {
            Some(unlock_key_id) => {
                let (wrapped_key, version) = (bytes.to_vec(), content.version);
                Ok(OpenedKeyFile::Locked(Locked { path, wrapped_key, unlock_key_id, version }))
            }
            None => {
                let key = bytes.as_slice().try_into().map_err(|_| damaged("the key has the wrong length"))?;
                let lock = LockState { unlock_key_id: None, version: content.version };
                Ok(OpenedKeyFile::Unlocked(Self::new(path, DataKey::new(key), lock)))
            }
        }
    }

    fn new(path: PathBuf, key: DataKey, lock: LockState) -> Self {
        Self(Arc::new(KeyringInner { path, key, lock: watch::Sender::new(lock) }))
    }

    pub fn key(&self) -> &DataKey {
        &self.0.key
    }

    /// Durably rewrites the file with the key wrapped by `unlock`, or in plaintext for `None`. An older autolock
    /// `version` is ignored, so that log replay does not repeat changes. An error changes nothing. Calls must not
    /// overlap.
    pub fn lock_with(&self, unlock: Option<&UnlockKey>, version: u64) -> Result<(), KeyError> {
        let desired = LockState { unlock_key_id: unlock.map(UnlockKey::id), version };
        let current = self.0.lock.borrow().clone();
        if version < current.version || desired == current {
            return Ok(());
        }
        self.write(unlock, desired)
    }

    /// Resolves once the file reflects at least this version of the autolock setting.
    pub async fn wait_for_version(&self, version: u64) {
        let mut lock = self.0.lock.subscribe();
        let _ = lock.wait_for(|lock| lock.version >= version).await;
    }

    fn write(&self, unlock: Option<&UnlockKey>, lock: LockState) -> Result<(), KeyError> {
        let key = self.0.key.bytes();
        let bytes = Zeroizing::new(match unlock {
            Some(unlock) => unlock.seal(DATA_KEY_CONTEXT, key),
            None => key.to_vec(),
        });
        let mut content = KeyFileContent {
            format: KEY_FILE_FORMAT,
            key: STANDARD.encode(&*bytes),
            locked_with: lock.unlock_key_id.clone(),
            version: lock.version,
            crc32: 0,
        };
        content.crc32 = content.checksum();
        let text = Zeroizing::new(serde_json::to_vec_pretty(&content).expect("plain data always encodes"));
        swarm_pki::replace_key_file(&self.0.path, &text)
            .map_err(|source| io_error("write", &self.0.path, source))?;
        self.0.lock.send_replace(lock);
        Ok(())
    }

    pub fn wrap_private_key(&self, pem: &str) -> String {
        STANDARD.encode(self.0.key.seal(PRIVATE_KEY_CONTEXT, pem.as_bytes()))
    }

    /// Returns `None` if the key was wrapped with another data key or is corrupt.
    pub fn unwrap_private_key(&self, wrapped: &str) -> Option<String> {
        let sealed = STANDARD.decode(wrapped).ok()?;
        String::from_utf8(self.0.key.open(PRIVATE_KEY_CONTEXT, &sealed)?).ok()
    }
}

impl Locked {
    /// Unwraps the data key. Fails if `unlock` is the wrong key.
    pub fn unlock(&self, unlock: &UnlockKey) -> Result<Keyring, KeyError> {
        let wrong =
            || KeyError::WrongKey { expected_key_id: self.unlock_key_id.clone(), given_key_id: unlock.id() };
        let bytes = Zeroizing::new(unlock.open(DATA_KEY_CONTEXT, &self.wrapped_key).ok_or_else(wrong)?);
        let key = bytes.as_slice().try_into().map_err(|_| wrong())?;
        let lock = LockState { unlock_key_id: Some(self.unlock_key_id.clone()), version: self.version };
        Ok(Keyring::new(self.path.clone(), DataKey::new(key), lock))
    }
}

impl KeyFileContent {
    fn checksum(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.format.to_be_bytes());
        hasher.update(&self.version.to_be_bytes());
        hasher.update(self.key.as_bytes());
        hasher.update(self.locked_with.as_deref().unwrap_or_default().as_bytes());
        hasher.finalize()
    }
}

fn read(path: &Path) -> Result<KeyFileContent, KeyError> {
    let mut text = Zeroizing::new(Vec::new());
    match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut text)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(KeyError::Missing { path: path.to_owned() });
        }
        Err(source) => return Err(io_error("read", path, source)),
        Ok(_) => {}
    }
    let damaged = |reason| KeyError::Damaged { path: path.to_owned(), reason };
    let content: KeyFileContent =
        serde_json::from_slice(&text).map_err(|_| damaged("cannot parse the file"))?;
    if content.format != KEY_FILE_FORMAT {
        return Err(damaged("the file format belongs to a different swarmd version"));
    }
    if content.checksum() != content.crc32 {
        return Err(damaged("checksum mismatch"));
    }
    Ok(content)
}

fn io_error(action: &'static str, path: &Path, source: io::Error) -> KeyError {
    KeyError::Io { action, path: path.to_owned(), source }
}
