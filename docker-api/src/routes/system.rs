//! `/_ping`, `/version` and `/info`.

use std::collections::{BTreeSet, HashMap};

use axum::http::header::CACHE_CONTROL;
use axum::response::IntoResponse;
use bollard_stubs::models as docker;
use swarm_proto::v1;

use crate::call::{ApiCall, ApiVersion};
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::Result;
use crate::response::json;
use crate::swarm_settings::{self, cluster_info};
use crate::to_docker::{
    BRIDGE_NETWORK, HOST_NETWORK, format_time, generic_resources, non_default, now_micros, to_signed,
};

/// The Docker release that has the same API version. Some clients enable features based on this value.
const ENGINE_VERSION: &str = concat!("28.3.0+swarmd.", env!("CARGO_PKG_VERSION"));

/// Sends no `Swarm` header, so that the Docker CLI offers all Swarm commands.
pub async fn ping() -> impl IntoResponse {
    ([(CACHE_CONTROL.as_str(), "no-cache, no-store, must-revalidate"), ("builder-version", "1")], "OK")
}

pub async fn version() -> Result {
    let arch = swarm_model::Platform::canonical_arch(std::env::consts::ARCH);
    let (current, minimum) = (ApiVersion::CURRENT.to_string(), ApiVersion::MINIMUM.to_string());
    #[rustfmt::skip]
    let details = [
        ("ApiVersion", current.as_str()), ("MinAPIVersion", &minimum), ("Os", "linux"), ("Arch", &arch),
        ("Experimental", "false"), ("BuildTime", ""), ("GitCommit", ""), ("GoVersion", ""), ("KernelVersion", ""),
    ];
    let details = Some(details.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    let engine = docker::SystemVersionComponents {
        name: "Engine".to_owned(),
        version: ENGINE_VERSION.to_owned(),
        details,
    };
    json(docker::SystemVersion {
        platform: Some(docker::SystemVersionPlatform { name: "swarmd".to_owned() }),
        components: Some(vec![engine]),
        version: Some(ENGINE_VERSION.to_owned()),
        api_version: Some(current),
        min_api_version: Some(minimum),
        git_commit: Some(String::new()),
        go_version: Some(String::new()),
        os: Some("linux".to_owned()),
        arch: Some(arch),
        kernel_version: Some(String::new()),
        experimental: None,
        build_time: Some(String::new()),
    })
}

/// Returns an architecture as `uname -m` prints it, which is the form in `/info` and `/nodes`.
pub fn machine_name(arch: &str) -> String {
    match arch {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    }
    .to_owned()
}

/// Returns the fields that are the same on every node. A text is empty if nodes do not report the value.
fn constant_info() -> docker::SystemInfo {
    let names = |names: &[&str]| Some(names.iter().map(ToString::to_string).collect());
    let (unknown, no_commit) = (|| Some(String::new()), || Some(docker::Commit { id: Some(String::new()) }));
    let docker_hub = docker::IndexInfo {
        name: Some("docker.io".to_owned()),
        mirrors: names(&[]),
        secure: Some(true),
        official: Some(true),
    };
    docker::SystemInfo {
        server_version: Some(ENGINE_VERSION.to_owned()),
        os_type: Some("linux".to_owned()),
        operating_system: Some("swarmd cluster".to_owned()),
        driver: Some("overlayfs".to_owned()),
        driver_status: Some(Vec::new()),
        logging_driver: Some("json-file".to_owned()),
        cgroup_driver: "cgroupfs".parse().ok(),
        index_server_address: Some("https://index.docker.io/v1/".to_owned()),
        registry_config: Some(docker::RegistryServiceConfig {
            insecure_registry_cidrs: names(&[]),
            index_configs: Some([("docker.io".to_owned(), docker_hub)].into()),
            mirrors: names(&[]),
        }),
        plugins: Some(docker::PluginsInfo {
            volume: names(&["local"]),
            network: names(&[BRIDGE_NETWORK, HOST_NETWORK, "null", "overlay"]),
            log: names(&["journald", "json-file", "local", "syslog"]),
            authorization: None,
        }),
        security_options: names(&["name=seccomp,profile=builtin"]),
        runtimes: Some(HashMap::from([("swarmd".to_owned(), docker::Runtime::default())])),
        default_runtime: Some("swarmd".to_owned()),
        isolation: Some(docker::SystemInfoIsolationEnum::EMPTY),
        live_restore_enabled: Some(true),
        oom_kill_disable: Some(false),
        debug: Some(false),
        experimental_build: Some(false),
        kernel_version: unknown(),
        os_version: unknown(),
        docker_root_dir: unknown(),
        init_binary: unknown(),
        http_proxy: unknown(),
        https_proxy: unknown(),
        no_proxy: unknown(),
        containerd_commit: no_commit(),
        runc_commit: no_commit(),
        init_commit: no_commit(),
        ..Default::default()
    }
}

pub async fn info(call: ApiCall) -> Result {
    let cluster = call.cluster();
    // A node that is not a manager cannot count the cluster's objects.
    let mut info = docker::SystemInfo {
        system_time: format_time(now_micros()),
        architecture: Some(std::env::consts::ARCH.to_owned()),
        labels: Some(Vec::new()),
        containers: Some(0),
        containers_running: Some(0),
        containers_paused: Some(0),
        containers_stopped: Some(0),
        images: Some(0),
        nfd: Some(0),
        n_goroutines: Some(0),
        n_events_listener: Some(0),
        ..constant_info()
    };
    // The `Local` gRPC service exists only on a node's own socket.
    let local = cluster.local().status(v1::LocalStatusRequest {}).await.ok().map(tonic::Response::into_inner);
    // A member of a cluster keeps forwarding on, and a remote caller sees only members.
    info.ipv4_forwarding = Some(!local.as_ref().is_some_and(|it| it.ipv4_forwarding_off));
    match local {
        Some(local) if local.locked || local.role() != v1::NodeRole::Manager => {
            describe_non_manager(&mut info, local)
        }
        local => describe_cluster(&mut info, cluster, local).await?,
    }
    json(info)
}

fn describe_non_manager(info: &mut docker::SystemInfo, local: v1::LocalStatus) {
    let state = match local.node_id.as_str() {
        _ if local.locked => docker::LocalNodeState::LOCKED,
        "" => docker::LocalNodeState::INACTIVE,
        _ => docker::LocalNodeState::ACTIVE,
    };
    let manager = |address| docker::PeerNode { node_id: None, addr: Some(address) };
    info.id = Some(local.node_id.clone());
    info.name = Some(local.hostname);
    describe_limits(info, local.unsupported_limits);
    info.swarm = Some(docker::SwarmInfo {
        node_id: Some(local.node_id),
        node_addr: Some(local.data_address),
        local_node_state: Some(state),
        control_available: Some(false),
        error: Some(local.notice),
        remote_managers: Some(local.managers.into_iter().map(manager).collect()),
        ..Default::default()
    });
}

/// Fills in the cluster's details. For a remote caller, `/info` describes the leader.
async fn describe_cluster(
    info: &mut docker::SystemInfo,
    cluster: &Cluster,
    local: Option<v1::LocalStatus>,
) -> Result<()> {
    let (settings, nodes, images, containers) = tokio::try_join!(
        cluster.settings(),
        cluster.list_nodes(),
        cluster.list_images(),
        Container::list(cluster, |_| true)
    )?;
    let node_id = local.as_ref().map(|it| it.node_id.clone()).or(cluster.node_id.clone());
    let node_id = node_id.unwrap_or_else(|| settings.leader_id.clone());
    let node = nodes.iter().find(|node| node.id == node_id).cloned().unwrap_or_default();
    let engine = node.engine.unwrap_or_default();
    let resources = engine.resources.unwrap_or_default();
    let running = containers.iter().filter(|container| container.state().is_up()).count();
    let managers = nodes.into_iter().filter(|node| node.manager_status() != v1::ManagerStatus::Unspecified);
    let peer = |node: v1::Node| docker::PeerNode { node_id: Some(node.id), addr: Some(node.manager_address) };
    info.id = Some(node_id.clone());
    info.name = Some(engine.hostname);
    info.architecture = engine.platform.map(|platform| machine_name(&platform.arch));
    info.generic_resources = non_default(&generic_resources(&engine.generic_resources));
    info.warnings = non_default(&swarm_settings::warnings(&settings));
    describe_limits(info, local.and_then(|it| it.unsupported_limits).or(engine.unsupported_limits));
    info.labels = Some(engine.labels.iter().map(|(key, value)| format!("{key}={value}")).collect());
    info.ncpu = Some(to_signed(resources.cpu_nanos / 1_000_000_000));
    info.mem_total = Some(to_signed(resources.memory_bytes));
    info.images = images.iter().map(|image| &image.digest).collect::<BTreeSet<_>>().len().try_into().ok();
    info.containers = containers.len().try_into().ok();
    let paused = containers.iter().filter(|it| it.is_paused()).count();
    info.containers_paused = paused.try_into().ok();
    info.containers_running = (running - paused).try_into().ok();
    info.containers_stopped = (containers.len() - running).try_into().ok();
    info.swarm = Some(docker::SwarmInfo {
        node_id: Some(node_id),
        node_addr: Some(engine.data_address),
        local_node_state: Some(docker::LocalNodeState::ACTIVE),
        // The API serves the whole cluster on a worker too, and `docker inspect` and `docker stack` check this.
        control_available: Some(true),
        error: Some(String::new()),
        remote_managers: Some(managers.map(peer).collect()),
        nodes: Some(settings.nodes.into()),
        managers: Some(settings.managers.into()),
        cluster: Some(cluster_info(&settings, cluster.is_restricted)),
    });
    Ok(())
}

/// Reports the limits that the node can apply, and warns about the others.
fn describe_limits(info: &mut docker::SystemInfo, unsupported: Option<v1::UnsupportedLimits>) {
    let v1::UnsupportedLimits { memory, swap, cpu_quota, cpu_shares, cpuset, pids } =
        unsupported.unwrap_or_default();
    for (field, is_unsupported, name) in [
        (&mut info.memory_limit, memory, "memory limit"),
        (&mut info.swap_limit, swap, "swap limit"),
        (&mut info.cpu_cfs_quota, cpu_quota, "cpu cfs quota"),
        (&mut info.cpu_cfs_period, cpu_quota, "cpu cfs period"),
        (&mut info.cpu_shares, cpu_shares, "cpu shares"),
        (&mut info.cpu_set, cpuset, "cpuset"),
        (&mut info.pids_limit, pids, "pids limit"),
    ] {
        *field = Some(!is_unsupported);
        if is_unsupported {
            info.warnings.get_or_insert_default().push(format!("WARNING: No {name} support"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_limit_is_reported_with_a_warning() {
        let mut info = constant_info();
        describe_limits(&mut info, Some(v1::UnsupportedLimits { swap: true, ..Default::default() }));
        assert_eq!((info.memory_limit, info.swap_limit), (Some(true), Some(false)));
        assert_eq!(info.warnings.unwrap(), ["WARNING: No swap limit support"]);
    }
}
