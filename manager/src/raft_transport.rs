//! Sends Raft messages to the other managers, with one connection and one bounded queue per peer. Forwarded calls use a
//! second connection to the leader.
//!
//! Raft recovers from lost messages, so nothing is retried: without queue space or a connection, a message is dropped
//! and the peer is reported to the core as lost. Every peer must prove that it is the expected node.
//!
//! A manager sends its address at the start of each stream. While that stream is open, the address overrides the
//! replicated one, which can only be corrected once the managers reach each other.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use swarm_errors::chain;
use swarm_manager_core::interface::{RaftMember, StateCapture};
use swarm_model::NodeId;
use swarm_pki::{DialError, Dialler};
use swarm_proto::v1;
use swarm_proto::v1::raft_client::RaftClient;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tracing::debug;

use crate::engine::{Engine, OutgoingRaftMessage, RaftSender};

/// The maximum number of queued messages per peer: what the fastest leader sends in one heartbeat interval.
const MAX_QUEUED_MESSAGES: usize = 4_096;
const MAX_BUFFERED_MESSAGES: usize = 64;
/// A larger message is sent in chunks on a separate call. An append has up to 1 MiB, or a single larger entry.
const LARGE_MESSAGE_BYTES: usize = 2 << 20;
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of buffered chunks, so that the connection does not hold a second copy of a snapshot.
const MAX_QUEUED_CHUNKS: usize = 2;
/// The maximum number of queued "peer unreachable" notifications. Further ones would be redundant.
const MAX_QUEUED_PEER_LOSSES: usize = 64;
/// The delay before an unreachable peer is dialled again. Its messages are dropped in the meantime.
const REDIAL_DELAY: Duration = Duration::from_millis(200);

/// A cloneable handle to the addresses of and connections to the known managers.
#[derive(Clone)]
pub struct Peers(Arc<PeersInner>);

struct PeersInner {
    dialler: Dialler,
    runtime: tokio::runtime::Handle,
    lost_peers: mpsc::Sender<u64>,
    /// The first message of every stream, with this manager's Raft ID and address.
    introduction: v1::RaftMessage,
    peers: Mutex<BTreeMap<u64, Peer>>,
    /// This mutex must be locked before `peers`.
    address_sources: Mutex<AddressSources>,
    /// The cached connection for forwarded calls.
    leader: tokio::sync::Mutex<Option<LeaderConnection>>,
}

#[derive(Default)]
struct AddressSources {
    members: Vec<RaftMember>,
    /// The addresses that peers announced on streams that are still open, oldest first.
    claims: Vec<Arc<RaftMember>>,
    /// Each member's latest announced address that is not the stored one. Unlike a claim, it outlasts its stream.
    announced: BTreeMap<NodeId, String>,
}

impl AddressSources {
    fn add_claim(&mut self, claim: Arc<RaftMember>) {
        if self.members.iter().any(|it| it.node == claim.node && it.address != claim.address) {
            self.announced.insert(claim.node, claim.address.clone());
        }
        self.claims.push(claim);
    }

    /// Returns each peer's address. Its latest announcement overrides the stored one, if it came from that peer.
    fn resolve(&self) -> BTreeMap<u64, RaftMember> {
        let mut peers: BTreeMap<u64, RaftMember> =
            self.members.iter().map(|it| (it.raft_id, it.clone())).collect();
        for claim in &self.claims {
            if peers.get(&claim.raft_id).is_none_or(|known| known.node == claim.node) {
                peers.insert(claim.raft_id, RaftMember::clone(claim));
            }
        }
        peers
    }
}

/// Keeps a peer's announced address in force until this value is dropped.
pub struct AddressClaim {
    peers: Peers,
    member: Arc<RaftMember>,
}

impl Drop for AddressClaim {
    fn drop(&mut self) {
        self.peers
            .update_addresses(|sources| sources.claims.retain(|claim| !Arc::ptr_eq(claim, &self.member)));
    }
}

