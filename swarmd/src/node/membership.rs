//! Starts and stops the components of a cluster member: the agent and, on managers, the manager.

use std::future::Future;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context;
use futures_util::FutureExt;
use swarm_agent::{
    Agent, AgentConfig, LinkState, LocalConfig, LocalExecutor, Managers, NetworkOptions, Parallelism,
    ShutdownHandle, TunnelProber, UnreachableError,
};
use swarm_image::RegistryOptions;
use swarm_manager::backup::Backup;
use swarm_manager::keys::Keyring;
use swarm_manager::{BootstrapOptions, Manager, ManagerConfig};
use swarm_model::{CertificateReport, EngineDescription, NodeRole, ShutdownNotice, Timestamp};
use swarm_pki::{Credentials, Dialler, NodeIdentity, PeerTls};
use swarm_proto::v1;
use tracing::warn;

use crate::config::Config;
use crate::docker_api;
use crate::local_socket::ManagerRouter;
use crate::node::data_dir::{DataDir, MembershipRecord, RaftMembership};
use crate::node::discovery::Discovery;

pub fn join_request(
    token: swarm_pki::JoinToken,
    managers: Vec<String>,
    engine: &EngineDescription,
    manager_address: String,
) -> swarm_pki::JoinRequest {
    swarm_pki::JoinRequest {
        token,
        managers,
        hostname: engine.hostname.clone(),
        data_address: engine.data_address.to_string(),
        manager_address,
        host_networks: Vec::new(),
    }
}

/// The initial state of a cluster's first manager.
pub enum ClusterSource {
    New(BootstrapOptions),
    Restore(Box<Backup>),
}

/// The data that `cluster doctor` needs to check connectivity to the managers and the other nodes.
pub struct DiagnosticInputs {
    pub data_address: Ipv4Addr,
    pub managers: Vec<String>,
    pub credentials: Arc<Credentials>,
    pub tunnels: TunnelProber,
}

/// The running components of a node that is in a cluster.
pub struct Membership {
    record: MembershipRecord,
    credentials: Arc<Credentials>,
    manager: Option<Arc<Manager>>,
    agent: Agent,
    managers: Managers,
    dialers: Dialers,
    discovery: Discovery,
}

/// The agent's TLS dialers for managers and for other nodes, which authenticate with the node's credentials.
struct Dialers {
    to_managers: Dialler,
    to_nodes: PeerTls,
}

impl Dialers {
    fn new(credentials: &Credentials) -> anyhow::Result<Self> {
        Ok(Self { to_managers: Dialler::new(credentials)?, to_nodes: PeerTls::new(credentials)? })
    }

    fn set_credentials(&self, credentials: &Credentials) -> anyhow::Result<()> {
        self.to_managers.set_credentials(credentials)?;
        Ok(self.to_nodes.set_credentials(credentials)?)
    }
}

impl Membership {
    /// Creates a cluster, or restores one from a backup, with this node as its only manager.
    pub async fn create_cluster(
        config: &Config,
        record: MembershipRecord,
        engine: EngineDescription,
        source: ClusterSource,
        router: &ManagerRouter,
    ) -> anyhow::Result<Self> {
        let data_dir = DataDir::new(config);
        let manager = manager_config(config, &record, engine.clone());
        let (manager, credentials) = match source {
            ClusterSource::New(bootstrap) => {
                Manager::bootstrap(manager, bootstrap).await.context("cannot create the cluster")?
            }
            ClusterSource::Restore(backup) => {
                Manager::restore(manager, *backup).await.context("cannot restore the cluster")?
            }
        };
        let started = data_dir
            .save_membership(&record, &credentials, Some(manager.keyring()))
            .and_then(|()| start_connected_agent(config, &record, engine, &credentials));
        match started {
            Ok((agent, managers, dialers)) => {
                docker_api::serve_to_tasks(&manager);
                router.set_manager(&manager);
                let (manager, credentials) = (Some(Arc::new(manager)), Arc::new(credentials));
                let discovery =
                    Discovery::start(&record, manager.as_ref(), &agent, &managers, &dialers.to_nodes);
                Ok(Self { record, credentials, manager, agent, managers, dialers, discovery })
            }
            Err(error) => {
                manager.stop().await;
                data_dir.delete_membership()?;
                Err(error)
            }
        }
    }

