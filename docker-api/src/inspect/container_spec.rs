//! The container part of a service's spec.

use serde::Serialize;
use serde_json::Value;
use swarm_proto::v1;

use super::object::{EMPTY_LIST, Object};
use crate::to_docker::{self, Catalog, to_nanos, to_signed};

pub(super) fn container_spec(container: &v1::ContainerSpec, profile: v1::PrivilegeProfile) -> Object {
    let docker = to_docker::container_spec(container, &Catalog::default());
    let is_strict = profile == v1::PrivilegeProfile::Strict;
    Object::from_docker(&docker)
        .set_if_absent("", &["Dir", "User", "Hostname", "StopSignal"])
        .set_if_absent(0, &["OomScoreAdj", "StopGracePeriod"])
        .set_if_absent(false, &["ReadOnly", "TTY", "OpenStdin"])
        .set_if_absent(
            EMPTY_LIST,
            &["Command", "Args", "Env", "Groups", "Hosts", "CapabilityAdd", "CapabilityDrop"],
        )
        .set_if_absent(EMPTY_LIST, &["DNSConfig.Nameservers", "DNSConfig.Search", "DNSConfig.Options"])
        .set_if_absent(Object::empty(), &["Labels", "Sysctls"])
        .set_if_absent("default", &["Privileges.Seccomp.Mode"])
        .set_if_absent(is_strict && !container.new_privileges, &["Privileges.NoNewPrivileges"])
        .set("Image", container.image.as_ref().map(full_image_name).unwrap_or_default())
        .set("Healthcheck", container.health.as_ref().map(health_check))
        .set("Secrets", file_references(container, v1::FileKind::Secret, docker.secrets))
        .set("Configs", file_references(container, v1::FileKind::Config, docker.configs))
        .set_list("Mounts", container.mounts.iter().map(mount))
        .set_list("Ulimits", container.ulimits.iter().map(ulimit))
        .set_list("Devices", container.devices.iter().map(device))
        .set("NamedDevices", &container.named_devices)
        .set("Privileged", container.privileged)
        .set("NetworkMode", network_mode(container))
        .set("PidMode", host_or_private(container.host_pid))
        .set("UsernsMode", host_or_private(!container.private_users))
        .set("ShmSize", container.shm_bytes)
        .set("CpuShares", container.cpu_shares)
        .set("CpuBurst", container.cpu_burst.saturating_mul(1_000))
        .set("CpusetCpus", &container.cpuset_cpus)
        .set("CpusetMems", &container.cpuset_mems)
        .set("MemorySwap", to_signed(container.memory_swap_bytes))
        .set("BlkioWeight", container.blkio_weight)
        .set("PostStart", container.post_start.as_ref().map(hook_json))
        .set("PreStop", container.pre_stop.as_ref().map(hook_json))
        .set("DockerAPI", api_access_name(container.docker_api()))
        .set("DockerAPIScope", if container.docker_api_node_scope { "node" } else { "cluster" })
}

/// Returns the image name with its registry and digest. Docker's form omits the default registry.
fn full_image_name(image: &v1::ImageRef) -> String {
    if image.digest.is_empty() { image.name.clone() } else { format!("{}@{}", image.name, image.digest) }
}

fn health_check(check: &v1::HealthCheck) -> Object {
    Object::from_docker(to_docker::health_check(check))
        .set_if_absent(EMPTY_LIST, &["Test"])
        .set_if_absent(0, &["Interval", "Timeout", "Retries", "StartPeriod", "StartInterval"])
}

/// Lists secrets or configs. Docker's list has relative paths, and omits files passed as environment variables.
fn file_references(
    container: &v1::ContainerSpec,
    kind: v1::FileKind,
    docker: Option<Vec<impl Serialize>>,
) -> Vec<Object> {
    let name = if kind == v1::FileKind::Secret { "SecretName" } else { "ConfigName" };
    let mut docker = docker.into_iter().flatten();
    let entry = |file: &v1::FileUse| {
        let object = if file.env.is_empty() {
            Object::from_docker(docker.next())
                .set_if_absent(0, &["File.Mode"])
                .set("File.Name", &file.target)
                .set("File.Writable", file.writable)
        } else {
            Object::empty().set(name, &file.source).set("File", Value::Null)
        };
        object.set("Version", file.version).set("Env", &file.env)
    };
    container.files.iter().filter(|file| file.kind() == kind).map(entry).collect()
}

fn mount(mount: &v1::Mount) -> Object {
    use v1::mount::Kind;
    let docker = to_docker::mount(mount);
    let object =
        Object::from_docker(&docker).set_if_absent("", &["Source"]).set_if_absent(false, &["ReadOnly"]);
    match &mount.kind {
        Some(Kind::VolumeName(_)) if docker.volume_options.is_some() => object
            .set_if_absent(false, &["VolumeOptions.NoCopy"])
            .set_if_absent("", &["VolumeOptions.Subpath"]),
        Some(Kind::VolumeName(_) | Kind::BindSource(_)) => object,
        Some(Kind::Tmpfs(_)) => object
            .set_if_absent(0, &["TmpfsOptions.SizeBytes"])
            .set_if_absent(Value::Null, &["TmpfsOptions.Mode"]),
        // Docker shows NFS as a volume with driver options.
        Some(Kind::Nfs(nfs)) => {
            object.set("Type", "nfs").set("Source", &nfs.source).set("NfsOptions", &nfs.options)
        }
        None => object.set("Type", "tmpfs"),
    }
}

/// Converts a ulimit. "Unlimited" is shown as `u64::MAX`, whereas Docker shows -1.
fn ulimit(limit: &v1::Ulimit) -> Object {
    Object::empty().set("Name", &limit.name).set("Soft", limit.soft).set("Hard", limit.hard)
}

fn device(device: &v1::Device) -> Object {
    Object::empty()
        .set("PathOnHost", &device.path_on_host)
        .set("PathInContainer", &device.path_in_container)
        .set("CgroupPermissions", &device.permissions)
}

fn network_mode(container: &v1::ContainerSpec) -> String {
    match container.network_of.as_str() {
        "" if container.no_network => "none".to_owned(),
        "" => host_or_private(container.host_network).to_owned(),
        primary => format!("service:{primary}"),
    }
}

fn host_or_private(host: bool) -> &'static str {
    if host { "host" } else { "private" }
}

fn hook_json(hook: &v1::Hook) -> Object {
    Object::empty()
        .set("Command", hook.command.as_ref().map(to_docker::command_words).unwrap_or_default())
        .set("Timeout", to_nanos(hook.timeout_micros))
}

pub fn api_access_name(access: v1::DockerApiAccess) -> &'static str {
    match access {
        v1::DockerApiAccess::Unspecified => "",
        v1::DockerApiAccess::Restricted => "restricted",
        v1::DockerApiAccess::ReadOnly => "read-only",
        v1::DockerApiAccess::Deployer => "deployer",
        v1::DockerApiAccess::Admin => "admin",
        v1::DockerApiAccess::Host => "host",
    }
}
