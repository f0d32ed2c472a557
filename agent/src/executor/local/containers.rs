//! Starts, monitors, stops and removes containers.

pub(super) mod file_system;
pub(super) mod idle;
pub(super) mod kept_files;
pub(super) mod leases;
pub(super) mod prepare;
pub(super) mod probe;
pub(super) mod recover;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use swarm_agent_core::{Event, Exit, StartFailure, TaskFile, may_restart};
use swarm_errors::chain;
use swarm_model::{Assignment, FileTarget, TaskId, TemplateContext};
use swarm_network::{NodeNetwork, loopback_only_netns};
use swarm_runtime::{
    Container, ContainerError, ContainerSpec, Failure, Network, Outcome, Runtime, SharedStartInputs, Signal,
    StartError,
};

use super::data_path::networks::{attach, hosts_file, join_networks, serve_dns};
use super::data_path::{DataPath, publish_ports, start_proxy_relays};
use super::storage::Storage;
use super::tasks::{LocalTask, container_name};
use super::{LocalNode, state_writer};
use crate::container::{
    confidential_data, embedded_dns_resolv_conf, expand_templates, mounted_files, resolv_conf, stop_signal,
};
use crate::docker_socket::DockerSockets;
use crate::log_forwarding::LogForwarding;
use crate::log_history::{LOG_HISTORY_DIRECTORY, LiveTask, LogHistory};
use crate::pidfd::wait_for_exit;
use leases::LeaseClient;

/// The services that the node's containers need while they run.
pub(super) struct Containers {
    docker_sockets: DockerSockets,
    log_forwarding: LogForwarding,
    log_history: Arc<LogHistory>,
    leases: LeaseClient,
    layer_locks: idle::LayerLocks,
    storage: Arc<Storage>,
    data_path: Arc<DataPath>,
    node: Arc<LocalNode>,
}

impl Containers {
    pub fn new(node: Arc<LocalNode>, data_path: Arc<DataPath>, storage: Arc<Storage>) -> Self {
        let LocalNode { config, runtime, managers, task_tracker, stopping, .. } = &*node;
        let (sockets, logs) = (config.directory.join("sockets"), config.directory.join("forwarding"));
        let docker_sockets = DockerSockets::new(sockets, managers.clone(), stopping.clone());
        let log_forwarding =
            LogForwarding::new(logs, Arc::clone(runtime), task_tracker.clone(), stopping.clone());
        let (history, proxy) = (config.directory.join(LOG_HISTORY_DIRECTORY), config.directory.join("proxy"));
        let log_history = Arc::new(LogHistory::open(history, proxy, config.log_history));
        let leases = LeaseClient::new(managers.clone());
        let layer_locks = idle::LayerLocks::default();
        Self { docker_sockets, log_forwarding, log_history, leases, layer_locks, storage, data_path, node }
    }

    pub fn log_history(&self) -> Arc<LogHistory> {
        Arc::clone(&self.log_history)
    }

    pub fn add_to_log_history(&self, assignment: &Assignment) {
        let directory = self.node.runtime.log_directory(&container_name(assignment));
        self.log_history.add_task(LiveTask::new(assignment, directory));
    }

    /// Saves the output of a container that is about to be removed. Forwarding moves the files, so it comes last.
    fn preserve_logs(&self, task: TaskId) {
        self.log_history.remove_task(task);
        self.log_forwarding.preserve_logs(task);
    }

    pub fn log_failures(&self) -> BTreeSet<String> {
        self.log_forwarding.failures()
    }
}

