//! The translation rules for each key of a service.

use swarm_model::{
    Command, Constraint, Device, EndpointMode, FailureAction, FileKind, GenericDemand, HealthCheck,
    HealthTest, Hook, LogDriver, Platform, RestartCondition, ServiceMode, SpreadBy, SystemFields, Ulimit,
    UpdateOrder, UpdatePolicy, empty_values, split_device_name,
};

use super::draft::{
    ServiceDraft, command, cpus, dependency, duration, number, read_pairs, read_strings, text,
};
use super::key_support::{KeyRule, approximated, no_op, only_values, rejected, supported, with_details};
use super::{mounts, network, ports};
use crate::error::Error;
use crate::yaml_node::{Node, Value};

const WINDOWS_ONLY_REASON: &str = "this option applies only to Windows containers";
const BLOCK_DEVICE_REASON: &str = "it names a block device, and block devices differ between nodes";
const REMOVE_KEY_ADVICE: &str = "remove this key";

#[rustfmt::skip]
pub static KEY_RULES: &[KeyRule<ServiceDraft>] = &[
    no_op("profiles"),
    no_op("extends"),
    no_op("env_file"),
    no_op("label_file"),
    // Image and process.
    no_op("image"),
    with_details("see the `services.*.build` table", no_op("build")),
    approximated("pull_policy", "ignored; tags are resolved at deployment (see --pull), so all nodes run the same image", |_, _| Ok(true)),
    approximated("pull_refresh_after", "ignored; tags are resolved at deployment (see --pull)", |_, _| Ok(true)),
    supported("platform", |it, node| { it.service.spec.labels.set_requested_platform(Some(parse_platform(node)?)); Ok(()) }),
    supported("entrypoint", |it, node| { it.container().entrypoint = entrypoint(node); Ok(()) }),
    supported("command", |it, node| { it.container().args = read_strings(node); Ok(()) }),
    with_details("Docker Swarm's node, service and task templates are expanded, e.g. {{.Node.Hostname}}", supported("environment", |it, node| { it.container().env = environment(node); Ok(()) })),
    supported("working_dir", |it, node| { it.container().workdir = Some(text(node)); Ok(()) }),
    supported("user", |it, node| { it.container().user = Some(text(node)); Ok(()) }),
    supported("group_add", |it, node| { it.container().groups = read_strings(node); Ok(()) }),
    supported("init", |it, node| { it.container().init = node.value == Value::Bool(true); Ok(()) }),
    supported("tty", |it, node| { it.container().tty = node.value == Value::Bool(true); Ok(()) }),
    supported("stdin_open", |it, node| { it.container().open_stdin = node.value == Value::Bool(true); Ok(()) }),
    supported("labels", |it, node| { it.container().labels.extend(read_pairs(node)); Ok(()) }),
    approximated("annotations", "applied as container labels", |it, node| { it.container().labels.extend(read_pairs(node)); Ok(true) }),
    rejected("provider", "provider plugins cannot run on a cluster", "run the dependency as a regular service"),
    rejected("models", "nodes have no built-in model runner", "run a model server as a service"),
    rejected("use_api_socket", "it would pass your registry credentials to the container", "mount /var/run/docker.sock instead"),
    approximated("credential_spec", "ignored; this option applies only to Windows containers", |_, _| Ok(true)),
    // Lifecycle and logging.
    supported("depends_on", |it, node| {
        let all = node.map().into_iter().flatten();
        it.service.spec.depends_on = all.map(|(name, node)| (format!("{}_{name}", it.shared.project), dependency(node))).collect();
        Ok(())
    }),
    with_details("by default, a container is restarted if it fails, but not if it exits with code 0", supported("restart", set_restart_policy)),
    supported("healthcheck", |it, node| { it.container().health = Some(health_check(node)?); Ok(()) }),
    rejected("pre_start.*.per_replica", "a pre_start step runs once for the whole service", "remove this key, and move per-replica setup to the entrypoint"),
    with_details("each step becomes a job, e.g. NAME-pre-start-1, which runs before the service starts and \
         again when its definition changes", no_op("pre_start")),
    supported("post_start", |it, node| { it.container().post_start = parse_hook(node)?; Ok(()) }),
    supported("pre_stop", |it, node| { it.container().pre_stop = parse_hook(node)?; Ok(()) }),
    supported("stop_signal", |it, node| { it.container().stop_signal = Some(text(node)); Ok(()) }),
    supported("stop_grace_period", |it, node| { it.container().stop_grace_period = duration(node); Ok(()) }),
    approximated("attach", "ignored; view the output with `swarmctl service logs`", |_, _| Ok(true)),
    with_details("used by `swarmctl compose watch`", no_op("develop")),
    approximated("logging", "ignored unless the driver is syslog, journald or none (no log history); logs are stored on the task's node and shown by \
         `swarmctl service logs`", |it, node| {
        let mut options = node.get("options").map(read_pairs).unwrap_or_default();
        options.retain(|key, _| !key.ends_with("-regex"));
        // Omit a log driver that has no effect, because the changed spec would restart already deployed tasks.
        it.container().log_driver = Some(LogDriver { name: node.text_of("driver").to_owned(), options }).filter(|it| it.forwards_logs() || it.name == "none");
        Ok(it.container().log_driver.is_none())
    }),
    approximated("logging.options", "labels-regex and env-regex are ignored; list the names in labels and env", |it, node| {
        Ok(it.container().log_driver.is_some() && read_pairs(node).keys().any(|key| key.ends_with("-regex")))
    }),
    // Resources and devices.
    supported("cpus", |it, node| { it.task().limits.cpu_nanos = Some(cpus(node)).filter(|cpus| *cpus > 0); Ok(()) }),
    supported("cpu_period", |it, node| { it.cpu_period_micros = number::<u32>(node)?.max(1).into(); Ok(()) }),
    supported("cpu_quota", |it, node| {
        let nanoseconds = i128::from(number::<u32>(node)?) * 1_000_000_000 / it.cpu_period_micros;
        it.task().limits.cpu_nanos = u64::try_from(nanoseconds).ok().filter(|quota| *quota > 0);
        Ok(())
    }),
    supported("cpu_shares", |it, node| { it.container().cpu_shares = Some(number(node)?).filter(|shares| *shares > 0); Ok(()) }),
    supported("cpuset", |it, node| { it.container().cpuset_cpus = Some(text(node)); Ok(()) }),
    rejected("cpu_count", WINDOWS_ONLY_REASON, "use `cpus` instead"),
    rejected("cpu_percent", WINDOWS_ONLY_REASON, "use `cpus` instead"),
    rejected("cpu_rt_period", "real-time CPU scheduling is unavailable", REMOVE_KEY_ADVICE),
    rejected("cpu_rt_runtime", "real-time CPU scheduling is unavailable", REMOVE_KEY_ADVICE),
    supported("mem_limit", |it, node| { it.task().limits.memory_bytes = Some(number(node)?).filter(|bytes| *bytes > 0); Ok(()) }),
    supported("mem_reservation", |it, node| { it.task().reservations.memory_bytes = number(node)?; Ok(()) }),
    supported("memswap_limit", |it, node| {
        let bytes = if node.int() == Some(-1) { u64::MAX } else { number(node)? };
        it.container().memory_swap_bytes = Some(bytes).filter(|bytes| *bytes > 0);
        Ok(())
    }),
    rejected("mem_swappiness", "cgroup v2 has no per-container swappiness", REMOVE_KEY_ADVICE),
    rejected("oom_kill_disable", "without the OOM killer, a node could hang when it runs out of memory", "reserve memory for the service instead"),
    supported("oom_score_adj", |it, node| { it.container().oom_score_adj = i32::try_from(node.int().unwrap_or(0)).unwrap_or(0); Ok(()) }),
    supported("pids_limit", |it, node| {
        it.task().limits.pids = if node.int() == Some(-1) { None } else { Some(number(node)?).filter(|pids| *pids > 0) };
        Ok(())
    }),
    supported("shm_size", |it, node| { it.container().shm_bytes = Some(number(node)?).filter(|bytes| *bytes > 0); Ok(()) }),
    approximated("storage_opt", "size is not a filesystem quota; disk usage is monitored, and a task that exceeds the size \
         is stopped", |it, node| {
        let size = crate::units::parse_size(node.text_of("size"));
        it.task().limits.disk_bytes = Some(size.ok_or_else(|| node.error("has a missing or invalid `size`").advice("set a size, e.g. `size: 1g`"))?);
        Ok(true)
    }),
    supported("blkio_config.weight", |it, node| { it.container().blkio_weight = Some(number(node)?).filter(|weight| *weight > 0); Ok(()) }),
    rejected("blkio_config.weight_device", BLOCK_DEVICE_REASON, "use `blkio_config.weight` instead"),
    rejected("blkio_config.device_read_bps", BLOCK_DEVICE_REASON, REMOVE_KEY_ADVICE),
    rejected("blkio_config.device_read_iops", BLOCK_DEVICE_REASON, REMOVE_KEY_ADVICE),
    rejected("blkio_config.device_write_bps", BLOCK_DEVICE_REASON, REMOVE_KEY_ADVICE),
    rejected("blkio_config.device_write_iops", BLOCK_DEVICE_REASON, REMOVE_KEY_ADVICE),
    supported("ulimits", |it, node| { it.container().ulimits = ulimits(node)?; Ok(()) }),
    supported("sysctls", |it, node| { it.container().sysctls = read_pairs(node); Ok(()) }),
    supported("gpus", add_gpu_requests),
    supported("devices", |it, node| { node.list().iter().for_each(|device| add_device(it, device)); Ok(()) }),
    rejected("device_cgroup_rules", "devices must be listed individually, not matched by a rule", "list the devices under `devices`"),
    // Privileges and namespaces.
    supported("cap_add", |it, node| { it.container().cap_add = read_strings(node); Ok(()) }),
    supported("cap_drop", |it, node| { it.container().cap_drop = read_strings(node); Ok(()) }),
    supported("privileged", |it, node| { it.container().privileged = node.value == Value::Bool(true); Ok(()) }),
    with_details("no-new-privileges and seccomp=unconfined are supported; custom profiles are rejected", supported("security_opt", |it, node| node.list().iter().try_for_each(|option| apply_security_opt(it, option)))),
    only_values("userns_mode", &["host"], |_, _| Ok(())),
    only_values("pid", &["host"], |it, node| { it.container().host_pid = node.text() == Some("host"); Ok(()) }),
    only_values("ipc", &["private", "shareable", "host"], |it, node| { it.container().host_ipc = node.text() == Some("host"); Ok(()) }),
    rejected("uts", "containers cannot share the node's UTS namespace", "remove this key, or set `hostname` instead"),
    only_values("cgroup", &["private"], |_, _| Ok(())),
    approximated("cgroup_parent", "ignored, as in Docker Swarm; swarmd manages the cgroup hierarchy", |_, _| Ok(true)),
    only_values("runtime", &["runc"], |_, _| Ok(())),
    only_values("isolation", &["default"], |_, _| Ok(())),
    // File systems, secrets and configs.
    supported("read_only", |it, node| { it.container().read_only = node.value == Value::Bool(true); Ok(()) }),
    approximated("volumes.*.consistency", "ignored; mounts are always consistent on Linux", |_, _| Ok(true)),
    approximated("volumes.*.bind.selinux", "ignored; files are not relabelled for SELinux", |_, _| Ok(true)),
    approximated("volumes.*.bind.propagation", "always private, so file systems that the node mounts later do not appear in the container; `shared` and `rshared` are rejected", |_, node| match text(node) {
        mode if mode.ends_with("shared") => Err(node.error("is not supported: a container's mounts do not propagate to the node").advice(REMOVE_KEY_ADVICE)),
        mode => Ok(mode.ends_with("slave")),
    }),
    approximated("volumes.*.#local", "mounted directly if swarmctl runs on a node; otherwise text files and small directories that are read-only or tracked by git are uploaded with \
         each deployment; other paths are copied to a volume", |_, _| Ok(false)),
    with_details("an absolute source path is a path on the task's node; a missing directory is created unless it existed on that node before", supported("volumes", |it, node| node.list().iter().try_for_each(|mount| mounts::add(it, mount)))),
    approximated("volumes.*", "in a newly created service, a mount of /var/run/docker.sock connects to the cluster's Docker API, which is read-only unless `x-swarm.docker_api` grants more access", |it, node| {
        Ok(it.container().mounts.iter().any(|mount| mount.is_docker_socket() && mount.target == node.text_of("target")))
    }),
    supported("tmpfs", |it, node| node.list().iter().try_for_each(|mount| mounts::add_tmpfs(it, mount))),
    with_details("services that share a volume run on one node", supported("volumes_from", |_, _| Ok(()))),
    supported("configs", |it, node| { node.list().iter().for_each(|file| it.add_file(FileKind::Config, file)); Ok(()) }),
    supported("secrets", |it, node| { node.list().iter().for_each(|file| it.add_file(FileKind::Secret, file)); Ok(()) }),
    // Networking.
    with_details("allowed values: host, bridge, none, service:NAME, container:NAME; the last two share the network namespace of another service in the project", supported("network_mode", network::set_network_mode)),
    supported("hostname", |it, node| { it.container().hostname = Some(text(node)); it.network_aliases.extend(Some(text(node)).filter(|name| network::is_dns_name(name))); Ok(()) }),
    approximated("domainname", "appended to the container's hostname", |it, node| {
        let host = it.container().hostname.take().unwrap_or_else(|| it.name.clone());
        it.container().hostname = Some(format!("{host}.{}", text(node)));
        Ok(true)
    }),
    approximated("container_name", "used as a network alias, not as the container's name", |it, node| { it.network_aliases.insert(text(node)); Ok(it.service.spec.primary_service().is_none()) }),
    with_details("requires a service with one replica; the old task stops before the new task starts", supported("networks.*.ipv4_address", |_, _| Ok(()))),
    with_details("must end with the task's IPv4 address on the network in hexadecimal, e.g. `fd00::a09:5` for `10.9.0.5`", supported("networks.*.ipv6_address", |_, _| Ok(()))),
    rejected("networks.*.link_local_ips", "the cluster assigns MAC and link-local addresses automatically", REMOVE_KEY_ADVICE),
    rejected("networks.*.mac_address", "the cluster assigns MAC and link-local addresses automatically", REMOVE_KEY_ADVICE),
    rejected("networks.*.interface_name", "interfaces are always named eth0, eth1 and so on", REMOVE_KEY_ADVICE),
    approximated("networks.*.driver_opts", "ignored; the network driver has no per-service options", |_, _| Ok(true)),
    with_details("chooses the primary network (`eth0`) when `gw_priority` is unset or tied", supported("networks.*.priority", |_, _| Ok(()))),
    with_details("chooses the primary network, which is `eth0`", supported("networks.*.gw_priority", |_, _| Ok(()))),
    supported("networks", network::join_networks),
    approximated("mac_address", "ignored, as in Docker Swarm; the cluster assigns MAC addresses", |_, _| Ok(true)),
    approximated("links", "link names become network aliases of the linked service, visible to all services on its \
         networks", |_, _| Ok(true)),
    approximated("external_links", "ignored, as in Docker Swarm; run the container as a service, or add its address to `extra_hosts`", |_, _| Ok(true)),
    with_details("listed by the Docker API; a single TCP port is the default port of `x-swarm.routes`", supported("expose", |it, node| {
        it.service.spec.exposed_ports = node.list().iter().map(text).filter(|port| swarm_model::parse_exposed_ports(port).is_some()).collect();
        Ok(())
    })),
    supported("ports", ports::publish),
    approximated("ports.*", "with `network_mode: host`, published ports are discarded, as in Docker", |it, _| Ok(it.container().host_network)),
    with_details("`host-gateway` is the node that runs the task, and requires the admin role", supported("extra_hosts", |it, node| { it.container().hosts = network::extra_hosts(node)?; Ok(()) })),
    supported("dns", |it, node| { it.container().dns = read_strings(node); Ok(()) }),
    supported("dns_search", |it, node| { it.container().dns_search = read_strings(node); Ok(()) }),
    supported("dns_opt", |it, node| { it.container().dns_options = read_strings(node); Ok(()) }),
    // The `deploy` section comes last, so that it overrides the keys above.
    only_values("deploy.mode", &["replicated", "global", "replicated-job", "global-job"], |it, node| {
        it.service.spec.mode = match node.text() {
            Some("global") => ServiceMode::Global,
            Some("replicated-job") => ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 },
            Some("global-job") => ServiceMode::GlobalJob,
            _ => ServiceMode::Replicated { replicas: 1 },
        };
        Ok(())
    }),
    supported("scale", ServiceDraft::set_scale),
    supported("deploy.replicas", ServiceDraft::set_scale),
    supported("deploy.labels", |it, node| { it.service.spec.labels.extend(read_pairs(node)); Ok(()) }),
    only_values("deploy.endpoint_mode", &["vip", "dnsrr"], |it, node| {
        it.service.spec.endpoint_mode = if node.text() == Some("dnsrr") { EndpointMode::Dnsrr } else { EndpointMode::Vip };
        Ok(())
    }),
    only_values("deploy.update_config.failure_action", &["pause", "continue", "rollback"], |it, node| { it.service.spec.update.failure_action = parse_failure_action(node); Ok(()) }),
    with_details("without `order`, a new task starts before the old one stops, unless the service has a writable volume or bind mount, host ports, or one replica and no published port or route", supported("deploy.update_config", |it, node| apply_update_config(&mut it.service.spec.update, node))),
    only_values("deploy.rollback_config.failure_action", &["pause", "continue", "rollback"], |it, node| { it.service.spec.rollback.failure_action = parse_failure_action(node); Ok(()) }),
    supported("deploy.rollback_config", |it, node| apply_update_config(&mut it.service.spec.rollback, node)),
    only_values("deploy.restart_policy.condition", &["any", "on-failure", "none"], |it, node| {
        it.task().restart.condition = match node.text() {
            Some("none") => RestartCondition::None,
            Some("on-failure") => RestartCondition::OnFailure,
            _ => RestartCondition::Any,
        };
        Ok(())
    }),
    supported("deploy.restart_policy.delay", |it, node| { it.task().restart.delay = duration(node); Ok(()) }),
    supported("deploy.restart_policy.max_attempts", |it, node| { it.task().restart.max_attempts = number(node)?; Ok(()) }),
    supported("deploy.restart_policy.window", |it, node| { it.task().restart.window = duration(node); Ok(()) }),
    supported("deploy.resources.limits.cpus", |it, node| { it.task().limits.cpu_nanos = Some(cpus(node)).filter(|cpus| *cpus > 0); Ok(()) }),
    supported("deploy.resources.limits.memory", |it, node| { it.task().limits.memory_bytes = Some(number(node)?).filter(|bytes| *bytes > 0); Ok(()) }),
    supported("deploy.resources.limits.pids", |it, node| { it.task().limits.pids = Some(number(node)?).filter(|pids| *pids > 0); Ok(()) }),
    supported("deploy.resources.reservations.cpus", |it, node| { it.task().reservations.cpu_nanos = cpus(node); Ok(()) }),
    supported("deploy.resources.reservations.memory", |it, node| { it.task().reservations.memory_bytes = number(node)?; Ok(()) }),
    with_details("GPUs", supported("deploy.resources.reservations.devices", add_gpu_requests)),
    supported("deploy.resources.reservations.generic_resources.*.discrete_resource_spec", |it, node| {
        let amount = number(node.get("value").unwrap_or(node))?;
        it.container().generic_resources.insert(node.text_of("kind").to_owned(), GenericDemand(amount));
        Ok(())
    }),
    supported("deploy.placement.constraints.*", |it, node| {
        let constraint = Constraint::parse(&text(node)).map_err(|error| node.error(error.to_string()))?;
        it.task().placement.constraints.push(constraint);
        Ok(())
    }),
    supported("deploy.placement.preferences.*.spread", |it, node| {
        let spread = SpreadBy::parse(&format!("spread={}", text(node))).map_err(|error| node.error(error.to_string()))?;
        it.task().placement.preferences.push(spread);
        Ok(())
    }),
    supported("deploy.placement.max_replicas_per_node", |it, node| {
        it.task().placement.max_replicas_per_node = Some(number(node)?).filter(|replicas| *replicas > 0);
        Ok(())
    }),
];

