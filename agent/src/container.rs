//! Builds a container spec from a task's spec and its image, with Docker's meaning for each field.
//!
//! This module only computes values, except that it ensures that mount sources exist. Anything that depends on the
//! container's files (users, the command's path) is checked when the container starts.

mod etc;
mod files;
mod health;
mod mounts;

use std::path::PathBuf;

use swarm_image::ImageConfig;
use swarm_model::empty_values::{effective_command, unsets_variable};
use swarm_model::{
    Assignment, ContainerSpec, EngineDescription, GenericDemand, NodeId, PrivilegeProfile, TaskSpec,
    TemplateContext, TemplateError, resource_env_var,
};
use swarm_runtime::{ConfidentialData, EtcFiles, Hooks, InvalidSignal, Network, Signal};

use crate::devices::{Devices, assigned_devices};
use crate::volumes::VolumeStore;
pub(crate) use etc::{embedded_dns_resolv_conf, has_ndots, hosts_file, resolv_conf};
pub(crate) use files::{confidential_data, expand_templates, mounted_files};
pub(crate) use health::{command_arguments, health_check};
pub(crate) use mounts::MountError;

/// The CPU shares of one CPU, in cgroup v1's unit.
const SHARES_PER_CPU: u64 = 1_024;

/// The properties of the node that a container spec depends on.
#[derive(Debug, Clone)]
pub(crate) struct NodeFacts {
    pub node: NodeId,
    pub engine: EngineDescription,
    pub volumes: VolumeStore,
    pub device_directories: Vec<PathBuf>,
    /// The path of the task's socket for the cluster's Docker API.
    pub docker_socket: PathBuf,
}

/// Why no container spec can be built from a task's spec and image. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContainerError {
    #[error("image {image} has no command: specify a command for the service")]
    NoCommand { image: String },
    #[error("{field}: {source}")]
    Template { field: &'static str, source: TemplateError },
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(
        "the health check must specify a port, because the service does not publish exactly one TCP \
         port"
    )]
    HealthPort,
    #[error("{0}")]
    Device(String),
    #[error("stop signal: {0}")]
    Signal(#[from] InvalidSignal),
}

/// Builds the container spec of a task, without its network.
pub(crate) fn container_spec(
    assignment: &Assignment,
    image: &ImageConfig,
    layers: Vec<PathBuf>,
    node: &NodeFacts,
) -> Result<swarm_runtime::ContainerSpec, ContainerError> {
    let spec = &assignment.spec.container;
    let facts = TemplateContext::new(assignment, node.node, &node.engine);
    let expand =
        |field, text: &str| facts.expand(text).map_err(|source| ContainerError::Template { field, source });
    let hostname = match &spec.hostname {
        Some(hostname) => expand("hostname", hostname)?,
        None if spec.host_network || spec.host_uts => node.engine.hostname.clone(),
        None => assignment.task.hostname(),
    };
    let env = spec.env.iter().map(|variable| expand("env", variable)).collect::<Result<Vec<_>, _>>()?;
    mounts::check_volume_epochs(assignment, &node.volumes)?;
    let mounts = mounts::build_mounts(assignment, image, &node.volumes, &node.docker_socket, &facts)?;
    let partly_mounted = mounts::subpath_volumes(&mounts, node.volumes.directory())
        .chain(mounts::shared_host_paths(assignment));
    let mut container = swarm_runtime::ContainerSpec {
        id: assignment.task.to_string(),
        layers,
        args: resolve_command(spec, image)?,
        env: merge_environment(image, resource_variables(assignment), env, &hostname),
        cwd: spec.workdir.clone().unwrap_or_else(|| image.working_dir.clone()),
        user: spec.user.clone().unwrap_or_else(|| image.user.clone()),
        additional_groups: spec.groups.clone(),
        network: Network::Host,
        // These two fields are set when the container starts.
        kept_fds: Vec::new(),
        confidential: ConfidentialData::default(),
        shared: assignment.bind_paths.iter().map(PathBuf::from).chain(partly_mounted).collect(),
        mounts,
        host_paths: mounts::host_paths(assignment, &facts)?,
        read_only_root: spec.read_only,
        resources: runtime_resources(assignment),
        docker_capabilities: assignment.privileges == PrivilegeProfile::Docker,
        cap_add: spec.cap_add.clone(),
        cap_drop: spec.cap_drop.clone(),
        sysctls: spec.sysctls.clone(),
        ulimits: spec.ulimits.iter().map(runtime_ulimit).collect(),
        privileged: spec.privileged,
        devices: spec.devices.iter().map(runtime_device).collect(),
        host_pid: spec.host_pid,
        host_uts: spec.host_uts,
        host_ipc: spec.host_ipc,
        device_rules: spec.device_cgroup_rules.iter().filter_map(|rule| runtime_device_rule(rule)).collect(),
        domain_name: spec.domain_name.clone(),
        private_users: spec.private_users,
        new_privileges: spec.new_privileges
            || assignment.privileges == PrivilegeProfile::Docker && !spec.no_new_privileges,
        seccomp_unconfined: spec.seccomp_unconfined,
        shm_bytes: spec.shm_bytes,
        oom_score_adj: spec.oom_score_adj,
        terminal: spec.tty,
        stdin: spec.open_stdin,
        // The lease for writing to shared storage is requested when the container starts.
        lease: None,
        // A container on shared storage needs an init process, so that it dies with the shim that enforces its lease.
        init: spec.init || assignment.is_fenced,
        etc_files: EtcFiles {
            // These two are written when the container starts.
            hosts: None,
            resolv_conf: None,
            hostname: Some(format!("{hostname}\n")),
        },
        hostname,
        labels: spec.labels.clone(),
        // CDI devices add hooks below.
        hooks: Hooks::default(),
    };
    add_named_devices(&mut container, assignment, node)?;
    Ok(container)
}