/// The connection to the most recent leader.
struct LeaderConnection {
    raft_id: u64,
    address: PeerAddress,
    channel: Channel,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerAddress {
    node: NodeId,
    address: String,
}

struct Peer {
    address: PeerAddress,
    /// The send queue, which exists while a connection is open or being established.
    queue: Option<mpsc::Sender<OutgoingRaftMessage>>,
}

#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("the Raft connection to another manager was closed")]
    Stream(#[source] tonic::Status),
}

#[derive(Debug, thiserror::Error)]
pub enum NoLeaderError {
    #[error("the address of the leader (Raft ID {0}) is not known yet")]
    Unknown(u64),
    #[error(transparent)]
    Dial(#[from] DialError),
}

impl Peers {
    /// Must be called in a tokio runtime. Pass the receiver, which yields lost peers, to [`Self::sync_with_engine`].
    pub fn new(dialler: Dialler, raft_id: u64, advertise: String) -> (Self, mpsc::Receiver<u64>) {
        let (lost_peers, losses) = mpsc::channel(MAX_QUEUED_PEER_LOSSES);
        let introduction = v1::RaftMessage {
            sender_raft_id: raft_id,
            sender_address: advertise,
            ..v1::RaftMessage::default()
        };
        let shared = PeersInner {
            dialler,
            runtime: tokio::runtime::Handle::current(),
            lost_peers,
            introduction,
            peers: Mutex::default(),
            address_sources: Mutex::default(),
            leader: tokio::sync::Mutex::default(),
        };
        (Self(Arc::new(shared)), losses)
    }

    /// Returns the send function that the engine calls on its own thread.
    pub fn raft_sender(&self) -> RaftSender {
        let peers = self.clone();
        Box::new(move |to, message| peers.send(to, message))
    }

    /// Returns the `host:port` of a Raft member, if it is known.
    pub fn address(&self, raft_id: u64) -> Option<String> {
        self.0.peers.lock().get(&raft_id).map(|peer| peer.address.address.clone())
    }

    pub fn own_raft_id(&self) -> u64 {
        self.0.introduction.sender_raft_id
    }

    /// Returns this manager's `host:port`.
    pub fn own_address(&self) -> &str {
        &self.0.introduction.sender_address
    }

    /// Returns the node IDs and addresses of the other managers.
    pub fn other_managers(&self) -> Vec<(NodeId, String)> {
        let own = self.0.introduction.sender_raft_id;
        let table = self.0.peers.lock();
        let others = table.iter().filter(|(id, _)| **id != own);
        others.map(|(_, peer)| (peer.address.node, peer.address.address.clone())).collect()
    }

    /// Opens a new connection to the manager `node`, e.g. for image content. Fails if another node is at `address`.
    pub async fn dial(&self, node: NodeId, address: &str) -> Result<Channel, DialError> {
        self.0.dialler.connect_to(node, address).await
    }

    /// Returns a connection to the leader, which is cached for later calls.
    pub async fn connect_to_leader(&self, raft_id: u64) -> Result<Channel, NoLeaderError> {
        let address = self.0.peers.lock().get(&raft_id).map(|peer| peer.address.clone());
        let address = address.ok_or(NoLeaderError::Unknown(raft_id))?;
        let mut cached = self.0.leader.lock().await;
        if let Some(connection) = cached.as_ref().filter(|connection| connection.address == address) {
            return Ok(connection.channel.clone());
        }
        *cached = None;
        let channel = self.0.dialler.connect_to(address.node, &address.address).await?;
        *cached = Some(LeaderConnection { raft_id, address, channel: channel.clone() });
        Ok(channel)
    }

    /// Drops the cached connection if it belongs to the leader `raft_id`. A connection to a newer leader is kept.
    pub async fn disconnect_leader(&self, raft_id: u64) {
        self.0.leader.lock().await.take_if(|connection| connection.raft_id == raft_id);
    }

    /// Updates the addresses from the engine's membership, and reports lost peers to it, until the engine stops.
    pub async fn sync_with_engine(self, engine: Engine, mut losses: mpsc::Receiver<u64>) {
        let mut members = engine.members();
        members.mark_changed();
        loop {
            tokio::select! {
                lost = losses.recv() => match lost {
                    Some(peer) => engine.report_peer_lost(peer),
                    None => return,
                },
                changed = members.changed() => match changed {
                    Ok(()) => self.update_addresses(|sources| sources.members.clone_from(&members.borrow_and_update())),
                    Err(_) => return,
                },
            }
        }
    }