fn entrypoint(node: &Node) -> Vec<String> {
    match read_strings(node) {
        none if none.is_empty() && node.value != Value::Null => empty_values::without_entrypoint(),
        words => words,
    }
}

/// A variable that has no value, not even in the client's environment, removes the image's variable.
pub fn environment(node: &Node) -> Vec<String> {
    let entry = |(name, value): (&String, &Node)| match value.text() {
        Some(value) => Some(format!("{name}={}", escape_other_templates(value))),
        None => (!name.is_empty()).then(|| name.clone()),
    };
    node.map().into_iter().flatten().filter_map(entry).collect()
}

/// Escapes each `{{` that starts no Docker Swarm template, e.g. `{{.Node.Hostname}}`, so that it is passed unchanged.
fn escape_other_templates(value: &str) -> String {
    if swarm_model::TemplateContext::is_task_template(value) {
        return value.to_owned();
    }
    let mut parts = value.split("{{");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let starts_with = |field| part.trim_start().starts_with(field);
        let is_swarm_template =
            part.contains("}}") && [".Node.", ".Service.", ".Task."].into_iter().any(starts_with);
        text.push_str(if is_swarm_template { "{{" } else { "{{\"{{\"}}" });
        text.push_str(part);
    }
    text
}

fn parse_platform(node: &Node) -> Result<Platform, Error> {
    let platform = text(node);
    let mut parts = platform.split('/');
    match (parts.next(), parts.next()) {
        (Some(os), Some(arch)) => {
            Ok(Platform { os: os.to_owned(), arch: Platform::canonical_arch(arch).to_owned() })
        }
        _ => Err(node
            .error(format!("has the invalid value {platform:?}"))
            .advice("use OS/ARCH, e.g. linux/amd64")),
    }
}

