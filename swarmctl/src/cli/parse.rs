//! Parses flag values in Docker's syntax: sizes, durations, CPUs, ports, mounts and environment files.

mod dependency;
mod file;
mod logging;
mod mount;
mod port;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use swarm_compose::{raw_env_file, text_file};
use swarm_model::{GenericDemand, split_device_name, units};
use swarm_proto::v1;

pub use dependency::{dependency, format_dependency as dependency_shown, schedule_overlap};
pub use file::{config, secret};
pub use logging::{set_log_driver, set_log_option};
pub use mount::mount;
#[cfg(test)]
pub use port::ports;
pub use port::{ForwardedPort, add_ports, forwarded_port, remove_ports};

const MAX_ENV_FILE_BYTES: usize = 1 << 20;

/// Parses a size such as `512m`, `1.5g`, `4GiB` or `1048576` into bytes. As in Docker, units are powers of 1024.
pub fn bytes(text: &str) -> Result<u64, String> {
    units::parse_size(text.trim())
        .ok_or_else(|| format!("invalid size {text:?}: use e.g. 512m, 1.5g or a number of bytes"))
}

/// Parses a CPU count such as `0.5` or `2` into nano-CPUs.
pub fn cpus(text: &str) -> Result<u64, String> {
    scale_decimal(text.trim(), 1_000_000_000)
        .ok_or_else(|| format!("invalid number of CPUs {text:?}: use e.g. 0.5 or 2"))
}

/// Multiplies a decimal number by `factor` without floating point. At most nine decimals are allowed.
fn scale_decimal(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.len() > 9 {
        return None;
    }
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let part: u64 = if fraction.is_empty() { 0 } else { fraction.parse().ok()? };
    let divisor = 10u128.pow(u32::try_from(fraction.len()).ok()?);
    let part = u64::try_from(u128::from(part) * u128::from(factor) / divisor).ok()?;
    whole.checked_mul(factor)?.checked_add(part)
}

/// Parses a Go duration, e.g. `10s`, `1m30s`, `500ms`, `2h` or a bare `0`. Unlike in Go, `d` is 24 hours.
pub fn duration(text: &str) -> Result<Duration, String> {
    units::parse_duration(text)
        .ok_or_else(|| format!("invalid duration {text:?}: use e.g. 10s, 1m30s or 500ms"))
}

/// Parses the lifetime of node certificates, which must be from one hour to 90 days.
pub fn certificate_lifetime(text: &str) -> Result<Duration, String> {
    const HOUR: Duration = Duration::from_secs(60 * 60);
    let lifetime = duration(text)?;
    if lifetime < HOUR || lifetime > 24 * 90 * HOUR {
        return Err("must be from 1h to 2160h (90 days)".to_owned());
    }
    Ok(lifetime)
}

/// Parses a container command: a shell line, or a JSON list as in a Dockerfile. Returns `None` for empty text.
pub fn command(text: &str) -> Result<Option<v1::Command>, String> {
    use v1::command::{Arguments, Form};
    let form = match text.trim() {
        "" => return Ok(None),
        list if list.starts_with('[') => match serde_json::from_str::<Vec<String>>(list) {
            Ok(arguments) => Form::Exec(Arguments { arguments }),
            // A shell line can also start with a bracket, e.g. `[ -e /ready ]`.
            Err(_) => Form::Shell(text.to_owned()),
        },
        _ => Form::Shell(text.to_owned()),
    };
    Ok(Some(v1::Command { form: Some(form) }))
}

/// Parses `/healthz`, `8080/healthz` or `:8080/healthz`.
pub fn http_check(text: &str) -> Result<v1::health_check::Http, String> {
    let invalid = || format!("invalid health check path {text:?}: use e.g. /healthz or 8080/healthz");
    let slash = text.find('/').ok_or_else(invalid)?;
    let (port, path) = text.split_at(slash);
    let port = port.strip_prefix(':').unwrap_or(port);
    let port: u16 = if port.is_empty() { 0 } else { port.parse().map_err(|_| invalid())? };
    Ok(v1::health_check::Http { port: port.into(), path: path.to_owned() })
}

/// Reads a token or key. It never fails, because clap's error would print the value.
pub fn key(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(swarm_compose::key_text::clean(text))
}

pub fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not of the form KEY=VALUE")),
    }
}

/// Parses `KIND=NUMBER` or `KIND=all`, e.g. `gpu=1`.
pub fn generic_resource(text: &str) -> Result<(String, u64), String> {
    let (kind, amount) = key_value(text)?;
    match resource_amount(&amount) {
        Some(amount) if amount > 0 => Ok((kind, amount)),
        _ => Err(format!(
            "invalid generic resource {text:?}: must be KIND=NUMBER (at least 1) or KIND=all, e.g. \
             gpu=1"
        )),
    }
}

