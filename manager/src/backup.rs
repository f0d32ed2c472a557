//! Writes and reads backups: the whole state at one log index, in a file that `swarm_proto::backup` frames and
//! checksums.
//!
//! With autolock, the chunks are encrypted with the unlock key, each bound to the header, its index and whether it is
//! the last. Otherwise the file holds the cluster's CA key in plain text, and the operator is warned about that.

mod blobs;

use std::io;
use std::path::Path;
use std::time::SystemTime;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use swarm_manager_core::api::StateCapture;
use swarm_manager_core::interface::{ObjectKey, StoredObject};
use swarm_manager_core::recovery::{SalvageError, SalvagedState};
use swarm_model::NodeRole;
use swarm_proto::backup::{BackupDecoder, BackupEncoder, BackupError, CHUNK_BYTES};
use swarm_proto::v1;

use crate::images::ImageSnapshot;
use crate::keys::UnlockKey;
use blobs::BlobReceiver;

/// The limit on a backup's cluster state, which is read into memory: four times a million tasks at 1 KiB each.
const MAX_STATE_BYTES: usize = 4 << 30;

/// The reason why a backup file cannot be restored. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ReadBackupError {
    #[error("invalid backup file")]
    File(#[from] BackupError),
    #[error("the backup exceeds the limit of {} GiB", MAX_STATE_BYTES >> 30)]
    TooLarge,
    #[error(
        "the backup is encrypted with unlock key {required}, {}; the original key is required even if \
         it has since been rotated",
        provided.as_ref().map_or_else(|| "but no key was given".to_owned(), |provided| format!("but key {provided} was given"))
    )]
    WrongKey { required: String, provided: Option<String> },
    #[error("the backup is corrupt: its contents cannot be decoded or verified")]
    Corrupt,
    #[error("cannot restore the cluster state from the backup")]
    State(#[from] SalvageError),
    #[error("cannot restore the images from the backup")]
    Images(#[from] swarm_image::StoreError),
}

/// Writes a backup by passing its bytes to `sink` in order. If `sink` returns false, or an image is unreadable or
/// corrupt, the function fails and the backup lacks its trailer.
pub fn write(
    capture: &StateCapture,
    images: Option<&ImageSnapshot>,
    unlock_key: Option<&UnlockKey>,
    sink: &mut dyn FnMut(Vec<u8>) -> bool,
) -> io::Result<()> {
    let taken_at = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let header = v1::BackupHeader {
        state: Some(summarize_state(capture)),
        taken_at: u64::try_from(taken_at.as_micros()).unwrap_or(u64::MAX),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        unlock_key_id: unlock_key.map(UnlockKey::id).unwrap_or_default(),
        images: images.map(|images| images.summary.clone()),
    };
    let mut sink = |bytes| if sink(bytes) { Ok(()) } else { Err(io::Error::from(io::ErrorKind::BrokenPipe)) };
    let (writer, header_bytes) = BackupEncoder::start(&header);
    let mut chunks = ChunkEncoder { writer, unlock_key, header: header.encode_to_vec(), chunk_index: 0 };
    sink(header_bytes)?;
    let mut buffer = BytesMut::new();
    let mut record = |key: &[u8], value: &[u8]| -> io::Result<()> {
        for part in [key, value] {
            let length = u32::try_from(part.len()).expect("objects are bounded at admission");
            buffer.extend_from_slice(&length.to_be_bytes());
            buffer.extend_from_slice(part);
        }
        // Use `>` so that a full buffer is kept back and the final chunk, written below, is never empty.
        while buffer.len() > CHUNK_BYTES {
            sink(chunks.encode_chunk(&buffer.split_to(CHUNK_BYTES), false))?;
        }
        Ok(())
    };
    capture.objects().try_for_each(|object| record(&object.key.0, &object.value))?;
    images.map_or(Ok(()), |images| blobs::write(images, &mut record))?;
    sink(chunks.encode_chunk(&buffer, true))?;
    sink(chunks.writer.finish())
}

struct ChunkEncoder<'a> {
    writer: BackupEncoder,
    unlock_key: Option<&'a UnlockKey>,
    header: Vec<u8>,
    chunk_index: u64,
}

impl ChunkEncoder<'_> {
    fn encode_chunk(&mut self, plain: &[u8], last: bool) -> Vec<u8> {
        let chunk = match self.unlock_key {
            Some(unlock) => unlock.seal(&associated_data(&self.header, self.chunk_index, last), plain),
            None => plain.to_vec(),
        };
        self.chunk_index += 1;
        self.writer.encode_chunk(&chunk)
    }
}

/// Returns the associated data that an encrypted chunk is bound to.
fn associated_data(header: &[u8], number: u64, last: bool) -> Vec<u8> {
    [&b"swarm backup 1 "[..], &number.to_be_bytes(), &[u8::from(last)], header].concat()
}

/// Summarizes a state for an operator who must decide whether to use it.
pub fn summarize_state(capture: &StateCapture) -> v1::StateSummary {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let managers = capture.nodes().filter(|node| node.spec.role == NodeRole::Manager);
    v1::StateSummary {
        cluster_id: capture.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default(),
        index: capture.index(),
        term: capture.term(),
        at: capture.timestamp().as_micros(),
        nodes: count(capture.nodes().len()),
        services: count(capture.service_count()),
        tasks: count(capture.task_count()),
        images: count(capture.images().count()),
        managers: managers.map(|node| manager_summary(node)).collect(),
    }
}

pub fn manager_summary(node: &swarm_model::Node) -> v1::ManagerSummary {
    v1::ManagerSummary {
        node_id: node.id.to_string(),
        hostname: node.engine.hostname.clone(),
        address: node.manager_address.clone().unwrap_or_default(),
    }
}