    /// Saves newly issued credentials and starts the node as a new member.
    pub async fn join_cluster(
        config: &Config,
        record: MembershipRecord,
        engine: EngineDescription,
        credentials: Credentials,
        router: &ManagerRouter,
    ) -> anyhow::Result<Self> {
        let data_dir = DataDir::new(config);
        swarm_manager::move_stale_state_aside(&data_dir.manager_dir())?;
        let keyring = data_dir.new_keyring(credentials.identity().role)?;
        data_dir.save_membership(&record, &credentials, keyring.as_ref())?;
        match Self::resume(config, record, engine, credentials, keyring, router).await {
            Ok(membership) => Ok(membership),
            Err(error) => {
                data_dir.delete_membership()?;
                Err(error)
            }
        }
    }

    /// Restarts the member in the role of its new credentials. Containers keep running.
    pub async fn change_role(
        self,
        config: &Config,
        engine: EngineDescription,
        renewed: swarm_pki::Membership,
        router: &ManagerRouter,
    ) -> anyhow::Result<Self> {
        let data_dir = DataDir::new(config);
        let mut record = self.record.clone();
        self.stop(router, false).await;
        record.managers = renewed.managers;
        record.raft_member = renewed.raft_id.map(|raft_id| RaftMembership { raft_id, joined: false });
        // The Raft log of a removed manager must never be reused, not even by a later manager on this node.
        if renewed.credentials.identity().role == NodeRole::Manager {
            data_dir.delete_manager_state()?;
        }
        let keyring = data_dir.new_keyring(renewed.credentials.identity().role)?;
        data_dir.save_membership(&record, &renewed.credentials, keyring.as_ref())?;
        if renewed.credentials.identity().role == NodeRole::Worker {
            data_dir.delete_manager_state()?;
        }
        Self::resume(config, record, engine, renewed.credentials, keyring, router).await
    }

    /// Switches to new credentials for the same role. No connection is dropped.
    pub fn renew(&mut self, config: &Config, credentials: Credentials) -> anyhow::Result<()> {
        let keyring = self.manager.as_ref().map(|manager| manager.keyring());
        DataDir::new(config).save_credentials(&credentials, keyring)?;
        if let Some(manager) = &self.manager {
            manager.replace_credentials(&credentials)?;
        }
        self.dialers.set_credentials(&credentials)?;
        // Report the certificate only once it is saved and in use, because the managers then rely on the report.
        report_certificate(&self.managers, &credentials)?;
        self.credentials = Arc::new(credentials);
        Ok(())
    }

    /// Adds manager addresses that came from the operator or a manager, because all known managers may be gone.
    pub fn add_managers(&self, managers: &[String]) {
        self.managers.add_addresses(managers);
        self.agent.add_managers(managers.to_vec());
    }

    /// Like [`Self::add_managers`], but a manager also contacts each of these addresses until the manager there responds.
    pub fn reconnect_to(&self, managers: Vec<String>) {
        self.add_managers(&managers);
        self.discovery.set_named_managers(managers);
    }

    /// Whether the agent is not connected to the leader, because no manager is reachable or there is no leader.
    pub fn is_disconnected(&self) -> bool {
        !matches!(self.agent.status().borrow().connection.link, LinkState::Up { .. })
    }

    /// Issues a new certificate for a manager whose certificate has expired. The other managers reject the expired
    /// certificate, and their own may have expired too. Returns `None` on a worker.
    pub async fn reissue_own_certificate(&self) -> anyhow::Result<Option<Credentials>> {
        let Some(manager) = &self.manager else { return Ok(None) };
        let key = swarm_pki::NodeKey::generate()?;
        let (chain, roots) = manager.issue_own_certificate(&key.signing_request()?).await?;
        Ok(Some(key.into_credentials(&chain, &roots)?))
    }

