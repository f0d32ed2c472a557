//! Rejects container options that the kernel or the runtime would reject on every node.

use std::net::IpAddr;
use std::path::Path;

use super::{check_count, check_strings, invalid_field};
use crate::host_access::{is_normalized_path, normalize_capability};
use crate::{
    ContainerSpec, Device, DeviceCgroupRule, PortMode, ServiceSpec, SpecError, Ulimit, parse_exposed_ports,
    parse_mac_address, split_device_name,
};

/// The maximum number of networks per task. Each network adds an interface to the task.
const MAX_NETWORKS: usize = 32;
/// The maximum length of a network alias, which is DNS's limit for a name.
const MAX_ALIAS_BYTES: usize = 253;
const CAPABILITIES: [&str; 41] = [
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "AUDIT_WRITE",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "IPC_OWNER",
    "KILL",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "MKNOD",
    "NET_ADMIN",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_RAW",
    "PERFMON",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_CHROOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
];
/// The limit names that `ulimit` and Docker use.
const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];
/// The sysctls that are namespaced per container, apart from `net.*`.
const NAMESPACED_SYSCTLS: [&str; 9] = [
    "fs.mqueue.",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shm_rmid_forced",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
];
/// The values that the kernel accepts for CPU shares, the block I/O weight and the OOM score adjustment.
const CPU_SHARES_RANGE: std::ops::RangeInclusive<u64> = 2..=262_144;
const BLKIO_WEIGHT_RANGE: std::ops::RangeInclusive<u32> = 10..=1_000;
const OOM_SCORE_RANGE: std::ops::RangeInclusive<i32> = -1_000..=1_000;
const CPU_PERIOD_MICROS_RANGE: std::ops::RangeInclusive<u128> = 1_000..=1_000_000;
/// The kernel's limit for the NIS domain name.
const MAX_DOMAIN_NAME_BYTES: usize = 64;

pub(super) fn check(spec: &ContainerSpec) -> Result<(), SpecError> {
    check_capabilities("cap-add", &spec.cap_add)?;
    check_capabilities("cap-drop", &spec.cap_drop)?;
    spec.sysctls.keys().try_for_each(|name| check_sysctl(spec, name))?;
    check_count("ulimit", spec.ulimits.len())?;
    spec.ulimits.iter().try_for_each(check_ulimit)?;
    check_count("device", spec.devices.len())?;
    spec.devices.iter().try_for_each(check_device)?;
    check_count("device", spec.named_devices.len())?;
    if let Some(bad) = spec.named_devices.iter().find(|name| split_device_name(name).is_none()) {
        return Err(invalid_field(
            "device",
            format!("invalid CDI device name {bad:?}: must be VENDOR/CLASS=NAME, e.g. nvidia.com/gpu=0"),
        ));
    }
    check_addresses("dns", &spec.dns)?;
    let hosts = spec.hosts.iter().map(|(_, address)| address);
    check_addresses("host", hosts.filter(|address| *address != ContainerSpec::HOST_GATEWAY))?;
    if spec.new_privileges && spec.no_new_privileges {
        return Err(invalid_field(
            "security-opt",
            "no-new-privileges cannot be both true and false".to_owned(),
        ));
    }
    check_count("dns", spec.dns.len())?;
    check_private_users(spec)?;
    check_identity(spec)?;
    check_count("device-cgroup-rule", spec.device_cgroup_rules.len())?;
    if let Some(bad) = spec.device_cgroup_rules.iter().find(|rule| DeviceCgroupRule::parse(rule).is_none()) {
        let reason = format!("invalid rule {bad:?}: must be TYPE MAJOR:MINOR ACCESS, e.g. \"c 189:* rw\"");
        return Err(invalid_field("device-cgroup-rule", reason));
    }
    check_range("cpu-period", spec.cpu_period.map(|period| period.as_micros()), &CPU_PERIOD_MICROS_RANGE)?;
    check_range("memory-swappiness", spec.memory_swappiness, &(0..=100))?;
    check_cpuset("cpuset-cpus", spec.cpuset_cpus.as_ref())?;
    check_cpuset("cpuset-mems", spec.cpuset_mems.as_ref())?;
    check_range("cpu-shares", spec.cpu_shares, &CPU_SHARES_RANGE)?;
    check_range("blkio-weight", spec.blkio_weight, &BLKIO_WEIGHT_RANGE)?;
    check_range("oom-score-adj", Some(spec.oom_score_adj), &OOM_SCORE_RANGE)
}