pub(super) fn start(containers: Arc<Containers>, assignment: Arc<Assignment>, files: Vec<TaskFile>) {
    containers.node.task_tracker.clone().spawn(async move {
        let task = assignment.task;
        let layer_lock = idle::lock_for_start(&containers, &assignment).await;
        let lease = match assignment.is_fenced {
            true => containers.leases.acquire(task).await.map(Some),
            false => Ok(None),
        };
        let result = match (lease, containers.data_path.ready_network().await) {
            (Err(error), _) | (_, Err(error)) => Err(StartFailure::Failed(error)),
            (Ok(lease), Ok(network)) => {
                let (worker, assignment) = (Arc::clone(&containers), Arc::clone(&assignment));
                let start = move || start_container(&worker, &network, &assignment, files, lease);
                tokio::task::spawn_blocking(start)
                    .await
                    .unwrap_or_else(|error| Err(StartFailure::Failed(error.to_string())))
            }
        };
        drop(layer_lock);
        let started = result.as_ref().ok().cloned();
        let result = result.map(|container| container.init_pid().cast_unsigned());
        containers.node.events.send(Event::Started { task, result }).await;
        if let Some(container) = started {
            watch_exit(containers, task, container).await;
        }
    });
}

pub(super) fn find_listeners(
    node: Arc<LocalNode>,
    assignment: Arc<Assignment>,
    pid: u32,
    needs_clients: bool,
) {
    node.task_tracker.clone().spawn(async move {
        let listeners = crate::listeners::find_listeners(&assignment, pid.cast_signed(), needs_clients).await;
        node.events.send(Event::ListenersFound { task: assignment.task, pid, listeners }).await;
    });
}

fn start_container(
    containers: &Containers,
    network: &NodeNetwork,
    assignment: &Assignment,
    files: Vec<TaskFile>,
    lease: Option<Duration>,
) -> Result<Arc<Container>, StartFailure> {
    let task = assignment.task;
    let prepared = containers.node.tasks.upsert(task, |local| local.prepared_spec.take());
    let unprepared = "internal error: the task was started before its image and container spec were prepared";
    let mut spec = prepared.ok_or_else(|| StartFailure::Failed(unprepared.to_owned()))?;
    spec.lease = lease;
    // The limits of a standalone container may have changed since it was prepared.
    spec.resources = crate::container::runtime_resources(assignment);
    let container = &assignment.spec.container;
    spec.etc_files.resolv_conf = Some(match assignment.networks.is_empty() || container.host_network {
        true => resolv_conf(container),
        false => embedded_dns_resolv_conf(container),
    });
    let files = expand_files(&containers.node, assignment, files).map_err(StartFailure::Rejected)?;
    spec.confidential = confidential_data(&files).map_err(StartFailure::Failed)?;
    start_log_forwarding(containers, assignment, &spec.env)
        .map_err(|error| StartFailure::Failed(format!("cannot set up log forwarding: {error}")))?;
    containers.add_to_log_history(assignment);
    let name = container_name(assignment);
    // Registers the task's volumes before the start, so that a volume copy in progress knows about the new writer.
    containers.node.tasks.upsert(task, |local| local.apply_assignment(assignment, &containers.node.config));
    if container.oom_score_adj == 0 {
        spec.oom_score_adj = containers
            .node
            .memory
            .initial_score(assignment.spec.reservations.memory_bytes, &containers.node.tasks);
    }
    // The data check reports a failure. The task may well run on the newer files.
    let _ = containers.storage.volumes().roll_back_files(assignment, containers.storage.locks());
    let volumes = assignment.spec.container.volumes().map(str::to_owned).collect();
    let start_guard = containers.storage.locks().mark_starting(volumes);
    state_writer::write_task(&containers.node, task);
    containers.storage.volumes().accept_filled_paths(assignment);
    let started = attach_and_start(containers, network, assignment, spec);
    drop(start_guard);
    match started {
        Ok(container) => {
            containers.storage.volumes().record_host_identities(assignment);
            containers.log_forwarding.mark_running(task);
            let container = Arc::new(container);
            containers.node.tasks.upsert(task, |local| local.container = Some(Arc::clone(&container)));
            serve_dns(&containers.data_path, task);
            Ok(container)
        }
        Err(error) => {
            detach_network(network, &name, || {});
            containers.node.tasks.upsert(task, LocalTask::release);
            Err(error)
        }
    }
}

