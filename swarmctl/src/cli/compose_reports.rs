//! The arguments of the Compose commands that only report: `ps`, `logs`, `events`, `stats`, `export` and `version`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use super::{FormatArgs, LogDisplayArgs, PsArgs};

#[derive(Debug, Args)]
pub struct ComposePsArgs {
    /// Services to list [default: all services]
    pub services: Vec<String>,
    /// Print only the service names of the matching tasks
    #[arg(long = "services", conflicts_with_all = ["quiet", "format"])]
    pub names_only: bool,
    /// Only containers in this state, like --filter status=STATE
    #[arg(long, value_enum, value_name = "STATE")]
    pub status: Vec<ContainerStatus>,
    /// Include the services that are not in the files
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "true|false")]
    pub orphans: bool,
    #[command(flatten)]
    pub ps: PsArgs,
}

impl From<PsArgs> for ComposePsArgs {
    fn from(ps: PsArgs) -> Self {
        Self { services: Vec::new(), names_only: false, status: Vec::new(), orphans: true, ps }
    }
}

/// The states that Docker has for a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ContainerStatus {
    Created,
    Running,
    Paused,
    Restarting,
    Exited,
    Removing,
    Dead,
}

impl ContainerStatus {
    pub fn has_name(self, name: &str) -> bool {
        Self::from_str(name, false) == Ok(self)
    }
}

#[derive(Debug, Default, Args)]
pub struct ComposeLogsArgs {
    /// Services to show [default: all services]
    pub services: Vec<String>,
    /// Only this replica of the one named service
    #[arg(long, value_name = "N")]
    pub index: Option<u32>,
    #[command(flatten)]
    pub lines: LogDisplayArgs,
    /// Accepted for Compose compatibility; logs are never colored
    #[arg(long = "no-color", hide = true)]
    pub no_color: bool,
}

#[derive(Debug, Args)]
pub struct ComposeEventsArgs {
    /// Services to show [default: all services]
    pub services: Vec<String>,
    /// Print one JSON object per event
    #[arg(long)]
    pub json: bool,
    /// Also show the events after this time, e.g. 10m, 2020-01-02, RFC 3339 or Unix seconds
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Exit at this time, in the forms of --since
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
}

#[derive(Debug, Args)]
pub struct ComposeStatsArgs {
    /// Services to show [default: all services]
    pub services: Vec<String>,
    /// Print one sample and exit
    #[arg(long)]
    pub no_stream: bool,
    #[command(flatten)]
    pub format: FormatArgs,
    /// Accepted for Compose compatibility; nothing is truncated, and stopped containers use no resources
    #[arg(short = 'a', long = "all", alias = "no-trunc", hide = true, action = clap::ArgAction::Count)]
    _ignored: u8,
}

#[derive(Debug, Args)]
pub struct ComposeExportArgs {
    /// Service name in the Compose file
    pub service: String,
    /// Replica number [default: the lowest-numbered running replica]
    #[arg(long, value_name = "N")]
    pub index: Option<u32>,
    /// File to write [default: stdout]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ComposeVersionArgs {
    /// Print only the version number
    #[arg(long)]
    pub short: bool,
    /// Output format
    #[arg(short, long, value_parser = ["pretty", "json"], default_value = "pretty")]
    pub format: String,
}
