//! Runs managers as real daemons on separate hosts, for benchmarks of the whole control plane.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use swarm_manager::keys::{Keyring, OpenedKeyFile};
use swarm_model::MANAGER_PORT;
use swarm_pki::{Credentials, Dialler};
use swarm_proto::v1;
use swarm_proto::v1::nodes_client::NodesClient;
use swarm_tests::e2e::{Cluster, Options};

use super::grpc_client::GrpcConnection;
use super::operator::Operator;
use super::process::{self, Usage};

const LOG_THREAD: &str = "manager-log";
const SEGMENT_BYTES: u64 = 8 << 20;
const LEADER_POLL_ATTEMPTS: u32 = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The open-file limit. A single process holds a connection for each of thousands of agents.
const OPEN_FILES: u64 = 16_384;

/// A cluster whose nodes 1 to `count` are managers. The managers are drained, so they run no tasks.
#[derive(Debug)]
pub struct Managers {
    pub cluster: Cluster,
    count: u16,
    /// The number of a node that is not in the cluster yet and can join as a manager.
    spare: Option<u16>,
}

impl Managers {
    pub fn start(count: u16) -> anyhow::Result<Self> {
        Self::with_workers(count, 0)
    }

    /// Starts `count` managers and `workers` workers. The workers are numbered after the managers.
    pub fn with_workers(count: u16, workers: u16) -> anyhow::Result<Self> {
        let options = Options { nodes: count + workers, managers: count, ..Options::default() };
        Self::with_options(options, None)
    }

    /// Starts `count` managers and a spare daemon that has not joined the cluster.
    pub fn with_spare(count: u16) -> anyhow::Result<Self> {
        let options = Options { nodes: count + 1, managers: count, spares: 1, ..Options::default() };
        Self::with_options(options, Some(count + 1))
    }

    fn with_options(options: Options, spare: Option<u16>) -> anyhow::Result<Self> {
        process::raise_open_file_limit(OPEN_FILES)?;
        let count = options.managers;
        let cluster = Cluster::with(options);
        for number in 1..=count {
            cluster.ctl_ok(&format!("node update --availability drain node-{number}"));
        }
        Ok(Self { cluster, count, spare })
    }

    pub fn numbers(&self) -> impl Iterator<Item = u16> + use<> {
        1..=self.count
    }

    /// The node numbers of the managers and of the spare node.
    pub fn all_with_spare(&self) -> impl Iterator<Item = u16> + use<> {
        self.numbers().chain(self.spare)
    }

    /// Joins the spare node as a manager, and returns the time until the node is a voter.
    pub fn join_spare(&self) -> anyhow::Result<Duration> {
        let number = self.spare.context("there is no spare node")?;
        let token = self.cluster.ctl_ok("cluster join-token -q manager");
        let started = Instant::now();
        self.cluster.join(number, token.trim());
        self.cluster.wait_voting(usize::from(self.count) + 1);
        let took = started.elapsed();
        self.cluster.ctl_ok(&format!("node update --availability drain node-{number}"));
        Ok(took)
    }

    /// The duration of the slowest batch in the daemons' logs, or 0 if no batch was slow enough to be logged.
    pub fn slowest_batch_ms(&self) -> anyhow::Result<u64> {
        let mut slowest = 0;
        for number in self.all_with_spare() {
            let log = std::fs::read_to_string(self.cluster.log(number))?;
            let slow = log.lines().filter(|line| line.contains("the manager is running slowly"));
            let took = slow.filter_map(|line| line.split_once("took.ms=")?.1.split(' ').next()?.parse().ok());
            slowest = took.fold(slowest, u64::max);
        }
        Ok(slowest)
    }

    /// The address of a manager's TLS port.
    pub fn address(&self, number: u16) -> String {
        self.cluster.endpoint(number, MANAGER_PORT).to_string()
    }

    pub fn addresses(&self) -> Vec<String> {
        self.numbers().map(|number| self.address(number)).collect()
    }

    pub async fn operator(&self, number: u16) -> anyhow::Result<Operator> {
        Operator::connect(&self.cluster.socket(number)).await
    }

    /// Waits for a leader and returns its node number.
    pub async fn leader(&self) -> anyhow::Result<u16> {
        for _ in 0..LEADER_POLL_ATTEMPTS {
            for number in self.numbers() {
                let Ok(operator) = self.operator(number).await else { continue };
                let mut nodes = NodesClient::new(operator.channel()).max_decoding_message_size(64 << 20);
                let Ok(list) = nodes.list(v1::ListNodesRequest {}).await else { continue };
                let leader = list.into_inner().nodes.into_iter().find(|node| node.leader);
                let name = leader.and_then(|node| node.engine).map(|engine| engine.hostname);
                if let Some(number) = name.and_then(|name| name.strip_prefix("node-")?.parse().ok()) {
                    return Ok(number);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("there is no leader")
    }

    /// Connects over mutual TLS with the certificate of the manager `from`, as managers connect to each other.
    pub async fn dial(&self, from: u16, to: u16) -> anyhow::Result<GrpcConnection> {
        let data = self.cluster.data(from);
        let OpenedKeyFile::Unlocked(keyring) = Keyring::open(&data.join("manager"))? else {
            bail!("the manager's disk is locked");
        };
        let unwrap = |wrapped: &str| keyring.unwrap_private_key(wrapped);
        let credentials = Credentials::load_encrypted(&data.join("node.pem"), unwrap)?;
        let dialler = Dialler::new(&credentials.context("a manager has credentials")?)?;
        let address = self.address(to);
        GrpcConnection::handshake(dialler.connect_tls(&address).await?, &address).await
    }

    pub fn usage(&self, number: u16) -> anyhow::Result<Usage> {
        Usage::for_pid(self.cluster.daemon_pid(number))
    }

    /// The number of writes to a manager's Raft log. Writes that queue up behind a sync share the next sync.
    pub fn log_writes(&self, number: u16) -> anyhow::Result<u64> {
        Ok(process::write_counters(self.cluster.daemon_pid(number), LOG_THREAD)?.calls)
    }

    /// The bytes that a manager has written to its Raft log since it started, excluding the zero fill of new segments.
    pub fn log_bytes(&self, number: u16) -> anyhow::Result<u64> {
        let written = process::write_counters(self.cluster.daemon_pid(number), LOG_THREAD)?.bytes;
        let mut segments = 0;
        for entry in std::fs::read_dir(self.cluster.data(number).join("manager/log"))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            segments = segments.max(name.trim_end_matches(".log").parse().unwrap_or(0));
        }
        // The first segment is created before the log thread starts.
        Ok(written.saturating_sub(SEGMENT_BYTES * u64::saturating_sub(segments, 1)))
    }
}
