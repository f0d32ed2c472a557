//! Converts the options of `docker run` to a stopped service with one replica.

mod host;
mod links;
mod networks;
mod ports;
mod request;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bollard_stubs::models as docker;
use swarm_model::empty_values::unsets_variable;
use swarm_model::{DockerContainer, SystemFields};
use swarm_proto::v1;
use swarm_proto::v1::mount::Kind;

pub use self::host::{cpu_limit, restart_policy};
pub use self::networks::add_endpoint;
pub use self::request::RunRequest;
use super::container_spec::container_spec;
use super::mount::{parse_tmpfs_flag, parse_volume_flag, warn_mount};
use super::{Warnings, is_set, sorted_map, str_or_empty, to_unsigned};
use crate::container::Container;
use crate::error::{Error, Result};
use crate::to_docker::Catalog;
use crate::to_docker::container::run::{canonical_image_name, stored_form};

/// The stop timeout that stands for Docker's -1, which means "no timeout".
const LONGEST_STOP_SECONDS: i64 = 365 * 24 * 60 * 60;

/// The objects that a request refers to.
#[derive(Clone, Copy)]
pub struct RunContext<'a> {
    pub catalog: &'a Catalog,
    /// The containers of [`RunRequest::referenced_containers`] that exist.
    pub containers: &'a BTreeMap<String, Container>,
    /// The defaults of the image. They matter only if [`RunRequest::needs_image`].
    pub image: &'a docker::ImageConfig,
}

impl<'a> RunContext<'a> {
    fn container(self, name: &str) -> Result<&'a Container> {
        // Clients take status 404 to mean that the image is missing.
        self.containers.get(name).ok_or_else(|| Error::invalid(format!("No such container: {name}")))
    }
}

pub fn standalone_service(
    name: &str,
    request: &RunRequest,
    context: RunContext<'_>,
    warnings: &mut Warnings,
) -> Result<v1::ServiceSpec> {
    let (body, host) = (&request.body, &request.host);
    let has_volumes = is_set(&body.volumes) || host.binds.iter().flatten().any(|bind| !bind.starts_with('/'));
    host::check(host, has_volumes, warnings)?;
    warnings.ignored_if_set(&[("--kernel-memory", request.limits_kernel_memory())]);
    let options = swarm_options(body, host, context.image, warnings);
    let mut container = container_spec(options, host::container_options(host, warnings)?, context.catalog)?;
    // Without a check in the spec, nodes skip the image's check for a container that is never restarted.
    container.health.get_or_insert_default();
    host::add_security_options(&mut container, host, warnings)?;
    set_names(&mut container, body, warnings);
    let constraints = add_mounts(&mut container, request, context, warnings)?;
    let bridge = networks::add_networks(&mut container, request, context, warnings)?;
    links::add_links(name, &mut container, host, context, warnings)?;
    let (ports, exposed_ports) = ports::convert(request, &container, context.image, warnings)?;
    let mut labels = std::collections::BTreeMap::new();
    labels.set_bridge(bridge);
    let removal = if is_set(&host.auto_remove) { DockerContainer::AutoRemove } else { DockerContainer::Keep };
    labels.set_docker_container(Some(removal));
    Ok(v1::ServiceSpec {
        name: name.to_owned(),
        labels,
        stopped: true,
        ports,
        exposed_ports,
        // The container's files are on one node.
        on_node_loss: v1::OnNodeLoss::Wait.into(),
        // `docker start` is a service update here. Never roll it back, because that would run the container again.
        update: Some(v1::UpdatePolicy {
            failure_action: v1::update_policy::FailureAction::Continue.into(),
            order: v1::update_policy::Order::StopFirst.into(),
            monitor_micros: Some(0),
            ..Default::default()
        }),
        task: Some(v1::TaskSpec {
            container: Some(container),
            limits: Some(host::limits(host)?),
            reservations: Some(v1::Resources {
                cpu_nanos: 0,
                memory_bytes: to_unsigned("MemoryReservation", host.memory_reservation)?,
            }),
            restart: Some(restart_policy(host)?),
            placement: Some(v1::Placement { constraints, ..Default::default() }),
            ..Default::default()
        }),
        ..Default::default()
    })
}

