//! One backend address: its requests in flight, its connection pools, and whether it is skipped after a failure.

use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::backend_tls;
use crate::shards::{Padded, shards};
use crate::socket::{self, MAX_BUFFER_BYTES, MAX_HEADER_BYTES};
use crate::upload::Upload;

/// The limit of idle HTTP/1 connections per backend and thread.
const MAX_IDLE_CONNECTIONS: usize = 256;
/// The pool's idle timeout is below gunicorn's 2 s and Node.js's 5 s, so that backends rarely close during a reuse.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The limit of streams per HTTP/2 connection. RFC 9113 recommends that servers allow at least 100.
const MAX_HTTP2_STREAMS: usize = 100;
/// The most data that is buffered for a slow client.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The window exceeds those of all streams, so none blocks another. Half of it is h2's budget for small unread frames,
/// which holds 100 paused streams of 20-byte messages.
const CONNECTION_WINDOW_BYTES: u32 = 640 << 20;
/// The longest wait for an HTTP/1 connection to become reusable after its response.
const REUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit of headers in an HTTP/1 response.
const MAX_RESPONSE_HEADERS: usize = 500;

/// How a route connects to its backends. Routes share connections only if they have the same transport.
#[derive(Default, PartialEq, Eq)]
pub struct Transport {
    pub http2: bool,
    /// The name for SNI, if the backends use TLS.
    pub tls_name: Option<ServerName<'static>>,
}

pub struct Endpoint {
    pub address: SocketAddrV4,
    removed: AtomicBool,
    /// Whether the backend may be excluded after a failure. If not, requests skip the lock on `skipped_until`.
    skipped: AtomicBool,
    skipped_until: Mutex<Instant>,
    on_release: Arc<Notify>,
    shards: Box<[Padded<EndpointShard>]>,
}

#[derive(Default)]
struct EndpointShard {
    in_flight: AtomicUsize,
    pool: Mutex<ConnectionPool>,
}

/// The pooled connections to a backend, each with the time of its last use.
#[derive(Default)]
struct ConnectionPool {
    http1: Vec<(Http1Connection, Instant)>,
    http2: Vec<(Http2Connection, Instant)>,
}

struct Http1Connection {
    sender: http1::SendRequest<Upload>,
    transport: Arc<Transport>,
}

#[derive(Clone)]
struct Http2Connection {
    sender: http2::SendRequest<Upload>,
    transport: Arc<Transport>,
    /// Counts the streams through its reference count: one reference for the pool and one per stream.
    stream_refcount: Arc<()>,
}

enum RequestSender {
    Http1(Http1Connection),
    Http2(Http2Connection),
}

impl Endpoint {
    pub fn new(address: SocketAddrV4, threads: usize, on_release: Arc<Notify>) -> Self {
        Self {
            address,
            removed: AtomicBool::new(false),
            skipped: AtomicBool::new(false),
            skipped_until: Mutex::new(Instant::now()),
            on_release,
            shards: shards(threads),
        }
    }

    /// Counts a request, or returns `None` if the backend was removed.
    ///
    /// This increments and then reads `removed`. The control task sets `removed` and then reads the counts. All four
    /// operations are sequentially consistent, so a request either stops here or is reported as draining.
    pub fn lease(self: &Arc<Self>, thread: usize) -> Option<BackendLease> {
        self.shards[thread].0.in_flight.fetch_add(1, SeqCst);
        let lease = BackendLease { endpoint: self.clone(), thread, sender: None, is_reused: false };
        (!self.is_removed()).then_some(lease)
    }

    /// Rejects new requests and closes idle connections.
    pub fn remove(&self) {
        self.removed.store(true, SeqCst);
        for shard in &self.shards {
            *shard.0.pool.lock() = ConnectionPool::default();
        }
    }

    /// Accepts requests again. An address that returns may belong to a new task, so its failures are forgotten.
    pub fn restore(&self) {
        if self.removed.swap(false, SeqCst) {
            self.skipped.store(false, Relaxed);
        }
    }

    pub fn is_removed(&self) -> bool {
        self.removed.load(SeqCst)
    }

    pub fn is_busy(&self) -> bool {
        self.shards.iter().any(|it| it.0.in_flight.load(SeqCst) > 0)
    }

    pub fn in_flight(&self, thread: usize) -> usize {
        self.shards[thread].0.in_flight.load(Relaxed)
    }

    pub fn skip_for(&self, duration: Duration) {
        let mut until = self.skipped_until.lock();
        *until = Instant::now() + duration;
        self.skipped.store(true, Relaxed);
    }

    pub fn is_usable(&self) -> bool {
        if self.skipped.load(Relaxed) {
            let until = self.skipped_until.lock();
            if Instant::now() < *until {
                return false;
            }
            self.skipped.store(false, Relaxed);
        }
        !self.is_removed()
    }

    pub fn close_expired(&self, thread: usize) {
        let mut pool = self.shards[thread].0.pool.lock();
        pool.http1.retain(|(_, used)| used.elapsed() < IDLE_TIMEOUT);
        pool.http2
            .retain(|(it, used)| Arc::strong_count(&it.stream_refcount) > 1 || used.elapsed() < IDLE_TIMEOUT);
    }

