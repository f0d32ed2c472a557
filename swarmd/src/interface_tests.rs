//! Compares both command lines and the configuration file with the snapshot in `tests/interface`.

use clap::CommandFactory;
use swarm_interface::{Error, check_with, command_line};

use crate::cli::{Cli, NodeArgs};
use crate::config::Config;
use crate::oci_runtime_cli;

/// A valid line for every key of the configuration file.
const CONFIGURATION: &[&str] = &[
    r#"cdi-spec-dirs = ["/etc/cdi"]"#,
    r#"cgroup-parent = "a/b""#,
    "container-cloud-metadata = true",
    r#"container-host-ports = ["5432", "53/tcp", "8125/udp"]"#,
    r#"data-dir = "/var/lib/swarm""#,
    r#"docker-engine = "/a""#,
    "guard-public-addresses = true",
    r#"hostname = "node-1""#,
    r#"insecure-registries = ["registry:5000"]"#,
    r#"labels = { disk = "ssd" }"#,
    r#"listen = "0.0.0.0:2378""#,
    r#"log-history-max-age = "14d""#,
    r#"log-history-max-size = "1g""#,
    r#"metrics-listen = "127.0.0.1:9323""#,
    r#"node-generic-resources = ["gpu=2", "ssd=a", "ssd=b"]"#,
    r#"socket = "/run/swarm/swarmd.sock""#,
    "store-route-keys = true",
];

fn load(text: &str) -> Result<(), String> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, text).expect("a writable file");
    let args = NodeArgs { config: Some(file.path().to_owned()), ..NodeArgs::default() };
    Config::load(args).map(drop).map_err(|error| format!("{error:#}"))
}

#[test]
fn command_line_is_compatible_with_releases() -> Result<(), Error> {
    command_line::check(Cli::command())
}

#[test]
fn oci_runtime_command_line_is_compatible_with_releases() -> Result<(), Error> {
    command_line::check(oci_runtime_cli::Cli::command())
}

#[test]
fn configuration_is_compatible_with_releases() -> Result<(), Error> {
    check_with("swarmd-config", || CONFIGURATION.iter().map(ToString::to_string).collect(), load)
}

#[test]
fn every_configuration_key_has_an_example() {
    // For an unknown key, serde lists all known keys in backticks.
    let error = load("unknown = 1").unwrap_err();
    let (_, known) = error.split_once("expected one of").expect("serde's list of keys");
    let mut known: Vec<_> = known.split('`').skip(1).step_by(2).collect();
    known.sort_unstable();
    let examples: Vec<_> = CONFIGURATION.iter().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(known, examples, "CONFIGURATION needs one line for each key, sorted");
    load(&CONFIGURATION.join("\n")).unwrap();
}
