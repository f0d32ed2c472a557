//! Starts the worker threads, distributes connections over them, and drains them at shutdown.
//!
//! A request stays on one thread. State that changes with every request has one shard per thread.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::net::{TcpListener, UnixStream};
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::certificates::Certificates;
use crate::client::Client;
use crate::connection;
use crate::connection_counter::ConnectionCounter;
use crate::control::AgentControl;
use crate::limits::Limits;
use crate::log::{Log, LogWriter};
use crate::origin::{Origin, Scheme};
use crate::rules::{LoginQueue, RateLimiter};
use crate::shared::ProxyState;
use crate::tls_acceptor::TlsAcceptor;
use crate::traffic::Quota;

const MAX_WORKER_THREADS: usize = 8;
/// The delay after `accept` fails, e.g. for lack of file descriptors.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The interval of hang checks. Hangs are counted in ticks, so that a paused process is not mistaken for a hung one.
const WORKER_TICK: Duration = Duration::from_secs(1);
const TICKS_FOR_HANG: u32 = 10;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct ProxyConfig {
    pub limits: Limits,
    /// The number of worker threads. At most 8 are started.
    pub threads: usize,
    pub log_directory: PathBuf,
    /// The file that stores the last routing table, which is loaded at startup.
    pub routing_table_file: File,
}

pub struct Listeners {
    pub http: TcpListener,
    pub https: TcpListener,
    /// Trusted connections from the agent. Each replaces the previous one.
    pub control: mpsc::Receiver<UnixStream>,
}

/// A proxy that has loaded its stored routing table and does not accept connections yet.
pub struct Proxy {
    shared: Arc<ProxyState>,
    control: AgentControl,
    workers: Vec<Handle>,
    stop_workers: DropGuard,
    log_writer: LogWriter,
}

impl Proxy {
    /// Loads the stored routing table and starts the log and worker threads.
    pub fn new(config: ProxyConfig) -> io::Result<Self> {
        let threads = config.threads.clamp(1, MAX_WORKER_THREADS);
        let (log, log_writer) = Log::start(config.log_directory, threads)?;
        let certificates = Arc::new(Certificates::default());
        let shared = Arc::new(ProxyState {
            limits: config.limits,
            threads,
            routing: ArcSwap::default(),
            table_changed: Notify::new(),
            tls: TlsAcceptor::new(&certificates).map_err(io::Error::other)?,
            certificates,
            connections: ConnectionCounter::new(threads),
            rate_limiter: RateLimiter::new(),
            logins: LoginQueue::new(threads),
            compression_quota: Quota::default(),
            draining: AtomicBool::new(false),
            log,
        });
        let control = AgentControl::restore(shared.clone(), config.routing_table_file);
        let stop = CancellationToken::new();
        let stop_workers = stop.clone().drop_guard();
        let workers = (0..threads).map(|it| start_worker(it, &shared, &stop)).collect::<io::Result<_>>()?;
        Ok(Self { shared, control, workers, stop_workers, log_writer })
    }

    /// Serves until `drain` is cancelled, then waits for open connections for at most [`Limits::drain_timeout`].
    /// Returns at once if a worker thread hangs, so that the supervisor starts a new proxy.
    pub async fn serve(self, listeners: Listeners, drain: CancellationToken) {
        let Self { shared, control, workers, stop_workers, log_writer } = self;
        tokio::select! {
            () = accept(listeners.http, Scheme::Http, &shared, &workers) => {}
            () = accept(listeners.https, Scheme::Https, &shared, &workers) => {}
            () = control.run(listeners.control) => {}
            () = drain.cancelled() => {}
            () = wait_for_hung_worker(&workers) => return shared.log.warn(format_args!("a worker thread hangs; exiting")),
        }
        shared.draining.store(true, Ordering::Relaxed);
        shared.table_changed.notify_waiters();
        let closed = async {
            while shared.connections.total() > 0 {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        if timeout(shared.limits.drain_timeout, closed).await.is_err() {
            shared
                .log
                .warn(format_args!("timed out draining; closing {} connections", shared.connections.total()));
        }
        drop((stop_workers, log_writer));
    }
}

fn start_worker(thread: usize, shared: &Arc<ProxyState>, stop: &CancellationToken) -> io::Result<Handle> {
    let runtime = runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
    let handle = runtime.handle().clone();
    let (shared, stop) = (shared.clone(), stop.clone());
    let work = async move {
        while timeout(shared.limits.tick_interval, stop.cancelled()).await.is_err() {
            for endpoint in &shared.routing.load_full().endpoints {
                endpoint.close_expired(thread);
            }
        }
    };
    std::thread::Builder::new().name(format!("ingress-{thread}")).spawn(move || runtime.block_on(work))?;
    Ok(handle)
}

/// Returns when a worker thread hangs. The agent's probes would miss that, as they reach only the least busy worker.
async fn wait_for_hung_worker(workers: &[Handle]) {
    let mut probes: Vec<_> = workers.iter().map(|worker| (worker.spawn(async {}), 0)).collect();
    while probes.iter().all(|(_, ticks)| *ticks < TICKS_FOR_HANG) {
        sleep(WORKER_TICK).await;
        for (worker, (probe, ticks)) in workers.iter().zip(&mut probes) {
            if probe.is_finished() {
                (*probe, *ticks) = (worker.spawn(async {}), 0);
            } else {
                *ticks += 1;
            }
        }
    }
}

async fn accept(listener: TcpListener, scheme: Scheme, shared: &Arc<ProxyState>, workers: &[Handle]) {
    loop {
        match listener.accept().await.and_then(|(stream, peer)| Ok((stream.into_std()?, peer))) {
            Ok((stream, peer)) => match Client::admit(shared, Origin::new(peer.ip(), scheme)) {
                Some(client) => drop(workers[client.thread_index].spawn(connection::serve(stream, client))),
                None => shared.log.warn(format_args!("refused {}: too many connections", peer.ip())),
            },
            Err(error) => {
                shared.log.warn(format_args!("cannot accept a connection: {error}"));
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}
