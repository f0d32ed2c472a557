//! The DNS server process. It trusts the agent on its stdin, and keeps answering from its last tables after that
//! agent has exited. It exits with its last task, on SIGTERM, or when a later agent stores other tables.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use swarm_agent_core::Networks;
use swarm_dns::{DnsServer, SearchDomains, TaskDnsConfig, Upstream};
use swarm_network::DnsSockets;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::protocol::{self, Forwarding, Message, TaskConfig};
use crate::pidfd::wait_for_exit;

/// The first argument of `swarmd` that selects [`main`].
pub const SUBCOMMAND: &str = "dns-server";
/// How long a replaced server finishes forwarded queries and open TCP connections.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `swarmd dns-server `. Stderr is closed once the server is ready.
pub fn main() -> ExitCode {
    // Raise the open file limit, because the server holds several descriptors for each task.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(run())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot run the DNS server: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> io::Result<()> {
    let stream = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    stream.set_nonblocking(true)?;
    let mut stream = UnixStream::from_std(stream)?;
    let mut terminate = signal(SignalKind::terminate())?;
    nix::unistd::dup2_stderr(File::options().write(true).open("/dev/null")?)?;

    let server = Server::default();
    let serve = async {
        // An agent that is still running replaces this server after any error.
        let _ = server.receive(&mut stream).await;
        let _ = stream.shutdown().await;
        if server.task_count.borrow().is_some() {
            // The next agent sends SIGTERM once its own server has all tasks.
            std::future::pending::<()>().await;
        }
    };
    let mut tasks = server.task_count.subscribe();
    tokio::select! {
        () = serve => {}
        _ = terminate.recv() => {}
        _ = tasks.wait_for(|count| *count == Some(0)) => return Ok(()),
    }
    let _ = stream.shutdown().await;
    server.closing.cancel();
    let _ = timeout(DRAIN_TIMEOUT, server.dns.drain()).await;
    Ok(())
}

/// Serves in the daemon's own process, until the agent closes the connection.
pub(super) async fn serve_in_daemon(mut stream: UnixStream) {
    let server = Server::default();
    let _ = server.receive(&mut stream).await;
    server.closing.cancel();
}

#[derive(Default)]
struct Server {
    dns: Arc<DnsServer>,
    /// The number of running tasks. `None` before the first task.
    task_count: watch::Sender<Option<usize>>,
    /// Cancelled to stop serving a task with its former networks. The key is the inode of the task's UDP socket.
    served: parking_lot::Mutex<BTreeMap<u64, CancellationToken>>,
    /// Cancelled to stop reading from the tasks' sockets.
    closing: CancellationToken,
}

impl Server {
    /// Applies the agent's messages until the connection fails or closes.
    async fn receive(&self, stream: &mut UnixStream) -> io::Result<()> {
        let mut networks = Networks::new();
        loop {
            match protocol::receive(stream).await? {
                (Message::Networks(tables), _) => {
                    let tables = tables.into_iter();
                    networks = tables
                        .filter_map(|(id, table)| Some((id, table.or(networks.remove(&id))?)))
                        .collect();
                    self.dns.set_networks(&networks);
                }
                (Message::Task(config), files) => self.add_task(config, files)?,
                (Message::Sync, _) => stream.write_u8(0).await?,
            }
        }
    }

    fn add_task(&self, config: TaskConfig, files: Vec<OwnedFd>) -> io::Result<()> {
        let [udp, tcp, shim, netns] = files.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
        let inode = rustix::fs::fstat(&udp)?.st_ino;
        let sockets = DnsSockets { udp: udp.into(), tcp: tcp.into() };
        let answering = self.dns.serve_task(sockets, task_dns_config(config, netns))?;
        let (tasks, closing) = (self.task_count.clone(), self.closing.child_token());
        tasks.send_modify(|count| *count = Some(count.unwrap_or(0) + 1));
        let mut served = self.served.lock();
        served.retain(|_, token| !token.is_cancelled());
        served.insert(inode, closing.clone()).inspect(CancellationToken::cancel);
        tokio::spawn(async move {
            closing.run_until_cancelled(wait_for_exit(shim.as_fd())).await;
            closing.cancel();
            drop(answering);
            tasks.send_modify(|count| *count = count.map(|count| count - 1));
        });
        Ok(())
    }
}

fn task_dns_config(config: TaskConfig, netns: OwnedFd) -> TaskDnsConfig {
    let TaskConfig { networks, addresses, stack, links, forwarding, forwards_short_names, resolv_conf } =
        config;
    let upstream = match forwarding {
        Forwarding::Disabled => Upstream::Disabled,
        Forwarding::NodeServers => Upstream::Node,
        Forwarding::Servers(servers) => Upstream::Custom { servers, netns: Arc::new(netns) },
    };
    let search_domains = SearchDomains::from_resolv_conf(&resolv_conf);
    TaskDnsConfig { networks, addresses, stack, links, upstream, forwards_short_names, search_domains }
}