/// Checks the names and the MAC address of the container.
fn check_identity(spec: &ContainerSpec) -> Result<(), SpecError> {
    if spec.host_uts && (spec.hostname.is_some() || spec.domain_name.is_some()) {
        let reason = "a host name or domain name cannot be set with --uts host: it would rename the node";
        return Err(invalid_field("uts", reason.to_owned()));
    }
    if let Some(name) =
        spec.domain_name.as_ref().filter(|it| !is_dns_name(it) || it.len() > MAX_DOMAIN_NAME_BYTES)
    {
        let reason = format!(
            "invalid name {name:?}: must be a DNS name of at most {MAX_DOMAIN_NAME_BYTES} characters"
        );
        return Err(invalid_field("domainname", reason));
    }
    if let Some(address) = spec.mac_address.as_ref().filter(|it| parse_mac_address(it).is_none()) {
        let reason =
            format!("invalid address {address:?}: must be a unicast address, e.g. 02:42:ac:11:00:02");
        return Err(invalid_field("mac-address", reason));
    }
    check_count("link", spec.links.len())?;
    match spec.links.iter().flat_map(|(alias, name)| [alias, name]).find(|name| !is_dns_name(name)) {
        Some(name) => Err(invalid_field("link", format!("{name:?} is not a valid hostname"))),
        None => Ok(()),
    }
}