    /// Starts the node from its saved membership. `keyring` is set if the node is a manager.
    pub async fn resume(
        config: &Config,
        mut record: MembershipRecord,
        engine: EngineDescription,
        credentials: Credentials,
        keyring: Option<Keyring>,
        router: &ManagerRouter,
    ) -> anyhow::Result<Self> {
        let manager = match keyring {
            None => None,
            Some(keyring) => {
                let manager = manager_config(config, &record, engine.clone());
                let started = match &mut record.raft_member {
                    Some(raft_member) if !raft_member.joined => {
                        let joined = Manager::join(manager, &credentials, keyring).await;
                        raft_member.joined = joined.is_ok();
                        DataDir::new(config).save_record(&record)?;
                        joined
                    }
                    Some(_) | None => Manager::open(manager, &credentials, keyring).await,
                };
                Some(Arc::new(started.context("cannot start the manager")?))
            }
        };
        let (agent, managers, dialers) = start_connected_agent(config, &record, engine, &credentials)?;
        match &manager {
            Some(manager) => {
                docker_api::serve_to_tasks(manager);
                router.set_manager(manager);
            }
            None => router.set_worker(),
        }
        let discovery = Discovery::start(&record, manager.as_ref(), &agent, &managers, &dialers.to_nodes);
        let member =
            Self { record, credentials: Arc::new(credentials), manager, agent, managers, dialers, discovery };
        if member.manager.is_some() {
            // Adds this node's own manager, because all other known managers may be gone.
            member.add_managers(&[member.record.advertise.to_string()]);
        }
        Ok(member)
    }

    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    pub fn record(&self) -> &MembershipRecord {
        &self.record
    }

    pub fn manager(&self) -> Option<&Arc<Manager>> {
        self.manager.as_ref()
    }

    pub fn shutdown_handle(&self) -> ShutdownHandle {
        self.agent.shutdown_handle()
    }

    /// Returns the node's link to the managers, which also provides the role that they assign to the node.
    pub fn managers(&self) -> &Managers {
        &self.managers
    }

    /// Returns a future that resolves when the manager's disk fails, or `None` on a worker.
    pub fn disk_failure(&self) -> Option<impl Future<Output = ()> + Send + 'static> {
        self.manager.as_ref().map(|manager| {
            let manager = Arc::clone(manager);
            async move { manager.wait_for_failure().await }
        })
    }

    pub fn diagnostic_inputs(&self) -> DiagnosticInputs {
        DiagnosticInputs {
            data_address: self.record.data_address,
            // Uses the current list, because the managers from the time of joining may have been demoted since.
            managers: self.managers.addresses(),
            credentials: Arc::clone(&self.credentials),
            tunnels: self.agent.tunnel_prober(),
        }
    }

    pub fn fill_status(&self, status: &mut v1::LocalStatus) {
        let identity = self.credentials.identity();
        let agent = self.agent.status().borrow().clone();
        status.node_id = identity.node.to_string();
        status.cluster_id = identity.cluster.to_string();
        status.role = v1::NodeRole::from(identity.role) as i32;
        status.connected = matches!(agent.connection.link, LinkState::Up { .. });
        status.managers = self.managers.addresses();
        status.data_address = self.record.data_address.to_string();
        let response = agent.shutdown.and_then(|going| going.response);
        status.waits_for = response.map(|response| response.blocking_tasks).unwrap_or_default();
    }

    /// Stops the agent and the manager. Containers keep running unless `remove_containers` is set.
    pub async fn stop(self, router: &ManagerRouter, remove_containers: bool) {
        router.set_no_cluster();
        self.discovery.stop().await;
        if !remove_containers {
            self.agent.stop().await;
        } else if let Err(reason) = self.agent.leave().await {
            warn!(
                reason = reason,
                "cannot clean up after leaving the cluster; some containers or network \
                 settings may remain on this node"
            );
        }
        if let Some(manager) = self.manager {
            manager.stop().await;
        }
    }
}

fn manager_config(config: &Config, record: &MembershipRecord, engine: EngineDescription) -> ManagerConfig {
    let listen = record.listen_address(config.listen);
    if let Some(configured) = config.listen.filter(|configured| *configured != listen) {
        warn!(%configured, %listen, "this host does not have the configured listen address; update `listen` in the swarmd \
             configuration");
    }
    ManagerConfig {
        directory: DataDir::new(config).manager_dir(),
        listen,
        advertise: record.advertise.to_string(),
        raft_id: record.raft_member.map(|raft_member| raft_member.raft_id),
        engine,
        insecure_registries: config.insecure_registries.clone(),
        machine: Some(record.machine_identity().id),
        may_be_restored: record.is_first_start_in_boot,
    }
}

