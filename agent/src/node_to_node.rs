//! Volumes on their way from node to node, without a manager between.
//!
//! Each node listens where only other nodes reach it. A connection begins with the number of a move in 8 bytes, highest first,
//! and the volume's name behind its length in one byte; what follows is the protocol of `swarm-volume`. It is taken only if
//! somebody here waits for this move from this node: what is to be moved, and who owns it, is not decided here.
//!
//! Calls for images come in here, too, with a number that no move has; `images` answers them.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_model::{MoveKey, NodeId};
use swarm_pki::{Caller, HANDSHAKE_TIMEOUT, PeerStream, Peers};
use swarm_volume::{Destination, receive};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

use crate::error_text::chain;
use crate::images::Images;
use crate::node_call::{Arrived, IMAGE_CALL, read_key};
use crate::volumes::KEEP_FREE_BYTES;

mod stream;

pub use stream::BlockingStream;
pub(crate) use stream::in_own_thread;

/// Of the address on which a node serves others: it is used for nothing else.
pub const NODE_PORT: u16 = 2378;
/// Between the announcement of a move and the sender's call. Both are told at about the same time.
const CALL_LIMIT: Duration = Duration::from_secs(60);

/// The moves of this node. Clones are the same.
#[derive(Clone)]
pub struct Moves(Arc<Shared>);

struct Shared {
    peers: Peers,
    images: OnceLock<Images>,
    expected: Mutex<BTreeMap<MoveKey, Expected>>,
    listening: Mutex<Option<AbortOnDropHandle<()>>>,
}

struct Expected {
    from: NodeId,
    call: oneshot::Sender<Arrived>,
}

/// A volume that is to come.
#[derive(Debug, Clone)]
pub struct ExpectedVolume {
    pub key: MoveKey,
    pub from: NodeId,
    /// The node's directory of volumes.
    pub directory: PathBuf,
}

impl Moves {
    pub fn new(peers: Peers) -> Self {
        let (images, expected, listening) = (OnceLock::new(), Mutex::default(), Mutex::default());
        Self(Arc::new(Shared { peers, images, expected, listening }))
    }

    /// Gives other nodes images, too. Told once.
    pub(crate) fn with_images(self, images: Images) -> Self {
        let _ = self.0.images.set(images);
        self
    }

    /// Serves other nodes from now on, in place of an earlier listener. To be called inside the async runtime.
    ///
    /// # Errors
    /// The listener is none that can be used.
    pub fn listen(&self, listener: std::net::TcpListener) -> io::Result<()> {
        stream::notice_dead_hosts(&listener)?;
        listener.set_nonblocking(true)?;
        let mut calls = self.0.peers.accept(TcpListener::from_std(listener)?);
        let shared = Arc::downgrade(&self.0);
        let serve = async move {
            while let Some(Ok(call)) = calls.next().await {
                let Some(shared) = shared.upgrade() else { return };
                tokio::spawn(async move { shared.take(call).await });
            }
        };
        *self.0.listening.lock() = Some(AbortOnDropHandle::new(tokio::spawn(serve)));
        Ok(())
    }

    /// Waits for a volume until it is here, whole and on the disk. Once it returns nothing more comes of it. Whoever calls waits for
    /// what is `first`.
    ///
    /// # Errors
    /// In words for people; nothing is left of the volume.
    pub async fn receive(
        &self,
        volume: ExpectedVolume,
        first: impl Future<Output = ()>,
        given_up: CancellationToken,
    ) -> Result<(), String> {
        let ExpectedVolume { key, from, directory } = volume;
        let stream = self.answer(&key, from, first, given_up).await?;
        let received = in_own_thread(move || {
            let (name, id) = (&*key.volume, &*key.id.to_string());
            receive(stream, Destination { directory: &directory, name, id, keep_free_bytes: KEEP_FREE_BYTES })
        });
        received.await.map_err(|error| error.to_string())?.map_err(|error| chain(&error))
    }

    /// Waits for the call of a node about a volume, and for what is `first`. What comes back is to be used in a thread that may block.
    ///
    /// # Errors
    /// In words for people: it did not call.
    pub async fn answer(
        &self,
        key: &MoveKey,
        from: NodeId,
        first: impl Future<Output = ()>,
        given_up: CancellationToken,
    ) -> Result<BlockingStream<Arrived>, String> {
        let (call, called) = oneshot::channel();
        self.0.expected.lock().insert(key.clone(), Expected { from, call });
        let call = tokio::select! {
            (call, ()) = async { tokio::join!(tokio::time::timeout(CALL_LIMIT, called), first) } => {
                call.ok().and_then(Result::ok)
            }
            () = given_up.cancelled() => None,
        };
        self.0.expected.lock().remove(key);
        let call = call.ok_or_else(|| {
            format!("timed out after {} s waiting for node {from} to connect", CALL_LIMIT.as_secs())
        })?;
        Ok(BlockingStream::new(call, given_up))
    }

    /// Calls a node that waits for a move. What comes back is for `swarm_volume::Sender`, in a thread that may block, until
    /// `given_up`.
    ///
    /// # Errors
    /// The node is not reached, or is another one.
    pub async fn call(
        &self,
        key: &MoveKey,
        node: NodeId,
        address: SocketAddr,
        given_up: CancellationToken,
    ) -> io::Result<BlockingStream<PeerStream>> {
        let mut stream = self.0.peers.connect(node, address).await?;
        stream::notice_dead_hosts(stream.get_ref().0.get_ref())?;
        stream.write_u64(key.id).await?;
        let length = u8::try_from(key.volume.len()).map_err(io::Error::other)?;
        stream.write_u8(length).await?;
        stream.write_all(key.volume.as_bytes()).await?;
        Ok(BlockingStream::new(stream, given_up))
    }
}

impl Shared {
    /// Gives a call to whoever waits for it. Anybody else's ends here.
    async fn take(&self, mut call: Arrived) {
        let Caller::Node(caller) = call.connect_info() else { return };
        let read = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_key(&mut call));
        let Ok(Ok(key)) = read.await else { return };
        if let Some(images) = self.images.get().filter(|_| key.id == IMAGE_CALL) {
            return images.answer(call);
        }
        let mut expected = self.expected.lock();
        if expected.get(&key).is_none_or(|expected| expected.from != caller.node) {
            return tracing::info!(node.id = %caller.node, volume = key.volume, "rejected an incoming volume transfer: the managers have not told this node to \
                 expect it");
        }
        if let Some(expected) = expected.remove(&key) {
            // Who waited may have given up just now.
            let _ = expected.call.send(call);
        }
    }
}