/// Collects the `docker run` options that Swarm services also have.
#[rustfmt::skip]
fn swarm_options(
    body: &docker::ContainerCreateBody,
    host: &docker::HostConfig,
    image_defaults: &docker::ImageConfig,
    warnings: &mut Warnings,
) -> docker::TaskSpecContainerSpec {
    let docker::ContainerCreateBody {
        image, labels, entrypoint, cmd, hostname, env, working_dir, user, tty, open_stdin, stop_signal, stop_timeout,
        healthcheck, on_build, shell,
        // `standalone_service` converts these fields in its other steps.
        domainname: _, exposed_ports: _, volumes: _, network_disabled: _, host_config: _, networking_config: _,
        // These fields describe how the client attaches, which its attach request repeats.
        attach_stdin: _, attach_stdout: _, attach_stderr: _, stdin_once: _,
        // Only Windows escapes arguments.
        args_escaped: _,
    } = body.clone();
    warnings.ignored_if_set(&[("OnBuild", is_set(&on_build)), ("Shell", is_set(&shell))]);
    let (command, args) = match entrypoint {
        // An empty list removes the image's entrypoint and keeps its command.
        Some(none) if none.is_empty() => {
            (Some(vec![String::new()]), cmd.filter(|it| !it.is_empty()).or_else(|| image_defaults.cmd.clone()))
        }
        entrypoint => (entrypoint, cmd),
    };
    let host = host.clone();
    let hosts_line = |entry: &String| match entry.split_once([':', '=']) {
        Some((name, address)) => format!("{} {name}", address.trim_matches(['[', ']'])),
        None => entry.clone(),
    };
    let stop_seconds = stop_timeout.map(|seconds| if seconds < 0 { LONGEST_STOP_SECONDS } else { seconds });
    docker::TaskSpecContainerSpec {
        image, labels, command, args, hostname, env, user, tty, open_stdin, stop_signal, healthcheck,
        dir: working_dir,
        stop_grace_period: stop_seconds.map(|seconds| seconds.saturating_mul(1_000_000_000)),
        groups: host.group_add,
        read_only: host.readonly_rootfs,
        mounts: host.mounts,
        hosts: Some(host.extra_hosts.iter().flatten().map(hosts_line).collect()),
        dns_config: Some(docker::TaskSpecContainerSpecDnsConfig {
            nameservers: host.dns,
            search: host.dns_search,
            options: host.dns_options,
        }),
        oom_score_adj: host.oom_score_adj,
        init: host.init,
        sysctls: host.sysctls,
        capability_add: host.cap_add,
        capability_drop: host.cap_drop,
        ulimits: host.ulimits,
        ..Default::default()
    }
}

fn set_names(container: &mut v1::ContainerSpec, body: &docker::ContainerCreateBody, warnings: &mut Warnings) {
    if container.host_uts {
        container.hostname.clear();
        warnings.ignored_if_set(&[
            ("--hostname with --uts host", is_set(&body.hostname)),
            ("--domainname with --uts host", is_set(&body.domainname)),
        ]);
    } else {
        str_or_empty(&body.domainname).clone_into(&mut container.domain_name);
    }
}

/// Adds the mounts of `--volume`, `--tmpfs` and `--volumes-from`. Returns the placement constraints that they need.
fn add_mounts(
    container: &mut v1::ContainerSpec,
    RunRequest { body, host, .. }: &RunRequest,
    context: RunContext<'_>,
    warnings: &mut Warnings,
) -> Result<Vec<String>> {
    host.mounts.iter().flatten().for_each(|mount| warn_mount(mount, warnings));
    for bind in host.binds.iter().flatten() {
        container.mounts.push(parse_volume_flag(bind, warnings)?);
    }
    for (target, options) in sorted_map(host.tmpfs.clone()) {
        container.mounts.push(parse_tmpfs_flag(target, &options, warnings)?);
    }
    let (mut fallbacks, mut constraints) = (Vec::new(), BTreeSet::new());
    // As in Docker, a later container's mount replaces an earlier container's.
    for entry in host.volumes_from.iter().flatten().rev() {
        let (name, mode) = entry.split_once(':').unwrap_or((entry, "rw"));
        let source = context.container(name)?;
        let mounts = shared_mounts(source, mode)?;
        // A host path has the same files only on the same node.
        if mounts.iter().any(|mount| matches!(mount.kind, Some(Kind::BindSource(_)))) {
            let node = source.task.iter().map(|task| &task.node_id).find(|id| !id.is_empty());
            constraints.extend(node.map(|id| format!("node.id=={id}")));
        }
        fallbacks.extend(mounts);
    }
    for target in body.volumes.iter().flatten().collect::<BTreeSet<_>>() {
        fallbacks.push(parse_volume_flag(target, warnings)?);
    }
    // Some clients also list their bind targets in `Volumes`, so skip the targets that are already mounted.
    let target = |mount: &v1::Mount| mount.target.trim_end_matches('/').to_owned();
    let mut mounted: BTreeSet<String> = container.mounts.iter().map(target).collect();
    container.mounts.extend(fallbacks.into_iter().filter(|mount| mounted.insert(target(mount))));
    Ok(constraints.into_iter().collect())
}

