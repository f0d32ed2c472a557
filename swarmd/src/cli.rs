//! The command line of the daemon.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::run_container::RunArgs;

/// The node daemon. It runs the node's containers and, on managers, stores the cluster state.
///
/// A node without a cluster waits for `swarmctl cluster init` or `swarmctl cluster join`. After a restart, it rejoins
/// its cluster automatically.
#[derive(Debug, Parser)]
#[command(name = "swarmd", version)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Option<Command>,
    #[command(flatten)]
    pub node: NodeArgs,
    /// Write the log as JSON lines
    #[arg(long, global = true)]
    pub log_json: bool,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a temporary cluster on this machine until Ctrl-C
    Dev(DevArgs),
    /// Run a container in the foreground, without a cluster
    Run(Box<RunArgs>),
}

/// Every one of these can stand in the configuration file too; the flag wins.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeArgs {
    /// Configuration file [default: /etc/swarm/swarmd.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for the node's state [default: /var/lib/swarm]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Path of the local API socket [default: /run/swarm/swarmd.sock]
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Listen address of a manager [default: 0.0.0.0:2378, or the port that the cluster already uses]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub listen: Option<std::net::SocketAddrV4>,
    /// Serve Prometheus metrics and service discovery on a manager, without authentication, e.g. 10.0.0.1:9323 [default: off]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub metrics_listen: Option<std::net::SocketAddr>,
    /// Node name [default: the machine's host name]
    #[arg(long)]
    pub hostname: Option<String>,
    /// Engine label for placement constraints (engine.labels.KEY)
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Resource that services can reserve: a count (gpu=2), names (gpu=UUID1,gpu=UUID2) or a CDI device class (fpga=vendor.com/fpga)
    #[arg(long = "node-generic-resource", value_name = "KIND=NUMBER|NAME")]
    pub node_generic_resources: Vec<String>,
    /// Directory with CDI device specifications [default: /etc/cdi and /run/cdi]
    #[arg(long = "cdi-spec-dir", value_name = "DIR")]
    pub cdi_spec_dirs: Vec<PathBuf>,
    /// Parent cgroup of the containers [default: swarm]
    #[arg(long, value_name = "NAME")]
    pub cgroup_parent: Option<String>,
    /// Socket of the Docker Engine on this host, for swarmctl adopt and the checks beside Docker [default: /run/docker.sock]
    #[arg(long, env = "SWARM_DOCKER_ENGINE", value_name = "PATH")]
    pub docker_engine: Option<PathBuf>,
    /// Registry to use without TLS; localhost never needs TLS
    #[arg(long = "insecure-registry", value_name = "HOST[:PORT]")]
    pub insecure_registries: Vec<String>,
    /// Number of network namespaces to keep ready for new tasks; test clusters lower it to start faster
    #[arg(long, hide = true, env = "SWARM_TEST_SPARE_NAMESPACES", value_name = "COUNT")]
    pub spare_namespaces: Option<u8>,
    /// Remove all containers when the daemon stops
    #[arg(long, hide = true)]
    pub ephemeral: bool,
}

#[derive(Debug, Args)]
pub struct DevArgs {
    /// Number of nodes
    #[arg(short, long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    pub nodes: u16,
    /// Name of the cluster and its context
    #[arg(long, default_value = "dev")]
    pub name: String,
}