fn set_restart_policy(it: &mut ServiceDraft, node: &Node) -> Result<(), Error> {
    let policy = text(node);
    let (name, attempts) = policy.split_once(':').unwrap_or((&policy, "0"));
    it.task().restart.condition = match name {
        "" | "on-failure" => RestartCondition::OnFailure,
        "no" | "false" => RestartCondition::None,
        "always" | "unless-stopped" => RestartCondition::Any,
        _ => {
            return Err(node
                .error(format!("has the invalid value {policy:?}"))
                .advice("use always, unless-stopped, on-failure or no"));
        }
    };
    let attempts = attempts.parse().map_err(|_| {
        node.error(format!("has the invalid value {policy:?}"))
            .advice("use a number for the maximum retries, e.g. on-failure:3")
    })?;
    it.task().restart.max_attempts = attempts;
    Ok(())
}

fn health_check(node: &Node) -> Result<HealthCheck, Error> {
    let test = node.get("test").map(read_strings).unwrap_or_default();
    let test = match test.split_first() {
        _ if node.is_true("disable") => Some(HealthTest::Off),
        None => None,
        Some((first, _)) if first == "NONE" => Some(HealthTest::Off),
        Some((first, line)) if first == "CMD-SHELL" => {
            Some(HealthTest::Command(Command::Shell(line.join(" "))))
        }
        Some((_, words)) => Some(HealthTest::Command(Command::Exec(words.to_vec()))),
    };
    let time = |key| node.get(key).map(duration).filter(|time| !time.is_zero());
    Ok(HealthCheck {
        test,
        interval: time("interval"),
        timeout: time("timeout"),
        retries: node.get("retries").map(number).transpose()?.filter(|retries| *retries > 0),
        start_period: time("start_period"),
        start_interval: time("start_interval"),
    })
}

