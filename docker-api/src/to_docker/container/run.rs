//! The request that would create a container again: its spec in Docker's terms, as the client spelled it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

use bollard_stubs::models as docker;
use serde_json::{Value, json};
use swarm_model::standalone::is_on_bridge;
use swarm_model::{ContainerSpec, DockerContainer, SystemFields, parse_exposed_ports};
use swarm_proto::v1;

use crate::as_sent;
use crate::to_docker::container_spec::ulimit;
use crate::to_docker::service::protocol_name;
use crate::to_docker::{
    BRIDGE_NETWORK, HOST_NETWORK, NONE_NETWORK, familiar_name, health_check, mount, non_default, non_empty,
    split_tag, to_hash_map, to_seconds, to_signed,
};

/// The MAC address of every gateway interface whose spec sets none.
pub const GATEWAY_MAC: &str = "02:fe:00:00:00:02";
pub const DEFAULT_SHM_BYTES: i64 = 64 << 20;
/// The paths that nodes mask, and those that they make read-only, in a container that is not privileged.
#[rustfmt::skip]
pub const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi", "/proc/asound", "/proc/interrupts", "/proc/kcore", "/proc/keys", "/proc/latency_stats",
    "/proc/sched_debug", "/proc/scsi", "/proc/timer_list", "/proc/timer_stats", "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
pub const READ_ONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
/// Every port of TCP and UDP.
const MAX_LISTED_PORTS: usize = 2 << 16;

/// Fields that share one list in the spec. Each group is recorded as one value, so that a later change of the list shows
/// instead of all the group's spellings.
const GROUPS: [(&str, &[&str]); 2] = [
    (
        "MountFields",
        &[
            "/Volumes",
            "/HostConfig/Binds",
            "/HostConfig/Mounts",
            "/HostConfig/Tmpfs",
            "/HostConfig/VolumesFrom",
        ],
    ),
    ("PortFields", &["/HostConfig/PortBindings", "/HostConfig/PublishAllPorts"]),
];
/// Values that select a default, which Docker shows in their place.
#[rustfmt::skip]
static SELECTS_DEFAULT: LazyLock<[(&str, Value); 7]> = LazyLock::new(|| [
    ("/HostConfig/LogConfig/Type", json!("")), ("/HostConfig/NetworkMode", json!("")), ("/HostConfig/IpcMode", json!("")),
    ("/HostConfig/CgroupnsMode", json!("")), ("/HostConfig/Runtime", json!("")), ("/HostConfig/ShmSize", json!(0)),
    ("/HostConfig/MemorySwappiness", json!(-1)),
]);
/// The fields that Docker always returns.
static DEFAULTS: LazyLock<Value> = LazyLock::new(|| {
    let text = r#"{
        "Hostname": "", "Domainname": "", "User": "", "AttachStdin": false, "AttachStdout": false, "AttachStderr": false,
        "Tty": false, "OpenStdin": false, "StdinOnce": false, "Env": [], "Cmd": null, "Volumes": null, "WorkingDir": "",
        "Entrypoint": null, "OnBuild": null, "Labels": {},
        "HostConfig": {
            "Binds": null, "ContainerIDFile": "", "PortBindings": {}, "VolumeDriver": "", "VolumesFrom": null,
            "CapAdd": null, "CapDrop": null, "CgroupnsMode": "private", "Dns": [], "DnsOptions": [], "DnsSearch": [],
            "ExtraHosts": null, "GroupAdd": null, "IpcMode": "private", "Cgroup": "", "Links": null, "PidMode": "",
            "PublishAllPorts": false, "SecurityOpt": null, "UTSMode": "", "UsernsMode": "", "Runtime": "runc",
            "ConsoleSize": [0, 0], "Isolation": "", "NanoCpus": 0, "CgroupParent": "", "BlkioWeight": 0,
            "BlkioWeightDevice": [], "BlkioDeviceReadBps": null, "BlkioDeviceWriteBps": null, "BlkioDeviceReadIOps": null,
            "BlkioDeviceWriteIOps": null, "CpuPeriod": 0, "CpuQuota": 0, "CpuRealtimePeriod": 0, "CpuRealtimeRuntime": 0,
            "Devices": [], "DeviceCgroupRules": null, "DeviceRequests": null, "KernelMemory": 0, "KernelMemoryTCP": 0,
            "MemorySwappiness": null, "OomKillDisable": false, "PidsLimit": null, "Ulimits": null, "CpuCount": 0,
            "CpuPercent": 0, "IOMaximumIOps": 0, "IOMaximumBandwidth": 0, "MaskedPaths": null, "ReadonlyPaths": null
        }
    }"#;
    serde_json::from_str(text).expect("valid JSON")
});

