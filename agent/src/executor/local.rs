//! Performs operations on this machine: images, containers, networks and volumes.
//!
//! ```text
//! DIR/state/        the agent's task records
//! DIR/images/       image content and unpacked layers
//! DIR/containers/   the runtime's directory for each container
//! DIR/sockets/      the tasks' Docker sockets
//! DIR/forwarding/   the state of log forwarders
//! DIR/log-history/  compressed copies of rotated logs and of the logs of removed tasks
//! DIR/proxy/        the HTTP proxy's logs
//! DIR/builds/       the build cache
//! ```
//!
//! Volumes are in a separate directory, which is kept when the node leaves the cluster.
//!
//! The executor has three parts: [`Containers`], [`Storage`] and [`DataPath`]. Each part uses only the later parts and
//! the shared [`LocalNode`], and only its own modules can access its fields.

mod containers;
mod data_path;
mod directory_sizes;
mod disk_probe;
mod disk_watch;
mod health;
mod live_changes;
mod memory_guard;
mod node;
mod prune;
mod state_writer;
mod storage;
mod tasks;
mod usage_meter;

pub use disk_probe::is_disk_dead;

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use swarm_agent_core::{ImageRefKey, Operation, RecordChange, RecoveredState};
use swarm_errors::chain;
use swarm_image::RegistryOptions;
use swarm_model::{Assignment, DataPort, EngineDescription, NodeId, TaskId};
use swarm_pki::PeerTls;
use swarm_proto::v1::copy_from_task::Content;
use swarm_proto::v1::{ExamineNetworks, NodeNetworks, PruneNode, PrunedNode};
use swarm_remove::remove_tree;
use swarm_runtime::logs::{ReadOptions, Reader, Stream};
use swarm_runtime::{Container, LogLimits, Runtime, RuntimeConfig, Signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{Executor, IdleContainer, LogLine, LogOptions, LogReader};
use crate::builds::{BuildError, BuildEvent, BuildRequest, Builds, BuiltImage, CachedContext};
use crate::docker_engine::DockerEngine;
use crate::event_sender::EventSender;
use crate::images::{GcRoots, Images, OpenImagesError};
use crate::log_history::{self, HistoryLimits, LOG_HISTORY_DIRECTORY, LogHistory};
use crate::manager_connections::Managers;
use crate::state_store::{StateError, StateStore};
use crate::volumes::{VolumeLocks, VolumeStore};
pub(crate) use containers::probe::run_command;
use containers::{Containers, file_system, idle, kept_files, leases, prepare, probe, recover};
pub use data_path::NetworkOptions;
use data_path::{
    DataPath, down_backends, encryption, hand_over, health_port, host_listeners, network_report, networks,
    proxy,
};
use node::LocalNode;
use storage::{Storage, moves, warm_copies};
use usage_meter::UsageMeter;

#[derive(Debug, Clone)]
pub struct LocalConfig {
    /// The agent's directory. It is created with mode 0700 if it is missing.
    pub directory: PathBuf,
    /// The directory of the named volumes. It holds the operator's data, and is kept when the node leaves the cluster.
    pub volumes: PathBuf,
    /// The manager's directory, which exists only on managers, and the free bytes that it needs to accept changes.
    pub manager_disk: Option<(PathBuf, u64)>,
    pub node: NodeId,
    pub engine: EngineDescription,
    /// The directories with CDI device files. Later directories take precedence.
    pub device_directories: Vec<PathBuf>,
    /// The parent of the containers' cgroups. See `RuntimeConfig`.
    pub cgroup_parent: String,
    /// The executable that implements the `shim` subcommand. See `RuntimeConfig`.
    pub shim_executable: PathBuf,
    /// The installed path of the daemon's executable. If the file is replaced, the next daemon may be an older version.
    pub executable_path: PathBuf,
    /// The socket of the Docker Engine on this host, if it is not the usual one.
    pub docker_engine: Option<PathBuf>,
    pub log_limits: LogLimits,
    pub log_history: HistoryLimits,
    pub network: NetworkOptions,
    pub registry: RegistryOptions,
    /// The credentials for node-to-node connections. With `None`, the node does not serve other nodes.
    pub peer_tls: Option<PeerTls>,
}

#[derive(Debug, thiserror::Error)]
pub enum OpenLocalError {
    #[error("cannot create {path}", path = path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot open the agent's state directory")]
    State(#[from] StateError),
    #[error("cannot open this node's image storage")]
    Images(#[from] OpenImagesError),
    #[error("cannot open the build cache")]
    Builds(#[source] io::Error),
    #[error("cannot initialize the container runtime")]
    Runtime(#[from] swarm_runtime::OpenError),
    #[error("cannot list the existing containers on this node")]
    Adopt(#[from] swarm_runtime::AdoptError),
}

pub struct LocalExecutor {
    builds: Arc<Builds>,
    containers: Arc<Containers>,
    storage: Arc<Storage>,
    data_path: Arc<DataPath>,
    meter: Arc<UsageMeter>,
    node: Arc<LocalNode>,
}

fn vital_task(task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    swarm_vital::task("agent background task", task)
}

impl LocalExecutor {
    /// Opens the stored state and adopts an earlier agent's containers. Blocks, and must run inside the async runtime.
    pub fn open(
        config: LocalConfig,
        managers: Managers,
        events: EventSender,
    ) -> Result<(Arc<Self>, RecoveredState), OpenLocalError> {
        let directory = &config.directory;
        let make = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        make.map_err(|source| OpenLocalError::Directory { path: directory.clone(), source })?;
        let runtime = Runtime::open(RuntimeConfig {
            root: directory.join("containers"),
            cgroup_parent: config.cgroup_parent.clone(),
            shim_executable: config.shim_executable.clone(),
            log_limits: config.log_limits,
        })?;
        let runtime = Arc::new(runtime);
        let images = Images::open(&directory.join("images"), managers.clone(), config.registry.clone())?;
        let stopping = CancellationToken::new();
        let builds =
            Builds::open(&directory.join("builds"), images.clone(), Arc::clone(&runtime), stopping.clone());
        let state = StateStore::open(&directory.join("state"))?;
        let builds = Arc::new(builds.map_err(OpenLocalError::Builds)?);
        let (pending_writes, host_state, tasks, task_tracker) = Default::default();
        let node = Arc::new(LocalNode {
            memory: memory_guard::MemoryGuard::new(&config.cgroup_parent),
            config,
            state,
            pending_writes,
            images,
            runtime,
            host_state,
            managers,
            events,
            tasks,
            stopping,
            task_tracker,
        });
        let data_path = Arc::new(DataPath::new(Arc::clone(&node)));
        let storage = Arc::new(Storage::new(Arc::clone(&node), Arc::clone(&data_path)));
        let containers = Containers::new(Arc::clone(&node), Arc::clone(&data_path), Arc::clone(&storage));
        let containers = Arc::new(containers);
        let recovered = recover::recover(&containers)?;
        node.task_tracker.spawn(vital_task(host_listeners::report(Arc::clone(&data_path))));
        node.task_tracker.spawn(vital_task(encryption::maintain_tunnels(Arc::clone(&data_path))));
        node.task_tracker.spawn(vital_task(proxy::run(Arc::clone(&data_path))));
        node.task_tracker.spawn(vital_task(data_path::saved_routes::run(Arc::clone(&data_path))));
        node.task_tracker.spawn(vital_task(data_path::uplink::watch(Arc::clone(&data_path))));
        node.task_tracker.spawn(vital_task(leases::renew_leases(Arc::clone(&containers))));
        node.task_tracker.spawn(vital_task(state_writer::run_writer(Arc::clone(&node))));
        let meter = UsageMeter::new(&node);
        node.task_tracker.spawn(vital_task(storage::report_sizes(Arc::clone(&storage), Arc::clone(&meter))));
        node.task_tracker.spawn(vital_task(storage::report_docker(Arc::clone(&node))));
        node.task_tracker.spawn(vital_task(storage::sweep_trash(Arc::clone(&storage))));
        node.task_tracker.spawn(vital_task(disk_probe::monitor_disks(Arc::clone(&node))));
        node.task_tracker.spawn(vital_task(disk_watch::watch_free_space(Arc::clone(&node))));
        node.task_tracker.spawn(vital_task(disk_watch::enforce_disk_limits(Arc::clone(&node))));
        node.task_tracker
            .spawn(vital_task(log_history::maintain(containers.log_history(), node.stopping.clone())));
        node.task_tracker.spawn(vital_task(Arc::clone(&meter).watch_memory(Arc::clone(&node))));
        node.task_tracker.spawn(vital_task(Arc::clone(&meter).run(node.stopping.clone())));
        Ok((Arc::new(Self { builds, containers, storage, data_path, meter, node }), recovered))
    }

    fn collect_garbage(
        &self,
        images: BTreeSet<ImageRefKey>,
        unused_retention: Duration,
        discarded: BTreeSet<ImageRefKey>,
    ) {
        let (node, builds) = (Arc::clone(&self.node), Arc::clone(&self.builds));
        self.node.task_tracker.spawn(async move {
            let runtime = Arc::clone(&node.runtime);
            let layers = tokio::task::spawn_blocking(move || runtime.layers_in_use()).await;
            let layers = layers.unwrap_or_else(|error| Err(io::Error::other(error)));
            node.images.collect_garbage(GcRoots { images, unused_retention, discarded, layers }).await;
            // The panic hook has already reported any panic.
            let _ = tokio::task::spawn_blocking(move || builds.prune_and_sync()).await;
        });
    }
}

impl Executor for LocalExecutor {
    fn probe_host(&self, addresses: Vec<Ipv4Addr>, port: DataPort) -> BoxFuture<'static, bool> {
        Box::pin(async move { crate::reachability::is_host_up(&addresses, port).await })
    }

    fn persist(&self, changes: Vec<RecordChange>) {
        self.node.pending_writes.enqueue(changes);
    }

    fn start_operation(&self, operation: Operation) {
        let (node, data_path) = (Arc::clone(&self.node), Arc::clone(&self.data_path));
        let (containers, storage) = (Arc::clone(&self.containers), Arc::clone(&self.storage));
        match operation {
            Operation::OpenNetwork(addressing) => data_path::open(data_path, addressing),
            Operation::ProgramMesh(mesh) => data_path::program_mesh(data_path, mesh),
            Operation::ProgramNetworks(tables) => networks::program_networks(data_path, tables),
            Operation::ServeRoutes(table) => data_path.serve_routes(table),
            Operation::SetHealthPort(request) => health_port::configure(&data_path, request),
            Operation::ProbeHosts { addresses, port } => data_path::probe_hosts(&node, addresses, port),
            Operation::PublishDownBackends(report) => down_backends::publish(&data_path, report),
            Operation::PollDownBackends(nodes) => down_backends::poll(data_path, nodes),
            Operation::SetPorts(assignment) => data_path::set_ports(data_path, assignment),
            Operation::ApplySettings(assignment) => {
                live_changes::apply_settings(node, data_path, storage, assignment)
            }
            Operation::Unpause(task) => live_changes::unpause(node, task),
            Operation::Adopt(assignment) => {
                containers.add_to_log_history(&assignment);
                prepare::adopt(node, Arc::clone(&assignment));
                data_path::adopt_stray_network(data_path, assignment)
            }
            Operation::Prepare(assignment) => prepare::prepare(containers, assignment),
            Operation::CancelPrepare(task) => prepare::cancel(&node, task),
            Operation::Start(assignment, files) => containers::start(containers, assignment, files),
            Operation::RefreshFiles(assignment, files) => containers::refresh_files(node, assignment, files),
            Operation::Probe { assignment, kind, probe } => probe::start(node, assignment, kind, probe),
            Operation::FindListeners { assignment, pid, needs_clients } => {
                containers::find_listeners(node, assignment, pid, needs_clients)
            }
            Operation::CancelProbe { task, kind } => probe::cancel(&node, task, kind),
            Operation::Stop(assignment) => containers::stop(node, assignment),
            Operation::Kill(task) => containers::kill(&node, task),
            Operation::DiscardFiles(task) => containers::discard_files(&node, task),
            Operation::KeepFiles(task) => kept_files::sync_layer(&node, task),
            Operation::InheritFiles { task, from } => {
                node.tasks.upsert(task, |local| local.predecessors = from)
            }
            Operation::RemoveFilesWith { task, service } => {
                node.tasks.upsert(task, |local| local.last_task_of = Some(service))
            }
            Operation::Remove(task) => containers::remove(containers, task),
            Operation::CollectGarbage { images, unused_retention, discarded } => {
                self.collect_garbage(images, unused_retention, discarded)
            }
            Operation::ReceiveVolume { key, from, images } => moves::receive(storage, key, from, images),
            Operation::SendVolume { key, to, node_index, max_rate_bytes, source } => {
                moves::send(storage, key, (to, node_index), max_rate_bytes, source);
            }
            Operation::HoldCopy { key, from } => warm_copies::receive_copy(storage, key, from),
            Operation::RefreshCopy { key, to, node_index, epoch, others } => {
                storage::replication::replicate(storage, (key, epoch), others, (to, node_index));
            }
            Operation::PullImages(images) => warm_copies::pull_standby_images(node, images),
            Operation::ResetConnections(tasks) => data_path::lost_tasks::reset_connections(data_path, tasks),
            Operation::FailOver(key) => warm_copies::promote_copy(storage, key),
            Operation::DropCopy(key) => warm_copies::drop_copy(storage, key),
            Operation::FinishSending(key) => moves::finish(&storage, &key),
            Operation::CancelMove(key) => moves::cancel(&storage, &key),
            Operation::HoldTrash(ids) => storage.volumes().trash().holds.set_ids(ids),
            Operation::RecordSuccessors(successors) => storage::record_successors(storage, successors),
            Operation::DeleteVolume { volume, epoch, trash } => {
                storage::delete_volume(storage, volume, epoch, trash.map(|it| *it))
            }
        }
    }

    fn open_log(&self, task: TaskId, options: LogOptions) -> Option<Box<dyn LogReader>> {
        let id = task.to_string();
        if !self.node.config.directory.join("containers").join(&id).exists() {
            return None;
        }
        let since = options.since.and_then(|since| jiff::Timestamp::try_from(since).ok());
        let options = ReadOptions { tail_lines: options.tail, since, until_now: !options.follow };
        Some(Box::new(LocalLog(self.node.runtime.log_reader(&id, options))))
    }

    fn log_history(&self) -> Option<Arc<LogHistory>> {
        Some(self.containers.log_history())
    }

    fn container(&self, task: TaskId) -> Option<Arc<Container>> {
        self.node.tasks.container(task)
    }

    fn open_idle_container(
        &self,
        assignment: Arc<Assignment>,
    ) -> BoxFuture<'_, Result<IdleContainer, String>> {
        idle::open(Arc::clone(&self.containers), assignment).boxed()
    }

    fn read_file_system(
        &self,
        assignment: Arc<Assignment>,
        content: Content,
        out: Box<dyn io::Write + Send>,
    ) -> BoxFuture<'_, Result<(), String>> {
        file_system::read(Arc::clone(&self.node), assignment, content, out).boxed()
    }

    fn stop_signal(&self, assignment: &Assignment) -> Signal {
        containers::configured_stop_signal(&self.node, assignment)
    }

    fn set_stop_signal(&self, task: TaskId, signal: Option<Signal>) {
        self.node.tasks.with_task(task, |local| local.stop_signal = signal);
    }

    fn set_paused(&self, task: TaskId, is_paused: bool) -> BoxFuture<'static, Result<(), String>> {
        let node = Arc::clone(&self.node);
        let changed =
            self.node.task_tracker.spawn_blocking(move || live_changes::set_paused(&node, task, is_paused));
        changed.map(|done| done.unwrap_or_else(|error| Err(error.to_string()))).boxed()
    }

    fn forbid_restart(&self, task: TaskId) {
        self.node.tasks.with_task(task, |local| local.is_killed |= local.container.is_some());
    }

    fn volumes(&self) -> Option<&VolumeStore> {
        Some(self.storage.volumes())
    }

    fn docker_engine(&self) -> Option<DockerEngine> {
        Some(DockerEngine::new(self.node.config.docker_engine.clone()))
    }

    fn volume_writers(&self) -> Option<&dyn crate::volumes::snapshot::VolumeWriters> {
        Some(&*self.storage)
    }

    fn volume_locks(&self) -> &VolumeLocks {
        self.storage.locks()
    }

    fn check_disk_mounted(&self, path: &std::path::Path) -> io::Result<()> {
        self.node.runtime.check_disk_mounted(path)
    }

    fn mounted_sources(&self) -> io::Result<BTreeSet<PathBuf>> {
        self.node.runtime.bind_sources_in_use()
    }

    fn open_build_context(&self, id: &[u8]) -> io::Result<CachedContext> {
        self.builds.open_context(id)
    }

    fn build(
        &self,
        request: BuildRequest,
        events: mpsc::Sender<BuildEvent>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Result<BuiltImage, BuildError>> {
        let (data_path, builds) = (Arc::clone(&self.data_path), Arc::clone(&self.builds));
        let build = async move {
            let network = data_path
                .ready_network()
                .await
                .map_err(io::Error::other)
                .map_err(BuildError::node_error("build"))?;
            builds.build(network, request, events, cancel).await
        };
        self.node.task_tracker.track_future(build).boxed()
    }

    fn fetch_image(&self, image: swarm_model::ImageRef) -> BoxFuture<'static, Result<(), String>> {
        let images = self.node.images.clone();
        async move { images.ensure_ready(&image, |_| {}).await.map(drop).map_err(|error| error.to_string()) }
            .boxed()
    }

    fn prune(&self, request: PruneNode, needed: BTreeSet<ImageRefKey>) -> BoxFuture<'static, PrunedNode> {
        let (node, builds, meter) =
            (Arc::clone(&self.node), Arc::clone(&self.builds), Arc::clone(&self.meter));
        // A separate task finishes the deletion even if the operator's stream closes.
        let pruned = self.node.task_tracker.spawn(prune::prune(node, builds, meter, request, needed));
        let interrupted = |_| PrunedNode { errors: vec!["interrupted".to_owned()], ..PrunedNode::default() };
        pruned.map(move |result| result.unwrap_or_else(interrupted)).boxed()
    }

    fn cache_directory(&self) -> Option<&std::path::Path> {
        Some(&self.node.config.directory)
    }

    fn evict(
        &self,
        cache: super::Cache,
        min_unused: Duration,
        needed: BTreeSet<ImageRefKey>,
    ) -> BoxFuture<'_, ()> {
        prune::evict(&self.node, Arc::clone(&self.builds), cache, min_unused, needed).boxed()
    }

    fn examine_networks(&self, request: ExamineNetworks) -> BoxFuture<'static, NodeNetworks> {
        network_report::examine(Arc::clone(&self.data_path), request).boxed()
    }

    fn check_host(&self) -> Option<BoxFuture<'static, Vec<swarm_model::NodeFault>>> {
        let (node, containers) = (Arc::clone(&self.node), Arc::clone(&self.containers));
        let check = self
            .node
            .task_tracker
            .spawn_blocking(move || health::check_host(&node, containers.log_failures()));
        Some(check.map(Result::unwrap_or_default).boxed())
    }

    fn backend_faults(&self) -> Vec<swarm_model::NodeFault> {
        self.node.host_state.lock().backend_faults()
    }

    fn encrypted_tunnels(&self) -> Option<super::EncryptedTunnels> {
        encryption::tunnels_in_use(&self.data_path)
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        self.node.stopping.cancel();
        self.node.task_tracker.close();
        self.node.task_tracker.wait().boxed()
    }

    fn hand_over(&self) -> BoxFuture<'_, ()> {
        let data_path = Arc::clone(&self.data_path);
        // The panic hook has already reported any panic.
        tokio::task::spawn_blocking(move || hand_over::hand_over(&data_path)).map(drop).boxed()
    }

    fn remove_cluster_data(&self) -> BoxFuture<'_, Result<(), String>> {
        let (node, data_path) = (Arc::clone(&self.node), Arc::clone(&self.data_path));
        let clear = tokio::task::spawn_blocking(move || clear_node(&node, &data_path));
        clear.map(|done| done.unwrap_or_else(|error| Err(error.to_string()))).boxed()
    }
}

