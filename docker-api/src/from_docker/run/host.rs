//! The limits, privileges and namespaces in a container's `HostConfig`.

use bollard_stubs::models as docker;
use swarm_model::units::parse_size;
use swarm_proto::v1;

use crate::error::{Error, Result};
use crate::from_docker::container_spec::log_driver;
use crate::from_docker::{Warnings, is_set, reject_if_set, str_or_empty, to_limit, to_unsigned};
use crate::to_docker::container::run::{DEFAULT_SHM_BYTES, MASKED_PATHS, READ_ONLY_PATHS};

/// Docker's delay before a container's first restart, and how long it must run for the backoff to reset.
const RESTART_DELAY_MICROS: u64 = 100_000;
const BACKOFF_RESET_MICROS: u64 = 10_000_000;
const DEFAULT_CPU_PERIOD_MICROS: u64 = 100_000;

/// Rejects the options that protect data or isolation and cannot be applied, and warns about the others without effect.
#[rustfmt::skip]
pub(super) fn check(host: &docker::HostConfig, has_volumes: bool, warnings: &mut Warnings) -> Result<()> {
    let docker::HostConfig {
        volume_driver, runtime, isolation, masked_paths, readonly_paths, privileged, cgroup_parent, cgroup, cgroupns_mode,
        ipc_mode, pid_mode, uts_mode, userns_mode, storage_opt, oom_kill_disable, cpu_realtime_period,
        cpu_realtime_runtime, blkio_weight_device, blkio_device_read_bps, blkio_device_write_bps, blkio_device_read_iops,
        blkio_device_write_iops, cpu_count, cpu_percent, io_maximum_iops, io_maximum_bandwidth, annotations, umask,
        // The other functions of this file convert these fields.
        cpu_shares: _, cpu_period: _, cpu_quota: _, nano_cpus: _, cpuset_cpus: _, cpuset_mems: _, memory: _, memory_swap: _,
        memory_swappiness: _, pids_limit: _, blkio_weight: _, shm_size: _, devices: _, device_cgroup_rules: _,
        device_requests: _, log_config: _, restart_policy: _, security_opt: _,
        // `standalone_service` converts these fields in its other steps.
        memory_reservation: _, auto_remove: _, init: _, ulimits: _, cap_add: _, cap_drop: _, dns: _, dns_options: _,
        dns_search: _, extra_hosts: _, group_add: _, oom_score_adj: _, readonly_rootfs: _, sysctls: _, binds: _, mounts: _,
        tmpfs: _, volumes_from: _, network_mode: _, links: _, port_bindings: _, publish_all_ports: _,
        // The client writes this file itself, and resizes the terminal after it has attached.
        container_id_file: _, console_size: _,
    } = host;
    let is_not = |value: &Option<String>, known: &[&str]| is_set(value) && !known.contains(&str_or_empty(value));
    let adds_to = |paths: &Option<Vec<String>>, applied: &[&str]| {
        let is_applied = |path: &String| applied.contains(&path.as_str()) || path.ends_with("/thermal_throttle");
        paths.iter().flatten().any(|path| is_set(privileged) || !is_applied(path))
    };
    reject_if_set(&[
        ("--volume-driver", is_not(volume_driver, &["local"]) && has_volumes),
        // Other runtimes, such as gVisor and Kata, are chosen for their stronger isolation.
        ("--runtime", is_not(runtime, &["runc", "crun", "io.containerd.runc.v2", "nvidia"])),
        ("--isolation hyperv", str_or_empty(isolation) == "hyperv"),
        ("this value of --userns", is_not(userns_mode, &["host", "private"])),
        ("masking more paths than by default", adds_to(masked_paths, &MASKED_PATHS)),
        ("making more paths read-only than by default", adds_to(readonly_paths, &READ_ONLY_PATHS)),
    ])?;
    let throttles = [blkio_device_read_bps, blkio_device_write_bps, blkio_device_read_iops, blkio_device_write_iops];
    let unmasks = [masked_paths, readonly_paths].into_iter().flatten().any(Vec::is_empty) && !is_set(privileged);
    warnings.ignored_if_set(&[
        ("--runtime", ["crun", "nvidia"].contains(&str_or_empty(runtime))),
        ("--volume-driver", is_not(volume_driver, &["local"])),
        ("--isolation process", str_or_empty(isolation) == "process"),
        ("--security-opt systempaths=unconfined", unmasks),
        ("--cgroup-parent", is_set(cgroup_parent) || is_set(cgroup)),
        ("--cgroupns host", str_or_empty(cgroupns_mode) == "host"),
        ("this value of --ipc", is_not(ipc_mode, &["private", "shareable", "host"])),
        ("this value of --pid", is_not(pid_mode, &["host"])),
        ("this value of --uts", is_not(uts_mode, &["host"])),
        ("--storage-opt other than size", storage_opt.iter().flatten().any(|(key, _)| key != "size")),
        ("--oom-kill-disable", is_set(oom_kill_disable)),
        ("real-time CPU scheduling", is_set(cpu_realtime_period) || is_set(cpu_realtime_runtime)),
        ("a per-device I/O limit", throttles.into_iter().any(is_set) || is_set(blkio_weight_device)),
        ("a Windows resource limit", [cpu_count, cpu_percent, io_maximum_iops, io_maximum_bandwidth].into_iter().any(is_set)),
        ("--annotation", is_set(annotations)),
        ("--umask", umask.is_some_and(|mask| mask != 0o022)),
    ]);
    Ok(())
}

