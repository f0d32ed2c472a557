//! Services as JSON, in the shape that `docker service inspect` prints.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use swarm_proto::v1;

use crate::output::rfc3339;

pub fn service_object(service: &v1::Service, profile: v1::PrivilegeProfile) -> Value {
    let spec = service.spec.clone().unwrap_or_default();
    let meta = service.meta.unwrap_or_default();
    json!({
        "ID": service.id,
        "Version": { "Index": meta.version },
        "CreatedAt": rfc3339(meta.created_at),
        "UpdatedAt": rfc3339(meta.updated_at),
        "Revision": service.revision,
        "Revisions": service.revisions,
        "Spec": {
            "Name": spec.name,
            "Labels": spec.labels,
            "TaskTemplate": spec.task.as_ref().map(|task| task_object(task, profile)),
            "Mode": mode(&spec),
            "DependsOn": spec.depends_on.iter().map(dependency).collect::<Vec<_>>(),
            "Schedule": spec.schedule.as_ref().map(|schedule| json!({
                "Cron": schedule.cron,
                "TimeZone": schedule.time_zone,
                "Overlap": schedule.overlap().as_str_name().to_lowercase(),
            })),
            "UpdateConfig": spec.update.as_ref().map(policy),
            "RollbackConfig": spec.rollback.as_ref().map(policy),
            "OnNodeLoss": on_node_loss(spec.on_node_loss()),
            "FollowTag": spec.follow_tag,
            "Stopped": spec.stopped,
            "EndpointSpec": {
                "Mode": endpoint_mode(&spec),
                "SessionAffinity": session_affinity(&spec),
                "Ports": spec.ports.iter().map(port).collect::<Vec<_>>(),
            },
        },
        "Endpoint": {
            "Ports": service.ports.iter().map(port).collect::<Vec<_>>(),
            "VirtualIPs": service.addresses.iter().map(address).collect::<Vec<_>>(),
        },
        "ServiceStatus": {
            "RunningTasks": service.running_tasks,
            "DesiredTasks": service.desired_tasks,
            "CompletedTasks": service.completed_tasks,
        },
        "Remarks": service.remarks,
        "OnNodeLoss": on_node_loss(service.on_node_loss()),
        "Data": service.data.iter().map(data).collect::<Vec<_>>(),
        "UpdateStatus": service.update.as_ref().map(|update| json!({
            "State": update_state(update),
            "StartedAt": rfc3339(update.started_at),
            "CompletedAt": rfc3339(update.completed_at),
            "Message": update.message,
            "FromRevision": update.from_revision,
            "ToRevision": update.to_revision,
        })),
    })
}

fn mode(spec: &v1::ServiceSpec) -> Value {
    use v1::service_mode::Mode;
    match spec.mode.and_then(|mode| mode.mode) {
        None => json!({ "Replicated": { "Replicas": 1 } }),
        Some(Mode::Replicated(it)) => json!({ "Replicated": { "Replicas": it.replicas } }),
        // Not empty as Docker's, which `{{if}}` would take for false.
        Some(Mode::Global(_)) => json!({ "Global": { "TasksPerNode": 1 } }),
        Some(Mode::ReplicatedJob(it)) => json!({ "ReplicatedJob": {
            "TotalCompletions": it.total_completions,
            "MaxConcurrent": if it.max_concurrent == 0 { it.total_completions } else { it.max_concurrent },
        } }),
        Some(Mode::GlobalJob(_)) => json!({ "GlobalJob": { "TasksPerNode": 1 } }),
    }
}

fn dependency(it: &v1::Dependency) -> Value {
    let condition = it.condition().as_str_name().to_lowercase();
    json!({ "Service": it.service, "Condition": condition, "Restart": it.restart, "Required": it.required })
}

pub fn endpoint_mode(spec: &v1::ServiceSpec) -> &'static str {
    match spec.endpoint_mode() {
        v1::EndpointMode::Vip => "vip",
        v1::EndpointMode::Dnsrr => "dnsrr",
    }
}

pub fn session_affinity(spec: &v1::ServiceSpec) -> &'static str {
    match spec.session_affinity() {
        v1::SessionAffinity::None => "none",
        v1::SessionAffinity::ClientIp => "client-ip",
    }
}

fn address(it: &v1::NetworkAddress) -> Value {
    json!({ "NetworkID": it.network_id, "Network": it.network, "Addr": it.address })
}

/// A task's, as Docker has them.
pub fn attachments(networks: &[v1::NetworkAddress]) -> Vec<Value> {
    let attachment = |it: &v1::NetworkAddress| {
        let network = json!({ "ID": it.network_id, "Spec": { "Name": it.network } });
        json!({ "Network": network, "Addresses": [it.address] })
    };
    networks.iter().map(attachment).collect()
}

