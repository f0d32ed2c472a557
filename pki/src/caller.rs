//! The identity of a connection's peer, which is attached to every request as an extension.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;
use tonic::transport::server::Connected;

use crate::coalesced_writes::CoalescedStream;
use crate::identity::NodeIdentity;
use crate::operator::OperatorIdentity;
use crate::revocation::CloseSignal;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// This node's root user, on the local socket.
    Root,
    Operator(OperatorIdentity),
    /// A node of this cluster, identified by its certificate.
    Node(NodeIdentity),
    /// A caller without a certificate, with its source address unless another manager forwarded the call.
    Anonymous(Option<std::net::IpAddr>),
}

/// A byte stream with its peer's identity. tonic attaches the [`Caller`] to every request.
#[derive(Debug)]
pub struct Connection<S> {
    stream: CoalescedStream<S>,
    caller: Caller,
    /// When the connection closes, even if requests are in flight.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Closes the connection when the caller is removed from the cluster.
    close_signal: Option<Arc<CloseSignal>>,
    /// Counts the connection against the limit for anonymous and revoked callers.
    permit: Option<OwnedSemaphorePermit>,
}

impl<S> Connection<S> {
    pub(crate) fn new(stream: S, caller: Caller) -> Self {
        let stream = CoalescedStream::new(stream);
        Self { stream, caller, deadline: None, close_signal: None, permit: None }
    }

    /// Creates a connection that stays open until its caller is revoked.
    pub(crate) fn revocable(stream: S, caller: Caller, close_signal: Arc<CloseSignal>) -> Self {
        Self { close_signal: Some(close_signal), ..Self::new(stream, caller) }
    }

    /// Closes the connection after `limit`.
    pub(crate) fn with_lifetime(self, limit: Duration) -> Self {
        Self { deadline: Some(Box::pin(tokio::time::sleep(limit))), ..self }
    }

    /// Creates a connection that holds `permit` and closes after `limit`.
    pub(crate) fn limited(stream: S, caller: Caller, limit: Duration, permit: OwnedSemaphorePermit) -> Self {
        Self { permit: Some(permit), ..Self::new(stream, caller) }.with_lifetime(limit)
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.permit.is_some()
    }

    /// Keeps the caller, the lifetime and the signal of revocation.
    pub(crate) fn replace_stream<T>(self, replace: impl FnOnce(S) -> T) -> Connection<T> {
        let Self { stream, caller, deadline, close_signal, permit } = self;
        Connection {
            stream: CoalescedStream::new(replace(stream.stream)),
            caller,
            deadline,
            close_signal,
            permit,
        }
    }

    fn is_revoked(&self, context: &Context<'_>) -> bool {
        self.close_signal.as_ref().is_some_and(|close_signal| close_signal.is_triggered(context))
    }
}

impl<S> Connected for Connection<S> {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        if self.is_revoked(context) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_revoked(context) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{ClusterId, NodeId, NodeRole};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::Semaphore;

    use super::*;
    use crate::revocation::RevocationList;

    #[tokio::test(start_paused = true)]
    async fn a_limited_connection_times_out_and_releases_its_permit() {
        let permits = Arc::new(Semaphore::new(1));
        let permit = Arc::clone(&permits).try_acquire_owned().unwrap();
        let (ours, mut theirs) = tokio::io::duplex(64);
        let mut connection =
            Connection::limited(ours, Caller::Anonymous(None), Duration::from_secs(30), permit);
        theirs.write_all(b"x").await.unwrap();
        assert_eq!(connection.read_u8().await.unwrap(), b'x');
        let ended = connection.read_u8().await.unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
        assert_eq!(permits.available_permits(), 0);
        drop(connection);
        assert_eq!(permits.available_permits(), 1);
    }

    #[tokio::test]
    async fn an_idle_connection_closes_when_its_node_is_revoked() {
        let (node, cluster) = (NodeId::from_u128(1), ClusterId::from_u128(2));
        let identity = NodeIdentity { node, role: NodeRole::Worker, cluster };
        let revoked = RevocationList::default();
        let (ours, _theirs) = tokio::io::duplex(64);
        let mut connection =
            Connection::revocable(ours, Caller::Node(identity), revoked.register(node.0).unwrap());
        let reading = tokio::spawn(async move { connection.read_u8().await });
        tokio::task::yield_now().await;
        revoked.set([NodeId::from_u128(9).0]);
        tokio::task::yield_now().await;
        assert!(!reading.is_finished());
        revoked.set([node.0, NodeId::from_u128(9).0]);
        assert_eq!(reading.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        assert!(revoked.register(node.0).is_none());
    }
}