/// Starts the node's agent, together with its connections to the managers and to other nodes.
fn start_connected_agent(
    config: &Config,
    record: &MembershipRecord,
    engine: EngineDescription,
    credentials: &Credentials,
) -> anyhow::Result<(Agent, Managers, Dialers)> {
    let dialers = Dialers::new(credentials)?;
    let current = dialers.to_managers.clone();
    let managers = Managers::new(move |address| {
        let dialler = current.clone();
        let dial = async move {
            let dialled = dialler.connect(&address).await;
            dialled.map_err(|error| UnreachableError {
                manager: address,
                reason: format!("{:#}", anyhow::Error::new(error)),
            })
        };
        dial.boxed()
    });
    report_certificate(&managers, credentials)?;
    managers.set_machine(record.machine_identity());
    let peer_tls = Some(dialers.to_nodes.clone());
    let agent = start_agent(config, record, engine, credentials.identity(), &managers, peer_tls)?;
    Ok((agent, managers, dialers))
}

/// Removes the cluster's containers and network settings from a locked or suspended node, without contacting a manager.
pub async fn clean_up_offline(
    config: &Config,
    record: &MembershipRecord,
    engine: EngineDescription,
    identity: &NodeIdentity,
) -> anyhow::Result<()> {
    let agent = start_agent(config, record, engine, identity, &unreachable_managers(), None)?;
    agent.leave().await.map_err(|reason| {
        anyhow::anyhow!(
            "cannot remove all of the cluster's containers and network settings \
             from this node: {reason}"
        )
    })
}

/// Stops the containers of a locked or suspended node, each with its own stop signal and grace period.
pub async fn stop_containers(
    config: &Config,
    record: &MembershipRecord,
    engine: EngineDescription,
    identity: &NodeIdentity,
) -> anyhow::Result<()> {
    let agent = start_agent(config, record, engine, identity, &unreachable_managers(), None)?;
    agent.shutdown_handle().announce(Some(ShutdownNotice::Shutdown));
    agent.shutdown_handle().wait_until_ready(ShutdownNotice::Shutdown).await;
    agent.stop().await;
    Ok(())
}

fn unreachable_managers() -> Managers {
    Managers::new(|manager| {
        let reason = "this node is locked or suspended".to_owned();
        std::future::ready(Err(UnreachableError { manager, reason })).boxed()
    })
}

fn start_agent(
    config: &Config,
    record: &MembershipRecord,
    engine: EngineDescription,
    identity: &NodeIdentity,
    managers: &Managers,
    peer_tls: Option<PeerTls>,
) -> anyhow::Result<Agent> {
    let local = LocalConfig {
        directory: DataDir::new(config).agent_dir(),
        volumes: DataDir::new(config).volumes_dir(),
        manager_disk: Some((DataDir::new(config).manager_dir(), swarm_manager::RESUME_FREE_BYTES)),
        node: identity.node,
        engine: engine.clone(),
        device_directories: config.cdi_spec_dirs.clone(),
        docker_engine: config.docker_engine.clone(),
        cgroup_parent: config.cgroup_parent.clone(),
        shim_executable: "/proc/self/exe".into(),
        executable_path: std::env::current_exe()
            .context("cannot determine the path of the swarmd executable")?,
        log_limits: swarm_runtime::LogLimits::default(),
        log_history: config.log_history,
        network: NetworkOptions {
            ports_open_to_tasks: config.container_host_ports.clone(),
            allow_metadata: config.container_cloud_metadata,
            guards_public_addresses: config.guard_public_addresses,
            stores_route_keys: config.store_route_keys,
            spare_namespaces: config.spare_namespaces,
            ..NetworkOptions::default()
        },
        registry: RegistryOptions::with_plain_http(&config.insecure_registries),
        peer_tls,
    };
    let cpus = usize::try_from(engine.resources.cpu_nanos / 1_000_000_000).unwrap_or(usize::MAX);
    let agent = AgentConfig {
        cluster: identity.cluster,
        node: identity.node,
        engine,
        managers: record.managers.clone(),
        parallelism: Parallelism::for_cpus(cpus),
        device_directories: config.cdi_spec_dirs.clone(),
    };
    let open = |answers| LocalExecutor::open(local, managers.clone(), answers);
    Agent::start(agent, managers.clone(), open)
        .context("cannot start the agent (the part of swarmd that runs tasks)")
}

fn report_certificate(managers: &Managers, credentials: &Credentials) -> anyhow::Result<()> {
    if let Some(root) = credentials.issuer_root_digest()? {
        let micros = |time: SystemTime| {
            let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            Timestamp::from_micros(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
        };
        let (from, to) = credentials.validity()?;
        let (valid_from, valid_until) = (micros(from), micros(to));
        let root_digest = root.to_string();
        managers.set_certificate(CertificateReport { root_digest, valid_from, valid_until });
    }
    Ok(())
}