fn networks(container: &v1::ContainerSpec) -> Vec<Value> {
    let network = |network: &v1::NetworkUse| {
        let chosen = container.chosen_addresses.iter().find(|it| it.network == network.name);
        let mut object = json!({ "Target": network.name, "Aliases": network.aliases });
        if let Some(chosen) = chosen {
            object["Address"] = Value::from(chosen.ipv4.as_str());
        }
        object
    };
    container.networks.iter().map(network).collect()
}

fn data(owner: &v1::DataOwner) -> Value {
    json!({ "Slot": owner.slot, "NodeID": owner.node_id, "Epoch": owner.epoch })
}

/// Empty: the service leaves it to the managers.
pub fn on_node_loss(what: v1::OnNodeLoss) -> &'static str {
    match what {
        v1::OnNodeLoss::Unspecified => "",
        v1::OnNodeLoss::Replace => "replace",
        v1::OnNodeLoss::Wait => "wait",
        v1::OnNodeLoss::Fence => "fence",
        v1::OnNodeLoss::Warm => "warm",
    }
}

pub fn task_object(task: &v1::TaskSpec, profile: v1::PrivilegeProfile) -> Value {
    let limits = task.limits.unwrap_or_default();
    let reservations = task.reservations.unwrap_or_default();
    let restart = task.restart.unwrap_or_default();
    let placement = task.placement.clone().unwrap_or_default();
    json!({
        "ContainerSpec": task.container.as_ref().map(|container| container_object(container, profile)),
        "Resources": {
            "Limits": { "NanoCPUs": limits.cpu_nanos, "MemoryBytes": limits.memory_bytes, "Pids": limits.pids, "DiskBytes": limits.disk_bytes },
            "Reservations": {
                "NanoCPUs": reservations.cpu_nanos,
                "MemoryBytes": reservations.memory_bytes,
                "GenericResources": task.container.as_ref().map(|it| counted_resources(&it.generic_resources)),
            },
        },
        "RestartPolicy": {
            "Condition": restart_condition(restart.condition()),
            "Delay": nanos(restart.delay_micros.unwrap_or(0)),
            "MaxAttempts": restart.max_attempts,
            "Window": nanos(restart.window_micros),
            "BackoffReset": nanos(restart.backoff_reset_micros),
            "InPlace": restart.in_place,
            "KeepUnhealthy": task.container.as_ref().is_some_and(|container| container.keep_unhealthy),
        },
        "Placement": {
            "Constraints": placement.constraints,
            "Preferences": placement.preferences,
            "Group": placement.group,
            "MaxReplicas": placement.max_replicas_per_node,
            "Platforms": placement.platforms.iter().map(|p| json!({ "Architecture": p.arch, "OS": p.os })).collect::<Vec<_>>(),
        },
        "Networks": task.container.iter().flat_map(networks).collect::<Vec<_>>(),
        "PrimaryNetwork": task.container.as_ref().map(|container| &container.primary_network),
        "ForceUpdate": task.force_update,
    })
}

/// Generic resources, by kind.
pub fn counted_resources(amounts: &BTreeMap<String, u64>) -> Vec<Value> {
    let counted = |(kind, amount): (&String, &u64)| {
        // As Docker has it: -1 are all.
        json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": i64::try_from(*amount).unwrap_or(-1) } })
    };
    amounts.iter().map(counted).collect()
}

