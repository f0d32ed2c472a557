//! Real agents with fake executors. Each agent has its own credentials and connection, but runs no containers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use swarm_agent::{Agent, AgentConfig, FakeExecutor, Managers, OperationDelays, Parallelism};
use swarm_model::{EngineDescription, Platform, Resources};
use swarm_pki::{Dialler, JoinRequest, JoinToken, join};

const MAX_CONCURRENT_JOINS: usize = 32;
/// The nodes' data addresses are loopback addresses, so a manager's liveness probes never leave its host.
const FIRST_DATA_ADDRESS: u32 = Ipv4Addr::new(127, 18, 0, 1).to_bits();

/// A set of agents, each with the fake executor that simulates its node.
pub struct Fleet {
    nodes: Vec<(Agent, FakeExecutor)>,
}

impl Fleet {
    /// Joins `count` workers to a cluster with a token. Each worker gets its own certificate.
    pub async fn join(token: &str, managers: &[String], count: u16) -> anyhow::Result<Self> {
        let token: JoinToken = token.parse()?;
        let joins = (0..count).map(|number| join_one(token, managers.to_vec(), number));
        let nodes = stream::iter(joins).buffer_unordered(MAX_CONCURRENT_JOINS).try_collect().await?;
        Ok(Self { nodes })
    }

    pub fn running_counts(&self) -> Vec<usize> {
        self.nodes.iter().map(|(_, node)| node.running_tasks().len()).collect()
    }

    pub async fn stop(self) {
        for (agent, _) in self.nodes {
            agent.stop().await;
        }
    }
}

async fn join_one(
    token: JoinToken,
    managers: Vec<String>,
    number: u16,
) -> anyhow::Result<(Agent, FakeExecutor)> {
    let engine = fake_engine(&format!("agent-{number}"), (FIRST_DATA_ADDRESS + u32::from(number)).into());
    let request = JoinRequest {
        token,
        managers: managers.clone(),
        hostname: engine.hostname.clone(),
        data_address: engine.data_address.to_string(),
        manager_address: String::new(),
        host_networks: Vec::new(),
    };
    let joined = join(&request).await?;
    let identity = joined.credentials.identity();
    let config = AgentConfig {
        cluster: identity.cluster,
        node: identity.node,
        engine,
        managers,
        parallelism: Parallelism::default(),
        device_directories: Vec::new(),
    };
    let dialled = Managers::from(Dialler::new(&joined.credentials)?);
    let node = FakeExecutor::new(OperationDelays::default());
    let executor = node.clone();
    let agent = Agent::start(config, dialled, move |events| {
        let recovered = executor.attach(events);
        Ok::<_, Infallible>((Arc::new(executor), recovered))
    });
    match agent {
        Ok(agent) => Ok((agent, node)),
        Err(never) => match never {},
    }
}

/// Describes a machine with 64 CPUs and 256 GiB of memory.
pub fn fake_engine(hostname: &str, data_address: Ipv4Addr) -> EngineDescription {
    EngineDescription {
        hostname: hostname.to_owned(),
        platform: Platform { os: "linux".to_owned(), arch: Platform::canonical_arch(std::env::consts::ARCH) },
        resources: Resources { cpu_nanos: 64_000_000_000, memory_bytes: 256 << 30 },
        labels: BTreeMap::new(),
        data_address,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        generic_resources: [].into(),
        devices: [].into(),
        unsupported_limits: Default::default(),
        memory_limit_bytes: None,
        lacks_ipv6_mtu: false,
    }
}