    fn add_to_pool(&self, thread: usize, sender: RequestSender) {
        let mut pool = self.shards[thread].0.pool.lock();
        match sender {
            _ if self.is_removed() => {}
            RequestSender::Http1(_) if pool.http1.len() >= MAX_IDLE_CONNECTIONS => {}
            RequestSender::Http1(sender) => pool.http1.push((sender, Instant::now())),
            RequestSender::Http2(shared) => pool.http2.push((shared, Instant::now())),
        }
    }
}

/// One request in flight to a backend. Dropping it returns the connection to the pool.
pub struct BackendLease {
    pub endpoint: Arc<Endpoint>,
    thread: usize,
    sender: Option<RequestSender>,
    /// Whether the connection came from the pool, so that the backend may have closed it as idle.
    pub is_reused: bool,
}

impl BackendLease {
    /// Takes a connection from the pool. Returns whether there was one.
    pub fn reuse_connection(&mut self, transport: &Arc<Transport>) -> bool {
        let mut pool = self.endpoint.shards[self.thread].0.pool.lock();
        self.sender = if transport.http2 {
            pool.http2.retain(|(it, _)| !it.sender.is_closed());
            let free = pool.http2.iter_mut().find(|(it, _)| {
                it.transport == *transport && Arc::strong_count(&it.stream_refcount) <= MAX_HTTP2_STREAMS
            });
            free.map(|(shared, used)| {
                *used = Instant::now();
                RequestSender::Http2(shared.clone())
            })
        } else {
            let mut idle = std::iter::from_fn(|| {
                let index = pool.http1.iter().rposition(|(it, _)| it.transport == *transport)?;
                Some(pool.http1.remove(index))
            });
            idle.find(|(it, used)| it.sender.is_ready() && used.elapsed() < IDLE_TIMEOUT)
                .map(|it| RequestSender::Http1(it.0))
        };
        self.is_reused = self.sender.is_some();
        self.is_reused
    }

    /// Opens a connection. `limit` applies to each of the TCP, TLS and HTTP/2 handshakes.
    pub async fn connect(&mut self, transport: &Arc<Transport>, limit: Duration) -> io::Result<()> {
        let stream = timeout(limit, TcpStream::connect(self.endpoint.address)).await??;
        socket::configure(&stream)?;
        let sender = match transport.tls_name.clone() {
            Some(name) => {
                let stream = timeout(limit, backend_tls::connect(stream, name, transport.http2)).await??;
                timeout(limit, start_http(stream, transport.clone())).await
            }
            None => timeout(limit, start_http(stream, transport.clone())).await,
        };
        let sender = sender?.map_err(io::Error::other)?;
        if let RequestSender::Http2(shared) = &sender {
            self.endpoint.add_to_pool(self.thread, RequestSender::Http2(shared.clone()));
        }
        self.sender = Some(sender);
        Ok(())
    }

    /// Sends the request. On failure, the error contains the request if none of it was sent.
    #[expect(clippy::result_large_err, reason = "the type is hyper's, and the response is nearly as large")]
    pub async fn send(
        &mut self,
        request: Request<Upload>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Upload>>> {
        match self.sender.as_mut().expect("the caller has reused or opened a connection") {
            RequestSender::Http1(connection) => connection.sender.try_send_request(request).await,
            RequestSender::Http2(shared) => {
                let result = shared.sender.try_send_request(request).await;
                if result.is_err() {
                    // Remove the connection from the pool, as the backend may have sent GOAWAY. Its other streams
                    // continue.
                    let mut pool = self.endpoint.shards[self.thread].0.pool.lock();
                    pool.http2.retain(|(it, _)| !Arc::ptr_eq(&it.stream_refcount, &shared.stream_refcount));
                }
                result
            }
        }
    }
}

async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    transport: Arc<Transport>,
) -> hyper::Result<RequestSender> {
    let stream = TokioIo::new(stream);
    if transport.http2 {
        let handshake = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(MAX_HEADER_BYTES as u32)
            .max_send_buf_size(MAX_BUFFER_BYTES)
            .handshake(stream);
        let (sender, connection) = handshake.await?;
        tokio::spawn(connection);
        return Ok(RequestSender::Http2(Http2Connection {
            sender,
            transport,
            stream_refcount: Arc::default(),
        }));
    }
    // Accept the malformed headers that browsers accept. The client gets them in a valid form.
    let handshake = http1::Builder::new()
        .max_buf_size(MAX_BUFFER_BYTES)
        .max_headers(MAX_RESPONSE_HEADERS)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .preserve_header_case(true)
        .title_case_headers(true)
        .handshake(stream);
    let (sender, connection) = handshake.await?;
    tokio::spawn(connection.with_upgrades());
    Ok(RequestSender::Http1(Http1Connection { sender, transport }))
}

impl Drop for BackendLease {
    fn drop(&mut self) {
        let thread = self.thread;
        if let Some(RequestSender::Http1(mut connection)) = self.sender.take() {
            if connection.sender.is_ready() {
                self.endpoint.add_to_pool(thread, RequestSender::Http1(connection));
            } else if let (false, Ok(runtime)) = (connection.sender.is_closed(), Handle::try_current()) {
                let endpoint = self.endpoint.clone();
                runtime.spawn(async move {
                    if let Ok(Ok(())) = timeout(REUSE_TIMEOUT, connection.sender.ready()).await {
                        endpoint.add_to_pool(thread, RequestSender::Http1(connection));
                    }
                });
            }
        }
        self.endpoint.shards[thread].0.in_flight.fetch_sub(1, SeqCst);
        if self.endpoint.is_removed() {
            self.endpoint.on_release.notify_one();
        }
    }
}