/// Sets the generic resource `gpu` from a count or `all`. `0` removes it.
pub fn set_gpus(container: &mut v1::ContainerSpec, text: &str) -> Result<(), String> {
    const GPU_KIND: &str = "gpu";
    match resource_amount(text) {
        Some(0) => drop(container.generic_resources.remove(GPU_KIND)),
        Some(amount) => drop(container.generic_resources.insert(GPU_KIND.to_owned(), amount)),
        None => {
            return Err(format!(
                "invalid GPU count {text:?}: must be a number or all; to select a specific GPU, use \
                 e.g. --device nvidia.com/gpu=0"
            ));
        }
    }
    Ok(())
}

fn resource_amount(text: &str) -> Option<u64> {
    if text == "all" { Some(GenericDemand::ALL.0) } else { text.parse().ok() }
}

/// Parses `KEY` or `KEY=VALUE`.
pub fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some(("", _)) => Err(format!("invalid label {text:?}: the key is empty")),
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None if text.is_empty() => Err("a label cannot be empty".to_owned()),
        None => Ok((text.to_owned(), String::new())),
    }
}

/// Parses `KEY=VALUE`. A bare `KEY` takes its value from this process's environment, and gives `None` if unset.
pub fn env(text: &str) -> Result<Option<String>, String> {
    match text.split_once('=') {
        Some(("", _)) => Err(format!("invalid environment variable {text:?}: the name is empty")),
        Some(_) => Ok(Some(text.to_owned())),
        None => Ok(std::env::var(text).ok().map(|value| format!("{text}={value}"))),
    }
}

/// Like [`env`], but an unset `KEY` stays without a value, so that it removes the image's variable.
pub fn container_env(text: &str) -> Result<Option<String>, String> {
    Ok(env(text)?.or_else(|| (!text.is_empty()).then(|| text.to_owned())))
}

