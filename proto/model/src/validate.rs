//! Validates a whole service spec, including the rules that span several fields. It runs once, at the API boundary.

mod container;
mod health;
mod mode;
mod route;
mod sidecar;
mod tolerated;
mod traffic;

use std::collections::BTreeSet;
use std::path::Path;

pub use self::route::RouteError;
use crate::host_access::{is_normalized_path, split_nfs_source};
use crate::{
    ContainerSpec, FileKind, FileTarget, FileUse, MountKind, PortMode, Resources, ServiceSpec, SpecError,
    TaskSpec, TemplateContext, TrafficPolicy, UpdatePolicy, check_file_name, check_service_name,
    check_volume_name, generic_resources,
};

const MAX_FIELD_ENTRIES: usize = 1_000;
/// The maximum number of published ports of one service. Media servers publish ranges such as 10000-20000.
const MAX_PORTS: usize = 16_384;
/// With this many ports for each task, the ports that tasks can get suffice for a full node.
const MAX_PER_TASK_PORTS: usize = 32;
const MAX_HOST_IPS: usize = 16;
/// The maximum length of one string in a spec. Environment variables are the longest strings in practice.
const MAX_STRING_BYTES: usize = 128 << 10;
/// The kernel's path length limit, applied to the target of a secret or config.
const MAX_PATH_BYTES: usize = 4_095;
const MAX_REPLICAS: u32 = 1_000_000;

pub fn check_docker_as_sent(record: &str) -> Result<(), SpecError> {
    let (bytes, limit) = (record.len(), crate::MAX_DOCKER_AS_SENT_BYTES);
    if bytes > limit { Err(SpecError::TooLong { field: "docker_as_sent", bytes, limit }) } else { Ok(()) }
}

impl ServiceSpec {
    /// Runs the checks that need no cluster state or registry, and returns the first error with its field name.
    pub fn validate(&self) -> Result<(), SpecError> {
        check_service_name(&self.name).map_err(SpecError::Name)?;
        mode::check(self)?;
        check_strings("labels", self.labels.iter().flat_map(|(key, value)| [key, value]))?;
        check_docker_as_sent(&self.docker_as_sent)?;
        self.check_ports()?;
        check_update("update", &self.update)?;
        check_update("rollback", &self.rollback)?;
        self.task.validate()?;
        self.check_templates()?;
        self.check_log_driver()?;
        sidecar::check(self)?;
        route::check(self)?;
        traffic::check(self)?;
        container::check_network(self)?;
        health::check_port(self)
    }

    fn check_log_driver(&self) -> Result<(), SpecError> {
        let container = &self.task.container;
        let Some(driver) = &container.log_driver else { return Ok(()) };
        check_strings("log-driver", [&driver.name])?;
        check_strings("log-opt", driver.options.iter().flat_map(|(key, value)| [key, value]))?;
        if driver.receiver().map_err(|reason| invalid_field("log-driver", reason))?.is_some() {
            let origin = driver.build_origin(&TemplateContext::example(self), container, &[]);
            origin.map_err(|error| invalid_field("log-opt tag", error.to_string()))?;
        }
        Ok(())
    }

