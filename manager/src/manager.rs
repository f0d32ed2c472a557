//! A manager's lifecycle: it is created for a new cluster or opened from disk, serves the API, and stops.
//!
//! ```text
//! DIR/log/     Raft log
//! DIR/state/   checkpoints of the applied state
//! DIR/images/  content of the cluster's image store
//! ```

mod addresses;
mod autolock;
mod disconnect_removed;
mod error;
mod initial_credentials;

use std::fs::{self, DirBuilder};
use std::net::SocketAddrV4;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use swarm_errors::ignore_not_found;
use swarm_image::RegistryOptions;
use swarm_manager_core::api::{ApiError, CreateCluster, GetNode, LocalManagerState, NewNode, UpdateNode};
use swarm_manager_core::first_raft_id;
use swarm_manager_core::interface::Config;
use swarm_model::{
    Availability, DataPort, EngineDescription, JoinSecrets, MachineId, NodeId, NodeRole, NodeSpec, Principal,
};
use swarm_pki::{
    Authority, Credentials, Dialler, JoinSecret, RevocationList, TlsError, reporting_server_config,
};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tracing::info;

use crate::authority::{AdmissionError, ClusterAuthority};
use crate::backup::Backup;
use crate::engine::Engine;
use crate::images::{Images, collect_on_first_election};
use crate::keys::Keyring;
use crate::metrics::Metrics;
use crate::operations::{Operations, TaskConnection};
use crate::peer_probe::ManagerSurvey;
use crate::raft_transport::Peers;
use crate::server::Listener;
use crate::task_logs::LogBroker;
use crate::task_streams::TaskStreams;
use crate::traffic::TrafficStore;
use crate::usage::UsageStore;
use autolock::follow_autolock;
use disconnect_removed::disconnect_removed_peers;
use initial_credentials::{InitialCredentials, first_credentials, random_bytes};

pub use error::ManagerError;

/// The directory that keeps the state of an unfinished bootstrap, until newer stale state replaces it.
const STALE_STATE_DIRECTORY: &str = "leftover";
/// The directories of the [`Engine`], and the key that encrypts them.
const STATE_PATHS: [&str; 3] = ["log", "state", "data.key"];
/// The heartbeat interval for a small cluster. A host that fails without notice is detected within 1.5 s.
const HEARTBEAT_MS: u32 = 500;
/// The time limit for a new cluster's first write: one election and one sync, even on a very slow disk.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long running calls may take to finish when the manager stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub struct ManagerConfig {
    /// The data directory. It is created if necessary, and is accessible only to its owner.
    pub directory: PathBuf,
    /// The address of the TLS listener.
    pub listen: SocketAddrV4,
    /// The `host:port` at which nodes reach this manager.
    pub advertise: String,
    /// The Raft member ID that was issued with the certificate, or `None` for the cluster's first manager.
    pub raft_id: Option<u64>,
    pub engine: EngineDescription,
    /// The registries that are accessed over plain HTTP.
    pub insecure_registries: Vec<String>,
    /// The ID of the machine that the manager runs on, used to detect a clone that claims the same node.
    pub machine: Option<MachineId>,
    /// Whether the host has rebooted since the manager last ran, so its disk may have been restored from a snapshot.
    pub may_be_restored: bool,
}

#[derive(Debug, Clone)]
pub struct BootstrapOptions {
    pub gateway_pool: ipnet::Ipv4Net,
    pub data_port: DataPort,
    /// The availability of the first node.
    pub availability: Availability,
}

/// A running manager. Dropping it without [`Manager::stop`] acts like a power cut, except that the process continues.
pub struct Manager {
    operations: Operations,
    keyring: Keyring,
    tls: Arc<ArcSwap<ServerConfig>>,
    dialler: Dialler,
    listen_address: SocketAddrV4,
    node: NodeId,
    tasks: Vec<JoinHandle<()>>,
    server_task: std::sync::Mutex<Option<JoinHandle<()>>>,
}