/// Reads an environment file with `KEY=VALUE` lines and `#` comments.
pub fn env_file(path: &str) -> Result<Vec<String>, String> {
    let text = std::fs::File::open(path).and_then(|file| text_file::read(file, MAX_ENV_FILE_BYTES));
    let text = text.map_err(|error| format!("{path}: {error}"))?;
    let variables = raw_env_file::parse(path, &text, &|name| std::env::var(name).ok()).map_err(|error| {
        match &error.advice {
            Some(advice) => format!("{error}; {advice}"),
            None => error.to_string(),
        }
    })?;
    Ok(variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
}

/// Parses `NAME=SOFT[:HARD]`, e.g. `nofile=1024:2048`.
pub fn ulimit(text: &str) -> Result<v1::Ulimit, String> {
    let (name, limits) = key_value(text)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((&limits, &limits));
    let number = |value: &str| match value {
        "-1" | "unlimited" => Ok(u64::MAX),
        _ => value
            .parse()
            .map_err(|_| format!("invalid ulimit {text:?}: {value:?} must be a number, -1 or unlimited")),
    };
    Ok(v1::Ulimit { soft: number(soft)?, hard: number(hard)?, name })
}

/// Adds a device, given as a host path or as a CDI name.
pub fn add_device(container: &mut v1::ContainerSpec, text: &str) -> Result<(), String> {
    if text.starts_with('/') {
        let device = device(text)?;
        container.devices.retain(|old| old.path_on_host != device.path_on_host);
        container.devices.push(device);
    } else if split_device_name(text).is_none() {
        return Err(format!(
            "invalid device {text:?}: use e.g. /dev/fuse, /dev/fuse:/dev/fuse:rwm or nvidia.com/gpu=0"
        ));
    } else if !container.named_devices.iter().any(|old| old == text) {
        container.named_devices.push(text.to_owned());
    }
    Ok(())
}

/// Parses `/dev/fuse`, `/dev/a:/dev/b`, `/dev/a:/dev/b:rw` or Docker's short form `/dev/a:r`.
pub fn device(text: &str) -> Result<v1::Device, String> {
    let device = |host: &str, container: &str, permissions: &str| v1::Device {
        path_on_host: host.to_owned(),
        path_in_container: container.to_owned(),
        permissions: permissions.to_owned(),
    };
    match text.split(':').collect::<Vec<_>>().as_slice() {
        [host] => Ok(device(host, host, "rwm")),
        [host, permissions] if !permissions.starts_with('/') => Ok(device(host, host, permissions)),
        [host, container] => Ok(device(host, container, "rwm")),
        [host, container, permissions] => Ok(device(host, container, permissions)),
        _ => Err(format!("invalid device {text:?}: use e.g. /dev/fuse or /dev/fuse:/dev/fuse:rwm")),
    }
}

/// Parses `NAME` or `name=NAME,alias=DB,ip=10.9.0.5,ip6=fd00::a09:5`. Addresses that are not given stay empty.
pub fn network(text: &str) -> Result<(v1::NetworkUse, v1::ChosenAddress), String> {
    let (mut network, mut address) = (v1::NetworkUse::default(), v1::ChosenAddress::default());
    for field in text.split(',') {
        match field.split_once('=') {
            None if !text.contains('=') => network.name = field.to_owned(),
            Some(("name", name)) => network.name = name.to_owned(),
            Some(("alias", alias)) => network.aliases.push(alias.to_owned()),
            Some(("ip", ipv4)) if ipv4.parse::<Ipv4Addr>().is_ok() => ipv4.clone_into(&mut address.ipv4),
            Some(("ip6", ipv6)) if ipv6.parse::<Ipv6Addr>().is_ok() => ipv6.clone_into(&mut address.ipv6),
            Some(("ip" | "ip6", _)) => {
                return Err(format!(
                    "{text:?}: invalid address in {field:?}: ip must be IPv4, and ip6 must be IPv6"
                ));
            }
            _ => {
                return Err(format!(
                    "{text:?}: unknown option {field:?}; valid keys are name, alias, ip and ip6"
                ));
            }
        }
    }
    match network.name.as_str() {
        "" => Err(format!("{text:?} has no network name: use e.g. app or name=app,alias=db")),
        "bridge" | "default" | "private" => {
            Err("every container is already connected to the default network; omit this flag".to_owned())
        }
        "service:" => Err("a service name is required, e.g. service:vpn".to_owned()),
        other if other.starts_with("service:") && !network.aliases.is_empty() => Err(format!(
            "{text:?}: alias cannot be used with service:NAME; the container shares that service's network namespace and is reachable by that service's names"
        )),
        other if other.starts_with("container:") => {
            Err("container:NAME is not supported; use --network service:NAME to share the network \
                 namespace of a service's tasks"
                .to_owned())
        }
        name => {
            name.clone_into(&mut address.network);
            Ok((network, address))
        }
    }
}

pub fn is_node_scope(text: &str) -> Result<bool, String> {
    match text {
        "node" | "cluster" => Ok(text == "node"),
        _ => Err(format!("invalid Docker API scope {text:?}: must be cluster or node")),
    }
}

pub fn docker_api(text: &str) -> Result<v1::DockerApiAccess, String> {
    match text {
        "restricted" => Ok(v1::DockerApiAccess::Restricted),
        "read-only" => Ok(v1::DockerApiAccess::ReadOnly),
        "deployer" => Ok(v1::DockerApiAccess::Deployer),
        "admin" => Ok(v1::DockerApiAccess::Admin),
        "host" => Ok(v1::DockerApiAccess::Host),
        _ => Err(format!(
            "invalid Docker API access level {text:?}: must be restricted, read-only, deployer, admin or host"
        )),
    }
}

pub fn endpoint_mode(text: &str) -> Result<v1::EndpointMode, String> {
    match text {
        "vip" => Ok(v1::EndpointMode::Vip),
        "dnsrr" => Ok(v1::EndpointMode::Dnsrr),
        _ => Err(format!("invalid endpoint mode {text:?}: must be vip or dnsrr")),
    }
}

pub fn session_affinity(text: &str) -> Result<v1::SessionAffinity, String> {
    match text {
        "none" => Ok(v1::SessionAffinity::None),
        "client-ip" => Ok(v1::SessionAffinity::ClientIp),
        _ => Err(format!("invalid session affinity {text:?}: must be none or client-ip")),
    }
}

/// Applies `no-new-privileges[=false]` or `seccomp=unconfined|default`. As in Docker, `:` may replace `=`.
pub fn apply_security_opt(container: &mut v1::ContainerSpec, text: &str) -> Result<(), String> {
    match text.replacen(':', "=", 1).as_str() {
        "no-new-privileges" | "no-new-privileges=true" => {
            (container.new_privileges, container.no_new_privileges) = (false, true)
        }
        "no-new-privileges=false" => (container.new_privileges, container.no_new_privileges) = (true, false),
        "seccomp=unconfined" => container.seccomp_unconfined = true,
        "seccomp=default" => container.seccomp_unconfined = false,
        _ => {
            return Err(format!(
                "invalid security option {text:?}: must be no-new-privileges=true|false or \
                 seccomp=unconfined|default"
            ));
        }
    }
    Ok(())
}

/// Parses a namespace mode: `true` for `host`, and `false` for `other`.
pub fn is_host_mode(namespace: &str, other: &str, text: &str) -> Result<bool, String> {
    match text {
        "host" => Ok(true),
        text if text == other => Ok(false),
        _ => Err(format!("invalid {namespace} mode {text:?}: must be host or {other}")),
    }
}

/// Parses a boolean in any spelling that Docker accepts.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(format!("invalid value {text:?}: must be true or false")),
    }
}