    /// Applies `change` to the stored and announced addresses, then rebuilds the peer table from them.
    fn update_addresses(&self, change: impl FnOnce(&mut AddressSources)) {
        let mut sources = self.0.address_sources.lock();
        change(&mut sources);
        let members = &sources.members;
        let mut table = self.0.peers.lock();
        // An empty member list means that this manager has just joined, so it keeps every peer that contacted it.
        table.retain(|id, _| members.is_empty() || members.iter().any(|member| member.raft_id == *id));
        for (raft_id, RaftMember { node, address, .. }) in sources.resolve() {
            let address = if raft_id == self.own_raft_id() { self.own_address().to_owned() } else { address };
            insert_peer(&mut table, raft_id, PeerAddress { node, address });
        }
    }

    /// Uses the address that `node` reported about itself. Returns `None` if that address cannot be dialled.
    pub fn accept_introduction(&self, node: NodeId, introduction: v1::RaftMessage) -> Option<AddressClaim> {
        let (raft_id, address) = (introduction.sender_raft_id, introduction.sender_address);
        if !is_dialable(&address) {
            return None;
        }
        let member = Arc::new(RaftMember { raft_id, node, address });
        self.update_addresses(|sources| sources.add_claim(Arc::clone(&member)));
        Some(AddressClaim { peers: self.clone(), member })
    }

    /// Returns the new addresses that peers have announced since the last call.
    pub fn take_announced_addresses(&self) -> Vec<String> {
        let mut sources = self.0.address_sources.lock();
        std::mem::take(&mut sources.announced).into_values().collect()
    }

    /// Announces this manager's address to the manager at `address`, which uses it while the stream is open (`hold`).
    pub async fn introduce_to(&self, address: &str, hold: Duration) {
        let call = async {
            let channel = self.0.dialler.connect(address).await?;
            let messages = stream::iter([self.0.introduction.clone()]).chain(stream::pending());
            RaftClient::new(channel).send(messages).await.map_err(ConnectionError::Stream)
        };
        if let Ok(Err(error)) = tokio::time::timeout(hold, call).await {
            debug!(address, error = chain(&error), "cannot send this manager's address to another manager");
        }
    }

    /// Returns the members whose replicated address is out of date, each with its current address.
    pub fn moved_members(&self) -> Vec<(RaftMember, String)> {
        let members = self.0.address_sources.lock().members.clone();
        let moved = |member: RaftMember| {
            let current = self.address(member.raft_id)?;
            (current != member.address && is_dialable(&current)).then_some((member, current))
        };
        members.into_iter().filter_map(moved).collect()
    }

    /// Replaces the replicated addresses that are out of date.
    pub fn correct_addresses(&self, addresses: &mut [String]) {
        let moved = self.moved_members();
        for address in addresses {
            if let Some((_, current)) = moved.iter().find(|(member, _)| member.address == *address) {
                address.clone_from(current);
            }
        }
    }

    fn send(&self, to: u64, message: OutgoingRaftMessage) {
        let mut table = self.0.peers.lock();
        let Some(peer) = table.get_mut(&to) else { return };
        let queue = peer.queue.get_or_insert_with(|| self.connect(to, peer.address.clone()));
        if queue.try_send(message).is_err() {
            let _ = self.0.lost_peers.try_send(to);
        }
    }