fn start_log_forwarding(containers: &Containers, assignment: &Assignment, env: &[String]) -> io::Result<()> {
    let spec = &assignment.spec.container;
    let Some(driver) = spec.log_driver.as_ref().filter(|driver| driver.forwards_logs()) else {
        return Ok(());
    };
    let facts = TemplateContext::new(assignment, containers.node.config.node, &containers.node.config.engine);
    let origin = driver.build_origin(&facts, spec, env).map_err(io::Error::other)?;
    containers.log_forwarding.start(driver.clone(), origin)
}

fn expand_files(
    node: &LocalNode,
    assignment: &Assignment,
    files: Vec<TaskFile>,
) -> Result<Vec<TaskFile>, String> {
    let facts = TemplateContext::new(assignment, node.config.node, &node.config.engine);
    expand_templates(&facts, assignment, files).map_err(|error| error.to_string())
}

fn attach_and_start(
    containers: &Containers,
    network: &NodeNetwork,
    assignment: &Assignment,
    mut spec: ContainerSpec,
) -> Result<Container, StartFailure> {
    if let Some(primary) = &assignment.network_of {
        let no_primary = |_| {
            StartFailure::NoPrimary(format!(
                "this sidecar cannot share the network of task {primary}: that task is not running \
                 on this node"
            ))
        };
        spec.network = Network::Netns(network.task_netns(&primary.to_string()).map_err(no_primary)?);
    } else if assignment.spec.container.no_network {
        let netns = loopback_only_netns().map_err(|error| StartFailure::Failed(chain(&error)))?;
        spec.network = Network::Netns(netns);
    } else if assignment.has_own_network() {
        let netns = attach(network, assignment).map_err(StartFailure::Failed)?;
        // Joins networks before publishing ports: an earlier UDP flow would keep its NAT entry for the wrong address.
        spec.kept_fds =
            join_networks(&containers.data_path, network, assignment).map_err(StartFailure::Failed)?;
        publish_ports(network, assignment).map_err(StartFailure::Failed)?;
        spec.network = Network::Netns(netns);
    }
    spec.kept_fds.extend(create_docker_socket(containers, assignment)?);
    let hosts = hosts_file(&containers.data_path, network, assignment, &spec.hostname);
    spec.etc_files.hosts = Some(hosts.map_err(StartFailure::Failed)?);
    if assignment.keeps_container_files() {
        let linked = containers.node.runtime.use_kept_layer(&spec.id, &assignment.service.to_string());
        linked.map_err(|error| StartFailure::Failed(format!("cannot use the container's files: {error}")))?;
    }
    kept_files::inherit_layer(&containers.node, assignment, &spec);
    let inputs = SharedStartInputs::from_spec(&spec);
    let start = if may_restart(assignment) { Runtime::restart } else { Runtime::start };
    let started = start(&containers.node.runtime, spec)
        .inspect_err(|error| containers.node.host_state.lock().record_start_error(error));
    let container = started.map_err(|error| match error {
        // Omit the container's ID, which the operator already knows, so that the message starts with the failure.
        StartError::Failed {
            failure: failure @ (Failure::Source { .. } | Failure::SourceHung { .. }),
            ..
        } => StartFailure::Rejected(failure.to_string()),
        StartError::Failed { failure, .. } if inputs.is_permanent_failure(&failure) => {
            StartFailure::Unstartable(failure.to_string())
        }
        StartError::Failed { failure, .. } => StartFailure::Failed(failure.to_string()),
        StartError::Invalid { invalid, .. } => StartFailure::Failed(invalid.to_string()),
        error => StartFailure::Failed(chain(&error)),
    })?;
    if let Err(error) = start_proxy_relays(&container, assignment) {
        // If the kill fails, the container is removed together with its task.
        let _ = container.kill();
        return Err(StartFailure::Failed(error));
    }
    Ok(container)
}

fn create_docker_socket(
    containers: &Containers,
    assignment: &Assignment,
) -> Result<Option<OwnedFd>, StartFailure> {
    let spec = &assignment.spec.container;
    if !spec.mounts.iter().any(|mount| spec.is_cluster_api_mount(mount)) {
        return Ok(None);
    }
    let failed = |error| StartFailure::Failed(format!("cannot create the task's Docker socket: {error}"));
    let (listener, serving) = containers.docker_sockets.create(assignment.task).map_err(failed)?;
    containers.node.tasks.upsert(assignment.task, |local| local.docker_socket = Some(serving));
    Ok(Some(listener))
}