/// Returns the value of `docker_as_sent` for a container that was created from the request `sent`.
pub fn record(mut sent: Value, spec: &v1::ServiceSpec) -> String {
    for (pointer, selector) in &*SELECTS_DEFAULT {
        sent.pointer_mut(pointer).filter(|value| *value == selector).map(Value::take);
    }
    // The spec has these fields exactly, and they can be large.
    for pointer in ["/Labels", "/ExposedPorts"] {
        sent.pointer_mut(pointer).map(Value::take);
    }
    fill_defaults(&mut sent["HostConfig"], &json!({"PortBindings": {}, "PublishAllPorts": false}));
    as_sent::record(&pack(sent), &pack(canonical(&stored_form(spec.clone()))))
}

/// Returns the request that a container was created from, with all later changes of its spec.
pub fn read_back(spec: &v1::ServiceSpec) -> Value {
    let mut request = pack(canonical(spec));
    as_sent::restore(&mut request, &spec.docker_as_sent);
    unpack(request).unwrap_or_else(|| canonical(spec))
}

/// Returns a spec with the order and the defaults that the managers store.
pub fn stored_form(spec: v1::ServiceSpec) -> v1::ServiceSpec {
    swarm_model::ServiceSpec::try_from(spec.clone()).map_or(spec, |stored| (&stored).into())
}

fn pack(mut request: Value) -> Value {
    for (group, pointers) in GROUPS {
        let take = |pointer: &&str| request.pointer_mut(pointer).map_or(Value::Null, Value::take);
        request[group] = pointers.iter().map(take).collect();
    }
    request
}

/// Returns `None` if a forged record has changed the shape of the request.
fn unpack(mut request: Value) -> Option<Value> {
    for (group, pointers) in GROUPS {
        let Value::Array(values) = request.as_object_mut()?.remove(group)? else { return None };
        for (pointer, value) in pointers.iter().zip(values) {
            let (parent, key) = pointer.rsplit_once('/')?;
            let parent = request.pointer_mut(parent)?.as_object_mut()?;
            parent.remove(key);
            parent.extend((!value.is_null()).then(|| (key.to_owned(), value)));
        }
    }
    fill_defaults(&mut request, &DEFAULTS);
    Some(request)
}

/// Adds the keys of `defaults` that `value` lacks or has as null, in nested objects too.
pub fn fill_defaults(value: &mut Value, defaults: &Value) {
    match (value, defaults) {
        (value @ Value::Null, _) => defaults.clone_into(value),
        (Value::Object(keys), Value::Object(defaults)) => {
            for (key, default) in defaults {
                fill_defaults(keys.entry(key).or_insert(Value::Null), default);
            }
        }
        _ => {}
    }
}

/// Returns the request that the spec alone implies.
pub fn canonical(spec: &v1::ServiceSpec) -> Value {
    let task = spec.task.clone().unwrap_or_default();
    let options = task.container.clone().unwrap_or_default();
    let default_grace = u64::try_from(ContainerSpec::DEFAULT_STOP_GRACE.as_micros()).ok();
    let mut request = json!(docker::ContainerCreateBody {
        image: options.image.as_ref().map(|image| canonical_image_name(&image.name)),
        hostname: Some(options.hostname.clone()),
        domainname: Some(options.domain_name.clone()),
        user: Some(options.user.clone()),
        tty: Some(options.tty),
        open_stdin: Some(options.open_stdin),
        env: Some(options.env.clone()),
        cmd: non_default(&options.args),
        entrypoint: non_default(&options.entrypoint),
        healthcheck: options.health.as_ref().map(health_check).as_ref().and_then(non_default),
        working_dir: Some(options.workdir.clone()),
        labels: Some(to_hash_map(&options.labels)),
        stop_signal: non_default(&options.stop_signal),
        stop_timeout: options.stop_grace_period.filter(|it| Some(*it) != default_grace).map(to_seconds),
        exposed_ports: non_empty(exposed_ports(spec).into_iter()),
        host_config: Some(docker::HostConfig {
            auto_remove: Some(spec.labels.docker_container() == Some(DockerContainer::AutoRemove)),
            port_bindings: Some(port_bindings(&spec.ports, "")),
            ..host_config(&task, &options)
        }),
        networking_config: Some(docker::NetworkingConfig {
            endpoints_config: Some(
                network_names(spec).into_iter().map(|it| (it.clone(), endpoint(&options, &it))).collect()
            ),
        }),
        ..Default::default()
    });
    if !options.mac_address.is_empty() {
        request["MacAddress"] = json!(options.mac_address);
    }
    fill_defaults(&mut request, &DEFAULTS);
    request
}

/// Returns an image's name in the same form before and after the managers have resolved it.
pub fn canonical_image_name(name: &str) -> String {
    let name = familiar_name(name);
    if split_tag(name).1.is_some() { name.to_owned() } else { format!("{name}:latest") }
}