    fn connect(&self, raft_id: u64, address: PeerAddress) -> mpsc::Sender<OutgoingRaftMessage> {
        let (queue, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let (this, own) = (self.clone(), queue.downgrade());
        self.0.runtime.spawn(async move {
            let end = this.deliver(raft_id, &address, messages).await;
            if let Err(error) = end {
                debug!(node.id = %address.node, error = chain(&error), "lost the connection to a manager");
            }
            let _ = this.0.lost_peers.try_send(raft_id);
            tokio::time::sleep(REDIAL_DELAY).await;
            if let Some(peer) = this.0.peers.lock().get_mut(&raft_id)
                && own
                    .upgrade()
                    .is_some_and(|own| peer.queue.as_ref().is_some_and(|queue| queue.same_channel(&own)))
            {
                peer.queue = None;
            }
        });
        queue
    }

    /// Sends the queued messages until the connection breaks or the peer is removed.
    async fn deliver(
        &self,
        raft_id: u64,
        address: &PeerAddress,
        mut messages: mpsc::Receiver<OutgoingRaftMessage>,
    ) -> Result<(), ConnectionError> {
        let channel = self.0.dialler.connect_to(address.node, &address.address).await?;
        let (sender, stream) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let mut client = RaftClient::new(channel.clone());
        let call = client.send(ReceiverStream::new(stream));
        let large_permits = Arc::new(Semaphore::new(1));
        let feed = async {
            // A send fails only if the call has finished, which the `select!` below handles.
            let _ = sender.send(self.0.introduction.clone()).await;
            while let Some(outgoing) = messages.recv().await {
                match outgoing {
                    OutgoingRaftMessage::Message(message) if message.len() <= LARGE_MESSAGE_BYTES => {
                        let _ = sender.send(v1::RaftMessage { message, ..v1::RaftMessage::default() }).await;
                    }
                    large @ (OutgoingRaftMessage::Message(_) | OutgoingRaftMessage::Snapshot(..)) => {
                        self.deliver_large(raft_id, channel.clone(), large, Arc::clone(&large_permits));
                    }
                }
            }
        };
        tokio::select! {
            sent = call => sent.map(drop).map_err(ConnectionError::Stream),
            () = feed => Ok(()),
        }
    }

    /// Sends a large message on a separate call, one at a time per peer. A snapshot is encoded as it is sent.
    fn deliver_large(
        &self,
        raft_id: u64,
        channel: Channel,
        large: OutgoingRaftMessage,
        large_permits: Arc<Semaphore>,
    ) {
        let this = self.clone();
        tokio::spawn(async move {
            let _permit = large_permits.acquire().await;
            let (sender, stream) = mpsc::channel(MAX_QUEUED_CHUNKS);
            let introduction = this.0.introduction.clone();
            let feed = async move {
                let _ = sender.send(introduction).await;
                // If a send fails, the call's status reports the cause.
                let _ = match large {
                    OutgoingRaftMessage::Message(message) => send_message(&sender, message).await,
                    OutgoingRaftMessage::Snapshot(message, state) => {
                        send_snapshot(&sender, message, &state).await
                    }
                };
            };
            let mut client = RaftClient::new(channel);
            let (sent, ()) = tokio::join!(client.send(ReceiverStream::new(stream)), feed);
            if let Err(status) = sent {
                debug!(%status, "cannot send a large Raft message to a manager");
                let _ = this.0.lost_peers.try_send(raft_id);
            }
        });
    }
}

type ChunkSender = mpsc::Sender<v1::RaftMessage>;
type StreamClosed = mpsc::error::SendError<v1::RaftMessage>;

async fn send_message(chunks: &ChunkSender, mut rest: Bytes) -> Result<(), StreamClosed> {
    while !rest.is_empty() {
        let message = rest.split_to(rest.len().min(CHUNK_BYTES));
        let more = !rest.is_empty();
        chunks.send(v1::RaftMessage { message, more, ..v1::RaftMessage::default() }).await?;
    }
    Ok(())
}

async fn send_snapshot(
    chunks: &ChunkSender,
    message: Bytes,
    state: &StateCapture,
) -> Result<(), StreamClosed> {
    chunks.send(v1::RaftMessage { message, more: true, ..v1::RaftMessage::default() }).await?;
    for state in state.chunks() {
        chunks.send(v1::RaftMessage { state, more: true, ..v1::RaftMessage::default() }).await?;
    }
    chunks.send(v1::RaftMessage::default()).await
}

fn is_dialable(address: &str) -> bool {
    address.parse::<SocketAddrV4>().is_ok_and(|parsed| !parsed.ip().is_unspecified() && parsed.port() != 0)
}

/// Adds a peer. If its address has changed, the old connection is dropped.
fn insert_peer(table: &mut BTreeMap<u64, Peer>, raft_id: u64, address: PeerAddress) {
    if table.get(&raft_id).is_none_or(|known| known.address != address) {
        table.insert(raft_id, Peer { address, queue: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_can_change_only_its_own_address() {
        let member = |raft_id, node, address: &str| RaftMember {
            raft_id,
            node: NodeId::from_u128(node),
            address: address.to_owned(),
        };
        let members = vec![member(1, 10, "stored"), member(2, 20, "stored")];
        let claims = [member(1, 10, "older"), member(1, 10, "newer"), member(2, 10, "foreign")];
        let mut sources = AddressSources { members, ..AddressSources::default() };
        claims.into_iter().for_each(|claim| sources.add_claim(Arc::new(claim)));
        assert_eq!(
            sources.resolve().into_values().collect::<Vec<_>>(),
            [member(1, 10, "newer"), member(2, 20, "stored")]
        );
    }
}