/// Converts the options that Swarm services lack.
pub(super) fn container_options(
    host: &docker::HostConfig,
    warnings: &mut Warnings,
) -> Result<v1::ContainerSpec> {
    let swappiness = host.memory_swappiness.filter(|it| *it != -1);
    // Without a memory limit, swap is unlimited anyway.
    let swap = host.memory_swap.filter(|swap| *swap != -1 || is_set(&host.memory));
    let mut container = v1::ContainerSpec {
        privileged: is_set(&host.privileged),
        devices: host.devices.iter().flatten().map(device).collect(),
        device_cgroup_rules: host.device_cgroup_rules.clone().unwrap_or_default(),
        host_pid: str_or_empty(&host.pid_mode) == "host",
        host_uts: str_or_empty(&host.uts_mode) == "host",
        host_ipc: str_or_empty(&host.ipc_mode) == "host",
        private_users: str_or_empty(&host.userns_mode) == "private",
        shm_bytes: to_unsigned("ShmSize", host.shm_size.filter(|size| *size != DEFAULT_SHM_BYTES))?,
        cpu_shares: to_unsigned("CpuShares", host.cpu_shares)?,
        cpu_period: cpu_limit(host)?.1,
        cpuset_cpus: str_or_empty(&host.cpuset_cpus).to_owned(),
        cpuset_mems: str_or_empty(&host.cpuset_mems).to_owned(),
        memory_swap_bytes: to_limit("MemorySwap", swap)?,
        memory_swappiness: swappiness.map(|_| to_unsigned("MemorySwappiness", swappiness)).transpose()?,
        blkio_weight: host.blkio_weight.unwrap_or(0).into(),
        log_driver: convert_log_config(host.log_config.clone().unwrap_or_default(), warnings)?,
        keep_unhealthy: true,
        // Only services have templates.
        literal_text: true,
        ..Default::default()
    };
    for request in host.device_requests.iter().flatten() {
        add_device_request(&mut container, request, warnings)?;
    }
    Ok(container)
}

fn device(mapping: &docker::DeviceMapping) -> v1::Device {
    let docker::DeviceMapping { path_on_host, path_in_container, cgroup_permissions } = mapping;
    let or = |text: &Option<String>, default: &str| {
        if is_set(text) { str_or_empty(text) } else { default }.to_owned()
    };
    v1::Device {
        path_on_host: or(path_on_host, ""),
        path_in_container: or(path_in_container, str_or_empty(path_on_host)),
        permissions: or(cgroup_permissions, "rwm"),
    }
}

fn add_device_request(
    container: &mut v1::ContainerSpec,
    request: &docker::DeviceRequest,
    warnings: &mut Warnings,
) -> Result<()> {
    let docker::DeviceRequest { driver, count, device_ids, capabilities, options } = request;
    warnings.ignored_if_set(&[
        ("--gpus with options", is_set(options)),
        ("--gpus with capabilities", capabilities.iter().flatten().flatten().any(|it| it != "gpu")),
    ]);
    let vendor = match str_or_empty(driver) {
        "cdi" => "",
        "" | "nvidia" => "nvidia.com/gpu=",
        "amd" => "amd.com/gpu=",
        other => return Err(Error::invalid(format!("could not select device driver {other:?}"))),
    };
    container.named_devices.extend(device_ids.iter().flatten().map(|id| format!("{vendor}{id}")));
    if is_set(count) && !is_set(device_ids) {
        container.generic_resources.insert("gpu".to_owned(), to_limit("--gpus", *count)?);
    }
    Ok(())
}

