//! Renaming, updating and pausing containers. None of these restarts a container: see [`swarm_model::standalone`].

use std::time::Duration;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use serde_json::{Value, json};
use swarm_client::ContainerState;
use swarm_client::container::{is_outdated, replica_count};
use swarm_model::SystemFields;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tokio::time::timeout;

use super::create::name_conflict_error;
use super::lifecycle::{edit_service, try_edit_service};
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::from_docker::{self, Warnings, is_set, str_or_empty, to_limit, to_unsigned};
use crate::response::{empty, json};
use crate::task_stream::TaskStream;
use crate::to_docker::container::run;
use crate::watch::Watch;

/// How long a node may take to report a change.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Finds a container that can be changed. `command` is the alternative for a service's container.
async fn find_changeable(cluster: &Cluster, name: &str, command: &str) -> Result<Container> {
    let container = Container::find(cluster, name).await?;
    let is_replica = container.is_of_compose() && container.spec.restart.is_some_and(|it| it.in_place);
    if is_replica && container.task.iter().any(|it| is_outdated(&container.service, it)) {
        return Err(Error::conflict(format!(
            "cannot change container {} while its service is being updated",
            container.name()
        )));
    }
    if !is_replica && !container.is_standalone() {
        return Err(Error::conflict(format!(
            "cannot change container {}: it belongs to a service; use `docker service {command}`",
            container.name()
        )));
    }
    Ok(container)
}

/// Like [`find_changeable`], for a change that must not reach the other replicas.
pub async fn find_single(cluster: &Cluster, name: &str, command: &str) -> Result<Container> {
    let container = find_changeable(cluster, name, command).await?;
    if container.is_of_compose() && replica_count(&container.service) > 1 {
        return Err(Error::conflict(format!(
            "cannot change only {}: the replicas of a service share one definition; change the Compose file",
            container.name()
        )));
    }
    Ok(container)
}

/// Applies `change`, and for a replica tells the managers to keep the tasks.
fn change_live(
    spec: &mut v1::ServiceSpec,
    change: impl Fn(&mut v1::ServiceSpec) -> Result<()>,
) -> Result<()> {
    if !spec.labels.has_containers() {
        return change(spec);
    }
    // A service's record of spellings has another form than a container's.
    let (count, record) = (spec.labels.live_changes().unwrap_or(0), std::mem::take(&mut spec.docker_as_sent));
    change(spec)?;
    spec.docker_as_sent = record;
    spec.labels.set_live_changes(Some(count.saturating_add(1)));
    Ok(())
}

/// Changes the container's spec, and waits until a running container has it. A change that fails there is undone.
pub async fn apply(
    cluster: &Cluster,
    container: &Container,
    change: impl Fn(&mut v1::ServiceSpec) -> Result<()>,
) -> Result<()> {
    let (id, service) = (container.id(), &container.service.id);
    let (before, meta) = try_edit_service(cluster, service, |spec| change_live(spec, &change)).await?;
    let version = if container.is_standalone() { meta.version } else { meta.updated_at };
    let is_applied =
        |it: &Container| it.state() != ContainerState::Running || it.status().settings_version >= version;
    let applied = wait_for_report(cluster, container, is_applied).await?;
    let Some(failed) =
        applied.filter(|it| it.state() == ContainerState::Running && !it.status().error.is_empty())
    else {
        return Ok(());
    };
    let undo = |spec: &mut v1::ServiceSpec| {
        let run = spec.task.as_ref().map_or(0, |task| task.force_update);
        *spec = v1::ServiceSpec { stopped: spec.stopped, ..before.clone() };
        spec.task.get_or_insert_default().force_update = run;
        Ok(())
    };
    try_edit_service(cluster, service, |spec| change_live(spec, undo)).await?;
    Err(Error::failed(format!("Cannot update container {id}: {}", failed.status().error)))
}

pub async fn wait_for_report(
    cluster: &Cluster,
    container: &Container,
    condition: impl Fn(&Container) -> bool,
) -> Result<Option<Container>> {
    let mut watch = Watch::open(cluster, &container.service.id).await?;
    timeout(REPORT_TIMEOUT, watch.wait_until(container.id(), condition)).await.map_err(|_| {
        Error::unavailable("timed out waiting for the container's node; the change may still take effect")
    })?
}

