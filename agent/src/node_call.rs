//! An incoming connection from another node, and the header that identifies its volume move or image transfer.

use std::io;

use swarm_model::MoveKey;
use swarm_pki::{Connection, WatchedStream};
use tokio::io::AsyncReadExt;
use tokio_rustls::server::TlsStream;

/// The reserved value of the header's volume move ID that marks a connection as an image transfer instead.
pub const IMAGE_TRANSFER_ID: u64 = u64::MAX;

pub type IncomingConnection = Connection<TlsStream<WatchedStream>>;

pub async fn read_move_key(call: &mut IncomingConnection) -> io::Result<MoveKey> {
    let id = call.read_u64().await?;
    let mut name = vec![0; call.read_u8().await?.into()];
    call.read_exact(&mut name).await?;
    Ok(MoveKey { id, volume: String::from_utf8(name).map_err(io::Error::other)? })
}
