//! The commands that install and upgrade servers over SSH.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::Role;
use crate::parse;
use crate::ssh::Destination;

#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The .deb, .rpm or .tar.gz package to install, or a directory of packages [default: this swarmctl and the swarmd next to it]
    #[arg(long, env = "SWARMCTL_PACKAGE", value_name = "PATH")]
    pub package: Option<PathBuf>,
    /// Add the SSH keys of unknown hosts to known_hosts without asking; changed keys are still rejected
    #[arg(long)]
    pub accept_new_host_keys: bool,
    /// Maximum time for each node to become healthy
    #[arg(long, default_value = "2m", value_parser = parse::duration, value_name = "DURATION")]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct NewHostsArgs {
    /// Servers to log in to, as root or as a user with passwordless sudo
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]")]
    pub hosts: Vec<Destination>,
    /// Network interface on which the nodes reach each other, e.g. eth1 [default: the interface of the default route]
    #[arg(long, value_name = "INTERFACE")]
    pub advertise_addr: Option<String>,
    #[command(flatten)]
    pub install: InstallArgs,
}

#[derive(Debug, Args)]
pub struct CreateClusterArgs {
    /// Name of the new context
    #[arg(long, default_value = "swarm")]
    pub name: String,
    /// Number of hosts that become managers, starting with the first [default: 3, or 1 with fewer than three hosts]
    #[arg(long, value_name = "NUMBER")]
    pub managers: Option<NonZeroUsize>,
    /// Address range of the internal network that connects containers to their node, like Docker's gateway bridge [default: a range that is not in the first host's routing table]
    #[arg(long, value_name = "CIDR")]
    pub gateway_pool: Option<String>,
    #[command(flatten)]
    pub new: NewHostsArgs,
}

#[derive(Debug, Args)]
pub struct AddNodeArgs {
    /// Role of the new nodes
    #[arg(long, value_enum, default_value = "worker")]
    pub role: Role,
    #[command(flatten)]
    pub new: NewHostsArgs,
}

#[derive(Debug, Args)]
pub struct UpgradeClusterArgs {
    /// Nodes to upgrade, including at least one manager [default: the SSH hosts of the context]
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    pub hosts: Vec<Destination>,
    /// Upgrade and start swarmd on hosts where it is not running, before the other hosts
    #[arg(long)]
    pub start_stopped: bool,
    /// Skip the health checks and wait only until each restarted node is ready; the cluster may lose quorum during a restart
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub install: InstallArgs,
}
