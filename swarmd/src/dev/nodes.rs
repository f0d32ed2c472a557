//! The node processes of a dev cluster.

use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal};
use swarm_model::AcmeSettings;
use swarm_network::DevNetwork;
use swarm_proto::v1;
use tonic::transport::{Channel, Endpoint, Uri};

use super::directory::ClusterDirs;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct NodeProcesses(Vec<NodeProcess>);

struct NodeProcess {
    number: u16,
    child: Child,
    exited: bool,
}

impl NodeProcesses {
    pub fn start(&mut self, number: u16, network: &DevNetwork, dirs: &ClusterDirs) -> anyhow::Result<()> {
        let data = dirs.data_dir(number);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&data)?;
        let log = File::create(data.join("swarmd.log"))?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("swarmd")
            .arg("--data-dir")
            .arg(&data)
            .arg("--socket")
            .arg(dirs.socket(number))
            .args(["--listen", &format!("{}:{}", network.node_address(number), swarm_model::MANAGER_PORT)])
            .args(["--hostname", &format!("node-{number}")])
            .args(["--cgroup-parent", &dirs.cgroup_parent(number)])
            .arg("--ephemeral")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // A separate process group keeps Ctrl-C away from the nodes, which this process stops itself.
            .process_group(0);
        let child =
            network.spawn(number, &mut command).with_context(|| format!("cannot start node {number}"))?;
        self.0.push(NodeProcess { number, child, exited: false });
        Ok(())
    }

    /// Initializes the cluster on node 1 and joins the other nodes concurrently. Returns when all nodes are ready.
    pub async fn form_cluster(&mut self, network: &DevNetwork, dirs: &ClusterDirs) -> anyhow::Result<()> {
        let formed = async {
            let first = connect(&dirs.socket(1)).await;
            let init = v1::InitRequest {
                advertise_address: network.node_address(1).to_string(),
                ..Default::default()
            };
            v1::local_client::LocalClient::new(first.clone()).init(init).await.map_err(status_to_error)?;
            let request = v1::GetJoinTokenRequest { role: v1::NodeRole::Worker as i32 };
            let token = v1::clusters_client::ClustersClient::new(first.clone())
                .get_join_token(request)
                .await
                .map_err(status_to_error)?;
            let token = token.into_inner();
            let mut joins = tokio::task::JoinSet::new();
            for number in 2..=network.node_count() {
                let request = v1::JoinRequest {
                    token: token.token.clone(),
                    managers: token.managers.clone(),
                    advertise_address: network.node_address(number).to_string(),
                    ..Default::default()
                };
                let socket = dirs.socket(number);
                joins.spawn(async move {
                    let channel = connect(&socket).await;
                    v1::local_client::LocalClient::new(channel).join(request).await.map_err(status_to_error)
                });
            }
            while let Some(joined) = joins.join_next().await {
                joined??;
            }
            wait_until_ready(first.clone(), usize::from(network.node_count())).await?;
            use_local_ca(first).await
        };
        tokio::select! {
            formed = tokio::time::timeout(STARTUP_TIMEOUT, formed) => formed.context("timed out waiting for the nodes to form a cluster")?,
            ended = wait_for_exit(&mut self.0) => bail!("{}", startup_failure_message(ended, dirs)),
        }
    }

    /// Reports each node that exits. Returns an error once all nodes have exited.
    pub async fn watch(&mut self) -> anyhow::Result<()> {
        loop {
            let number = wait_for_exit(&mut self.0).await;
            eprintln!("node-{number} has exited; its tasks will be rescheduled on other nodes");
            if self.0.iter().all(|node| node.exited) {
                bail!("all nodes have exited");
            }
        }
    }

    /// Sends SIGTERM to all nodes, which then remove their containers. Kills the nodes that still run after `limit`.
    pub async fn stop(&mut self, limit: Duration) -> anyhow::Result<()> {
        for node in self.0.iter().filter(|node| !node.exited) {
            send_signal(&node.child, Signal::TERM);
        }
        let deadline = Instant::now() + limit;
        let mut killed = Vec::new();
        while self.0.iter_mut().any(|node| !node.has_exited()) {
            if Instant::now() > deadline {
                for node in self.0.iter_mut().filter(|node| !node.exited) {
                    killed.push(node.number);
                    node.child.kill().context("cannot kill a node's swarmd process")?;
                    node.child.wait().context("cannot wait for a node's swarmd process to exit")?;
                    node.exited = true;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if killed.is_empty() {
            Ok(())
        } else {
            bail!("dev cluster nodes {killed:?} timed out while shutting down and were killed")
        }
    }
}

impl NodeProcess {
    fn has_exited(&mut self) -> bool {
        self.exited |= !matches!(self.child.try_wait(), Ok(None));
        self.exited
    }
}

fn send_signal(child: &Child, signal: Signal) {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // The child has not been reaped yet, so its PID cannot have been reused.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// Waits for the next node to exit, and returns its number.
async fn wait_for_exit(nodes: &mut [NodeProcess]) -> u16 {
    loop {
        if let Some(number) = nodes
            .iter_mut()
            .filter(|node| !node.exited)
            .find_map(|node| node.has_exited().then_some(node.number))
        {
            return number;
        }
        tokio::time::sleep(EXIT_CHECK_INTERVAL).await;
    }
}

fn startup_failure_message(number: u16, dirs: &ClusterDirs) -> String {
    let log = std::fs::read_to_string(dirs.data_dir(number).join("swarmd.log")).unwrap_or_default();
    let lines: Vec<&str> = log.lines().rev().take(10).collect();
    let lines: Vec<&str> = lines.into_iter().rev().collect();
    format!("node {number} failed to start; last lines of its log:\n{}", lines.join("\n"))
}

async fn wait_until_ready(manager: Channel, nodes: usize) -> anyhow::Result<()> {
    let mut client = v1::nodes_client::NodesClient::new(manager);
    loop {
        let list = client.list(v1::ListNodesRequest {}).await.map_err(status_to_error)?.into_inner().nodes;
        if list.iter().filter(|node| node.state() == v1::NodeState::Ready).count() == nodes {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Selects the local CA for routes, because no public CA can reach a dev cluster to validate a host name.
async fn use_local_ca(manager: Channel) -> anyhow::Result<()> {
    let request = v1::SetAcmeRequest {
        directory: Some(AcmeSettings::LOCAL_CA_DIRECTORY.to_owned()),
        ..Default::default()
    };
    let set = v1::routes_client::RoutesClient::new(manager).set_acme(request).await;
    set.map(drop)
        .map_err(status_to_error)
        .context("cannot select the local CA for the certificates of routes")
}

/// Connects as soon as the node listens; the caller bounds the wait.
pub async fn connect(socket: &Path) -> Channel {
    loop {
        let path = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { tokio::net::UnixStream::connect(path).await.map(TokioIo::new) }
        });
        match Endpoint::from_static("http://swarmd.local").connect_with_connector(connector).await {
            Ok(channel) => return channel,
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

fn status_to_error(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}