fn is_dns_name(name: &str) -> bool {
    (1..=MAX_ALIAS_BYTES).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Rejects privileges that have no effect in a user namespace, where root controls only the container's files and
/// processes.
fn check_private_users(spec: &ContainerSpec) -> Result<(), SpecError> {
    /// The capabilities beyond the defaults that have an effect in a user namespace.
    const USERNS_CAPS: [&str; 2] = ["DAC_READ_SEARCH", "SYS_PTRACE"];
    const DEFAULT_CAPS: [&str; 11] = [
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    ];
    if !spec.private_users {
        return Ok(());
    }
    let has_effect = |name: &&String| {
        let name = normalize_capability(name);
        USERNS_CAPS.iter().chain(&DEFAULT_CAPS).any(|known| *known == name)
    };
    let ineffective = spec.cap_add.iter().find(|name| !has_effect(name));
    let ineffective = ineffective.map(|name| format!("--cap-add {name}"));
    match ineffective.or_else(|| spec.privileged.then(|| "--privileged".to_owned())) {
        Some(option) => {
            Err(invalid_field("userns", format!("--userns private cannot be used with {option}")))
        }
        None => Ok(()),
    }
}

/// Checks the network options. The routing mesh requires a container with its own network namespace.
pub(super) fn check_network(spec: &ServiceSpec) -> Result<(), SpecError> {
    if spec.task.container.host_network && spec.ports.iter().any(|port| port.mode == PortMode::Ingress) {
        let reason = "ports cannot be published with --network host: the container uses the node's ports \
             directly"
            .to_owned();
        return Err(invalid_field("publish", reason));
    }
    let container = &spec.task.container;
    let networks = &container.networks;
    if container.no_network && !spec.ports.is_empty() {
        return Err(invalid_field("publish", "ports cannot be published with --network none".to_owned()));
    }
    if container.no_network && (container.host_network || !networks.is_empty()) {
        return Err(invalid_field(
            "network",
            "--network none cannot be combined with other networks".to_owned(),
        ));
    }
    if container.host_network && !networks.is_empty() {
        return Err(invalid_field(
            "network",
            "--network host cannot be combined with other networks".to_owned(),
        ));
    }
    if let Some(name) = container.chosen_addresses.keys().find(|name| !networks.contains_key(*name)) {
        return Err(invalid_field(
            "network",
            format!(
                "the service has a static IP address on network {name} but is not attached to that network"
            ),
        ));
    }
    if let Some(name) = container.primary_network.as_ref().filter(|name| !networks.contains_key(*name)) {
        return Err(invalid_field(
            "network",
            format!("the primary network {name} (--primary-network) is not one of the service's networks"),
        ));
    }
    if networks.len() > MAX_NETWORKS {
        let (count, limit) = (networks.len(), MAX_NETWORKS);
        return Err(SpecError::TooMany { field: "network", count, limit });
    }
    for aliases in networks.values() {
        check_count("alias", aliases.len())?;
        if let Some(alias) = aliases.iter().find(|alias| !is_dns_name(alias)) {
            return Err(invalid_field("alias", format!("{alias:?} is not a valid hostname")));
        }
    }
    check_exposed_ports(&spec.exposed_ports)
}

fn check_exposed_ports(ports: &[String]) -> Result<(), SpecError> {
    if ports.len() > super::MAX_PORTS {
        return Err(SpecError::TooMany { field: "expose", count: ports.len(), limit: super::MAX_PORTS });
    }
    match ports.iter().find(|port| parse_exposed_ports(port).is_none()) {
        Some(bad) => {
            Err(invalid_field("expose", format!("invalid port {bad:?}: must be PORT[-PORT][/PROTOCOL]")))
        }
        None => Ok(()),
    }
}

pub(super) fn check_swap(spec: &ContainerSpec, memory_bytes: Option<u64>) -> Result<(), SpecError> {
    match (spec.memory_swap_bytes, memory_bytes) {
        (None, _) => Ok(()),
        (Some(_), None) => Err(invalid_field(
            "memory-swap",
            "requires limit-memory, because it limits memory plus swap".to_owned(),
        )),
        (Some(both), Some(memory)) if both < memory => Err(invalid_field(
            "memory-swap",
            "must not be lower than limit-memory, because it limits memory plus swap".to_owned(),
        )),
        (Some(_), Some(_)) => Ok(()),
    }
}

fn check_capabilities(field: &'static str, names: &[String]) -> Result<(), SpecError> {
    check_count(field, names.len())?;
    let known = |name: &str| name == "ALL" || CAPABILITIES.contains(&name);
    match names.iter().find(|name| !known(&normalize_capability(name))) {
        Some(name) => Err(invalid_field(
            field,
            format!("{name:?} is not a known capability: use e.g. NET_ADMIN, or ALL"),
        )),
        None => Ok(()),
    }
}

fn check_sysctl(spec: &ContainerSpec, name: &str) -> Result<(), SpecError> {
    let is_network = name.starts_with("net.");
    if is_network && spec.host_network {
        return Err(invalid_field(
            "sysctl",
            format!("{name} cannot be set with --network host: it would change the node's network settings"),
        ));
    }
    if !is_network && spec.host_ipc {
        let reason = format!("{name} cannot be set with --ipc host: it would change the node's settings");
        return Err(invalid_field("sysctl", reason));
    }
    let own =
        NAMESPACED_SYSCTLS.iter().any(|own| name == *own || own.ends_with('.') && name.starts_with(own));
    let dotted = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if !(is_network || own) || !dotted || name.contains("..") {
        let reason = format!(
            "{name:?} is not a namespaced sysctl; a container can set only net.*, fs.mqueue.*, \
             kernel.msg*, kernel.sem and kernel.shm*"
        );
        return Err(invalid_field("sysctl", reason));
    }
    Ok(())
}

fn check_ulimit(limit: &Ulimit) -> Result<(), SpecError> {
    let Ulimit { name, soft, hard } = limit;
    if !ULIMITS.contains(&name.as_str()) {
        return Err(invalid_field(
            "ulimit",
            format!("unknown limit {name:?}: must be one of {}", ULIMITS.join(", ")),
        ));
    }
    if soft > hard {
        return Err(invalid_field(
            "ulimit",
            format!("the soft limit of {name} must not exceed the hard limit"),
        ));
    }
    Ok(())
}

fn check_device(device: &Device) -> Result<(), SpecError> {
    let Device { path_on_host, path_in_container, permissions } = device;
    for path in [path_on_host, path_in_container] {
        check_strings("device", [path])?;
        if !is_normalized_path(Path::new(path)) || !Path::new(path).starts_with("/dev") {
            return Err(invalid_field("device", format!("{path:?} must be a path under /dev")));
        }
    }
    if permissions.is_empty() || !permissions.chars().all(|one| "rwm".contains(one)) {
        return Err(invalid_field(
            "device",
            format!(
                "permissions {permissions:?} must be a combination of r (read), w (write) \
                 and m (mknod)"
            ),
        ));
    }
    Ok(())
}

fn check_addresses<'a>(
    field: &'static str,
    list: impl IntoIterator<Item = &'a String>,
) -> Result<(), SpecError> {
    match list.into_iter().find(|address| address.parse::<IpAddr>().is_err()) {
        Some(bad) => Err(invalid_field(field, format!("invalid IP address {bad:?}"))),
        None => Ok(()),
    }
}