fn add_named_devices(
    container: &mut swarm_runtime::ContainerSpec,
    assignment: &Assignment,
    node: &NodeFacts,
) -> Result<(), ContainerError> {
    let named = assignment.spec.container.named_devices.iter();
    let mut devices = named.chain(assigned_devices(&assignment.named_resources)).peekable();
    if devices.peek().is_none() {
        return Ok(());
    }
    Devices::read(&node.device_directories).add_to_spec(container, devices).map_err(ContainerError::Device)
}

/// Returns the stop signal of the spec, or else of the image, or else SIGTERM.
pub(crate) fn stop_signal(
    spec: &ContainerSpec,
    image: Option<&ImageConfig>,
) -> Result<Signal, InvalidSignal> {
    let image_signal = || image.and_then(|image| image.stop_signal.as_deref());
    spec.stop_signal.as_deref().or_else(image_signal).map_or(Ok(Signal::TERM), str::parse)
}

fn resolve_command(spec: &ContainerSpec, image: &ImageConfig) -> Result<Vec<String>, ContainerError> {
    let (entrypoint, args) =
        effective_command((&spec.entrypoint, &spec.args), (&image.entrypoint, &image.cmd));
    let command: Vec<String> = entrypoint.iter().chain(args).cloned().collect();
    match command.first() {
        Some(program) if !program.is_empty() => Ok(command),
        _ => Err(ContainerError::NoCommand { image: spec.image.name.clone() }),
    }
}

/// Returns Docker's environment variables for generic resources: the assigned names if any, or else the count.
fn resource_variables(assignment: &Assignment) -> Vec<String> {
    let reserved = &assignment.spec.container.generic_resources;
    let text = |kind, demand: &GenericDemand| match assignment.named_resources.get(kind) {
        Some(names) => names.join(","),
        None if *demand == GenericDemand::ALL => "all".to_owned(),
        None => demand.0.to_string(),
    };
    reserved
        .iter()
        .map(|(kind, amount)| format!("{}={}", resource_env_var(kind), text(kind, amount)))
        .collect()
}

/// Merges the variables of the image, the agent and the spec, in that order. The last entry of a name wins.
fn merge_environment(
    image: &ImageConfig,
    agent: Vec<String>,
    spec: Vec<String>,
    hostname: &str,
) -> Vec<String> {
    let own = [format!("HOSTNAME={hostname}")];
    let mut variables: Vec<String> = Vec::new();
    for variable in image.env.iter().cloned().chain(own).chain(agent).chain(spec) {
        let name = |variable: &str| variable.split('=').next().unwrap_or_default().to_owned();
        let variable_name = name(&variable);
        variables.retain(|earlier| name(earlier) != variable_name);
        if !unsets_variable(&variable) {
            variables.push(variable);
        }
    }
    variables
}

pub(crate) fn runtime_resources(assignment: &Assignment) -> swarm_runtime::Resources {
    let TaskSpec { container: spec, limits, reservations, .. } = &*assignment.spec;
    let reserved = reservations.cpu_nanos.saturating_mul(SHARES_PER_CPU) / 1_000_000_000;
    // A container without a reservation has one CPU's shares, and a reservation must not give less.
    let reserved = (reserved > 0).then(|| reserved.clamp(SHARES_PER_CPU, 262_144));
    let files = spec.set_options().into_iter().filter_map(|option| {
        let (legacy, unified, value) = option.cgroup_file?;
        Some(swarm_runtime::CgroupFile { legacy: legacy.to_owned(), unified: unified.to_owned(), value })
    });
    swarm_runtime::Resources {
        memory_bytes: limits.memory_bytes,
        memory_swap_bytes: spec.memory_swap_bytes,
        cpu_nanos: limits.cpu_nanos,
        cpu_period_micros: spec.cpu_period.and_then(|period| period.as_micros().try_into().ok()),
        memory_swappiness: spec.memory_swappiness,
        cpu_shares: spec.cpu_shares.or(reserved),
        cpuset_cpus: spec.cpuset_cpus.clone(),
        cpuset_mems: spec.cpuset_mems.clone(),
        pids: limits.pids,
        blkio_weight: spec.blkio_weight,
        files: files.collect(),
        is_adjustable: assignment.has_live_settings(),
    }
}

fn runtime_device(device: &swarm_model::Device) -> swarm_runtime::Device {
    swarm_runtime::Device {
        source: PathBuf::from(&device.path_on_host),
        target: PathBuf::from(&device.path_in_container),
        access: device.permissions.clone(),
        ..swarm_runtime::Device::default()
    }
}

fn runtime_device_rule(rule: &str) -> Option<swarm_runtime::DeviceRule> {
    let swarm_model::DeviceCgroupRule { is_block, major, minor, access } =
        swarm_model::DeviceCgroupRule::parse(rule)?;
    Some(swarm_runtime::DeviceRule { is_block, major, minor, access })
}

fn runtime_ulimit(ulimit: &swarm_model::Ulimit) -> swarm_runtime::Ulimit {
    swarm_runtime::Ulimit { name: ulimit.name.clone(), soft: ulimit.soft, hard: ulimit.hard }
}

#[cfg(test)]
mod tests;