/// Reads a `post_start` or `pre_stop` list. A container supports only one hook of each kind.
fn parse_hook(node: &Node) -> Result<Option<Hook>, Error> {
    let [hook] = node.list() else {
        return match node.list() {
            [] => Ok(None),
            _ => Err(node
                .error("has several commands, but only one is supported")
                .advice("combine the commands: [\"sh\", \"-c\", \"…\"]")),
        };
    };
    if let Some(key) =
        ["user", "privileged", "working_dir", "environment"].iter().find(|key| hook.get(key).is_some())
    {
        let error = hook.error(format!("sets `{key}`, which is not supported for hooks"));
        return Err(error.advice("remove that key; hooks run with the container's settings"));
    }
    let command = hook.get("command").and_then(command);
    Ok(command.map(|command| Hook { command, timeout: Hook::DEFAULT_TIMEOUT }))
}

fn ulimits(node: &Node) -> Result<Vec<Ulimit>, Error> {
    let limits = node.map().into_iter().flatten().map(|(name, limit)| {
        let part = |key| limit.get(key).unwrap_or(limit);
        let value = |node: &Node| if node.int() == Some(-1) { Ok(u64::MAX) } else { number(node) };
        Ok(Ulimit { name: name.clone(), soft: value(part("soft"))?, hard: value(part("hard"))? })
    });
    limits.collect()
}

