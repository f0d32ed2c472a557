//! The Compose keys for the fields of Docker's objects.
//!
//! A table has comma-separated rows: Docker's field, the Compose key or `-` for a field without effect, and an optional
//! conversion. `/` separates the levels of both.

use serde_json::{Value, json};

use crate::commands::adopt::inventory::{entries, items, text};

pub const SWARM_CONTAINER: &str = "Image image, Labels labels, Command entrypoint, Args command, Hostname hostname,
    Env environment, Dir working_dir, User user, Groups group_add, Init init, TTY tty, OpenStdin stdin_open,
    ReadOnly read_only, StopSignal stop_signal, StopGracePeriod stop_grace_period nanos, Hosts extra_hosts hosts,
    DNSConfig/Nameservers dns, DNSConfig/Search dns_search, DNSConfig/Options dns_opt, Sysctls sysctls,
    CapabilityAdd cap_add, CapabilityDrop cap_drop, Ulimits ulimits ulimits, OomScoreAdj oom_score_adj, Isolation -";
pub const DEPLOY: &str = "Labels labels, Mode/Replicated/Replicas replicas count, Mode/ReplicatedJob/TotalCompletions replicas,
    EndpointSpec/Mode endpoint_mode, TaskTemplate/Resources/Limits/NanoCPUs resources/limits/cpus cpus,
    TaskTemplate/Resources/Limits/MemoryBytes resources/limits/memory text,
    TaskTemplate/Resources/Limits/Pids resources/limits/pids,
    TaskTemplate/Resources/Reservations/NanoCPUs resources/reservations/cpus cpus,
    TaskTemplate/Resources/Reservations/MemoryBytes resources/reservations/memory text,
    TaskTemplate/RestartPolicy/Condition restart_policy/condition any, TaskTemplate/RestartPolicy/Delay restart_policy/delay nanos,
    TaskTemplate/RestartPolicy/MaxAttempts restart_policy/max_attempts,
    TaskTemplate/RestartPolicy/Window restart_policy/window nanos, TaskTemplate/Placement/Constraints placement/constraints,
    TaskTemplate/Placement/Preferences placement/preferences spread,
    TaskTemplate/Placement/MaxReplicas placement/max_replicas_per_node,
    Name -, Mode -, EndpointSpec -, TaskTemplate/Placement/Platforms -, TaskTemplate/ForceUpdate -, TaskTemplate/Runtime -";
pub const UPDATE: &str =
    "Parallelism parallelism count, Delay delay nanos, FailureAction failure_action, Monitor monitor nanos,
    MaxFailureRatio max_failure_ratio, Order order";
pub const HEALTH: &str = "Test test, Interval interval nanos, Timeout timeout nanos, Retries retries,
    StartPeriod start_period nanos, StartInterval start_interval nanos";
pub const MOUNT: &str = "Type type, Source source, Target target, ReadOnly read_only, BindOptions/Propagation bind/propagation,
    VolumeOptions/NoCopy volume/nocopy, VolumeOptions/Subpath volume/subpath, TmpfsOptions/SizeBytes tmpfs/size,
    TmpfsOptions/Mode tmpfs/mode";
pub const FILE: &str =
    "SecretName source, ConfigName source, File/Name target, File/UID uid, File/GID gid, File/Mode mode";
pub const PORT: &str = "TargetPort target, PublishedPort published, Protocol protocol, PublishMode mode";
pub const CONTAINER: &str = "Image image, Labels labels, Entrypoint entrypoint, Cmd command, Hostname hostname,
    Domainname domainname, Env environment, WorkingDir working_dir, User user, GroupAdd group_add, Init init, Tty tty,
    OpenStdin stdin_open, ReadonlyRootfs read_only, StopSignal stop_signal, StopTimeout stop_grace_period seconds,
    ExtraHosts extra_hosts, Dns dns, DnsSearch dns_search, DnsOptions dns_opt, Sysctls sysctls, CapAdd cap_add,
    CapDrop cap_drop, Privileged privileged, SecurityOpt security_opt, Ulimits ulimits ulimits, OomScoreAdj oom_score_adj,
    PortBindings ports bindings, RestartPolicy restart restart, Tmpfs tmpfs tmpfs, Devices devices devices, PidMode pid,
    ShmSize shm_size, Memory mem_limit, MemoryReservation mem_reservation, NanoCpus cpus cpus, CpuShares cpu_shares,
    CpusetCpus cpuset, PidsLimit pids_limit, LogConfig/Type logging/driver, LogConfig/Config logging/options,
    Binds -, Volumes -, VolumesFrom -, ExposedPorts -, AttachStdout -, AttachStderr -, AttachStdin -, StdinOnce -, ConsoleSize -,
    MaskedPaths -, ReadonlyPaths -, CgroupnsMode -, MemorySwap -, ArgsEscaped -";
