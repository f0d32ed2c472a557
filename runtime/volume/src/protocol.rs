//! The protocol between the sender and the receiver of a volume. It runs over any ordered byte stream, which must
//! authenticate both sides.
//!
//! A message is its length (four bytes, little-endian) and a MessagePack value of a type declared here, with fields in
//! order. Only [`CopyMessage::Data`] is followed by raw bytes. The sender waits for a [`CopyResponse`] after `Start`,
//! `Reuse`, `Check`, `EndRound`, `EndInterval`, `PrepareInterval`, `CommitGroup` and `Commit`.
//! After a failure, the receiver ignores messages until it
//! can report the error in such a response.
//!
//! This is version 2. A change that an older receiver would misinterpret must raise [`VERSION`].

use std::io::{self, BufReader, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::attributes::FileAttributes;
use crate::hashes::{HashParams, MAX_DATA_BYTES};
use crate::tree::FileKind;

pub const VERSION: u32 = 2;
/// The size limit for a message, enough for a file with as many extended attributes as it can hold.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The maximum number of hashes of file parts in one response.
pub const MAX_RESPONSE_HASHES: usize = 32 << 10;
/// The amount of output that is buffered before it is written to the stream.
const BUFFER_BYTES: usize = 256 << 10;
/// The buffer limit while the volume's containers are frozen, so that a slow receiver does not prolong the freeze.
const MAX_DEFERRED_BYTES: usize = 256 << 20;

/// A message from the sender. Paths are relative to the volume, and the empty path is its root directory.
#[derive(Debug, Serialize, Deserialize)]
pub enum CopyMessage {
    /// Starts a copy that needs `bytes` of disk space.
    #[serde(rename = "Begin")]
    Start { version: u32, bytes: u64 },
    /// Removes an empty directory or unlinks a file.
    Remove {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    /// Moves a file that is being renamed from its path to a temporary directory, under a number.
    #[serde(rename = "Keep")]
    Stash {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        number: u64,
    },
    /// Links the file that `Stash` set aside under `number` to its new path.
    #[serde(rename = "Return")]
    Unstash {
        number: u64,
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    Link {
        #[serde(with = "serde_bytes")]
        existing: Vec<u8>,
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    /// Creates an empty entry. `target` is used only for symbolic links.
    #[serde(rename = "Make")]
    Create {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        kind: FileKind,
        #[serde(with = "serde_bytes")]
        target: Vec<u8>,
    },
    /// Fills a newly created file with its data from an interrupted attempt, if any. The response has the hashes of the
    /// parts starting at `part`. The sender repeats the request until no hashes are returned.
    Reuse {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        part: u64,
        hashing: HashParams,
    },
    /// Sets a file's size and selects it for the following `Data` and `Hole` messages.
    Open {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        size: u64,
    },
    /// This message is followed by `length` raw bytes, at most [`MAX_DATA_BYTES`].
    Data { offset: u64, length: u32 },
    /// Punches a hole, which reads as zeroes and uses no disk space.
    Hole { offset: u64, length: u64 },
    /// Sets the attributes of a path. Sent after all changes to the file or to the directory's entries.
    Attributes {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        attributes: FileAttributes,
    },
    /// Requests a response, which reports any error so far.
    Check,
    /// Ends one pass over the volume's changes. The receiver responds once all data is synced.
    EndRound,
    /// Renames the copy to the volume's name. Only valid after a round has ended.
    Commit,
    /// Replaces `EndRound` for a standby replica: the data so far forms `snapshot`. The receiver responds once synced.
    EndInterval {
        #[serde(rename = "moment")]
        snapshot: SnapshotId,
    },
    /// Like `EndInterval`, for one volume of a group. The copy stays unchanged until `CommitGroup`.
    PrepareInterval { snapshot: SnapshotId },
    /// Advances the `count` copies that have prepared a snapshot of this time, or none of them.
    CommitGroup { at_micros: u64, count: usize },
}

/// Identifies a snapshot of a volume. A greater value is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotId {
    /// A counter that increases each time another node becomes the volume's owner.
    pub epoch: u64,
    /// Unix time in microseconds on the owner's clock. It increases within an epoch even if that clock is set back.
    pub at_micros: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum CopyResponse {
    Done,
    /// The response to `Reuse`: the file's size and at most [`MAX_HASHES`] hashes of 16 bytes each, little-endian.
    #[serde(rename = "Has")]
    PartHashes {
        size: u64,
        hashes: ByteBuf,
    },
    /// The copy failed and is discarded. The text is a message for the user.
    Failed(String),
}

/// One end of the stream, which buffers and frames messages.
#[derive(Debug)]
pub struct MessageStream<S> {
    input: BufReader<S>,
    output: Vec<u8>,
    is_deferred: bool,
}

impl<S: Read + Write> MessageStream<S> {
    pub fn new(stream: S) -> Self {
        let output = Vec::with_capacity(BUFFER_BYTES + MAX_DATA_BYTES);
        Self { input: BufReader::with_capacity(BUFFER_BYTES, stream), output, is_deferred: false }
    }

    /// Buffers further output in memory, up to `MAX_DEFERRED_BYTES`, until [`MessageStream::flush`].
    pub fn defer_writes(&mut self) {
        self.is_deferred = true;
    }

    pub fn is_deferring(&self) -> bool {
        self.is_deferred
    }

    /// Buffers a message and its raw data. They are sent when the buffer is full or on [`MessageStream::flush`].
    pub fn send(&mut self, message: &impl Serialize, data: &[u8]) -> io::Result<()> {
        let start = self.output.len();
        self.output.extend([0; 4]);
        rmp_serde::encode::write(&mut self.output, message).map_err(io::Error::other)?;
        let length = self.output.len() - start - 4;
        if length > MAX_MESSAGE_BYTES {
            self.output.truncate(start);
            return Err(io::Error::other("a file's extended attributes are too large to transfer"));
        }
        self.output[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
        self.output.extend(data);
        let limit = if self.is_deferred { MAX_DEFERRED_BYTES } else { BUFFER_BYTES };
        if self.output.len() >= limit { self.write() } else { Ok(()) }
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.is_deferred = false;
        self.write()
    }

    fn write(&mut self) -> io::Result<()> {
        self.input.get_mut().write_all(&self.output)?;
        self.output.clear();
        self.output.shrink_to(BUFFER_BYTES + MAX_DATA_BYTES);
        self.input.get_mut().flush()
    }

    pub fn receive<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        let mut length = [0; 4];
        self.input.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "volume transfer failed: the other node sent a message that exceeds the size limit",
            ));
        }
        let mut message = vec![0; length];
        self.input.read_exact(&mut message)?;
        rmp_serde::from_slice(&message).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    pub fn receive_data(&mut self, data: &mut [u8]) -> io::Result<()> {
        self.input.read_exact(data)
    }
}
