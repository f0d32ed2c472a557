//! The subcommands of `network`.

use clap::{Args, Subcommand, ValueEnum};

use super::{FormatArgs, ListArgs, PruneArgs};
use crate::cli::parse;
use crate::display::output::Format;

#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network; its services reach each other by name across all nodes
    #[command(after_help = EXAMPLE)]
    Create(CreateNetworkArgs),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show details of networks and their services
    Inspect {
        #[arg(required = true)]
        networks: Vec<String>,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
        /// Accepted for Docker compatibility; all details are always shown
        #[arg(short, long, hide = true)]
        verbose: bool,
    },
    /// Check connectivity, DNS and the kernel's network state on every node
    #[command(after_help = DOCTOR_EXAMPLE)]
    Doctor {
        /// Network to check [default: all networks and the published ports]
        network: Option<String>,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Remove networks that no service uses
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        networks: Vec<String>,
        /// Do not fail if a network is not found
        #[arg(short, long)]
        force: bool,
    },
    /// Remove all networks that no service uses
    Prune(PruneArgs),
}

const EXAMPLE: &str = "Example:
  swarmctl network create app
  swarmctl service create --name db --network app postgres
  swarmctl service create --name web --network app --publish 80 shop/web   # connects to db:5432
  swarmctl network create --opt encrypted bank   # encrypts the traffic between nodes";

const DOCTOR_EXAMPLE: &str = "Example:
  swarmctl network doctor app   # prints each problem with its fix, and then exits with 1";

#[derive(Debug, Args)]
pub struct CreateNetworkArgs {
    pub name: String,
    #[arg(short, long, value_enum, default_value_t, hide = true)]
    pub driver: Driver,
    /// IPv4 or IPv6 subnet, e.g. 10.9.0.0/16 or fd00:9::/64 [default: a free /22 of 10.128.0.0/10]
    #[arg(long)]
    pub subnet: Vec<String>,
    /// Enable IPv6 for tasks and services
    #[arg(long)]
    pub ipv6: bool,
    /// IPv4 gateway address, which every node has on this network [default: the first address]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub gateway: String,
    /// MTU in bytes [default: derived from the MTU of the nodes]
    #[arg(long, value_name = "BYTES")]
    pub mtu: Option<u32>,
    /// Driver option: "encrypted" sends traffic between nodes through WireGuard, and
    /// com.docker.network.driver.mtu=1400 is the same as --mtu
    #[arg(short, long, value_parser = parse_network_option, value_name = "encrypted")]
    pub opt: Vec<NetworkOption>,
    /// Block traffic to the outside for tasks that are only on internal networks
    #[arg(long)]
    pub internal: bool,
    /// Accepted for Docker compatibility; swarmctl run can join any network without it
    #[arg(long)]
    pub attachable: bool,
    /// Set a label
    #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
    pub label: Vec<(String, String)>,
}

/// The only supported driver
#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub enum Driver {
    #[default]
    Overlay,
}

/// The supported subset of Docker's network driver options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkOption {
    Mtu(u32),
    Encrypted(bool),
}

fn parse_network_option(text: &str) -> Result<NetworkOption, String> {
    const MTU_OPTION: &str = "com.docker.network.driver.mtu";
    match text.split_once('=').unwrap_or((text, "")) {
        (MTU_OPTION, value) => parse::number(value).map(NetworkOption::Mtu),
        ("encrypted", "" | "true") => Ok(NetworkOption::Encrypted(true)),
        ("encrypted", "false") => Ok(NetworkOption::Encrypted(false)),
        ("encrypted", value) => Err(format!("invalid value {value:?} for encrypted: must be true or false")),
        (key, _) => Err(format!("unknown option {key:?}: must be encrypted or {MTU_OPTION}")),
    }
}