/// The fields that no table has, with the values that need no key.
const DEFAULTS: [(&str, &str); 3] = [("Runtime", "runc"), ("IpcMode", "private"), ("IpcMode", "shareable")];

pub fn is_unset(value: &Value) -> bool {
    [json!(null), json!(false), json!(0), json!(""), json!([]), json!({})].contains(value)
}

pub fn take(object: &mut Value, path: &str) -> Value {
    object.pointer_mut(&format!("/{path}")).map(Value::take).unwrap_or_default()
}

/// Moves the fields of `table` out of `object`, and returns them under their Compose keys.
pub fn convert(object: &mut Value, table: &str) -> Value {
    let mut result = json!({});
    for mut row in table.split(',').map(str::split_whitespace) {
        let [field, key, conversion] = [(); 3].map(|()| row.next().unwrap_or_default());
        let value = take(object, field);
        if key != "-" && (!is_unset(&value) || conversion == "any" || conversion == "count" && value == 0) {
            *key.split('/').fold(&mut result, |it, part| &mut it[part]) = convert_value(value, conversion);
        }
    }
    result
}

fn convert_value(value: Value, conversion: &str) -> Value {
    let (list, number) = (items(&value).iter(), value.as_f64().unwrap_or_default());
    match conversion {
        "any" if value.is_null() => "any".into(),
        "text" => value.to_string().into(),
        "seconds" => format!("{value}s").into(),
        "nanos" => format!("{}s", number / 1e9).into(),
        "cpus" => (number / 1e9).to_string().into(),
        "spread" => list.map(|it| json!({"spread": it["Spread"]["SpreadDescriptor"]})).collect(),
        "ulimits" => {
            list.map(|it| (text(&it["Name"]), json!({"soft": it["Soft"], "hard": it["Hard"]}))).collect()
        }
        "devices" => list
            .map(|it| {
                ["PathOnHost", "PathInContainer", "CgroupPermissions"].map(|key| text(&it[key])).join(":")
            })
            .collect(),
        "tmpfs" => entries(&value)
            .map(|(path, it)| format!("{path}:{}", text(it)).trim_end_matches(':').to_owned())
            .collect(),
        "hosts" => {
            let lines = list.filter_map(|it| text(it).split_once(' '));
            lines
                .flat_map(|(address, names)| {
                    names.split_whitespace().map(move |it| format!("{it}:{address}"))
                })
                .collect()
        }
        "restart" => match (text(&value["Name"]), value["MaximumRetryCount"].as_u64()) {
            ("", _) => "no".into(),
            (name, Some(count @ 1..)) => format!("{name}:{count}").into(),
            (name, _) => name.into(),
        },
        "bindings" => {
            let all = entries(&value).flat_map(|(port, it)| {
                items(it).iter().map(move |it| (text(&it["HostIp"]), text(&it["HostPort"]), port))
            });
            let describe = |(address, published, port): (&str, &str, &String)| match address.contains(':') {
                true => format!("[{address}]:{published}:{port}"),
                false => format!("{address}:{published}:{port}").trim_start_matches(':').to_owned(),
            };
            all.map(describe).collect()
        }
        _ => value,
    }
}

/// Lists the fields that still have a value.
pub fn remaining(value: &Value, path: &str) -> Vec<String> {
    match value {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, it)| remaining(it, format!("{path}.{key}").trim_start_matches('.')))
            .collect(),
        _ if is_unset(value) || DEFAULTS.contains(&(path, text(value))) => Vec::new(),
        _ => vec![path.to_owned()],
    }
}

/// Keeps `$` from starting a variable.
pub fn escape(value: Value) -> Value {
    match value {
        Value::String(text) => text.replace('$', "$$").into(),
        Value::Array(list) => list.into_iter().map(escape).collect(),
        Value::Object(fields) => fields.into_iter().map(|(key, it)| (key, escape(it))).collect(),
        other => other,
    }
}