pub async fn rename(call: ApiCall) -> Result {
    let (cluster, name) = (call.cluster(), call.required_query("name")?.trim_start_matches('/'));
    let container = find_single(cluster, &call.id, "create").await?;
    if container.name() == name {
        return Err(Error::invalid("Renaming a container with the same name as its current name"));
    }
    if container.is_of_compose() {
        Box::pin(rename_replica(cluster, &container, name.to_owned())).await?;
        return empty(StatusCode::NO_CONTENT);
    }
    match edit_service(cluster, container.id(), |spec| name.clone_into(&mut spec.name)).await {
        Err(error) if error.status == StatusCode::CONFLICT => {
            Err(name_conflict_error(cluster, name).await.unwrap_or(error))
        }
        renamed => renamed.and_then(|()| empty(StatusCode::NO_CONTENT)),
    }
}

async fn rename_replica(cluster: &Cluster, container: &Container, name: String) -> Result<()> {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "_.-".contains(it);
    if !name.starts_with(|it: char| it.is_ascii_alphanumeric()) || !name.chars().all(is_allowed) {
        return Err(Error::invalid(format!(
            "invalid container name {name:?}: use letters, digits, '_', '.' and '-'"
        )));
    }
    if let Some(conflict) = name_conflict_error(cluster, &name).await {
        return Err(conflict);
    }
    apply(cluster, container, |spec| {
        spec.labels.set_container_name(Some(&name));
        Ok(())
    })
    .await
}

pub async fn set_paused(call: ApiCall, is_paused: bool) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    let (id, is_running) = (container.id(), container.state() == ContainerState::Running);
    match (is_paused, container.is_paused()) {
        (true, true) => return Err(Error::conflict(format!("Container {id} is already paused"))),
        (true, false) if !is_running => {
            return Err(Error::conflict(format!("Container {id} is not running")));
        }
        (false, false) => return Err(Error::failed(format!("Container {id} is not paused"))),
        (true, false) | (false, true) => {}
    }
    TaskStream::request(call.cluster(), container.task_id(), What::Pause(v1::PauseTask { is_paused }))
        .await?;
    let is_reported = |it: &Container| it.is_paused() == is_paused || it.has_exited_since(&container);
    wait_for_report(call.cluster(), &container, is_reported).await?;
    empty(StatusCode::NO_CONTENT)
}

pub async fn update(call: ApiCall) -> Result {
    let body: docker::ContainerUpdateBody = call.json().await?;
    let container = find_changeable(call.cluster(), &call.id, "update").await?;
    let change = |spec: &mut v1::ServiceSpec| {
        // A new restart policy must not start an exited container.
        spec.stopped |= container.is_standalone()
            && container.state() == ContainerState::Exited
            && spec.task.as_ref() == Some(&*container.spec);
        update_spec(spec, &body).map(drop)
    };
    let mut warnings = update_spec(&mut container.service.spec.clone().unwrap_or_default(), &body)?;
    if container.is_of_compose()
        && changed_options(&body).iter().any(|it| it.0 == "RestartPolicy" && it.1["Name"] != "no")
    {
        Box::pin(super::replicas::stop_exited(call.cluster(), &container)).await?;
    }
    if replica_count(&container.service) > 1 {
        warnings.push(format!("the change applies to all replicas of {}", container.service.name()));
    }
    apply(call.cluster(), &container, change).await?;
    json(docker::ContainerUpdateResponse { warnings: Some(warnings.into_vec()) })
}

/// Applies the options that are set. As in Docker, a zero keeps the current value, except for the PID limit.
fn update_spec(spec: &mut v1::ServiceSpec, body: &docker::ContainerUpdateBody) -> Result<Warnings> {
    let changes = changed_options(body);
    let mut merged = run::read_back(spec)["HostConfig"].take();
    changes.iter().for_each(|(key, value)| merged[key] = value.clone());
    let host: docker::HostConfig = serde_json::from_value(merged)
        .map_err(|error| Error::invalid(format!("invalid container options: {error}")))?;
    let task = spec.task.get_or_insert_default();
    let (limits, options) = (task.limits.get_or_insert_default(), task.container.get_or_insert_default());
    for (key, value) in &changes {
        match key.as_str() {
            "NanoCpus" | "CpuQuota" | "CpuPeriod" => {
                (limits.cpu_nanos, options.cpu_period) = from_docker::cpu_limit(&host)?
            }
            "Memory" => limits.memory_bytes = to_unsigned(key, host.memory)?,
            "MemorySwap" => options.memory_swap_bytes = to_limit(key, host.memory_swap)?,
            "PidsLimit" => limits.pids = to_unsigned(key, host.pids_limit.max(Some(0)))?,
            "CpuShares" => options.cpu_shares = to_unsigned(key, host.cpu_shares)?,
            "CpusetCpus" => str_or_empty(&host.cpuset_cpus).clone_into(&mut options.cpuset_cpus),
            "CpusetMems" => str_or_empty(&host.cpuset_mems).clone_into(&mut options.cpuset_mems),
            "BlkioWeight" => options.blkio_weight = host.blkio_weight.unwrap_or(0).into(),
            _ => {
                task.restart = Some(from_docker::restart_policy(&host)?);
                let is_unless_stopped = value["Name"] == "unless-stopped";
                spec.labels.set_unless_stopped(is_unless_stopped && spec.labels.has_containers());
            }
        }
    }
    let mut sent = run::read_back(spec);
    changes.into_iter().for_each(|(key, value)| sent["HostConfig"][key] = value);
    spec.docker_as_sent = run::record(sent, spec);
    Ok(ignored_options(body))
}