/// Returns the mounts that `--volumes-from` takes from `source`. A read-only mount stays read-only.
fn shared_mounts(source: &Container, mode: &str) -> Result<Vec<v1::Mount>> {
    if !mode.split(',').all(|option| ["ro", "rw", "z", "Z"].contains(&option)) {
        return Err(Error::invalid(format!("invalid mode {mode:?} of --volumes-from: must be ro or rw")));
    }
    let read_only = mode.split(',').any(|option| option == "ro");
    let share = |mount: &v1::Mount| match &mount.kind {
        Some(Kind::Tmpfs(_)) | None => None,
        Some(Kind::VolumeName(name)) if name.is_empty() => Some(Err(Error::invalid(format!(
            "cannot share the anonymous volume at {} of container {}: it is deleted with that container; use a \
             named volume",
            mount.target,
            source.name()
        )))),
        Some(_) => Some(Ok(v1::Mount { read_only: mount.read_only || read_only, ..mount.clone() })),
    };
    source.container_spec().mounts.iter().filter_map(share).collect()
}

/// Returns the spec of a container that is created again from the `request` that `docker inspect` shows.
pub fn recreated_spec(name: &str, request: &RunRequest, context: RunContext<'_>) -> Option<v1::ServiceSpec> {
    let mut request = request.clone();
    // Links and endpoints may name objects that were removed since.
    (request.host.links, request.body.networking_config) = (None, None);
    standalone_service(name, &request, context, &mut Warnings::default()).ok().map(stored_form)
}

/// Whether a container with the spec `shown` would run nothing and reach nothing that `stored` does not.
///
/// Any deployer can store a record of spellings through gRPC. Without this check, a forged record could add e.g.
/// `Privileged`, which a tool with the admin role would apply when it recreates the container.
#[rustfmt::skip]
pub fn is_covered_by(shown: &v1::ServiceSpec, stored: &v1::ServiceSpec) -> bool {
    let container = |spec: &v1::ServiceSpec| spec.task.clone().and_then(|it| it.container).unwrap_or_default();
    let (a, b) = (container(shown), container(stored));
    let effects = |it: v1::ContainerSpec| (
        (it.image.map(|image| canonical_image_name(&image.name)), it.entrypoint, it.args, it.user, it.groups, it.workdir),
        (it.health, it.hosts, it.dns, it.sysctls, it.ulimits, it.oom_score_adj, it.log_driver, it.network_of),
        (it.privileged, it.cap_add, it.cap_drop, it.devices, it.named_devices, it.device_cgroup_rules, it.read_only),
        (it.host_network, it.host_pid, it.host_uts, it.host_ipc, it.seccomp_unconfined, it.no_new_privileges),
    );
    let is_mounted = |mount: &v1::Mount| {
        let is_same = |it: &v1::Mount| (&it.kind, &it.target, it.read_only) == (&mount.kind, &mount.target, mount.read_only);
        // An anonymous volume gets a name.
        let is_anonymous = mount.kind == Some(Kind::VolumeName(String::new()));
        let is_named = |it: &v1::Mount| it.target == mount.target && matches!(it.kind, Some(Kind::VolumeName(_)));
        b.mounts.iter().any(|it| is_same(it) || is_anonymous && is_named(it))
    };
    let ports: BTreeSet<_> = stored.ports.iter().map(|it| (it.target, it.published, &it.host_ips)).collect();
    let variables: BTreeSet<_> = b.env.iter().collect();
    a.mounts.iter().all(is_mounted)
        // Earlier releases stored a variable without a value only in the record. Such an entry adds nothing.
        && a.env.iter().all(|variable| variables.contains(variable) || unsets_variable(variable))
        && shown.ports.iter().all(|it| ports.contains(&(it.target, it.published, &it.host_ips)))
        && effects(a.clone()) == effects(b.clone())
}