/// Reads a backup file that arrives in slices of any size.
#[derive(Debug)]
pub struct BackupReader {
    unlock_key: Option<UnlockKey>,
    file: BackupDecoder,
    state_bytes: usize,
    chunk_index: u64,
    /// The latest chunk, which is held back until it is known whether it is the last.
    pending_chunk: Option<Vec<u8>>,
    plaintext: BytesMut,
    objects: Vec<StoredObject>,
    /// The destination of image content, or `None` to skip that content.
    images: Option<BlobReceiver>,
}

/// A backup that was read completely and verified.
#[derive(Debug)]
pub struct Backup {
    pub state: v1::StateSummary,
    /// Whether the restore replaces all nodes: see [`swarm_model::Rebuild`].
    pub is_rebuild: bool,
    pub(crate) taken_at: swarm_model::Timestamp,
    pub(crate) salvaged_state: SalvagedState,
}

impl Backup {
    pub fn await_nodes(&mut self) {
        self.salvaged_state.await_nodes();
    }

    /// Returns the saved gateway pool, and a network of the host that conflicts with it.
    pub fn pool_conflict(&self, host_networks: &[ipnet::Ipv4Net]) -> Option<[ipnet::Ipv4Net; 2]> {
        let state = self.salvaged_state.capture();
        let (pool, last_index) = (state.cluster()?.gateway_pool, state.nodes().map(|it| it.index).max()?);
        Some([pool, swarm_model::Cluster::pool_conflict(pool, last_index, host_networks)?])
    }
}

impl BackupReader {
    pub fn new(unlock_key: Option<UnlockKey>) -> Self {
        Self {
            unlock_key,
            file: BackupDecoder::default(),
            state_bytes: 0,
            chunk_index: 0,
            pending_chunk: None,
            plaintext: BytesMut::new(),
            objects: Vec::new(),
            images: None,
        }
    }

    /// Stores the backup's images under this manager directory. They are deleted unless [`Self::finish`] succeeds.
    #[must_use]
    pub fn with_images(self, manager_directory: &Path) -> Self {
        Self { images: Some(BlobReceiver::new(manager_directory.join("images"))), ..self }
    }

    /// Consumes the next bytes of the file. Fails if the backup is corrupt, too large or encrypted with another key.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), ReadBackupError> {
        for chunk in self.file.push(bytes)? {
            if let Some(before) = self.pending_chunk.replace(chunk) {
                self.decode_chunk(before, false)?;
            }
        }
        Ok(())
    }

    /// Finishes reading after the last byte. Fails if the file is incomplete or its content does not match its header.
    pub fn finish(mut self) -> Result<Backup, ReadBackupError> {
        if let Some(last) = self.pending_chunk.take() {
            // Verify the checksum first, so that a truncated file is not reported as a wrong key.
            self.file.clone().finish()?;
            self.decode_chunk(last, true)?;
        }
        let header = self.file.finish()?;
        let state = header.state.ok_or(ReadBackupError::Corrupt)?;
        if !self.plaintext.is_empty() {
            return Err(ReadBackupError::Corrupt);
        }
        let salvaged_state = SalvagedState::from_backup(state.index, state.term, &self.objects)?;
        if summarize_state(&salvaged_state.capture()) != state {
            return Err(ReadBackupError::Corrupt);
        }
        self.images.map_or(Ok(()), BlobReceiver::finish)?;
        Ok(Backup {
            is_rebuild: false,
            taken_at: swarm_model::Timestamp::from_micros(header.taken_at),
            state,
            salvaged_state,
        })
    }

    fn decode_chunk(&mut self, chunk: Vec<u8>, last: bool) -> Result<(), ReadBackupError> {
        let header = self.file.header().ok_or(ReadBackupError::Corrupt)?;
        let plain = match (header.unlock_key_id.as_str(), &self.unlock_key) {
            ("", _) => chunk,
            (required, provided) => {
                let wrong = || ReadBackupError::WrongKey {
                    required: required.to_owned(),
                    provided: provided.as_ref().map(UnlockKey::id),
                };
                let context = associated_data(&header.encode_to_vec(), self.chunk_index, last);
                provided.as_ref().and_then(|key| key.open(&context, &chunk)).ok_or_else(wrong)?
            }
        };
        self.chunk_index += 1;
        self.plaintext.extend_from_slice(&plain);
        while let Some(object) = split_object(&mut self.plaintext) {
            match (blobs::digest_of(&object.key.0), &mut self.images) {
                (Some(digest), Some(images)) => images.push(digest, &object.value)?,
                (Some(_), None) => {}
                (None, _) => {
                    self.state_bytes += 8 + object.key.0.len() + object.value.len();
                    self.objects.push(object);
                }
            }
        }
        let total_bytes = self.state_bytes + self.plaintext.len();
        if total_bytes > MAX_STATE_BYTES { Err(ReadBackupError::TooLarge) } else { Ok(()) }
    }
}

/// Splits off the first object, if the buffer contains all of it.
fn split_object(plain: &mut BytesMut) -> Option<StoredObject> {
    let length = |at: usize| {
        let bytes = plain.get(at..at.checked_add(4)?)?;
        bytes.try_into().ok().map(|bytes| u32::from_be_bytes(bytes) as usize)
    };
    let key = length(0)?;
    let value = length(4 + key)?;
    if plain.len() < 8 + key + value {
        return None;
    }
    plain.advance(4);
    let key = Bytes::copy_from_slice(&plain.split_to(key));
    plain.advance(4);
    let value = Bytes::copy_from_slice(&plain.split_to(value));
    Some(StoredObject { key: ObjectKey(key), value })
}
