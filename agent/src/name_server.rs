//! Starts the process that answers the tasks' DNS queries, sends it tables and sockets, and replaces it if it fails.
//!
//! The process outlives the agent. The next agent starts its own, and stops the previous one only after the new one
//! serves all tasks. Both read from the same sockets meanwhile, so no query is lost.

pub mod process;
mod protocol;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use swarm_agent_core::Networks;
use swarm_network::DnsSockets;
use swarm_runtime::{Container, FdHolder, HeldResource, Runtime};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use protocol::Message;
pub(crate) use protocol::{Forwarding, TaskConfig};

/// How often the agent checks that an idle DNS server process still responds.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A DNS server process that does not acknowledge an update within this time is replaced.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a slow server may delay other work of the agent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The DNS sockets of a task, and how its queries are answered.
pub(crate) struct TaskSockets {
    pub config: TaskConfig,
    pub sockets: DnsSockets,
    pub netns: OwnedFd,
}

/// The agent's handle of the DNS server process. Dropping the handle leaves the process running.
pub(crate) struct NameServer {
    desired: watch::Sender<DesiredDnsState>,
    /// The version of [`DesiredDnsState`] that is in effect.
    applied_version: watch::Receiver<u64>,
    _supervisor: AbortOnDropHandle<()>,
}

#[derive(Clone, Default)]
struct DesiredDnsState {
    version: u64,
    networks: Networks,
    /// The tasks, keyed by the version that added them. Weak references let the sockets close with their task.
    tasks: BTreeMap<u64, (Weak<TaskSockets>, Weak<Container>)>,
    has_all_tasks: bool,
}

impl NameServer {
    /// Must be called inside the async runtime.
    pub fn new(runtime: Arc<Runtime>) -> Self {
        let (desired, updates) = watch::channel(DesiredDnsState::default());
        let (confirmations, applied_version) = watch::channel(0);
        let previous_servers = runtime.fd_holders(HeldResource::DnsServer);
        let supervisor = Supervisor { runtime, previous_servers, server: None };
        let supervisor =
            tokio::spawn(swarm_vital::task("DNS server supervisor", supervisor.run(updates, confirmations)));
        Self { desired, applied_version, _supervisor: AbortOnDropHandle::new(supervisor) }
    }

    pub fn set_networks(&self, networks: &Networks) {
        self.update_desired(|desired| desired.networks.clone_from(networks));
    }

    /// Serves a task until its container exits. The task's networks must have been set.
    pub fn add_task(&self, sockets: &Arc<TaskSockets>, container: &Arc<Container>) {
        self.update_desired(|desired| {
            desired.tasks.retain(|_, (sockets, _)| sockets.strong_count() > 0);
            desired.tasks.insert(desired.version, (Arc::downgrade(sockets), Arc::downgrade(container)));
        });
    }

    /// Stops the servers of earlier agents once the new server has applied all changes so far.
    pub fn stop_previous_servers(&self) {
        if !self.desired.borrow().has_all_tasks {
            self.update_desired(|desired| desired.has_all_tasks = true);
        }
    }

    /// Blocks until all changes so far are in effect, or for at most [`FLUSH_TIMEOUT`].
    pub fn flush(&self) {
        let (version, mut applied) = (self.desired.borrow().version, self.applied_version.clone());
        let wait =
            async { drop(timeout(FLUSH_TIMEOUT, applied.wait_for(|applied| *applied >= version)).await) };
        Handle::current().block_on(wait);
    }

    fn update_desired(&self, edit: impl FnOnce(&mut DesiredDnsState)) {
        self.desired.send_modify(|desired| {
            desired.version += 1;
            edit(desired);
        });
    }
}

impl DesiredDnsState {
    /// The running tasks that were added after `version`.
    fn tasks_after(&self, version: u64) -> impl Iterator<Item = (Arc<TaskSockets>, Arc<Container>)> {
        let added = self.tasks.range(version + 1..);
        let added = added.filter_map(|(_, (sockets, container))| sockets.upgrade().zip(container.upgrade()));
        added.filter(|(_, container)| !has_exited(container))
    }
}