    /// Expands the templates with example values, so that errors appear at deployment instead of on every node.
    fn check_templates(&self) -> Result<(), SpecError> {
        let context = TemplateContext::example(self);
        let expand = |field, text: &String| {
            context.expand(text).map_err(|error| invalid_field(field, error.to_string()))
        };
        let container = &self.task.container;
        container.env.iter().try_for_each(|entry| expand("env", entry).map(drop))?;
        container.hostname.iter().try_for_each(|hostname| expand("hostname", hostname).map(drop))?;
        for mount in &container.mounts {
            expand("mount", &mount.target)?;
            match &mount.kind {
                MountKind::Bind { source, .. } => {
                    let expanded = context
                        .expand_path(source)
                        .map_err(|error| invalid_field("mount", error.to_string()))?;
                    if !expanded.starts_with('/') {
                        return Err(invalid_field(
                            "mount",
                            format!("bind source {source:?} is not an absolute path"),
                        ));
                    }
                }
                MountKind::Volume { name, subpath, .. } => {
                    check_volume_name(&expand("mount", name)?).map_err(SpecError::Name)?;
                    let expanded = context
                        .expand_path(subpath)
                        .map_err(|error| invalid_field("mount", error.to_string()))?;
                    if expanded.starts_with('/') || expanded.split('/').any(|part| part == "..") {
                        let reason =
                            format!("volume-subpath {subpath:?} must be a relative path inside the volume");
                        return Err(invalid_field("mount", reason));
                    }
                }
                MountKind::Nfs { source, options } => {
                    let Some((_, path)) =
                        split_nfs_source(source).filter(|(_, path)| is_normalized_path(Path::new(path)))
                    else {
                        let reason = format!("nfs source {source:?} is not of the form SERVER:/PATH");
                        return Err(invalid_field("mount", reason));
                    };
                    context.expand_path(path).map_err(|error| invalid_field("mount", error.to_string()))?;
                    check_strings("mount", [options])?;
                }
                MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => {}
            }
        }
        Ok(())
    }

    fn check_relay_port(&self, port: &crate::PortSpec) -> Result<(), SpecError> {
        let (target, relay) = (port.target, port.backend_port());
        let tcp = self.ports.iter().filter(|other| other.protocol == crate::Protocol::Tcp);
        let mut others = tcp
            .filter(|other| other.target == relay || other.target != target && other.backend_port() == relay);
        let reason = match others.next() {
            _ if port.protocol != crate::Protocol::Tcp => {
                format!("proxy-protocol requires TCP, but port {target} is not a TCP port")
            }
            Some(other) => format!(
                "proxy-protocol on port {target} reserves port {relay} in each task, which \
                 conflicts with target port {}: choose another target port",
                other.target
            ),
            None => return Ok(()),
        };
        Err(invalid_field("publish", reason))
    }

    fn check_ports(&self) -> Result<(), SpecError> {
        if self.ports.len() > MAX_PORTS {
            return Err(SpecError::TooMany { field: "publish", count: self.ports.len(), limit: MAX_PORTS });
        }
        let mut seen = BTreeSet::new();
        for port in &self.ports {
            if port.target == 0 {
                return Err(invalid_field(
                    "publish",
                    "invalid target port 0: must be between 1 and 65535".to_owned(),
                ));
            }
            if port.mode == PortMode::Host && port.traffic != TrafficPolicy::Cluster {
                let reason = format!(
                    "port {} cannot use traffic= with mode=host, which always routes to \
                     the local node",
                    port.target
                );
                return Err(invalid_field("publish", reason));
            }
            check_host_ips(port)?;
            check_published_range(port)?;
            if port.proxy_protocol {
                self.check_relay_port(port)?;
            }
            if let Some(published) = port.published.filter(|it| !seen.insert((port.protocol, *it))) {
                let reason = format!("port {published}/{} is published twice", port.protocol);
                return Err(invalid_field("publish", reason));
            }
        }
        let count = self.ports.iter().filter(|port| port.is_chosen_per_task()).count();
        if count > MAX_PER_TASK_PORTS {
            let field = "publish with mode=host and no published port";
            return Err(SpecError::TooMany { field, count, limit: MAX_PER_TASK_PORTS });
        }
        Ok(())
    }
}

impl TaskSpec {
    fn validate(&self) -> Result<(), SpecError> {
        check_cpu_and_memory(
            "reserve-cpu",
            "reserve-memory",
            self.reservations.cpu_nanos,
            self.reservations.memory_bytes,
        )?;
        let limits = self.limits;
        check_cpu_and_memory(
            "limit-cpu",
            "limit-memory",
            limits.cpu_nanos.unwrap_or(0),
            limits.memory_bytes.unwrap_or(0),
        )?;
        check_count("constraint", self.placement.constraints.len())?;
        check_count("placement-pref", self.placement.preferences.len())?;
        check_strings("placement-group", &self.placement.group)?;
        check_cpu_burst(&self.container, limits.cpu_nanos)?;
        container::check_swap(&self.container, limits.memory_bytes)?;
        self.container.validate()
    }
}