pub fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("{text:?} is not a valid number or is out of range"))
}

/// Parses a size, where `-1` means unlimited.
pub fn bytes_or_unlimited(text: &str) -> Result<u64, String> {
    if text == "-1" { Ok(u64::MAX) } else { bytes(text) }
}

/// Splits a command into words as a POSIX shell does, without expansions. clap would treat a `Vec` as a repeated flag.
pub fn split_words(text: &str) -> Result<Box<[String]>, String> {
    shlex::split(text)
        .map(Vec::into)
        .ok_or_else(|| "the command has an unclosed quote or ends with a backslash".to_owned())
}

/// Splits an entrypoint into words. An empty entrypoint clears the image's entrypoint.
pub fn entrypoint(text: &str) -> Result<Vec<String>, String> {
    split_words(text).map(|words| if words.is_empty() { vec![String::new()] } else { words.into() })
}

/// Parses an `/etc/hosts` entry of the form `NAME:ADDRESS`.
pub fn host_entry(text: &str) -> Result<v1::HostEntry, String> {
    let is_address = |address: &str| {
        address == swarm_model::ContainerSpec::HOST_GATEWAY || address.parse::<std::net::IpAddr>().is_ok()
    };
    match text.split_once([':', '=']) {
        Some((name, address)) if !name.is_empty() && is_address(address) => {
            Ok(v1::HostEntry { name: name.to_owned(), address: address.to_owned() })
        }
        _ => Err(format!("{text:?} is not of the form NAME:ADDRESS or NAME:host-gateway")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unset_variable_keeps_its_name() {
        assert_eq!(container_env("SWARM_NEVER_SET").unwrap().unwrap(), "SWARM_NEVER_SET");
        assert_eq!(container_env("A=").unwrap().unwrap(), "A=");
        assert_eq!(container_env(""), Ok(None));
    }

    #[test]
    fn commands_are_split_as_in_a_shell() {
        assert_eq!(*split_words(r#"sh -c "echo 'a b'" ''"#).unwrap(), ["sh", "-c", "echo 'a b'", ""]);
        assert!(split_words("  ").unwrap().is_empty());
        assert_eq!(
            *split_words(r#"a\ b "c\"d" 'e\f' "\d" $HOME"#).unwrap(),
            ["a b", "c\"d", r"e\f", r"\d", "$HOME"]
        );
        assert!(split_words("echo 'a").is_err() && split_words("a\\").is_err());
    }

    #[test]
    fn sizes_cpus_and_durations_use_docker_syntax() {
        assert_eq!(bytes("64m"), Ok(64 << 20));
        assert_eq!(bytes("1.5GiB"), Ok(3 << 29));
        assert_eq!(bytes("1024"), Ok(1024));
        assert!(["64x", "", "-1m", "99999999999g"].into_iter().all(|text| bytes(text).is_err()));
        assert_eq!(cpus("0.5"), Ok(500_000_000));
        assert_eq!(cpus("2"), Ok(2_000_000_000));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert!(duration("10").is_err() && duration("").is_err() && duration("s").is_err());
    }

    #[test]
    fn health_checks_and_hooks_use_docker_syntax() {
        let http = |text| http_check(text).map(|check| (check.port, check.path));
        assert_eq!(http("/healthz?full=1"), Ok((0, "/healthz?full=1".to_owned())));
        assert_eq!(http("8080/"), Ok((8080, "/".to_owned())));
        assert_eq!(http(":8080/"), Ok((8080, "/".to_owned())));
        assert!(http("healthz").is_err() && http("http://localhost/").is_err());
        let form = |text| command(text).map(|command| command.and_then(|command| command.form));
        use v1::command::{Arguments, Form};
        let arguments = ["a", "b c"].map(str::to_owned).to_vec();
        assert_eq!(form(r#"["a", "b c"]"#), Ok(Some(Form::Exec(Arguments { arguments }))));
        assert_eq!(form("[ -e /ready ]"), Ok(Some(Form::Shell("[ -e /ready ]".to_owned()))));
        assert_eq!(form(""), Ok(None));
    }
}