fn add_device(it: &mut ServiceDraft, node: &Node) {
    let source = node.text_of("source");
    if split_device_name(source).is_some() {
        it.container().named_devices.push(source.to_owned());
        return;
    }
    let permissions =
        if node.text_of("permissions").is_empty() { "rwm" } else { node.text_of("permissions") };
    it.container().devices.push(Device {
        path_on_host: source.to_owned(),
        path_in_container: node.text_of("target").to_owned(),
        permissions: permissions.to_owned(),
    });
}

/// Applies device requests. Only GPU requests are supported.
fn add_gpu_requests(it: &mut ServiceDraft, node: &Node) -> Result<(), Error> {
    for request in node.list() {
        let other = request.texts_of("capabilities").find(|capability| {
            !["gpu", "compute", "utility", "graphics", "video", "display", "nvidia"].contains(capability)
        });
        if let Some(other) = other {
            return Err(request
                .error(format!("requests the unsupported device capability {other:?}"))
                .advice("list the device under the service's `devices` key"));
        }
        let ids: Vec<_> = request.texts_of("device_ids").map(|id| format!("nvidia.com/gpu={id}")).collect();
        let demand = match request.get("count").and_then(Node::int) {
            _ if !ids.is_empty() => {
                it.container().named_devices.extend(ids);
                continue;
            }
            Some(-1) | None => GenericDemand::ALL,
            Some(_) => GenericDemand(number(request.get("count").unwrap_or(request))?),
        };
        it.container().generic_resources.insert("gpu".to_owned(), demand);
    }
    Ok(())
}