fn host_config(task: &v1::TaskSpec, options: &v1::ContainerSpec) -> docker::HostConfig {
    let log_driver = options.log_driver.clone().unwrap_or_default();
    let host_mode = |is_shared: bool| is_shared.then(|| HOST_NETWORK.to_owned());
    let paths =
        |paths: &[&str]| (!options.privileged).then(|| paths.iter().map(ToString::to_string).collect());
    let security_options = [
        (options.no_new_privileges, "no-new-privileges"),
        (options.new_privileges, "no-new-privileges=false"),
        (options.seccomp_unconfined, "seccomp=unconfined"),
    ];
    docker::HostConfig {
        network_mode: Some(network_mode(options)),
        restart_policy: Some(restart_policy(task.restart.unwrap_or_default())),
        log_config: Some(docker::HostConfigLogConfig {
            // Clients read logs only if the driver is `json-file`.
            typ: Some(non_default(&log_driver.name).unwrap_or_else(|| "json-file".to_owned())),
            config: Some(to_hash_map(&log_driver.options)),
        }),
        mounts: non_empty(options.mounts.iter().map(mount)),
        init: non_default(&options.init),
        privileged: Some(options.privileged),
        readonly_rootfs: Some(options.read_only),
        pid_mode: host_mode(options.host_pid),
        uts_mode: host_mode(options.host_uts),
        ipc_mode: host_mode(options.host_ipc),
        userns_mode: options.private_users.then(|| "private".to_owned()),
        security_opt: non_empty(security_options.into_iter().filter(|it| it.0).map(|it| it.1.to_owned())),
        masked_paths: paths(&MASKED_PATHS),
        readonly_paths: paths(&READ_ONLY_PATHS),
        cap_add: non_default(&options.cap_add),
        cap_drop: non_default(&options.cap_drop),
        group_add: non_default(&options.groups),
        dns: non_default(&options.dns),
        dns_search: non_default(&options.dns_search),
        dns_options: non_default(&options.dns_options),
        extra_hosts: non_empty(options.hosts.iter().map(|host| format!("{}:{}", host.name, host.address))),
        sysctls: non_default(&to_hash_map(&options.sysctls)),
        ..resources(task, options)
    }
}

fn resources(task: &v1::TaskSpec, options: &v1::ContainerSpec) -> docker::HostConfig {
    let limits = task.limits.unwrap_or_default();
    let device = |device: &v1::Device| docker::DeviceMapping {
        path_on_host: Some(device.path_on_host.clone()),
        path_in_container: Some(device.path_in_container.clone()),
        cgroup_permissions: Some(device.permissions.clone()),
    };
    let gpus = options.generic_resources.get("gpu").map(|count| docker::DeviceRequest {
        count: Some(to_signed(*count)),
        capabilities: Some(vec![vec!["gpu".to_owned()]]),
        ..Default::default()
    });
    let named_devices = non_default(&options.named_devices).map(|names| docker::DeviceRequest {
        driver: Some("cdi".to_owned()),
        device_ids: Some(names),
        ..Default::default()
    });
    docker::HostConfig {
        memory: Some(to_signed(limits.memory_bytes)),
        memory_reservation: Some(to_signed(task.reservations.unwrap_or_default().memory_bytes)),
        memory_swap: Some(to_signed(options.memory_swap_bytes)),
        memory_swappiness: options.memory_swappiness.map(Into::into),
        nano_cpus: (options.cpu_period == 0).then(|| to_signed(limits.cpu_nanos)),
        cpu_period: Some(to_signed(options.cpu_period)),
        cpu_quota: Some(to_signed(
            limits.cpu_nanos.saturating_mul(options.cpu_period).div_ceil(1_000_000_000),
        )),
        cpu_shares: Some(to_signed(options.cpu_shares)),
        cpuset_cpus: Some(options.cpuset_cpus.clone()),
        cpuset_mems: Some(options.cpuset_mems.clone()),
        pids_limit: non_default(&to_signed(limits.pids)),
        blkio_weight: options.blkio_weight.try_into().ok(),
        storage_opt: non_default(&limits.disk_bytes)
            .map(|size| [("size".to_owned(), size.to_string())].into()),
        shm_size: Some(non_default(&to_signed(options.shm_bytes)).unwrap_or(DEFAULT_SHM_BYTES)),
        oom_score_adj: Some(options.oom_score_adj.into()),
        ulimits: non_empty(options.ulimits.iter().map(ulimit)),
        devices: non_empty(options.devices.iter().map(device)),
        device_cgroup_rules: non_default(&options.device_cgroup_rules),
        device_requests: non_empty(gpus.into_iter().chain(named_devices)),
        ..Default::default()
    }
}