/// One entry for each that has a name, as Docker has it.
pub fn generic_resources(resources: &[v1::GenericResource]) -> Vec<Value> {
    let entries = |v1::GenericResource { kind, amount, names }: &v1::GenericResource| match &names[..] {
        [] => vec![json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": amount } })],
        names => {
            let named = |name| json!({ "NamedResourceSpec": { "Kind": kind, "Value": name } });
            names.iter().map(named).collect()
        }
    };
    resources.iter().flat_map(entries).collect()
}

fn container_object(container: &v1::ContainerSpec, profile: v1::PrivilegeProfile) -> Value {
    let no_new_privileges =
        container.no_new_privileges || profile == v1::PrivilegeProfile::Strict && !container.new_privileges;
    let image = container.image.clone().unwrap_or_default();
    let name = if image.digest.is_empty() { image.name } else { format!("{}@{}", image.name, image.digest) };
    json!({
        "Image": name,
        "Command": container.entrypoint,
        "Args": container.args,
        "Env": container.env,
        "Dir": container.workdir,
        "User": container.user,
        "Groups": container.groups,
        "Hostname": container.hostname,
        "Hosts": container.hosts.iter().map(|host| format!("{} {}", host.address, host.name)).collect::<Vec<_>>(),
        "Labels": container.labels,
        "Mounts": container.mounts.iter().map(mount).collect::<Vec<_>>(),
        "ReadOnly": container.read_only,
        "Init": container.init,
        "TTY": container.tty,
        "OpenStdin": container.open_stdin,
        "Privileged": container.privileged,
        "Privileges": {
            "NoNewPrivileges": no_new_privileges,
            "Seccomp": { "Mode": if container.seccomp_unconfined { "unconfined" } else { "default" } },
        },
        "NetworkMode": match container.network_of.as_str() {
            "" if container.no_network => "none".to_owned(),
            "" => host_or_private(container.host_network).to_owned(),
            carrier => format!("service:{carrier}"),
        },
        "PidMode": host_or_private(container.host_pid),
        "UsernsMode": host_or_private(!container.private_users),
        "Devices": container.devices.iter().map(device).collect::<Vec<_>>(),
        "NamedDevices": container.named_devices,
        "ShmSize": container.shm_bytes,
        "DNSConfig": {
            "Nameservers": container.dns,
            "Search": container.dns_search,
            "Options": container.dns_options,
        },
        "OomScoreAdj": container.oom_score_adj,
        "CpuShares": container.cpu_shares,
        "CpusetCpus": container.cpuset_cpus,
        "CpusetMems": container.cpuset_mems,
        "MemorySwap": swap(container.memory_swap_bytes),
        "BlkioWeight": container.blkio_weight,
        "CapabilityAdd": container.cap_add,
        "CapabilityDrop": container.cap_drop,
        "Sysctls": container.sysctls,
        "Ulimits": container.ulimits.iter().map(|l| json!({ "Name": l.name, "Soft": l.soft, "Hard": l.hard })).collect::<Vec<_>>(),
        "StopSignal": container.stop_signal,
        "StopGracePeriod": nanos(container.stop_grace_period.unwrap_or(0)),
        "Healthcheck": container.health.as_ref().map(health_object),
        "PostStart": container.post_start.as_ref().map(hook_object),
        "PreStop": container.pre_stop.as_ref().map(hook_object),
        "Secrets": files(container, v1::FileKind::Secret),
        "Configs": files(container, v1::FileKind::Config),
    })
}

fn files(container: &v1::ContainerSpec, kind: v1::FileKind) -> Vec<Value> {
    let name = if kind == v1::FileKind::Secret { "SecretName" } else { "ConfigName" };
    let object = |usage: &v1::FileUse| {
        let target = if usage.env.is_empty() {
            let (uid, gid) = (usage.uid.to_string(), usage.gid.to_string());
            json!({ "Name": usage.target, "UID": uid, "GID": gid, "Mode": usage.mode(), "Writable": usage.writable })
        } else {
            Value::Null
        };
        json!({ name: usage.source, "Version": usage.version, "File": target, "Env": usage.env })
    };
    container.files.iter().filter(|usage| usage.kind() == kind).map(object).collect()
}

fn host_or_private(host: bool) -> &'static str {
    if host { "host" } else { "private" }
}

fn device(device: &v1::Device) -> Value {
    json!({
        "PathOnHost": device.path_on_host,
        "PathInContainer": device.path_in_container,
        "CgroupPermissions": device.permissions,
    })
}

/// In Docker's form: -1 is no limit.
fn swap(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(-1)
}

fn health_object(check: &v1::HealthCheck) -> Value {
    json!({
        "Test": health_test(check),
        "Interval": nanos(check.interval_micros),
        "Timeout": nanos(check.timeout_micros),
        "Retries": check.retries,
        "StartPeriod": nanos(check.start_period_micros),
        "StartInterval": nanos(check.start_interval_micros),
    })
}

/// In Docker's form, with two kinds that it does not have. Empty: the image's.
pub fn health_test(check: &v1::HealthCheck) -> Vec<String> {
    use v1::health_check::Test;
    match &check.test {
        None => Vec::new(),
        Some(Test::Off(_)) => vec!["NONE".to_owned()],
        Some(Test::Command(command)) => command_words(command),
        Some(Test::Http(v1::health_check::Http { port: 0, path })) => vec!["HTTP".to_owned(), path.clone()],
        Some(Test::Http(http)) => vec!["HTTP".to_owned(), format!("{}{}", http.port, http.path)],
        Some(Test::TcpPort(port)) => vec!["TCP".to_owned(), port.to_string()],
    }
}

