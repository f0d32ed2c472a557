//! The commands that install, upgrade and maintain servers over SSH.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, ValueEnum};

use super::Role;
use crate::cli::parse;
use crate::connection::ssh::Destination;

#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The .deb, .rpm or .tar.gz package to install, a directory of packages, or the https:// URL of a release [default: this swarmctl and the swarmd next to it]
    #[arg(long, env = "SWARMCTL_PACKAGE", value_name = "PATH|URL")]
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
#[command(after_help = "Example:
  swarmctl cluster rebuild --from s3://bucket/backups --identity backup.key root@192.0.2.11 root@192.0.2.12")]
pub struct RebuildArgs {
    /// Location of the cluster's backups, e.g. s3://BUCKET/PREFIX, or one backup in it
    #[arg(long, value_name = "PLACE", requires = "identity")]
    pub from: PathBuf,
    #[command(flatten)]
    pub access: super::BackupAccessArgs,
    /// Name of the new context
    #[arg(long, default_value = "rebuilt")]
    pub name: String,
    /// Number of hosts that become managers, starting with the first [default: as in the backup, as far as the hosts allow]
    #[arg(long, value_name = "NUMBER")]
    pub managers: Option<NonZeroUsize>,
    /// Time limit for the services to become ready, after the volumes are restored
    #[arg(long, default_value = "10m", value_parser = parse::duration, value_name = "DURATION")]
    pub wait_timeout: Duration,
    /// Run no scheduled job until cluster confirm-rebuild, e.g. for a rehearsal
    #[arg(long)]
    pub hold_jobs: bool,
    /// Only show the backups and check the servers
    #[arg(long)]
    pub dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub yes: bool,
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RebootPolicy {
    Always,
    IfRequired,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("work").args(["patch", "patch_command", "reboot"]).required(true).multiple(true))]
#[command(after_help = "Examples:
  swarmctl cluster maintain --patch --reboot=if-required
  swarmctl cluster maintain --reboot --dry-run root@192.0.2.11")]
pub struct MaintainArgs {
    /// Nodes to maintain [default: the SSH hosts of the context]
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    pub hosts: Vec<Destination>,
    /// Upgrade all packages with the distribution's package manager
    #[arg(long)]
    pub patch: bool,
    /// Patch with this shell command instead; it runs as root and must not reboot
    #[arg(long, value_name = "COMMAND", value_parser = NonEmptyStringValueParser::new())]
    pub patch_command: Option<String>,
    /// Reboot each node; with --reboot=if-required, only if its updates require that
    #[arg(long, value_enum, value_name = "WHEN", num_args = 0..=1, require_equals = true, default_missing_value = "always")]
    pub reboot: Option<RebootPolicy>,
    /// Hosts to leave unchanged, e.g. those that an earlier run completed
    #[arg(long, value_delimiter = ',', value_name = "HOST")]
    pub skip: Vec<Destination>,
    /// Start although services are missing tasks, and wait only until no more tasks are missing than before
    #[arg(long)]
    pub allow_degraded: bool,
    /// Only check the cluster and print the plan
    #[arg(long)]
    pub dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Add the SSH keys of unknown hosts to known_hosts without asking; changed keys are still rejected
    #[arg(long)]
    pub accept_new_host_keys: bool,
    /// Maximum time for each wait: for the drain, the reboot, the node's health and the services' health
    #[arg(long, default_value = "10m", value_parser = parse::duration, value_name = "DURATION")]
    pub timeout: Duration,
    /// Maximum time for patching one node
    #[arg(long, default_value = "1h", value_parser = parse::duration, value_name = "DURATION")]
    pub patch_timeout: Duration,
}

impl MaintainArgs {
    pub fn patches(&self) -> bool {
        self.patch || self.patch_command.is_some()
    }
}