fn has_exited(container: &Container) -> bool {
    let shim = &mut [PollFd::from_borrowed_fd(container.shim_pidfd(), PollFlags::IN)];
    poll(shim, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

struct Supervisor {
    runtime: Arc<Runtime>,
    /// The servers of earlier agents.
    previous_servers: Vec<FdHolder>,
    /// The running server; `None` while no task needs a server.
    server: Option<Connection>,
}

struct Connection {
    stream: UnixStream,
    /// The server process; `None` if the server runs inside the daemon.
    process: Option<FdHolder>,
    version: u64,
    networks: Networks,
}

impl Supervisor {
    async fn run(mut self, mut updates: watch::Receiver<DesiredDnsState>, applied: watch::Sender<u64>) {
        loop {
            let desired = updates.borrow_and_update().clone();
            if let Err(error) = self.apply(&desired).await {
                self.discard(&desired, &error).await;
                continue;
            }
            applied.send_replace(desired.version);
            if desired.has_all_tasks {
                self.previous_servers.drain(..).for_each(|server| server.terminate());
            }
            tokio::select! {
                changed = updates.changed() => if changed.is_err() { return },
                Some(()) = async { self.server.as_mut()?.wait_until_check_due().await; Some(()) } => {}
            }
        }
    }

    async fn apply(&mut self, desired: &DesiredDnsState) -> io::Result<()> {
        if self.server.is_none() && desired.tasks_after(0).next().is_some() {
            self.server = Some(self.start().await?);
        }
        let Some(server) = &mut self.server else { return Ok(()) };
        timeout(REPLY_TIMEOUT, server.update(desired)).await?
    }

    async fn start(&self) -> io::Result<Connection> {
        let (stream, stdin) = UnixStream::pair()?;
        let runtime = Arc::clone(&self.runtime);
        let start = move || {
            let arguments = [process::SUBCOMMAND.as_ref()];
            (runtime.add_fd_holder(HeldResource::DnsServer, stdin.as_fd(), &arguments), stdin)
        };
        let (process, stdin) = spawn_blocking(start).await?;
        if let Err(error) = &process {
            tracing::warn!(%error, "cannot start the DNS server process, so service names will not resolve while swarmd is stopped");
            tokio::spawn(process::serve_in_daemon(stdin));
        }
        Ok(Connection { stream, process: process.ok(), version: 0, networks: Networks::new() })
    }

    /// Forgets a server that has failed, or that has exited with its last task.
    async fn discard(&mut self, desired: &DesiredDnsState, error: &io::Error) {
        let (process, version) = self.server.take().map_or((None, 0), |it| (it.process, it.version));
        if desired.tasks_after(0).count() > desired.tasks_after(version).count() {
            tracing::warn!(%error, "the DNS server process exited or stopped responding; restarting it");
        }
        if let Some(process) = process {
            let _ = spawn_blocking(|| process.kill()).await;
        }
        // Delay the restart, because a server that never acknowledged an update may fail again at once.
        if version == 0 {
            sleep(RESTART_DELAY).await;
        }
    }
}

impl Connection {
    async fn update(&mut self, desired: &DesiredDnsState) -> io::Result<()> {
        let is_sent = |id, table| self.networks.get(id).is_some_and(|sent| Arc::ptr_eq(sent, table));
        let tables = desired.networks.iter();
        let tables = tables.map(|(id, table)| (*id, (!is_sent(id, table)).then(|| Arc::clone(table))));
        let message = Message::Networks(tables.collect());
        protocol::send(&mut self.stream, &message, &[]).await?;
        for (task, container) in desired.tasks_after(self.version).collect::<Vec<_>>() {
            let DnsSockets { udp, tcp } = &task.sockets;
            let files = [udp.as_fd(), tcp.as_fd(), container.shim_pidfd(), task.netns.as_fd()];
            protocol::send(&mut self.stream, &Message::Task(task.config.clone()), &files).await?;
        }
        protocol::send(&mut self.stream, &Message::Sync, &[]).await?;
        self.stream.read_u8().await?;
        (self.version, self.networks) = (desired.version, desired.networks.clone());
        Ok(())
    }

    /// Returns when the server has closed the connection, or after [`CHECK_INTERVAL`].
    async fn wait_until_check_due(&mut self) {
        let _ = timeout(CHECK_INTERVAL, self.stream.read_u8()).await;
    }
}

pub(crate) fn kill_servers(runtime: &Runtime) -> Result<(), String> {
    let killed = runtime.fd_holders(HeldResource::DnsServer).into_iter().try_for_each(FdHolder::kill);
    killed.map_err(|error| format!("cannot stop the DNS server process: {error}"))
}
