//! The node's configuration: a TOML file whose values can be overridden by flags.

use std::collections::BTreeMap;
use std::net::{SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use serde::Deserialize;
use swarm_agent::log_history::HistoryLimits;
use swarm_model::{GenericSupply, HostPort, Protocol, units};
use swarm_network::NodeNetworkConfig;

use crate::cli::NodeArgs;

const DEFAULT_FILE: &str = "/etc/swarm/swarmd.toml";
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The contents of the configuration file. An unknown key is an error, so that typos are noticed.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct FileConfig {
    data_dir: Option<PathBuf>,
    socket: Option<PathBuf>,
    listen: Option<SocketAddrV4>,
    metrics_listen: Option<SocketAddr>,
    hostname: Option<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    cgroup_parent: Option<String>,
    docker_engine: Option<PathBuf>,
    #[serde(default)]
    insecure_registries: Vec<String>,
    #[serde(default)]
    container_host_ports: Vec<String>,
    #[serde(default)]
    container_cloud_metadata: bool,
    #[serde(default)]
    guard_public_addresses: bool,
    #[serde(default)]
    store_route_keys: bool,
    #[serde(default)]
    node_generic_resources: Vec<String>,
    cdi_spec_dirs: Option<Vec<PathBuf>>,
    log_history_max_age: Option<String>,
    log_history_max_size: Option<String>,
}

const DEFAULT_CDI_SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/run/cdi"];

#[derive(Debug, Clone)]
pub struct Config {
    pub data_dir: PathBuf,
    pub socket: PathBuf,
    /// The manager's listen address. With `None`, the manager keeps the address that it first used.
    pub listen: Option<SocketAddrV4>,
    /// `None` disables the metrics listener.
    pub metrics_listen: Option<SocketAddr>,
    pub hostname: String,
    pub labels: BTreeMap<String, String>,
    pub cgroup_parent: String,
    pub docker_engine: Option<PathBuf>,
    pub insecure_registries: Vec<String>,
    /// The ports of this host that containers may connect to, in addition to published ports.
    pub container_host_ports: Vec<HostPort>,
    /// Whether containers may reach the cloud metadata service, and thereby obtain this host's cloud credentials.
    pub container_cloud_metadata: bool,
    /// Whether tasks are also kept from host programs at the public addresses of other nodes.
    pub guard_public_addresses: bool,
    /// Whether the private keys and password hashes of routes are saved on this node's disk.
    pub store_route_keys: bool,
    pub generic_resources: BTreeMap<String, GenericSupply>,
    /// The directories of CDI specifications. Later directories take precedence.
    pub cdi_spec_dirs: Vec<PathBuf>,
    pub log_history: HistoryLimits,
    pub spare_namespaces: usize,
    pub ephemeral: bool,
}

impl Config {
    /// Reads the configuration file and applies the flags. A missing file is an error only if `--config` names it.
    pub fn load(args: NodeArgs) -> anyhow::Result<Self> {
        let file = read_config_file(args.config.as_deref())?;
        let mut labels = file.labels;
        for label in &args.labels {
            let (key, value) = label
                .split_once('=')
                .with_context(|| format!("invalid --label {label:?}: must be KEY=VALUE"))?;
            labels.insert(key.to_owned(), value.to_owned());
        }
        let hostname = match args.hostname.or(file.hostname) {
            Some(hostname) => hostname,
            None => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        };
        if hostname.is_empty() || hostname.len() > 253 {
            bail!("invalid hostname {hostname:?}: must be 1 to 253 bytes long; set one with --hostname");
        }
        let cgroup_parent = args.cgroup_parent.or(file.cgroup_parent).unwrap_or_else(|| "swarm".to_owned());
        if cgroup_parent.is_empty()
            || cgroup_parent.split('/').any(|part| part.is_empty() || part.starts_with('.'))
        {
            bail!(
                "invalid --cgroup-parent {cgroup_parent:?}: must be a relative cgroup path, with no \
                 component that is empty or starts with a dot"
            );
        }
        Ok(Self {
            data_dir: args.data_dir.or(file.data_dir).unwrap_or_else(|| "/var/lib/swarm".into()),
            socket: args.socket.or(file.socket).unwrap_or_else(|| "/run/swarm/swarmd.sock".into()),
            listen: args.listen.or(file.listen),
            metrics_listen: args.metrics_listen.or(file.metrics_listen),
            hostname,
            labels,
            cgroup_parent,
            docker_engine: args.docker_engine.or(file.docker_engine),
            insecure_registries: [file.insecure_registries, args.insecure_registries].concat(),
            container_host_ports: file
                .container_host_ports
                .iter()
                .map(|text| parse_host_port(text))
                .collect::<anyhow::Result<_>>()?,
            container_cloud_metadata: file.container_cloud_metadata,
            guard_public_addresses: file.guard_public_addresses,
            store_route_keys: file.store_route_keys,
            generic_resources: generic_resources(&file.node_generic_resources, &args.node_generic_resources)?,
            cdi_spec_dirs: match args.cdi_spec_dirs.as_slice() {
                [] => file.cdi_spec_dirs.unwrap_or_else(|| DEFAULT_CDI_SPEC_DIRS.map(PathBuf::from).to_vec()),
                directories => directories.to_vec(),
            },
            log_history: history_limits(
                file.log_history_max_age.as_deref(),
                file.log_history_max_size.as_deref(),
            )?,
            spare_namespaces: args
                .spare_namespaces
                .map_or(NodeNetworkConfig::DEFAULT_SPARE_NAMESPACES, usize::from),
            ephemeral: args.ephemeral,
        })
    }
}

/// Parses the generic resources. A resource kind in the flags replaces the same kind from the file.
fn generic_resources(file: &[String], flags: &[String]) -> anyhow::Result<BTreeMap<String, GenericSupply>> {
    let read = |texts: &[String]| {
        GenericSupply::parse(texts.iter().map(String::as_str))
            .map_err(|reason| anyhow!("--node-generic-resource: {reason}"))
    };
    let mut resources = read(file)?;
    resources.extend(read(flags)?);
    Ok(resources)
}

fn history_limits(max_age: Option<&str>, max_size: Option<&str>) -> anyhow::Result<HistoryLimits> {
    let mut limits = HistoryLimits::default();
    if let Some(text) = max_age {
        limits.max_age = units::parse_duration(text).with_context(|| {
            format!("log-history-max-age: invalid duration {text:?}: expected e.g. \"14d\" or \"36h\"")
        })?;
    }
    if let Some(text) = max_size {
        limits.max_bytes = units::parse_size(text).with_context(|| {
            format!("log-history-max-size: invalid size {text:?}: expected e.g. \"1g\" or \"500m\"")
        })?;
    }
    Ok(limits)
}

/// Parses a port such as `5432` or `8125/udp`.
fn parse_host_port(text: &str) -> anyhow::Result<HostPort> {
    let (number, protocol) = match text.split_once('/') {
        None | Some((_, "tcp")) => (text.trim_end_matches("/tcp"), Protocol::Tcp),
        Some((number, "udp")) => (number, Protocol::Udp),
        Some((_, other)) => {
            bail!("container-host-ports: invalid protocol {other:?} in {text:?}: must be tcp or udp")
        }
    };
    match number.parse() {
        Ok(published) if published > 0 => Ok(HostPort { protocol, published }),
        _ => bail!("container-host-ports: invalid port {text:?}: expected e.g. \"5432\" or \"8125/udp\""),
    }
}

fn read_config_file(explicit_path: Option<&Path>) -> anyhow::Result<FileConfig> {
    let path = explicit_path.unwrap_or(Path::new(DEFAULT_FILE));
    let metadata = match std::fs::metadata(path) {
        Err(error) if explicit_path.is_none() && error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(FileConfig::default());
        }
        metadata => metadata.with_context(|| format!("cannot read {}", path.display()))?,
    };
    if metadata.len() > MAX_FILE_BYTES {
        bail!("configuration file {} exceeds the limit of 1 MiB", path.display());
    }
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    toml::from_str(&text).with_context(|| format!("invalid configuration file {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ports_for_containers_are_numbers_with_a_protocol() {
        let port = |protocol, published| HostPort { protocol, published };
        assert_eq!(parse_host_port("5432").expect("valid"), port(Protocol::Tcp, 5432));
        assert_eq!(parse_host_port("53/tcp").expect("valid"), port(Protocol::Tcp, 53));
        assert_eq!(parse_host_port("8125/udp").expect("valid"), port(Protocol::Udp, 8125));
        for wrong in ["", "0", "70000", "80/sctp", "http"] {
            assert!(parse_host_port(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_log_history_has_an_age_and_a_size_limit() {
        let limits = history_limits(Some("2d"), Some("1.5g")).expect("valid");
        assert_eq!(limits, HistoryLimits { max_age: Duration::from_secs(172_800), max_bytes: 3 << 29 });
        assert_eq!(history_limits(None, Some("0")).expect("valid").max_bytes, 0);
        for wrong in ["", "-1h", "14 days", "1x"] {
            assert!(history_limits(Some(wrong), None).is_err() && history_limits(None, Some(wrong)).is_err());
        }
    }

    #[test]
    fn flags_override_the_file_and_errors_name_the_mistake() {
        let directory = std::env::temp_dir().join(format!("swarmd-config-{}", std::process::id()));
        std::fs::create_dir_all(&directory).expect("a directory");
        let path = directory.join("swarmd.toml");
        std::fs::write(&path, "hostname = 'a'\ncgroup-parent = 'x'\n[labels]\ndisk = 'ssd'\n")
            .expect("written");
        let args = NodeArgs {
            config: Some(path.clone()),
            hostname: Some("b".into()),
            labels: vec!["zone=1".into()],
            ..NodeArgs::default()
        };
        let config = Config::load(args.clone()).expect("valid");
        assert_eq!((config.hostname.as_str(), config.cgroup_parent.as_str()), ("b", "x"));
        assert_eq!(config.labels.len(), 2);
        std::fs::write(&path, "node-generic-resources = ['gpu=1', 'ssd=a', 'ssd=b']\n").expect("written");
        let counted = NodeArgs { node_generic_resources: vec!["gpu=3".into()], ..args.clone() };
        let resources = Config::load(counted).expect("valid").generic_resources;
        assert_eq!(resources["gpu"], GenericSupply::Count(3));
        assert_eq!(resources["ssd"].amount(), 2);
        std::fs::write(&path, "hostnam = 'a'\n").expect("written");
        let error = format!("{:#}", Config::load(args).expect_err("a mistake"));
        assert!(error.contains("hostnam"), "{error}");
        std::fs::remove_dir_all(directory).expect("removed");
    }
}
