//! Messages from the agent to its DNS server: a length with file descriptors attached, then JSON.
//!
//! An agent connects only to a server that it started from its own executable, so the format is not versioned.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use swarm_model::{NetworkId, NetworkTable};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The size limit of a message, far above the DNS data of the largest supported cluster.
const MAX_MESSAGE_BYTES: u32 = 256 << 20;
const MAX_ATTACHED_FDS: usize = 4;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// The DNS data of each network of the node. `None` means that the network's data is unchanged.
    Networks(Vec<(NetworkId, Option<Arc<NetworkTable>>)>),
    /// Serves a task until its shim exits. The files are the UDP socket, TCP listener, shim pidfd and task netns.
    Task(TaskConfig),
    /// The server replies with one byte, which confirms all earlier messages.
    Sync,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TaskConfig {
    pub networks: Vec<NetworkId>,
    pub addresses: Vec<Ipv4Addr>,
    pub stack: Option<String>,
    pub links: BTreeMap<String, String>,
    pub forwarding: Forwarding,
    pub forwards_short_names: bool,
    /// The content of the task's `resolv.conf`, which provides the search domains.
    pub resolv_conf: String,
}

/// Where queries for names outside the cluster are forwarded.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Forwarding {
    Disabled,
    NodeServers,
    /// These servers are queried from the task's network namespace.
    Servers(Vec<SocketAddr>),
}

/// Sends a message with attached file descriptors. Not cancel-safe.
pub(super) async fn send(
    stream: &mut UnixStream,
    message: &Message,
    files: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?.to_be_bytes();
    let send_length = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_ATTACHED_FDS))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(files));
        Ok(sendmsg(&*stream, &[IoSlice::new(&length)], &mut ancillary, SendFlags::NOSIGNAL)?)
    };
    let sent = stream.async_io(Interest::WRITABLE, send_length).await?;
    stream.write_all(&length[sent..]).await?;
    stream.write_all(&json).await
}

/// Receives a message and its attached file descriptors. Not cancel-safe.
pub(super) async fn receive(stream: &mut UnixStream) -> io::Result<(Message, Vec<OwnedFd>)> {
    let (mut length, mut files) = ([0; size_of::<u32>()], Vec::new());
    let receive_length = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_ATTACHED_FDS))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let buffer = &mut [IoSliceMut::new(&mut length)];
        let received = recvmsg(&*stream, buffer, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
        if let Some(RecvAncillaryMessage::ScmRights(attached)) = ancillary.drain().next() {
            files.extend(attached);
        }
        Ok(received.bytes)
    };
    let received = stream.async_io(Interest::READABLE, receive_length).await?;
    stream.read_exact(&mut length[received..]).await?;
    let length = u32::from_be_bytes(length);
    if length > MAX_MESSAGE_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut json = vec![0; length as usize];
    stream.read_exact(&mut json).await?;
    Ok((serde_json::from_slice(&json)?, files))
}