impl Manager {
    /// Creates and serves a new cluster with this node as its first manager. The caller must store the returned
    /// credentials. State from an unfinished bootstrap is moved aside, so the call can be retried after an error.
    pub async fn bootstrap(
        config: ManagerConfig,
        bootstrap: BootstrapOptions,
    ) -> Result<(Self, Credentials), ManagerError> {
        let listener = listen(config.listen).await?;
        make_directory(&config.directory)?;
        move_stale_state_aside(&config.directory)?;
        let initial = InitialCredentials::new()?;
        let keyring = Keyring::create(&config.directory)?;
        let manager = Self::start(&config, listener, &initial.credentials, keyring)?;
        let created =
            tokio::time::timeout(BOOTSTRAP_TIMEOUT, manager.create_cluster(&config, &bootstrap, &initial));
        match created.await.unwrap_or(Err(ManagerError::CreateTimeout)) {
            Ok(()) => {
                info!(cluster.id = %initial.credentials.identity().cluster, "created a cluster");
                Ok((manager, initial.credentials))
            }
            Err(error) => {
                manager.stop().await;
                Err(error)
            }
        }
    }

    /// Restores and serves a backup's cluster with this node as its only manager. The caller must store the returned
    /// credentials. Existing state in the directory is moved aside.
    pub async fn restore(config: ManagerConfig, backup: Backup) -> Result<(Self, Credentials), ManagerError> {
        let listener = listen(config.listen).await?;
        make_directory(&config.directory)?;
        move_stale_state_aside(&config.directory)?;
        let keyring = Keyring::create(&config.directory)?;
        let cluster = backup.salvaged_state.cluster();
        let authority =
            Authority::load(&cluster.root_certificate, &cluster.root_key).map_err(ManagerError::Authority)?;
        let credentials = first_credentials(&authority, cluster.id, cluster.certificate_life)?;
        let node = NewNode {
            id: credentials.identity().node,
            role: NodeRole::Manager,
            engine: config.engine.clone(),
            manager_address: Some(config.advertise.clone()),
        };
        let (directory, key) = (config.directory.clone(), keyring.key().clone());
        let write = move || crate::force_new_cluster::restore(&directory, &key, backup, node);
        let written = tokio::task::spawn_blocking(write).await;
        written.map_err(|_| ManagerError::Interrupted)?.map_err(ManagerError::Restore)?;
        let manager = Self::start(&config, listener, &credentials, keyring)?;
        info!(cluster.id = %credentials.identity().cluster, "restored a cluster");
        Ok((manager, credentials))
    }

    /// Restarts a manager from its state on disk. After an error, nothing is left running.
    pub async fn open(
        config: ManagerConfig,
        credentials: &Credentials,
        keyring: Keyring,
    ) -> Result<Self, ManagerError> {
        // Without its log, the manager would start empty, deny that a cluster exists, or forget its vote.
        let log = config.directory.join("log");
        if !log.is_dir() {
            return Err(ManagerError::NoLog { path: log });
        }
        Self::join(config, credentials, keyring).await
    }

    /// Starts a manager that the cluster has admitted, and that receives its log from the other managers. An
    /// interrupted join resumes. The directory must not contain state from an earlier membership.
    pub async fn join(
        config: ManagerConfig,
        credentials: &Credentials,
        keyring: Keyring,
    ) -> Result<Self, ManagerError> {
        let listener = listen(config.listen).await?;
        make_directory(&config.directory)?;
        Self::start(&config, listener, credentials, keyring)
    }