/// The kernel rejects a burst above the CPU time of one period.
fn check_cpu_burst(spec: &ContainerSpec, cpu_nanos: Option<u64>) -> Result<(), SpecError> {
    const DEFAULT_PERIOD_MICROS: u128 = 100_000;
    let period = spec.cpu_period.map_or(DEFAULT_PERIOD_MICROS, |it| it.as_micros());
    let quota = period.saturating_mul(cpu_nanos.unwrap_or(0).into()) / 1_000_000_000;
    if spec.cpu_burst.is_some_and(|burst| burst.as_micros() > quota) {
        let reason = "requires limit-cpu, and must not exceed its time per period, e.g. 50ms for 0.5 CPUs";
        return Err(invalid_field("cpu-burst", reason.to_owned()));
    }
    Ok(())
}

impl ContainerSpec {
    fn validate(&self) -> Result<(), SpecError> {
        if self.image.name.is_empty() {
            return Err(SpecError::Missing { field: "image" });
        }
        check_strings("image", [&self.image.name])?;
        check_strings("entrypoint", &self.entrypoint)?;
        check_strings("args", &self.args)?;
        check_strings("env", &self.env)?;
        check_strings("group", &self.groups)?;
        check_strings("container-label", self.labels.iter().flat_map(|(key, value)| [key, value]))?;
        check_strings("sysctl", self.sysctls.iter().flat_map(|(key, value)| [key, value]))?;
        check_strings("host", self.hosts.iter().flat_map(|(name, address)| [name, address]))?;
        check_strings("workdir", &self.workdir)?;
        check_strings("user", &self.user)?;
        check_strings("hostname", &self.hostname)?;
        check_strings("dns-search", &self.dns_search)?;
        check_strings("dns-option", &self.dns_options)?;
        if let Some(bad) = self.env.iter().find(|entry| entry.is_empty() || entry.starts_with('=')) {
            return Err(invalid_field("env", format!("{bad:?} is not of the form KEY=VALUE")));
        }
        health::check(self)?;
        container::check(self)?;
        generic_resources::validate_demands(&self.generic_resources)?;
        self.check_mounts()?;
        self.check_files()
    }

    fn check_files(&self) -> Result<(), SpecError> {
        check_count("secret and config", self.files.len())?;
        let mut seen: BTreeSet<&str> =
            self.mounts.iter().map(|mount| mount.target.trim_end_matches('/')).collect();
        for FileUse { file, target } in &self.files {
            let field = match file.kind {
                FileKind::Secret => "secret",
                FileKind::Config => "config",
                FileKind::Registry => {
                    return Err(invalid_field(
                        "secret",
                        "registry credentials cannot be passed to a container".to_owned(),
                    ));
                }
            };
            check_file_name(&file.name).map_err(SpecError::Name)?;
            let destination = match target {
                FileTarget::Env { name } if name.is_empty() || name.contains(['=', '\0']) => {
                    return Err(invalid_field(field, format!("invalid environment variable name {name:?}")));
                }
                FileTarget::Path { path, .. } => {
                    let is_plain = |part: &str| !matches!(part, "" | "." | "..");
                    let parts = path.strip_prefix('/').filter(|_| path.len() <= MAX_PATH_BYTES);
                    if parts.is_none_or(|parts| !parts.split('/').all(is_plain)) || path.contains('\0') {
                        return Err(invalid_field(
                            field,
                            format!("target {path:?} is not a valid file path"),
                        ));
                    }
                    path
                }
                FileTarget::Env { name } => name,
            };
            if !seen.insert(destination) {
                return Err(invalid_field(field, format!("target {destination} is used more than once")));
            }
        }
        Ok(())
    }

    fn check_mounts(&self) -> Result<(), SpecError> {
        check_count("mount", self.mounts.len())?;
        let mut seen = BTreeSet::new();
        for mount in &self.mounts {
            if !mount.target.starts_with('/') {
                return Err(invalid_field(
                    "mount",
                    format!("target {:?} is not an absolute path", mount.target),
                ));
            }
            if !seen.insert(mount.target.trim_end_matches('/')) {
                return Err(invalid_field("mount", format!("target {} is mounted twice", mount.target)));
            }
        }
        Ok(())
    }
}

