//! Docker's container and system commands: `ps`, `container`, `inspect`, `restart`, `stop`, `start`, `kill` and `system`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::{FormatArgs, ListArgs, SystemPruneArgs, WaitArgs};
use crate::cli::parse;
use crate::display::output::Format;

#[derive(Debug, Subcommand)]
pub enum ContainerCommand {
    /// List the running tasks of all nodes
    #[command(visible_aliases = ["list", "ps"])]
    Ls(PsArgs),
}

#[derive(Debug, Args)]
pub struct PsArgs {
    /// Also show pending and ended tasks
    #[arg(short, long)]
    pub all: bool,
    /// Show only this preview of the Compose project in this directory
    #[arg(long, value_parser = super::preview::parse_preview_name, value_name = "NAME")]
    pub preview: Option<String>,
    #[command(flatten)]
    pub list: ListArgs,
}

#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Names or IDs
    #[arg(required = true)]
    pub names: Vec<String>,
    /// Only search objects of this type [default: all types, in the listed order]
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    pub kind: Option<ObjectKind>,
    /// json, or a template such as '{{.ID}}'
    #[arg(short, long)]
    pub format: Option<Format>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ObjectKind {
    Service,
    #[value(alias = "container")]
    Task,
    Image,
    Network,
    Volume,
    Node,
}

#[derive(Debug, Args)]
pub struct RestartArgs {
    #[arg(required = true)]
    pub services: Vec<String>,
    #[command(flatten)]
    pub stop: StopTimeout,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct StopArgs {
    #[command(flatten)]
    pub stop: StopTimeout,
    #[command(flatten)]
    pub target: ServicesArgs,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct StopTimeout {
    /// Seconds between a container's stop signal and SIGKILL; --timeout with a plain number means the same after `compose`, and otherwise only extends the grace period [default: the service's stop grace period]
    #[arg(short = 't', long, alias = "time", value_parser = parse_seconds, value_name = "SECONDS")]
    pub stop_timeout: Option<u32>,
    /// Like --stop-timeout, for containers whose grace period is shorter
    #[arg(long, hide = true, value_name = "SECONDS")]
    pub min_stop_timeout: Option<u32>,
}

impl StopTimeout {
    /// Returns the requested seconds, of which `stop_timeout` takes precedence.
    pub fn seconds(self) -> Option<u32> {
        self.stop_timeout.or(self.min_stop_timeout)
    }
}

/// Parses a number of seconds, or a duration that is rounded up to seconds.
fn parse_seconds(text: &str) -> Result<u32, String> {
    let rounded =
        |duration: Duration| u32::try_from(duration.as_millis().div_ceil(1_000)).unwrap_or(u32::MAX);
    text.parse().or_else(|_| parse::duration(text).map(rounded))
}

#[derive(Debug, Args)]
pub struct ServicesArgs {
    /// Service names [default: all services of the Compose project in this directory]
    pub services: Vec<String>,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct KillArgs {
    /// Signal name or number, e.g. HUP
    #[arg(short, long, default_value = "KILL")]
    pub signal: String,
    #[command(flatten)]
    pub target: ServicesArgs,
}

#[derive(Debug, Args)]
pub struct DfArgs {
    /// Show only the nodes, one row per file system; --format then applies to these rows
    #[arg(long)]
    pub nodes: bool,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Subcommand)]
pub enum SystemCommand {
    /// Show the size of the cluster's images and volumes, and what uses the memory and disks of each node
    Df(DfArgs),
    /// Delete the build cache and the unused cached images on all nodes
    Prune(SystemPruneArgs),
    /// Relay stdin and stdout to the local swarmd; SSH connections run this command
    #[command(hide = true)]
    DialStdio {
        /// Fail unless this node is a manager of the cluster with this ID
        #[arg(long, value_name = "ID")]
        manager_of: Option<String>,
    },
}
