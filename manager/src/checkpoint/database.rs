//! One copy of the checkpoint: a sled database. Each commit is an atomic batch, a flush and an `fdatasync`.
//!
//! sled's flush does not sync (docs/internals/adr/0002). Values are split into chunks, because sled moves large values
//! into files that it never syncs. Objects are encrypted with the data key and stored under opaque names. Each object
//! has a checksum, and the metadata record has a digest of all objects, which detects missing, outdated and extra
//! objects. Unsynced writes may corrupt sled's file in a power cut, which is why there are two copies (see `super`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use backon::{BlockingRetryable, ConstantBuilder};
use bytes::{Buf, Bytes};
use rustix::fs::{FallocateFlags, fallocate};
use swarm_manager_core::interface::{Checkpoint, CheckpointState, ObjectKey, StoredObject};

use super::CheckpointError;
use crate::durable_directories::{create_directory, sync_directory};
use crate::keys::{DataKey, OPAQUE_NAME_BYTES};

/// sled's segment size. sled never syncs a tree node above a quarter of it; a node holds about 16 chunks (1 MiB).
pub const SEGMENT_BYTES: usize = 8 << 20;
/// The sled segments to preallocate. Two suffice, because on a full disk new writes are mostly rejected.
const RESERVED_SEGMENTS: u64 = 2;
const CHUNK_BYTES: usize = 64 << 10;
const CACHE_BYTES: u64 = 8 << 20;
/// The number of value chunks per sled batch. It bounds memory, as sled keeps 5 KiB per chunk until a batch ends.
const CHUNKS_PER_BATCH: usize = if cfg!(test) { 40 } else { 256 };
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The key of the metadata record (see [`CheckpointHead`]). The keys of objects start with `o`.
const META_KEY: &[u8] = b"m";
/// The value of the metadata record while a checkpoint of several batches is being written.
const UNFINISHED_MARKER: &[u8] = b"unfinished";
/// The length of an object's key prefix: `o` followed by the object's opaque name.
const KEY_PREFIX_BYTES: usize = 1 + OPAQUE_NAME_BYTES;
const META_BYTES: usize = 24;

/// A completed step of a commit, which the power-cut tests observe.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitStep {
    Written,
    Flushed,
    Synced,
}

#[cfg(test)]
pub type CommitObserver = std::sync::Arc<dyn Fn(&Path, CommitStep) + Send + Sync>;

pub struct Database {
    path: PathBuf,
    key: DataKey,
    database: sled::Db,
    /// A separate handle to sled's data file, for the sync that sled omits.
    file: File,
    segment_bytes: u64,
    head: Option<CheckpointHead>,
    /// The wrapping sum of the digests of all stored chunks.
    digest: u64,
    #[cfg(test)]
    pub observer: Option<CommitObserver>,
}

/// The Raft position and membership that the stored objects correspond to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointHead {
    pub index: u64,
    pub term: u64,
    pub conf_state: Bytes,
}

impl std::fmt::Debug for Database {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Database").field("path", &self.path).field("head", &self.head).finish_non_exhaustive()
    }
}

impl Database {
    /// Opens or creates the copy in `directory` and verifies its checksums. Syncs, because sled writes while opening.
    pub fn open(directory: &Path, segment_bytes: usize, key: &DataKey) -> Result<Self, CheckpointError> {
        // sled panics on some corrupt files.
        let opened = catch_unwind(AssertUnwindSafe(|| Self::try_open(directory, segment_bytes, key)));
        opened.unwrap_or_else(|_| {
            let reason =
                "the database library (sled) crashed while opening it; see the panic in the log above"
                    .to_owned();
            Err(CheckpointError::Damaged { path: directory.to_owned(), reason })
        })
    }