/// Waits for a container to exit, detaches its network and reports the exit. Returns early if the agent stops.
async fn watch_exit(containers: Arc<Containers>, task: TaskId, container: Arc<Container>) {
    tokio::select! {
        () = containers.node.stopping.cancelled() => return,
        // Waits for the shim, the container's parent process, which exits right after the container.
        ended = wait_for_exit(container.shim_pidfd()) => if let Err(error) = ended {
            tracing::error!(task.id = %task, %error, "cannot monitor the container; swarmd may not notice when it exits");
            return;
        }
    }
    // Detach the network first: a replacement may already be waiting for the same host port.
    if let Some(network) = containers.data_path.network_if_open() {
        let (on_free, freed) = tokio::sync::oneshot::channel::<()>();
        let detach = move || detach_network(&network, &task.to_string(), || drop(on_free));
        containers.node.task_tracker.spawn_blocking(detach);
        let _ = freed.await;
    }
    let worker = Arc::clone(&containers);
    let exit = tokio::task::spawn_blocking(move || {
        let killed_for = worker.node.tasks.with_task(task, |local| {
            local.release();
            let by_operator = std::mem::take(&mut local.is_killed).then_some(Exit::Killed);
            let exceeded = local.exceeded_disk_limit.take();
            exceeded.map(|limit_bytes| Exit::DiskLimitExceeded { limit_bytes }).or(by_operator)
        });
        let exit = read_exit(&container);
        killed_for.flatten().unwrap_or(exit)
    });
    let exit = exit.await.unwrap_or_else(|error| Exit::Lost { reason: error.to_string() });
    containers.log_forwarding.mark_exited(task);
    let keeps_files = containers.node.tasks.with_task(task, |local| local.may_restart) == Some(true);
    containers.node.events.send(Event::Exited { task, exit }).await;
    if !keeps_files {
        discard_files(&containers.node, task);
    }
}

/// Deletes the writable layer of an exited container. Its logs are kept until the task is removed.
pub(super) fn discard_files(node: &Arc<LocalNode>, task: TaskId) {
    let worker = Arc::clone(node);
    node.task_tracker.spawn_blocking(move || {
        if let Err(error) = worker.runtime.discard_writable_layer(&task.to_string()) {
            tracing::warn!(task.id = %task, error = chain(&error), "cannot remove the files of an exited container");
        }
    });
}

fn read_exit(container: &Container) -> Exit {
    match container.exit_status() {
        Ok(Some(outcome)) => exit_from_outcome(outcome),
        Ok(None) => Exit::Lost {
            reason: "exit status unknown: the shim (supervisor process) exited before the container"
                .to_owned(),
        },
        Err(error) => Exit::Lost { reason: chain(&error) },
    }
}

fn exit_from_outcome(outcome: Outcome) -> Exit {
    match outcome {
        Outcome::Exited(exit) => {
            let signal = exit.signal.and_then(|number| Signal::from_number(number).ok());
            let signal = signal.map(|signal| signal.to_string());
            Exit::Code { code: exit.code, signal, oom_killed: exit.oom }
        }
        Outcome::Lost => Exit::Lost {
            reason:
                "exit status unknown: the container's shim was killed (the shim is its supervisor process)"
                    .to_owned(),
        },
    }
}

fn detach_network(network: &NodeNetwork, name: &str, on_free: impl FnOnce()) {
    if let Err(error) = network.detach_and_notify(name, on_free) {
        tracing::warn!(task.id = name, error = chain(&error), "cannot fully remove the task's network");
    }
}