fn check_cpuset(field: &'static str, set: Option<&String>) -> Result<(), SpecError> {
    let number = |text: &str| text.parse::<u16>().ok();
    let range = |part: &str| match part.split_once('-') {
        Some((first, last)) => number(first).zip(number(last)).is_some_and(|(first, last)| first <= last),
        None => number(part).is_some(),
    };
    match set {
        Some(set) if !set.split(',').all(range) => Err(invalid_field(
            field,
            format!("invalid value {set:?}: must be a list of numbers or ranges, e.g. 0-3,5"),
        )),
        Some(_) | None => Ok(()),
    }
}

fn check_range<T: PartialOrd + std::fmt::Display>(
    field: &'static str,
    value: Option<T>,
    range: &std::ops::RangeInclusive<T>,
) -> Result<(), SpecError> {
    match value {
        Some(value) if !range.contains(&value) => Err(invalid_field(
            field,
            format!("invalid value {value}: must be between {} and {}", range.start(), range.end()),
        )),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_error(change: impl FnOnce(&mut ContainerSpec), expect: &str) {
        let mut spec = ContainerSpec::default();
        change(&mut spec);
        let message = check(&spec).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(
            message.starts_with(expect) && expect.is_empty() == message.is_empty(),
            "{message:?}, not {expect:?}"
        );
    }

    #[test]
    fn options_that_no_node_could_run_are_rejected_by_name() {
        let list = |texts: &[&str]| texts.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_error(|spec| spec.cap_add = list(&["cap_net_admin", "all"]), "");
        assert_error(|spec| spec.cap_drop = list(&["NET_MAGIC"]), "cap-drop: \"NET_MAGIC\"");
        for (name, expect) in [
            ("net.core.somaxconn", ""),
            ("kernel.shmmax", ""),
            ("fs.mqueue.msg_max", ""),
            ("kernel.core_pattern", "sysctl: "),
            ("kernel.shmmax2", "sysctl: "),
            ("net../../kernel/x", "sysctl: "),
        ] {
            assert_error(|spec| drop(spec.sysctls.insert(name.to_owned(), "1".to_owned())), expect);
        }
        let device = |host: &str, permissions: &str| Device {
            path_on_host: host.to_owned(),
            path_in_container: "/dev/x".to_owned(),
            permissions: permissions.to_owned(),
        };
        assert_error(|spec| spec.devices = vec![device("/dev/fuse", "rw")], "");
        assert_error(|spec| spec.devices = vec![device("/dev/../etc", "rw")], "device: \"/dev/../etc\"");
        assert_error(|spec| spec.devices = vec![device("/dev/fuse", "rx")], "device: permissions \"rx\"");
        assert_error(|spec| spec.named_devices = list(&["nvidia.com/gpu=0"]), "");
        assert_error(
            |spec| spec.named_devices = list(&["gpu=0"]),
            "device: invalid CDI device name \"gpu=0\"",
        );
        assert_error(|spec| spec.device_cgroup_rules = list(&["a"]), "device-cgroup-rule: invalid rule");
        assert_error(|spec| spec.mac_address = Some("ff:ff:ff:ff:ff:ff".into()), "mac-address: invalid");
        assert_error(|spec| spec.domain_name = Some("a\nb".into()), "domainname: invalid");
        assert_error(|spec| spec.memory_swappiness = Some(101), "memory-swappiness: invalid");
        assert_error(|spec| (spec.host_uts, spec.hostname) = (true, Some("a".into())), "uts: ");
        let shared_memory = [("kernel.shmmax".to_owned(), "1".to_owned())].into();
        assert_error(
            |spec| (spec.host_ipc, spec.sysctls) = (true, shared_memory),
            "sysctl: kernel.shmmax cannot",
        );
        assert_error(|spec| spec.dns = list(&["ns1"]), "dns: invalid IP address \"ns1\"");
        for (set, expect) in
            [("0-3,5", ""), ("3-0", "cpuset-cpus"), ("", "cpuset-cpus"), ("0,", "cpuset-cpus")]
        {
            assert_error(|spec| spec.cpuset_cpus = Some(set.to_owned()), expect);
        }
        assert_error(
            |spec| spec.blkio_weight = Some(5),
            "blkio-weight: invalid value 5: must be between 10 and 1000",
        );
    }
}