fn restart_policy(restart: v1::RestartPolicy) -> docker::RestartPolicy {
    use docker::RestartPolicyNameEnum as Restart;
    use v1::restart_policy::Condition;
    let name = match restart.condition() {
        Condition::Unspecified | Condition::Any if restart.in_place => Restart::ALWAYS,
        Condition::OnFailure if restart.in_place => Restart::ON_FAILURE,
        Condition::Unspecified | Condition::Any | Condition::OnFailure | Condition::None => Restart::NO,
    };
    docker::RestartPolicy { name: Some(name), maximum_retry_count: Some(to_signed(restart.max_attempts)) }
}

fn network_mode(options: &v1::ContainerSpec) -> String {
    match non_default(&options.primary_network) {
        _ if !options.network_of.is_empty() => format!("container:{}", options.network_of),
        _ if options.host_network => HOST_NETWORK.to_owned(),
        _ if options.no_network => NONE_NETWORK.to_owned(),
        Some(name) => name,
        None if options.networks.is_empty() => BRIDGE_NETWORK.to_owned(),
        None => "default".to_owned(),
    }
}

/// Returns the container's networks, including Docker's built-in networks.
pub fn network_names(spec: &v1::ServiceSpec) -> Vec<String> {
    let options = spec.task.iter().find_map(|task| task.container.as_ref());
    let Some(options) = options.filter(|it| it.network_of.is_empty()) else { return Vec::new() };
    if options.host_network || options.no_network {
        return vec![network_mode(options)];
    }
    let is_on_bridge = is_on_bridge(spec.labels.bridge(), !options.networks.is_empty());
    let names = options.networks.iter().map(|network| network.name.clone());
    names.chain(is_on_bridge.then(|| BRIDGE_NETWORK.to_owned())).collect()
}

fn endpoint(options: &v1::ContainerSpec, network: &str) -> docker::EndpointSettings {
    let attachment = options.networks.iter().find(|it| it.name == network);
    let links = options.links.iter().filter(|_| attachment.is_some());
    docker::EndpointSettings {
        ipam_config: options.chosen_addresses.iter().find(|it| it.network == network).map(|it| {
            docker::EndpointIpamConfig {
                ipv4_address: non_default(&it.ipv4),
                ipv6_address: non_default(&it.ipv6),
                link_local_ips: None,
            }
        }),
        aliases: attachment.and_then(|it| non_default(&it.aliases)),
        links: Some(links.map(|(alias, name)| format!("{name}:{alias}")).collect()),
        mac_address: non_default(&options.mac_address).filter(|_| network == BRIDGE_NETWORK),
        ..Default::default()
    }
}

/// Returns the MAC address that nodes derive from a container's address on a network.
pub fn network_mac(address: &str) -> Option<String> {
    let [a, b, c, d] = address.parse::<Ipv4Addr>().ok()?.octets();
    Some(format!("02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}"))
}

/// Whether `mac` is what an interface with `address` gets if the client requests none.
pub fn is_generated_mac(mac: &str, address: &str) -> bool {
    mac.is_empty() || mac == GATEWAY_MAC || network_mac(address).is_some_and(|derived| derived == mac)
}

/// Returns the bindings by container port. `any_address` stands for all addresses.
pub fn port_bindings(ports: &[v1::PortSpec], any_address: &str) -> docker::PortMap {
    let mut bindings = docker::PortMap::new();
    for port in ports {
        let host_port = match (port.published, port.published_range) {
            (0, Some(range)) => format!("{}-{}", range.first, range.last),
            (0, None) => String::new(),
            (number, _) => number.to_string(),
        };
        let addresses = non_default(&port.host_ips).unwrap_or_else(|| vec![any_address.to_owned()]);
        let binding =
            |address| docker::PortBinding { host_ip: Some(address), host_port: Some(host_port.clone()) };
        let list = bindings.entry(format!("{}/{}", port.target, protocol_name(port))).or_default();
        list.get_or_insert_default().extend(addresses.into_iter().map(binding));
    }
    bindings
}

/// Returns the ports that the spec exposes or publishes, e.g. `80/tcp`.
pub fn exposed_ports(spec: &v1::ServiceSpec) -> BTreeSet<String> {
    let mut ports = single_ports(&spec.exposed_ports);
    ports.extend(spec.ports.iter().map(|port| format!("{}/{}", port.target, protocol_name(port))));
    ports
}

/// Expands port ranges, and adds the default protocol. Invalid entries are skipped.
pub fn single_ports<'a>(entries: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
    let ranges = entries.into_iter().filter_map(|entry| parse_exposed_ports(entry));
    let ports = ranges.flat_map(|(ports, protocol)| ports.map(move |port| format!("{port}/{protocol}")));
    ports.take(MAX_LISTED_PORTS).collect()
}