fn check_update(field: &'static str, policy: &UpdatePolicy) -> Result<(), SpecError> {
    if policy.max_failure_ratio_millionths > 1_000_000 {
        return Err(invalid_field(field, "the failure ratio must be between 0 and 1".to_owned()));
    }
    Ok(())
}

fn check_cpu_and_memory(
    cpu_field: &'static str,
    memory_field: &'static str,
    cpu: u64,
    memory: u64,
) -> Result<(), SpecError> {
    if cpu != 0 && cpu < Resources::MIN_CPU_NANOS {
        return Err(invalid_field(cpu_field, "must be at least 0.001 CPUs".to_owned()));
    }
    if memory != 0 && memory < Resources::MIN_MEMORY_BYTES {
        return Err(invalid_field(memory_field, "must be at least 4 MiB".to_owned()));
    }
    Ok(())
}

fn check_strings<'a>(
    field: &'static str,
    values: impl IntoIterator<Item = &'a String>,
) -> Result<(), SpecError> {
    let mut entries = 0;
    for value in values {
        entries += 1;
        if value.len() > MAX_STRING_BYTES {
            return Err(SpecError::TooLong { field, bytes: value.len(), limit: MAX_STRING_BYTES });
        }
        if value.contains('\0') {
            return Err(invalid_field(field, "must not contain a NUL character".to_owned()));
        }
    }
    // A map passes both its keys and its values, so two strings count as one entry.
    check_count(field, entries / 2)
}

fn check_count(field: &'static str, count: usize) -> Result<(), SpecError> {
    if count > MAX_FIELD_ENTRIES {
        Err(SpecError::TooMany { field, count, limit: MAX_FIELD_ENTRIES })
    } else {
        Ok(())
    }
}

fn check_host_ips(port: &crate::PortSpec) -> Result<(), SpecError> {
    use std::net::IpAddr;
    if port.host_ips.len() > MAX_HOST_IPS {
        let (count, limit) = (port.host_ips.len(), MAX_HOST_IPS);
        return Err(SpecError::TooMany { field: "host-ip", count, limit });
    }
    for address in &port.host_ips {
        let reason = match address {
            _ if address.is_unspecified() || address.is_multicast() => "is not a unicast address",
            IpAddr::V4(ip) if ip.is_broadcast() => "is not a unicast address",
            IpAddr::V6(ip) if ip.is_unicast_link_local() => {
                "is not supported: link-local traffic is not routed"
            }
            IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some() => {
                "is not supported: write it as an IPv4 address"
            }
            IpAddr::V4(_) | IpAddr::V6(_) => continue,
        };
        return Err(invalid_field("host-ip", format!("{address} {reason}")));
    }
    Ok(())
}

fn check_published_range(port: &crate::PortSpec) -> Result<(), SpecError> {
    let Some((first, last)) = port.published_range else { return Ok(()) };
    let reason = if first == 0 || first > last {
        format!("invalid port range {first}-{last}")
    } else if port.mode == PortMode::Host {
        format!("port {} with mode=host needs a single published port, not {first}-{last}", port.target)
    } else {
        return Ok(());
    };
    Err(invalid_field("publish", reason))
}

fn invalid_field(field: &'static str, reason: String) -> SpecError {
    SpecError::Invalid { field, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_burst_fits_into_the_limit_and_names_its_cgroup_files() {
        let spec =
            ContainerSpec { cpu_burst: Some(std::time::Duration::from_millis(50)), ..Default::default() };
        let limits = [None, Some(499_000_000), Some(500_000_000)];
        assert_eq!(limits.map(|it| check_cpu_burst(&spec, it).is_ok()), [false, false, true]);
        assert_eq!(
            spec.set_options()[0].cgroup_file,
            Some(("cpu.cfs_burst_us", "cpu.max.burst", "50000".to_owned()))
        );
        assert_eq!(spec.host_access(&[]), None);
    }
}