fn apply_security_opt(it: &mut ServiceDraft, node: &Node) -> Result<(), Error> {
    match text(node).replacen(':', "=", 1).as_str() {
        "no-new-privileges" | "no-new-privileges=true" => {
            (it.container().new_privileges, it.container().no_new_privileges) = (false, true)
        }
        "no-new-privileges=false" => {
            (it.container().new_privileges, it.container().no_new_privileges) = (true, false)
        }
        "seccomp=unconfined" => it.container().seccomp_unconfined = true,
        // Accepted without action: options like SYS_ADMIN, which need these, disable AppArmor (docs/reference/hosts.md).
        "apparmor=unconfined" | "label=disable" | "systempaths=unconfined" => {}
        other => {
            let advice = "supported options: no-new-privileges, seccomp=unconfined";
            return Err(node.error(format!("has the unsupported option {other:?}")).advice(advice));
        }
    }
    Ok(())
}

fn parse_failure_action(node: &Node) -> FailureAction {
    match node.text() {
        Some("continue") => FailureAction::Continue,
        Some("rollback") => FailureAction::Rollback,
        _ => FailureAction::Pause,
    }
}

fn apply_update_config(policy: &mut UpdatePolicy, node: &Node) -> Result<(), Error> {
    if let Some(parallelism) = node.get("parallelism") {
        policy.parallelism = number(parallelism)?;
    }
    policy.delay = node.get("delay").map_or(policy.delay, duration);
    policy.monitor = node.get("monitor").map_or(policy.monitor, duration);
    if let Some(ratio) = node.get("max_failure_ratio") {
        policy.max_failure_ratio_millionths = u32::try_from(cpus(ratio) / 1_000).unwrap_or(u32::MAX);
    }
    policy.order = match node.text_of("order") {
        "start-first" => Some(UpdateOrder::StartFirst),
        "stop-first" => Some(UpdateOrder::StopFirst),
        _ => policy.order,
    };
    Ok(())
}