pub fn command_words(command: &v1::Command) -> Vec<String> {
    use v1::command::Form;
    match &command.form {
        None => Vec::new(),
        Some(Form::Shell(line)) => vec!["CMD-SHELL".to_owned(), line.clone()],
        Some(Form::Exec(exec)) => std::iter::once("CMD".to_owned()).chain(exec.arguments.clone()).collect(),
    }
}

fn hook_object(hook: &v1::Hook) -> Value {
    let command = hook.command.as_ref().map(command_words).unwrap_or_default();
    json!({ "Command": command, "Timeout": nanos(hook.timeout_micros) })
}

fn mount(mount: &v1::Mount) -> Value {
    use v1::mount::Kind;
    let (kind, source) = match &mount.kind {
        Some(Kind::BindSource(source)) => ("bind", source.as_str()),
        Some(Kind::VolumeName(name)) => ("volume", name.as_str()),
        Some(Kind::Nfs(nfs)) => ("nfs", nfs.source.as_str()),
        Some(Kind::Tmpfs(_)) | None => ("tmpfs", ""),
    };
    let mut object =
        json!({ "Type": kind, "Source": source, "Target": mount.target, "ReadOnly": mount.read_only });
    match &mount.kind {
        Some(Kind::VolumeName(_)) if mount.volume_no_copy || !mount.volume_subpath.is_empty() => {
            object["VolumeOptions"] =
                json!({ "NoCopy": mount.volume_no_copy, "Subpath": mount.volume_subpath });
        }
        Some(Kind::Tmpfs(v1::mount::Tmpfs { size_bytes, mode })) => {
            object["TmpfsOptions"] = json!({ "SizeBytes": size_bytes, "Mode": mode });
        }
        Some(Kind::BindSource(_)) if mount.bind_create => {
            object["BindOptions"] = json!({ "CreateMountpoint": true })
        }
        Some(Kind::Nfs(nfs)) => object["NfsOptions"] = json!(nfs.options),
        Some(Kind::VolumeName(_) | Kind::BindSource(_)) | None => {}
    }
    object
}

fn port(port: &v1::PortSpec) -> Value {
    let protocol = if port.protocol() == v1::port_spec::Protocol::Udp { "udp" } else { "tcp" };
    let mode = if port.mode() == v1::port_spec::Mode::Host { "host" } else { "ingress" };
    json!({
        "Protocol": protocol,
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": mode,
        "HostIPs": port.host_ips,
        "PublishedRange": port.published_range.map(|range| format!("{}-{}", range.first, range.last)),
        "Traffic": traffic(port),
        "ProxyProtocol": if port.proxy_protocol { "v2" } else { "none" },
    })
}

pub fn traffic(port: &v1::PortSpec) -> &'static str {
    match port.traffic() {
        v1::port_spec::Traffic::Cluster => "cluster",
        v1::port_spec::Traffic::PreferLocal => "prefer-local",
        v1::port_spec::Traffic::LocalOnly => "local-only",
    }
}

fn policy(policy: &v1::UpdatePolicy) -> Value {
    json!({
        "Parallelism": policy.parallelism.unwrap_or(1),
        "Delay": nanos(policy.delay_micros),
        "FailureAction": failure_action(policy),
        "Monitor": nanos(policy.monitor_micros.unwrap_or(0)),
        "MaxFailureRatio": policy.max_failure_ratio,
        "Order": order(policy),
    })
}

/// Docker's JSON has durations in nanoseconds.
fn nanos(micros: u64) -> u64 {
    micros.saturating_mul(1_000)
}

pub fn restart_condition(condition: v1::restart_policy::Condition) -> &'static str {
    use v1::restart_policy::Condition;
    match condition {
        Condition::Unspecified | Condition::Any => "any",
        Condition::OnFailure => "on-failure",
        Condition::None => "none",
    }
}

pub fn failure_action(policy: &v1::UpdatePolicy) -> &'static str {
    use v1::update_policy::FailureAction;
    match policy.failure_action() {
        FailureAction::Unspecified => "",
        FailureAction::Pause => "pause",
        FailureAction::Continue => "continue",
        FailureAction::Rollback => "rollback",
    }
}

pub fn order(policy: &v1::UpdatePolicy) -> &'static str {
    use v1::update_policy::Order;
    match policy.order() {
        Order::Unspecified => "",
        Order::StopFirst => "stop-first",
        Order::StartFirst => "start-first",
    }
}

pub fn update_state(update: &v1::UpdateStatus) -> String {
    update.state().as_str_name().trim_start_matches("STATE_").to_lowercase()
}