    fn start(
        config: &ManagerConfig,
        listener: TcpListener,
        credentials: &Credentials,
        keyring: Keyring,
    ) -> Result<Self, ManagerError> {
        let identity = *credentials.identity();
        if identity.role != NodeRole::Manager {
            return Err(ManagerError::NotAManager);
        }
        let listen_address = bound_address(&listener, config.listen)?;
        let raft_id = config.raft_id.unwrap_or_else(|| first_raft_id(identity.node));
        let dialler = Dialler::new(credentials).map_err(ManagerError::Tls)?;
        let (peers, losses) = Peers::new(dialler.clone(), raft_id, config.advertise.clone());
        let core = Config {
            machine: config.machine,
            may_be_restored: config.may_be_restored,
            ..Config::new(identity.node, raft_id, random_bytes()?)
        };
        let engine = Engine::start(core, &config.directory, keyring.key(), peers.raft_sender())
            .map_err(ManagerError::Engine)?;
        let tls = Arc::new(ArcSwap::new(tls_config(credentials, &engine).map_err(ManagerError::Tls)?));
        let registries = RegistryOptions::with_plain_http(&config.insecure_registries);
        let images =
            Images::open(&config.directory.join("images"), registries, engine.clone(), peers.clone())
                .map_err(ManagerError::Images)?;
        let operations = Operations {
            engine: engine.clone(),
            hostname: config.engine.hostname.as_str().into(),
            docker_server: Arc::default(),
            images,
            logs: LogBroker::new(engine.clone()),
            task_streams: TaskStreams::default(),
            restores: Arc::default(),
            adoptions: Arc::default(),
            usage: UsageStore::default(),
            traffic: TrafficStore::default(),
            authority: ClusterAuthority::new(engine.clone(), peers.clone()),
            keyring: keyring.clone(),
            peers: peers.clone(),
            revocations: RevocationList::default(),
            stop_token: CancellationToken::new(),
        };
        let server_task = operations.serve(listener, Arc::clone(&tls), identity.cluster);
        let tasks = vec![
            spawn(collect_on_first_election(engine.clone(), operations.images.clone())),
            spawn(operations.images.clone().replicate()),
            spawn(operations.images.clone().renew_logins()),
            spawn(disconnect_removed_peers(engine.clone(), operations.revocations.clone())),
            spawn(follow_autolock(engine.clone(), keyring.clone())),
            spawn(addresses::replicate_addresses(engine.clone(), peers.clone())),
            spawn(operations.usage.clone().record_history(engine.clock())),
            spawn(operations.traffic.clone().record_history(engine.clone())),
            spawn(crate::background::run(operations.clone())),
            spawn(peers.sync_with_engine(engine, losses)),
        ];
        info!(node.id = %identity.node, address = %listen_address, "the manager is up");
        let server_task = std::sync::Mutex::new(Some(server_task));
        let node = identity.node;
        Ok(Self { operations, keyring, tls, dialler, listen_address, node, tasks, server_task })
    }

    async fn create_cluster(
        &self,
        config: &ManagerConfig,
        bootstrap: &BootstrapOptions,
        initial: &InitialCredentials,
    ) -> Result<(), ManagerError> {
        let engine = &self.operations.engine;
        let identity = initial.credentials.identity();
        let create = CreateCluster {
            id: identity.cluster,
            root_certificate: initial.authority.root_pem().to_owned(),
            root_key: initial.root_key.clone(),
            join: JoinSecrets {
                worker: JoinSecret::generate().reveal(),
                manager: JoinSecret::generate().reveal(),
            },
            gateway_pool: bootstrap.gateway_pool,
            data_port: bootstrap.data_port,
            heartbeat_ms: HEARTBEAT_MS,
            node: NewNode {
                id: identity.node,
                role: NodeRole::Manager,
                engine: config.engine.clone(),
                manager_address: Some(config.advertise.clone()),
            },
        };
        engine.command(Principal::Manager, Box::new(create)).await.map_err(ManagerError::Create)?;
        if bootstrap.availability == Availability::Active {
            return Ok(());
        }
        let node = identity.node.to_string();
        let found = engine.query(GetNode(node.clone())).await.map_err(ManagerError::Create)?.node;
        let spec = NodeSpec { availability: bootstrap.availability, ..found.spec.clone() };
        let update = UpdateNode { node, version: found.version, spec };
        engine.command(Principal::Manager, update).await.map(drop).map_err(ManagerError::Create)
    }

    /// Returns the gRPC services for the node's local socket. Its callers are operators, so only root may have access
    /// to it.
    pub fn local_routes(&self) -> Routes {
        self.operations.routes(Listener::Local)
    }

    /// Passes the connections of tasks' Docker sockets to `serve`. Only the first call has an effect.
    pub fn serve_docker_sockets(&self, serve: impl Fn(TaskConnection) + Send + Sync + 'static) {
        self.operations.docker_server.get_or_init(|| Box::new(serve));
    }

    pub fn metrics(&self) -> Metrics {
        Metrics { engine: self.operations.engine.clone(), usage: self.operations.usage.clone() }
    }

    /// Returns this manager's local state. Works without a leader.
    pub async fn local_state(&self) -> Result<LocalManagerState, ApiError> {
        self.operations.engine.local_state().await
    }