/// Returns the supported options that the request sets, by their keys in `HostConfig`.
fn changed_options(body: &docker::ContainerUpdateBody) -> Vec<(String, Value)> {
    let has_policy = body.restart_policy.as_ref().and_then(|policy| policy.name);
    let has_policy = has_policy.is_some_and(|name| name != docker::RestartPolicyNameEnum::EMPTY);
    let options = [
        ("NanoCpus", is_set(&body.nano_cpus), json!(body.nano_cpus)),
        ("CpuQuota", is_set(&body.cpu_quota), json!(body.cpu_quota)),
        ("CpuPeriod", is_set(&body.cpu_period), json!(body.cpu_period)),
        ("Memory", is_set(&body.memory), json!(body.memory)),
        ("MemorySwap", is_set(&body.memory_swap), json!(body.memory_swap)),
        ("PidsLimit", body.pids_limit.is_some(), json!(body.pids_limit)),
        ("CpuShares", is_set(&body.cpu_shares), json!(body.cpu_shares)),
        ("CpusetCpus", is_set(&body.cpuset_cpus), json!(body.cpuset_cpus)),
        ("CpusetMems", is_set(&body.cpuset_mems), json!(body.cpuset_mems)),
        ("BlkioWeight", is_set(&body.blkio_weight), json!(body.blkio_weight)),
        ("RestartPolicy", has_policy, json!(body.restart_policy)),
    ];
    options
        .into_iter()
        .filter(|(_, is_used, _)| *is_used)
        .map(|(key, _, value)| (key.to_owned(), value))
        .collect()
}

fn ignored_options(body: &docker::ContainerUpdateBody) -> Warnings {
    let docker::ContainerUpdateBody {
        // `changed_options` handles the fields with `_`.
        nano_cpus: _,
        cpu_quota: _,
        cpu_period: _,
        memory: _,
        memory_swap: _,
        pids_limit: _,
        cpu_shares: _,
        cpuset_cpus: _,
        cpuset_mems: _,
        blkio_weight: _,
        restart_policy: _,
        cgroup_parent,
        blkio_weight_device,
        blkio_device_read_bps,
        blkio_device_write_bps,
        blkio_device_read_iops,
        blkio_device_write_iops,
        cpu_realtime_period,
        cpu_realtime_runtime,
        devices,
        device_cgroup_rules,
        device_requests,
        memory_reservation,
        memory_swappiness,
        oom_kill_disable,
        init,
        ulimits,
        cpu_count,
        cpu_percent,
        io_maximum_iops,
        io_maximum_bandwidth,
    } = body;
    let throttles =
        [blkio_device_read_bps, blkio_device_write_bps, blkio_device_read_iops, blkio_device_write_iops];
    let mut warnings = Warnings::default();
    warnings.ignored_if_set(&[
        ("changing --cgroup-parent", is_set(cgroup_parent)),
        ("changing a per-device I/O limit", is_set(blkio_weight_device) || throttles.into_iter().any(is_set)),
        ("real-time CPU scheduling", is_set(cpu_realtime_period) || is_set(cpu_realtime_runtime)),
        ("changing devices", is_set(devices) || is_set(device_cgroup_rules) || is_set(device_requests)),
        ("changing --memory-reservation", is_set(memory_reservation)),
        ("changing --memory-swappiness", memory_swappiness.is_some_and(|it| it > 0)),
        ("changing --oom-kill-disable", is_set(oom_kill_disable)),
        ("changing --init", is_set(init)),
        ("changing --ulimit", is_set(ulimits)),
        (
            "a Windows limit",
            [cpu_count, cpu_percent, io_maximum_iops, io_maximum_bandwidth].into_iter().any(is_set),
        ),
    ]);
    warnings
}
