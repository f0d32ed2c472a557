//! Adapts an async connection for blocking code, with a timeout on every operation.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// How long the peer may take to read a volume or to write data to its disk. TCP keepalive detects a dead host sooner.
const IO_TIMEOUT: Duration = Duration::from_secs(600);

/// The idle time before the first TCP keepalive probe, and between probes. A dead host is detected after 65 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 12;

/// A cancellable `Read` and `Write` adapter for an async stream. Use it only in threads that may block.
#[derive(Debug)]
pub struct BlockingStream<S> {
    stream: S,
    runtime: Handle,
    cancel: CancellationToken,
}

impl<S> BlockingStream<S> {
    /// Wraps `stream`. Must be called inside the async runtime.
    pub fn new(stream: S, cancel: CancellationToken) -> Self {
        Self { stream, runtime: Handle::current(), cancel }
    }
}

impl<S: AsyncRead + Unpin> Read for BlockingStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.runtime.block_on(with_timeout_or_cancel(&self.cancel, self.stream.read(buffer)))
    }
}

impl<S: AsyncWrite + Unpin> Write for BlockingStream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.runtime.block_on(with_timeout_or_cancel(&self.cancel, self.stream.write(bytes)))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.runtime.block_on(with_timeout_or_cancel(&self.cancel, self.stream.flush()))
    }
}

async fn with_timeout_or_cancel<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        () = cancel.cancelled() => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the volume transfer was cancelled")),
        done = tokio::time::timeout(IO_TIMEOUT, work) => {
            done.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the other node")))
        }
    }
}

/// Enables TCP keepalive on a connection, or on all connections that a listener accepts.
pub fn enable_keepalive(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_keepcnt(&socket, KEEPALIVE_PROBES)?)
}

/// Runs a long volume transfer on a new thread, because the runtime's blocking pool is small and containers need it.
pub async fn run_in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("volume-copy".to_owned());
    let runtime = Handle::current();
    thread.spawn(move || {
        // `work` uses the runtime's timers.
        let _entered = runtime.enter();
        drop(sender.send(work()));
    })?;
    result.await.map_err(io::Error::other)
}
