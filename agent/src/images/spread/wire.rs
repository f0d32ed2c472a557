//! What two nodes say to each other about an image.
//!
//! A call begins as that of a volume does (`moves`), with a number that no move has and no name; then come the image's digest and
//! the ticket, 32 bytes each. The one who is called welcomes that with one byte, or ends the call. It is then asked as often
//! as the caller likes:
//!
//! - [`DOCUMENTS`]: it sends their number in one byte, 0 if they are not here yet; each has its length in 4 bytes in front.
//! - [`PIECE`], the length in 2 bytes and the set of pieces that are wanted: it offers one by its number in 4 bytes, or
//!   [`NOTHING`]. The caller says [`YES`], and has its content, or no: somebody else may be sending this piece.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use swarm_image::{Digest, MAX_DOCUMENT_BYTES};
use swarm_model::NodeId;
use swarm_pki::{PeerStream, Peers};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::pieces::Pieces;
use crate::node_call::IMAGE_CALL;

pub const DOCUMENTS: u8 = 1;
pub const PIECE: u8 = 2;
pub const NOTHING: u32 = u32::MAX;
pub const YES: u8 = 1;
pub const NO: u8 = 0;
/// An index that leads to another one, a manifest, a configuration.
pub const MAX_DOCUMENTS: usize = 6;
pub const TICKET_BYTES: usize = 32;
/// Without a byte from the other side, or without it taking one.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(4);
/// Read or written at once: on the slowest link this goes through in time.
const PART_BYTES: usize = 64 << 10;

/// # Errors
/// The connection ended, or nothing came in time.
pub async fn read(stream: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    for part in bytes.chunks_mut(PART_BYTES) {
        within(stream.read_exact(part)).await?;
    }
    Ok(bytes)
}

/// # Errors
/// The connection ended, or nothing was taken in time.
pub async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    for part in bytes.chunks(PART_BYTES) {
        within(stream.write_all(part)).await?;
    }
    within(stream.flush()).await
}

pub async fn within<T>(doing: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let silent = |_| {
        io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for another node during an image transfer")
    };
    tokio::time::timeout(SILENCE_LIMIT, doing).await.map_err(silent)?
}

/// A node that has pieces of an image.
pub struct Holder(PeerStream);

impl Holder {
    /// # Errors
    /// The node is not reached, or does not let this one in.
    pub async fn call(
        peers: &Peers,
        (node, address): (NodeId, SocketAddr),
        image: Digest,
        ticket: &[u8],
    ) -> io::Result<Self> {
        let mut stream = peers.connect(node, address).await?;
        let (call, no_name) = (IMAGE_CALL.to_be_bytes(), [0]);
        write(&mut stream, &[&call[..], &no_name, &image.to_bytes(), ticket].concat()).await?;
        within(stream.read_u8()).await?;
        Ok(Self(stream))
    }

    /// The documents that say what the image consists of, its target first. Empty: they are not there yet.
    pub async fn documents(&mut self) -> io::Result<Vec<Vec<u8>>> {
        write(&mut self.0, &[DOCUMENTS]).await?;
        let count = usize::from(within(self.0.read_u8()).await?);
        if count > MAX_DOCUMENTS {
            return Err(io::Error::other("another node sent too many image manifests or configs"));
        }
        let mut documents = Vec::new();
        for _ in 0..count {
            let length = within(self.0.read_u32()).await?;
            if u64::from(length) > MAX_DOCUMENT_BYTES {
                return Err(io::Error::other(
                    "another node sent an image manifest or config that is too large",
                ));
            }
            documents.push(read(&mut self.0, length as usize).await?);
        }
        Ok(documents)
    }

    /// The piece that it would give.
    pub async fn offer(&mut self, wanted: &Pieces) -> io::Result<Option<u32>> {
        let length = u16::try_from(wanted.0.len()).expect("no image has so many pieces").to_be_bytes();
        write(&mut self.0, &[&[PIECE][..], &length, &wanted.0].concat()).await?;
        Ok(Some(within(self.0.read_u32()).await?).filter(|piece| *piece != NOTHING))
    }

    /// Takes the piece that was offered.
    pub async fn take(&mut self, length: usize) -> io::Result<Vec<u8>> {
        write(&mut self.0, &[YES]).await?;
        read(&mut self.0, length).await
    }

    pub async fn decline(&mut self) -> io::Result<()> {
        write(&mut self.0, &[NO]).await
    }
}
