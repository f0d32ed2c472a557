//! Runs a manager in a separate process, by executing this program again with a state directory.

use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};

use anyhow::{Context, ensure};
use swarm_manager::{BootstrapOptions, Manager, ManagerConfig};
use swarm_model::{Availability, DataPort};
use swarm_network::NodeNetworkConfig;
use swarm_tests::e2e::KillOnDrop;
use tokio::net::{TcpListener, UnixListener};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

/// The hidden subcommand that runs the manager.
const SUBCOMMAND: &str = "fleet-manager";

#[derive(Debug, clap::Args)]
pub struct ServeOptions {
    directory: PathBuf,
}

/// Creates a cluster in the given directory and serves it until stdin closes. Prints its API and metrics addresses
/// first.
pub fn serve(options: &ServeOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(serve_until_stdin_closes(&options.directory))
}

async fn serve_until_stdin_closes(directory: &Path) -> anyhow::Result<()> {
    let listen = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0);
    let config = ManagerConfig {
        directory: directory.join("manager"),
        listen,
        advertise: listen.to_string(),
        raft_id: None,
        engine: super::agents::fake_engine("manager", Ipv4Addr::LOCALHOST),
        insecure_registries: Vec::new(),
        machine: None,
        may_be_restored: false,
    };
    // The manager has no agent, so it is drained: no task could run on it.
    let bootstrap = BootstrapOptions {
        gateway_pool: NodeNetworkConfig::DEFAULT_POOL,
        data_port: DataPort::FOR_NEW_CLUSTERS,
        availability: Availability::Drain,
    };
    let (manager, _) = Manager::bootstrap(config, bootstrap).await?;
    let operators = UnixListenerStream::new(UnixListener::bind(socket(directory))?);
    let server = Server::builder().add_routes(manager.local_routes()).serve_with_incoming(operators);
    let (scrapes, metrics) = (TcpListener::bind(listen).await?, manager.metrics());
    println!("{} {}", manager.address(), scrapes.local_addr()?);
    let stdin_closed = tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0]));
    tokio::select! {
        served = server => served?,
        () = swarm_manager::metrics::serve(scrapes, || Some(metrics.clone())) => {}
        () = manager.wait_for_failure() => anyhow::bail!("the manager failed"),
        told = stdin_closed => drop(told??),
    }
    manager.stop().await;
    Ok(())
}

fn socket(directory: &Path) -> PathBuf {
    directory.join("manager.sock")
}

/// A running manager process. It exits when its stdin closes, and therefore also when this process is killed.
pub struct ManagerProcess {
    child: KillOnDrop,
    socket: PathBuf,
    address: String,
    pub metrics: SocketAddrV4,
    /// The child's stdout. It is no longer read, but stays open because writing to a closed pipe would kill the child.
    _output: BufReader<ChildStdout>,
}

impl ManagerProcess {
    /// Starts the manager, and returns once it is listening.
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .arg(SUBCOMMAND)
            .arg(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the manager's process")?;
        let mut output = BufReader::new(child.stdout.take().expect("it was asked for"));
        let mut address = String::new();
        output.read_line(&mut address)?;
        ensure!(!address.is_empty(), "the manager ended: {}", child.wait()?);
        let (address, metrics) = address.trim().split_once(' ').context("expected two addresses")?;
        let (address, metrics) = (address.to_owned(), metrics.parse()?);
        Ok(Self { child: KillOnDrop(child), socket: socket(directory), address, metrics, _output: output })
    }

    /// Returns the `host:port` to which agents connect.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the path of the local socket for operators.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// Stops the manager gracefully and waits for it to exit.
    pub fn stop(mut self) -> anyhow::Result<()> {
        drop(self.child.0.stdin.take());
        let status = self.child.0.wait()?;
        ensure!(status.success(), "the manager ended: {status}");
        Ok(())
    }
}