    fn try_open(directory: &Path, segment_bytes: usize, key: &DataKey) -> Result<Self, CheckpointError> {
        let path = directory.to_owned();
        let io = |action| {
            let path = path.clone();
            move |source| CheckpointError::Io { action, path, source }
        };
        create_directory(directory).map_err(io("create"))?;
        let database = open(directory, segment_bytes).map_err(|source| CheckpointError::Sled {
            action: "open",
            path: path.clone(),
            source,
        })?;
        let file = File::options().read(true).write(true).open(directory.join("db")).map_err(io("open"))?;
        let mut database = Self {
            path: path.clone(),
            key: key.clone(),
            database,
            file,
            segment_bytes: segment_bytes as u64,
            head: None,
            digest: 0,
            #[cfg(test)]
            observer: None,
        };
        database.verify()?;
        database.file.sync_all().and_then(|()| sync_directory(directory)).map_err(io("sync"))?;
        Ok(database)
    }

    /// Frees the space from [`Database::reserve_space`], so that sled can write its small files when opening on a full disk.
    pub fn release_reserved_space(directory: &Path) {
        if let Ok(file) = File::options().write(true).open(directory.join("db"))
            && let Ok(metadata) = file.metadata()
        {
            // Truncating to the current length frees only the blocks preallocated past the end.
            let _ = file.set_len(metadata.len());
        }
    }

    /// Returns the Raft position and membership of the last checkpoint, or `None` if none was ever written.
    pub fn head(&self) -> Option<&CheckpointHead> {
        self.head.as_ref()
    }

    /// Adds a checkpoint durably.
    pub fn write(&mut self, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
        let mut change = PendingCommit::new(self.digest);
        for key in &checkpoint.removed {
            self.remove(&mut change, &self.key_prefix(key))?;
        }
        for object in &checkpoint.changed {
            let prefix = self.key_prefix(&object.key);
            self.remove(&mut change, &prefix)?;
            change.insert(&self.key, &prefix, object);
        }
        let Checkpoint { index, term, conf_state, .. } = checkpoint;
        self.commit(change, CheckpointHead { index: *index, term: *term, conf_state: conf_state.clone() })
    }

    /// Replaces the whole state durably.
    pub fn replace(&mut self, state: &CheckpointState) -> Result<(), CheckpointError> {
        let mut change = PendingCommit::new(self.digest);
        self.remove(&mut change, b"")?;
        for object in &state.objects {
            self.apply_full_batch(&mut change)?;
            change.insert(&self.key, &self.key_prefix(&object.key), object);
        }
        let CheckpointState { index, term, conf_state, .. } = state;
        self.commit(change, CheckpointHead { index: *index, term: *term, conf_state: conf_state.clone() })
    }

    fn remove(&self, change: &mut PendingCommit, prefix: &[u8]) -> Result<(), CheckpointError> {
        self.apply_full_batch(change)?;
        for chunk in self.database.scan_prefix(prefix) {
            let (key, value) = chunk.map_err(|source| self.sled_error("read", source))?;
            if *key != *META_KEY {
                change.remove(&key, &value);
                self.apply_full_batch(change)?;
            }
        }
        Ok(())
    }

    /// Passes the pending batch to sled if it is full. The copy is then marked as unfinished until the commit.
    fn apply_full_batch(&self, change: &mut PendingCommit) -> Result<(), CheckpointError> {
        if change.batch_chunks < CHUNKS_PER_BATCH {
            return Ok(());
        }
        let mut batch = change.take_batch();
        batch.insert(META_KEY, with_checksum(UNFINISHED_MARKER));
        self.database.apply_batch(batch).map_err(|source| self.sled_error("write", source))?;
        #[cfg(test)]
        self.notify_observer(CommitStep::Written);
        Ok(())
    }