    /// Queries whether the other managers in `state` have a leader. Returns within `limit`.
    pub async fn survey_peers(&self, state: &LocalManagerState, limit: Duration) -> ManagerSurvey {
        ManagerSurvey::probe_all(state, &self.operations.peers, limit).await
    }

    /// Returns the key that encrypts this manager's disk.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Issues this manager a new certificate for the signing request, from local state and without a quorum. Returns
    /// the chain and the trusted roots. Fails if the local state does not list this node as a manager.
    pub async fn issue_own_certificate(&self, request: &str) -> Result<(String, String), AdmissionError> {
        let admission = self.operations.authority.renew_own_certificate(self.node, request).await?;
        Ok((admission.certificate_chain, admission.root_certificates))
    }

    /// Returns the address of the TLS listener, which is useful if port 0 was requested.
    pub fn address(&self) -> SocketAddrV4 {
        self.listen_address
    }

    pub fn engine(&self) -> &Engine {
        &self.operations.engine
    }

    /// Uses `credentials` for new connections. Existing connections stay open, and an error changes nothing.
    pub fn replace_credentials(&self, credentials: &Credentials) -> Result<(), TlsError> {
        let tls = tls_config(credentials, self.engine())?;
        self.dialler.set_credentials(credentials)?;
        self.tls.store(tls);
        Ok(())
    }

    /// Resolves when this manager has failed permanently, e.g. after a disk error.
    pub async fn wait_for_failure(&self) {
        self.operations.engine.wait_for_failure().await;
    }

    pub async fn transfer_leadership(&self) {
        self.operations.engine.step_down().await;
    }

    /// Closes all streams and calls, and makes the state durable.
    pub async fn stop(&self) {
        let engine = &self.operations.engine;
        // Leadership is transferred first, while messages from the other managers still arrive.
        self.transfer_leadership().await;
        self.operations.stop_token.cancel();
        let serving = self.server_task.lock().ok().and_then(|mut serving| serving.take());
        if let Some(mut serving) = serving
            && tokio::time::timeout(DRAIN_TIMEOUT, &mut serving).await.is_err()
        {
            serving.abort();
        }
        self.tasks.iter().for_each(JoinHandle::abort);
        engine.stop().await;
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        self.operations.stop_token.cancel();
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(swarm_vital::task("manager background task", task))
}

/// Returns the TLS configuration. It reports nodes with expired certificates, so that `status` can list them.
fn tls_config(credentials: &Credentials, engine: &Engine) -> Result<Arc<ServerConfig>, TlsError> {
    let engine = engine.clone();
    reporting_server_config(credentials, move |node| engine.report_expired_certificate(node))
}

async fn listen(address: SocketAddrV4) -> Result<TcpListener, ManagerError> {
    TcpListener::bind(address).await.map_err(|source| ManagerError::Listen { address, source })
}

fn bound_address(listener: &TcpListener, requested: SocketAddrV4) -> Result<SocketAddrV4, ManagerError> {
    match listener.local_addr() {
        Ok(std::net::SocketAddr::V4(address)) => Ok(address),
        Ok(std::net::SocketAddr::V6(_)) => unreachable!("it was bound to an IPv4 address"),
        Err(source) => Err(ManagerError::Listen { address: requested, source }),
    }
}

fn make_directory(path: &Path) -> Result<(), ManagerError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|source| ManagerError::Directory { path: path.to_owned(), source })
}

/// Moves aside state that an interrupted first start may have left without matching credentials. The latest such state
/// is kept instead of deleted, because the daemon may wrongly assume that it is in no cluster.
pub fn move_stale_state_aside(directory: &Path) -> Result<(), ManagerError> {
    let failed = |source| ManagerError::Directory { path: directory.to_owned(), source };
    let stale = STATE_PATHS.map(|name| directory.join(name)).into_iter().filter(|path| path.exists());
    let stale: Vec<PathBuf> = stale.collect();
    if stale.is_empty() {
        return Ok(());
    }
    let aside = directory.join(STALE_STATE_DIRECTORY);
    ignore_not_found(fs::remove_dir_all(&aside)).map_err(failed)?;
    make_directory(&aside)?;
    for path in stale {
        let name = path.file_name().expect("a name was joined").to_owned();
        fs::rename(&path, aside.join(name)).map_err(failed)?;
    }
    Ok(())
}
