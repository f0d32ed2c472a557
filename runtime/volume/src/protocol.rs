//! What the two sides say to each other, over any stream that keeps bytes in order. The stream proves who they are.
//!
//! A message is its length in four bytes, lowest first, and a value in MessagePack: what is declared here, fields in order.
//! Only [`Say::Data`] is followed by more, its bytes. The sender speaks, and waits for an [`Answer`] after `Begin`, `Reuse`,
//! `Check`, `EndRound`, `EndInterval` and `Commit`. A receiver that fails says so there, and ignores what came before.
//!
//! Version 2. A change that an older receiver would misunderstand raises [`VERSION`].

use std::io::{self, BufReader, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::attributes::Attributes;
use crate::hashes::{DATA_LIMIT_BYTES, Hashing};
use crate::tree::Kind;

pub const VERSION: u32 = 2;
/// Largest value: a file with all the extended attributes that fit into it.
const MESSAGE_LIMIT_BYTES: usize = 1 << 20;
/// Of parts, in one answer.
pub const HASHES_LIMIT: usize = 32 << 10;
/// Collected before it is written to the stream.
const BUFFER_BYTES: usize = 256 << 10;
/// The same while programs stand still, which the other side's disk must not prolong.
const HELD_BYTES: usize = 256 << 20;

/// From the side that has the volume. Paths are relative to it; the empty one is its own directory.
#[derive(Debug, Serialize, Deserialize)]
pub enum Say {
    /// What is going to be copied takes this much room.
    Begin { version: u32, bytes: u64 },
    /// Removes an empty directory, or a name of a file.
    Remove {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    /// Takes a file's name away and keeps the file under a number.
    Keep {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        number: u64,
    },
    /// Gives it a name again.
    Return {
        number: u64,
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    /// Gives a file another name.
    Link {
        #[serde(with = "serde_bytes")]
        existing: Vec<u8>,
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    /// Makes something empty; for a symbolic link with what it says.
    Make {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        kind: Kind,
        #[serde(with = "serde_bytes")]
        target: Vec<u8>,
    },
    /// A file that was just made gets what an earlier try of this copy had of it, if that was interrupted. Answered with hashes of
    /// its parts from this one on: asked again until there are none.
    Reuse {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        part: u64,
        hashing: Hashing,
    },
    /// `Data` and `Hole` mean this file from now on, which gets this size.
    Open {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        size: u64,
    },
    /// As many bytes follow, at most [`DATA_LIMIT_BYTES`].
    Data { offset: u64, length: u32 },
    /// These bytes are zeroes and take no room.
    Hole { offset: u64, length: u64 },
    /// After all that changes a file or what is in a directory.
    Attributes {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        attributes: Attributes,
    },
    /// Asks whether all is well so far.
    Check,
    /// Answered once everything is on the disk.
    EndRound,
    /// The volume gets its name. Only after a round.
    Commit,
    /// In place of `EndRound`, to a copy that follows its volume: that was so at this moment. Answered once it cannot be lost.
    EndInterval { moment: Moment },
}

/// What a volume held once: of two, the greater one is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Moment {
    /// Rises with each owner of the volume.
    pub epoch: u64,
    /// Microseconds since 1970, by the owner's clock. Rises within an epoch, also if that clock is set back.
    pub at_micros: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    Done,
    /// To `Reuse`: how long the file is, and hashes of 16 bytes, lowest first; at most [`HASHES_LIMIT`].
    Has {
        size: u64,
        hashes: ByteBuf,
    },
    /// In words for people. Nothing is kept.
    Failed(String),
}

/// One side of the stream.
#[derive(Debug)]
pub struct Wire<S> {
    input: BufReader<S>,
    output: Vec<u8>,
    held: bool,
}

impl<S: Read + Write> Wire<S> {
    pub fn new(stream: S) -> Self {
        let output = Vec::with_capacity(BUFFER_BYTES + DATA_LIMIT_BYTES);
        Self { input: BufReader::with_capacity(BUFFER_BYTES, stream), output, held: false }
    }

    /// From now on what is sent is kept in memory, as long as there is not very much, until [`Wire::flush`].
    pub fn hold(&mut self) {
        self.held = true;
    }

    pub fn is_held(&self) -> bool {
        self.held
    }

    /// Sends a message, and bytes that belong to it, once there are enough of them or [`Wire::flush`] is called.
    pub fn send(&mut self, message: &impl Serialize, data: &[u8]) -> io::Result<()> {
        let start = self.output.len();
        self.output.extend([0; 4]);
        rmp_serde::encode::write(&mut self.output, message).map_err(io::Error::other)?;
        let length = self.output.len() - start - 4;
        if length > MESSAGE_LIMIT_BYTES {
            self.output.truncate(start);
            return Err(io::Error::other("a file's extended attributes are too large to transfer"));
        }
        self.output[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
        self.output.extend(data);
        let limit = if self.held { HELD_BYTES } else { BUFFER_BYTES };
        if self.output.len() >= limit { self.write() } else { Ok(()) }
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.held = false;
        self.write()
    }

    fn write(&mut self) -> io::Result<()> {
        self.input.get_mut().write_all(&self.output)?;
        self.output.clear();
        self.output.shrink_to(BUFFER_BYTES + DATA_LIMIT_BYTES);
        self.input.get_mut().flush()
    }

    pub fn receive<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        let mut length = [0; 4];
        self.input.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MESSAGE_LIMIT_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "volume transfer failed: the other node sent a message that exceeds the size limit",
            ));
        }
        let mut message = vec![0; length];
        self.input.read_exact(&mut message)?;
        rmp_serde::from_slice(&message).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// What follows a message.
    pub fn receive_data(&mut self, data: &mut [u8]) -> io::Result<()> {
        self.input.read_exact(data)
    }
}