    fn commit(&mut self, mut change: PendingCommit, head: CheckpointHead) -> Result<(), CheckpointError> {
        let mut batch = change.take_batch();
        batch.insert(META_KEY, head.encode(&self.key, change.digest));
        self.database.apply_batch(batch).map_err(|source| self.sled_error("write", source))?;
        #[cfg(test)]
        self.notify_observer(CommitStep::Written);
        self.database.flush().map_err(|source| self.sled_error("flush", source))?;
        #[cfg(test)]
        self.notify_observer(CommitStep::Flushed);
        let failed = |source| CheckpointError::Io { action: "sync", path: self.path.clone(), source };
        self.file.sync_data().map_err(failed)?;
        #[cfg(test)]
        self.notify_observer(CommitStep::Synced);
        match std::fs::read_dir(self.path.join("blobs")) {
            Ok(mut blobs) => {
                assert!(blobs.next().is_none(), "pieces are below the size at which sled makes blobs");
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
        }
        self.digest = change.digest;
        self.head = Some(head);
        self.reserve_space();
        Ok(())
    }

    /// Preallocates space for the next checkpoints past the end of sled's file, because sled never recovers from a
    /// failed write. A failure to preallocate is ignored: the current checkpoint remains valid.
    pub fn reserve_space(&self) {
        if let Ok(file) = self.file.metadata() {
            let bytes = RESERVED_SEGMENTS * self.segment_bytes;
            let _ = fallocate(&self.file, FallocateFlags::KEEP_SIZE, file.len(), bytes);
        }
    }

    #[cfg(test)]
    fn notify_observer(&self, step: CommitStep) {
        if let Some(observer) = &self.observer {
            observer(&self.path, step);
        }
    }

    /// Checks all stored records against the saved digest, and loads the checkpoint's Raft position.
    fn verify(&mut self) -> Result<(), CheckpointError> {
        let mut meta = None;
        for item in self.database.iter() {
            let (key, value) = item.map_err(|source| self.sled_error("read", source))?;
            if *key == *META_KEY {
                let sealed = verify_checksum(&value).ok_or_else(|| {
                    self.damage_error("checksum mismatch in the metadata of the saved cluster state")
                })?;
                if sealed == UNFINISHED_MARKER {
                    return Err(CheckpointError::Unfinished { path: self.path.clone() });
                }
                let other_key = || CheckpointError::WrongKey { path: self.path.clone() };
                meta = Some(CheckpointHead::decode(&self.key, sealed).ok_or_else(other_key)?);
            } else {
                self.digest = self.digest.wrapping_add(chunk_digest(&key, &value));
            }
        }
        match meta {
            Some((_, digest)) if digest != self.digest => {
                Err(self.damage_error("the saved cluster state does not match its recorded checksum"))
            }
            None if self.digest != 0 => {
                Err(self.damage_error("the metadata of the saved cluster state is missing"))
            }
            Some((head, _)) => {
                self.head = Some(head);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Reads the checkpoint with all its objects.
    pub fn read(&self) -> Result<Option<CheckpointState>, CheckpointError> {
        let Some(head) = self.head.clone() else { return Ok(None) };
        let mut chunks: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
        for item in self.database.scan_prefix(b"o") {
            let (key, value) = item.map_err(|source| self.sled_error("read", source))?;
            let prefix = key.get(..KEY_PREFIX_BYTES).filter(|_| key.len() == KEY_PREFIX_BYTES + 4);
            let prefix =
                prefix.ok_or_else(|| self.damage_error("a key in the manager's database is invalid"))?;
            chunks.entry(prefix.to_vec()).or_default().extend_from_slice(&value);
        }
        let objects = chunks.into_iter().map(|(prefix, value)| {
            let value = verify_checksum(&value)
                .ok_or_else(|| self.damage_error("checksum mismatch in a stored object"))?;
            let plain = self.key.open(&associated_data(&prefix), value).and_then(split_object);
            plain.ok_or_else(|| {
                self.damage_error("cannot decrypt a stored object with this manager's data key")
            })
        });
        let mut objects = objects.collect::<Result<Vec<_>, _>>()?;
        objects.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let CheckpointHead { index, term, conf_state } = head;
        Ok(Some(CheckpointState { index, term, conf_state, objects }))
    }

    /// Returns the key prefix of an object's chunks: `o` and an opaque name. The chunk number follows the prefix.
    fn key_prefix(&self, key: &ObjectKey) -> Vec<u8> {
        [&b"o"[..], &self.key.opaque_name(&key.0)].concat()
    }

    fn sled_error(&self, action: &'static str, source: sled::Error) -> CheckpointError {
        CheckpointError::Sled { action, path: self.path.clone(), source }
    }

    fn damage_error(&self, reason: &str) -> CheckpointError {
        CheckpointError::Damaged { path: self.path.clone(), reason: reason.to_owned() }
    }
}

struct PendingCommit {
    batch: sled::Batch,
    batch_chunks: usize,
    /// The digest of the copy after all changes so far.
    digest: u64,
}

impl PendingCommit {
    fn new(digest: u64) -> Self {
        Self { batch: sled::Batch::default(), batch_chunks: 0, digest }
    }

    fn take_batch(&mut self) -> sled::Batch {
        self.batch_chunks = 0;
        std::mem::take(&mut self.batch)
    }

    fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.digest = self.digest.wrapping_sub(chunk_digest(key, value));
        self.batch.remove(key);
        self.batch_chunks += 1;
    }

    fn insert(&mut self, key: &DataKey, prefix: &[u8], object: &StoredObject) {
        let length = u16::try_from(object.key.0.len()).expect("object keys are ids and names");
        let plain = [&length.to_be_bytes()[..], &object.key.0, &object.value].concat();
        let value = with_checksum(&key.seal(&associated_data(prefix), &plain));
        for (number, chunk) in (0u32..).zip(value.chunks(CHUNK_BYTES)) {
            let key = [prefix, &number.to_be_bytes()].concat();
            self.digest = self.digest.wrapping_add(chunk_digest(&key, chunk));
            self.batch.insert(key, chunk);
            self.batch_chunks += 1;
        }
    }
}

impl CheckpointHead {
    fn encode(&self, key: &DataKey, digest: u64) -> Vec<u8> {
        let numbers = [self.index, self.term, digest].map(u64::to_be_bytes).concat();
        with_checksum(&key.seal(&associated_data(META_KEY), &[&numbers[..], &self.conf_state].concat()))
    }

    /// Decrypts the metadata record. Returns the Raft position and the expected digest of all stored chunks.
    fn decode(key: &DataKey, sealed: &[u8]) -> Option<(Self, u64)> {
        let plain = key.open(&associated_data(META_KEY), sealed)?;
        let (numbers, conf_state) = plain.split_at_checked(META_BYTES)?;
        let number = |at: usize| u64::from_be_bytes(numbers[at..at + 8].try_into().expect("eight bytes"));
        let conf_state = Bytes::copy_from_slice(conf_state);
        Some((Self { index: number(0), term: number(8), conf_state }, number(16)))
    }
}

/// Opens sled, and retries while the file is locked: a dropped database releases its lock on a background thread.
fn open(directory: &Path, segment_bytes: usize) -> sled::Result<sled::Db> {
    let config = sled::Config::new()
        .path(directory)
        .flush_every_ms(None)
        .segment_size(segment_bytes)
        .cache_capacity(CACHE_BYTES);
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let is_locked =
        |error: &sled::Error| error.to_string().contains("acquire lock") && Instant::now() < deadline;
    (|| config.open())
        .retry(ConstantBuilder::new().with_delay(LOCK_RETRY_INTERVAL).without_max_times())
        .when(is_locked)
        .call()
}

/// Returns the associated data for encryption, so that a value cannot be decrypted under another database key.
fn associated_data(key: &[u8]) -> Vec<u8> {
    [&b"swarm state 1 "[..], key].concat()
}

/// Splits plaintext into an object's key and value. Returns `None` if the plaintext is malformed.
fn split_object(plain: Vec<u8>) -> Option<StoredObject> {
    let mut rest = Bytes::from(plain);
    let length = usize::from(rest.try_get_u16().ok()?);
    (length <= rest.len()).then(|| {
        let key = ObjectKey(rest.split_to(length));
        StoredObject { key, value: rest }
    })
}

/// Combines two CRCs, over key and value in both orders. The result is never 0, so every chunk changes the sum.
fn chunk_digest(key: &[u8], value: &[u8]) -> u64 {
    let sum = |first: &[u8], second: &[u8]| {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(first);
        hasher.update(second);
        u64::from(hasher.finalize())
    };
    (sum(key, value) << 32 | sum(value, key)).max(1)
}

fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    [&crc32fast::hash(bytes).to_be_bytes()[..], bytes].concat()
}

fn verify_checksum(summed: &[u8]) -> Option<&[u8]> {
    let (sum, bytes) = summed.split_first_chunk::<4>()?;
    (crc32fast::hash(bytes) == u32::from_be_bytes(*sum)).then_some(bytes)
}
