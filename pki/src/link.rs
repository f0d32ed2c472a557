//! A link is a byte stream between `swarmctl` and a daemon that outlives its TCP or SSH connections. HTTP/2 runs on top,
//! so every call continues after an outage without a gap. See ADR 53.
//!
//! Each connection starts with the client's `Hello`. Both ends then exchange the frames of `pump`.

mod client;
mod pump;
mod server;
#[cfg(test)]
mod tests;

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub use client::{RedialError, client_tag, is_stalled, on_link_thread, open, was_lost};
pub use server::{accept_links, has_vanished};

pub(crate) const ALPN: &[u8] = b"swarm-link/1";
/// The request header with [`client_tag`].
pub const CLIENT_HEADER: &str = "swarm-client";
/// Its first byte differs from that of the HTTP/2 preface.
const MAGIC: [u8; 8] = *b"swlink1\n";

pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}
pub type Transport = Box<dyn ByteStream>;

#[derive(Clone, Copy, Default)]
struct Hello {
    link: u128,
    client: u128,
    /// How long both ends wait for a sign of the other.
    resume_timeout: Duration,
    is_resumed: bool,
}

impl Hello {
    async fn write(&self, transport: &mut Transport) -> io::Result<()> {
        let (seconds, resumed) = (self.resume_timeout.as_secs().to_be_bytes(), [u8::from(self.is_resumed)]);
        transport
            .write_all(
                &[&MAGIC[..], &self.link.to_be_bytes(), &self.client.to_be_bytes(), &seconds, &resumed]
                    .concat(),
            )
            .await?;
        transport.flush().await
    }

    async fn read(transport: &mut Transport) -> io::Result<Self> {
        if transport.read_u64().await?.to_be_bytes() != MAGIC {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let (link, client) = (transport.read_u128().await?, transport.read_u128().await?);
        let resume_timeout = Duration::from_secs(transport.read_u64().await?);
        Ok(Self { link, client, resume_timeout, is_resumed: transport.read_u8().await? != 0 })
    }
}