fn convert_log_config(
    config: docker::HostConfigLogConfig,
    warnings: &mut Warnings,
) -> Result<Option<v1::LogDriver>> {
    let docker::HostConfigLogConfig { typ, config } = config;
    match str_or_empty(&typ) {
        "syslog" | "journald" => Ok(log_driver(typ, config)),
        name @ ("" | "json-file" | "local" | "none") => {
            if is_set(&config) {
                warnings
                    .push("--log-opt has no effect with this log driver: the node's settings limit the logs");
            }
            let is_default = ["", "json-file"].contains(&name);
            Ok(log_driver(typ, config).filter(|_| !is_default))
        }
        name @ ("awslogs" | "fluentd" | "gcplogs" | "gelf" | "logentries" | "splunk") => {
            warnings.push(format!(
                "--log-driver {name} is not supported by this cluster; the logs stay on the node"
            ));
            Ok(None)
        }
        // Clients match on Docker's text.
        name => {
            Err(Error::invalid(format!("error looking up logging plugin {name}: plugin {name:?} not found")))
        }
    }
}

pub(super) fn add_security_options(
    container: &mut v1::ContainerSpec,
    host: &docker::HostConfig,
    warnings: &mut Warnings,
) -> Result<()> {
    for option in host.security_opt.iter().flatten() {
        match option.split_once([':', '=']).unwrap_or((option, "true")) {
            ("no-new-privileges", "true" | "1") => container.no_new_privileges = true,
            ("no-new-privileges", "false" | "0") => container.new_privileges = true,
            ("seccomp", "unconfined") => container.seccomp_unconfined = true,
            // These are the defaults. Containers have no SELinux labels.
            ("seccomp", "builtin")
            | ("apparmor", "docker-default")
            | ("label", "disable")
            | ("writable-cgroups", "false") => {}
            ("apparmor" | "systempaths", "unconfined") | ("label" | "writable-cgroups", _) => {
                warnings.ignored_if_set(&[(&format!("--security-opt {option}"), true)]);
            }
            (name, _) => reject_if_set(&[(&format!("this value of --security-opt {name}"), true)])?,
        }
    }
    Ok(())
}

pub(super) fn limits(host: &docker::HostConfig) -> Result<v1::Limits> {
    let disk_bytes = |size: &String| {
        parse_size(size)
            .ok_or_else(|| Error::invalid(format!("invalid --storage-opt size {size:?}: must be e.g. 10G")))
    };
    Ok(v1::Limits {
        cpu_nanos: cpu_limit(host)?.0,
        memory_bytes: to_unsigned("Memory", host.memory)?,
        pids: to_unsigned("PidsLimit", host.pids_limit.max(Some(0)))?,
        disk_bytes: host.storage_opt.as_ref().and_then(|it| it.get("size")).map_or(Ok(0), disk_bytes)?,
    })
}

/// Returns the CPU limit in nanoseconds per second, and its period in microseconds. The period is 0 for `--cpus`.
pub fn cpu_limit(host: &docker::HostConfig) -> Result<(u64, u64)> {
    let nanos: u64 = to_unsigned("NanoCpus", host.nano_cpus)?;
    let quota: u64 = to_unsigned("CpuQuota", host.cpu_quota.filter(|quota| *quota != -1))?;
    match (nanos, quota, to_unsigned("CpuPeriod", host.cpu_period)?) {
        (_, 0, 0) => Ok((nanos, 0)),
        (0, _, period) => {
            let period = if period == 0 { DEFAULT_CPU_PERIOD_MICROS } else { period };
            Ok((quota.saturating_mul(1_000_000_000) / period, period))
        }
        _ => {
            Err(Error::invalid("Conflicting options: --cpus cannot be used with --cpu-quota or --cpu-period"))
        }
    }
}

pub fn restart_policy(host: &docker::HostConfig) -> Result<v1::RestartPolicy> {
    use docker::RestartPolicyNameEnum as Docker;
    use v1::restart_policy::Condition;
    let docker::RestartPolicy { name, maximum_retry_count } = host.restart_policy.clone().unwrap_or_default();
    let condition = match name {
        None | Some(Docker::EMPTY | Docker::NO) => Condition::None,
        Some(_) if is_set(&host.auto_remove) => {
            return Err(Error::invalid("--rm cannot be used with a restart policy"));
        }
        Some(Docker::ALWAYS | Docker::UNLESS_STOPPED) => Condition::Any,
        Some(Docker::ON_FAILURE) => Condition::OnFailure,
    };
    Ok(v1::RestartPolicy {
        condition: condition.into(),
        max_attempts: to_unsigned("MaximumRetryCount", maximum_retry_count)?,
        delay_micros: Some(RESTART_DELAY_MICROS),
        backoff_reset_micros: BACKOFF_RESET_MICROS,
        window_micros: 0,
        in_place: true,
    })
}