/// Replaces a running container's secrets and configs, and sends the configured signals of the files that changed.
pub(super) fn refresh_files(node: Arc<LocalNode>, assignment: Arc<Assignment>, files: Vec<TaskFile>) {
    let task = assignment.task;
    let files_lock = node.tasks.with_task(task, |local| {
        local.pending_files = Some(files);
        Arc::clone(&local.files_lock)
    });
    // The task was removed in the meantime.
    let Some(files_lock) = files_lock else { return };
    node.task_tracker.clone().spawn_blocking(move || {
        let _one_at_a_time = files_lock.lock();
        let Some(Some(files)) = node.tasks.with_task(task, |local| local.pending_files.take()) else { return };
        let Some(container) = node.tasks.container(task) else { return };
        let files = match expand_files(&node, &assignment, files) {
            Ok(files) => files,
            Err(error) => {
                tracing::error!(task.id = %task, error, "cannot update the task's secrets or configs");
                return;
            }
        };
        let renewed = match container.update_files(&mounted_files(&files)) {
            Ok(renewed) => renewed,
            Err(ContainerError::NotRunning { .. }) => return,
            Err(error) => {
                tracing::error!(task.id = %task, error = chain(&error), "cannot update the task's secrets or configs");
                return;
            }
        };
        let is_renewed = |file: &&TaskFile| match &file.target {
            FileTarget::Path { path, .. } => renewed.contains(path),
            FileTarget::Env { .. } => false,
        };
        let signals = files.iter().filter(is_renewed).filter_map(|file| file.signal.as_deref());
        for signal in signals.collect::<BTreeSet<_>>() {
            match signal.parse::<Signal>() {
                Ok(signal) => send_signal(&node, task, |container| container.signal(signal)),
                Err(error) => {
                    tracing::error!(task.id = %task, %error, "cannot send the signal that tells the task its secrets changed; it may keep \
                         using the old values")
                }
            }
        }
    });
}

/// Sends the stop signal.
pub(super) fn stop(node: Arc<LocalNode>, assignment: Arc<Assignment>) {
    node.task_tracker.clone().spawn_blocking(move || {
        let requested = node.tasks.with_task(assignment.task, |local| local.stop_signal).flatten();
        let signal = requested.unwrap_or_else(|| configured_stop_signal(&node, &assignment));
        send_signal(&node, assignment.task, |container| container.stop(signal));
    });
}

pub(super) fn configured_stop_signal(node: &LocalNode, assignment: &Assignment) -> Signal {
    // An invalid signal was already rejected when the task was prepared.
    stop_signal(&assignment.spec.container, node.image_config(assignment).as_ref()).unwrap_or(Signal::TERM)
}

/// Sends SIGKILL and stops renewing the lease. A container that hangs on its file server exits only after the lease has
/// expired and its shim has aborted the pending requests.
pub(super) fn kill(node: &LocalNode, task: TaskId) {
    node.tasks.with_task(task, |local| local.is_fenced = false);
    send_signal(node, task, Container::kill);
}

fn send_signal(node: &LocalNode, task: TaskId, signal: impl Fn(&Container) -> Result<(), ContainerError>) {
    let Some(container) = node.tasks.container(task) else { return };
    match signal(&container) {
        // The container has already exited, and its exit event follows.
        Ok(()) | Err(ContainerError::NotRunning { .. }) => {}
        Err(error) => {
            tracing::warn!(task.id = %task, error = chain(&error), "cannot send a signal to the container")
        }
    }
}

pub(super) fn remove(containers: Arc<Containers>, task: TaskId) {
    let work = move |containers: &Containers| {
        containers.preserve_logs(task);
        containers.node.runtime.remove(&task.to_string()).map_err(|error| chain(&error))?;
        if let Some(network) = containers.data_path.network_if_open() {
            network.detach(&task.to_string()).map_err(|error| chain(&error))?;
        }
        containers
            .docker_sockets
            .remove(task)
            .map_err(|error| format!("cannot remove the task's Docker socket: {error}"))?;
        if let Some(service) = containers.node.tasks.with_task(task, |local| local.last_task_of).flatten() {
            idle::remove_layer(&containers.node, service)?;
        }
        containers.node.tasks.remove(task);
        Ok(())
    };
    containers.node.run_blocking(&containers, work, move |result| Event::Removed { task, result });
}