/// Removes all containers, networks, task records and images of this node. Volumes are kept.
fn clear_node(node: &LocalNode, data_path: &DataPath) -> Result<(), String> {
    let mut failures = Vec::new();
    for found in node.runtime.adopt().map_err(|error| chain(&error))? {
        if let Err(error) = node.runtime.remove(&found.id) {
            failures.push(chain(&error));
        }
    }
    node.tasks.clear();
    failures.extend(data_path::clear(data_path).err());
    node.runtime.remove_cgroup_parent();
    for name in
        ["state", "images", "containers", "builds", "sockets", "forwarding", "proxy", LOG_HISTORY_DIRECTORY]
    {
        let path = node.config.directory.join(name);
        if let Err(error) = remove_tree(&path) {
            failures.push(format!("cannot remove {}: {error}", path.display()));
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

struct LocalLog(Reader);

impl LogReader for LocalLog {
    fn read_batch(&mut self) -> Result<Vec<LogLine>, String> {
        let entries = self.0.read_batch().map_err(|error| chain(&error))?;
        let line = |entry: swarm_runtime::logs::LogEntry| LogLine {
            at_micros: u64::try_from(entry.time.as_microsecond()).unwrap_or(0),
            is_stderr: entry.stream == Stream::Stderr,
            bytes: entry.bytes,
            is_partial: entry.partial,
        };
        Ok(entries.into_iter().map(line).collect())
    }
}
