//! Transfers volumes directly between nodes, without a manager in between.
//!
//! Each node listens on an address that only other nodes can reach. A connection starts with the move ID (8 bytes,
//! big-endian) and the volume's name (with a 1-byte length prefix), followed by the `swarm-volume` protocol. A
//! connection is accepted only if this node expects that move from that peer. This module does not decide what moves or
//! who owns a volume.
//!
//! Image transfers use the same listener with a reserved move ID, and are passed to `images`.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_errors::chain;
use swarm_model::{MoveKey, NodeId};
use swarm_pki::{Caller, HANDSHAKE_TIMEOUT, PeerStream, PeerTls};
use swarm_volume::{Destination, receive};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

use crate::images::Images;
use crate::node_call::{IMAGE_TRANSFER_ID, IncomingConnection, read_move_key};
use crate::volumes::RESERVED_FREE_BYTES;

mod stream;

pub use stream::BlockingStream;
pub(crate) use stream::run_in_thread;

/// The TCP port for volume and image transfers between nodes, on an internal address used for nothing else.
pub const NODE_PORT: u16 = 2378;
/// How long the receiver of a move waits for the sender to connect. Both are notified at about the same time.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);

/// This node's incoming and outgoing volume transfers. Clones share the same state.
#[derive(Clone)]
pub struct VolumeTransfers(Arc<TransferState>);

struct TransferState {
    tls: PeerTls,
    images: OnceLock<Images>,
    expected_connections: Mutex<BTreeMap<MoveKey, ExpectedConnection>>,
    listener_task: Mutex<Option<AbortOnDropHandle<()>>>,
}

struct ExpectedConnection {
    from: NodeId,
    sender: oneshot::Sender<IncomingConnection>,
}

/// A volume that another node is about to send.
#[derive(Debug, Clone)]
pub struct ExpectedVolume {
    pub key: MoveKey,
    pub from: NodeId,
    pub directory: PathBuf,
}

impl VolumeTransfers {
    pub fn new(tls: PeerTls) -> Self {
        let (images, expected_connections, listener_task) =
            (OnceLock::new(), Mutex::default(), Mutex::default());
        Self(Arc::new(TransferState { tls, images, expected_connections, listener_task }))
    }

    /// Also serves images to other nodes. Only the first call has an effect.
    pub(crate) fn with_images(self, images: Images) -> Self {
        let _ = self.0.images.set(images);
        self
    }

    /// Starts serving other nodes, replacing any earlier listener. Must be called inside the async runtime.
    pub fn listen(&self, listener: std::net::TcpListener) -> io::Result<()> {
        stream::enable_keepalive(&listener)?;
        listener.set_nonblocking(true)?;
        let mut connections = self.0.tls.accept(TcpListener::from_std(listener)?);
        let shared = Arc::downgrade(&self.0);
        let serve = async move {
            while let Some(Ok(connection)) = connections.next().await {
                let Some(shared) = shared.upgrade() else { return };
                tokio::spawn(async move { shared.dispatch(connection).await });
            }
        };
        *self.0.listener_task.lock() = Some(AbortOnDropHandle::new(tokio::spawn(serve)));
        Ok(())
    }

    /// Receives a volume, and returns once it is completely on disk. Nothing is written after the return. The transfer
    /// starts only after `ready` completes. On failure no data is left, and the error is a message for operators.
    pub async fn receive(
        &self,
        volume: ExpectedVolume,
        ready: impl Future<Output = ()>,
        cancel: CancellationToken,
    ) -> Result<(), String> {
        let ExpectedVolume { key, from, directory } = volume;
        let stream = self.accept(&key, from, ready, cancel).await?;
        let received = run_in_thread(move || {
            let (name, id) = (&*key.volume, &*key.id.to_string());
            receive(
                stream,
                Destination {
                    directory: &directory,
                    name,
                    id,
                    keep_free_bytes: RESERVED_FREE_BYTES,
                    free_up_space: Some(swarm_image::eviction::free_up_space),
                },
            )
        });
        received.await.map_err(|error| error.to_string())?.map_err(|error| chain(&error))
    }

    /// Waits for the sender's connection and `ready`. Use the stream in a blocking thread. The error is for operators.
    pub async fn accept(
        &self,
        key: &MoveKey,
        from: NodeId,
        ready: impl Future<Output = ()>,
        cancel: CancellationToken,
    ) -> Result<BlockingStream<IncomingConnection>, String> {
        let (sender, accepted) = oneshot::channel();
        self.0.expected_connections.lock().insert(key.clone(), ExpectedConnection { from, sender });
        let sender = tokio::select! {
            (sender, ()) = async { tokio::join!(tokio::time::timeout(ACCEPT_TIMEOUT, accepted), ready) } => {
                sender.ok().and_then(Result::ok)
            }
            () = cancel.cancelled() => None,
        };
        self.0.expected_connections.lock().remove(key);
        let sender = sender.ok_or_else(|| {
            format!("timed out after {} s waiting for node {from} to connect", ACCEPT_TIMEOUT.as_secs())
        })?;
        Ok(BlockingStream::new(sender, cancel))
    }

    /// Connects to a node that expects a move, and verifies the node's identity. The stream is meant for
    /// `swarm_volume::Sender` in a thread that may block, and fails once `cancel` is cancelled.
    pub async fn connect(
        &self,
        key: &MoveKey,
        node: NodeId,
        address: SocketAddr,
        cancel: CancellationToken,
    ) -> io::Result<BlockingStream<PeerStream>> {
        let mut stream = self.0.tls.connect(node, address).await?;
        stream::enable_keepalive(stream.get_ref().0.get_ref())?;
        stream.write_u64(key.id).await?;
        let length = u8::try_from(key.volume.len()).map_err(io::Error::other)?;
        stream.write_u8(length).await?;
        stream.write_all(key.volume.as_bytes()).await?;
        Ok(BlockingStream::new(stream, cancel))
    }
}

impl TransferState {
    /// Passes a connection to the transfer that expects it. Any other connection is closed.
    async fn dispatch(&self, mut connection: IncomingConnection) {
        let Caller::Node(caller) = connection.connect_info() else { return };
        let read = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_move_key(&mut connection));
        let Ok(Ok(key)) = read.await else { return };
        if let Some(images) = self.images.get().filter(|_| key.id == IMAGE_TRANSFER_ID) {
            return images.serve_peer(connection);
        }
        let mut expected = self.expected_connections.lock();
        if expected.get(&key).is_none_or(|expected| expected.from != caller.node) {
            return tracing::info!(node.id = %caller.node, volume = key.volume, "rejected an incoming volume transfer: the managers have not told this node to \
                 expect it");
        }
        if let Some(expected) = expected.remove(&key) {
            // The waiting transfer may just have been cancelled.
            let _ = expected.sender.send(connection);
        }
    }
}
