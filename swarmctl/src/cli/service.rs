//! The subcommands of `service` and `task`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::ListArgs;
use crate::cli::flags::{CreateFlags, UpdateFlags};
use crate::cli::parse;
use crate::connection::wait_until::WaitUntil;
use crate::display::output::Format;

#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Return immediately instead of waiting
    #[arg(short, long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", hide_default_value = true, value_name = "true|false")]
    pub detach: bool,
    /// Do not show progress
    #[arg(short, long)]
    pub quiet: bool,
    /// Time limit for waiting; the operation continues afterwards; the default extends to one minute past the readiness timeout
    #[arg(long, visible_alias = "wait-timeout", value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct WaitUntilArgs {
    /// Return when all replicas are ready, as up does, or after their monitor period [default: the context's setting, else monitored]
    #[arg(long, value_enum, value_name = "ready|monitored", hide_possible_values = true)]
    pub wait_until: Option<WaitUntil>,
}

impl WaitUntilArgs {
    pub fn get(&self) -> WaitUntil {
        self.wait_until.unwrap_or_default()
    }
}

/// The flags of `service create` and `service update` that do not change the spec.
#[derive(Debug, Args)]
pub struct ServiceRequestArgs {
    /// Store your docker login for the image's registry as the cluster's login, unless the cluster has another user's
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", hide_default_value = true, value_name = "true|false")]
    pub with_registry_auth: bool,
    /// Accepted for Docker compatibility; Linux has only the default isolation
    #[arg(long = "isolation", hide = true, value_parser = ["default"])]
    _isolation: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service and wait until all its tasks run
    Create {
        #[command(flatten)]
        flags: Box<CreateFlags>,
        #[command(flatten)]
        request: ServiceRequestArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        until: WaitUntilArgs,
    },
    /// List services
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks of services
    Ps {
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        list: ListArgs,
        /// Show the IDs of services and nodes instead of their names
        #[arg(long)]
        no_resolve: bool,
    },
    /// Show details of services
    Inspect {
        #[arg(required = true)]
        services: Vec<String>,
        /// Print a readable summary instead of JSON
        #[arg(long)]
        pretty: bool,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Set the number of replicas
    Scale {
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = parse::key_value)]
        targets: Vec<(String, String)>,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        until: WaitUntilArgs,
    },
    /// Change a service with a rolling update
    Update {
        service: String,
        #[command(flatten)]
        flags: Box<UpdateFlags>,
        #[command(flatten)]
        request: ServiceRequestArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        until: WaitUntilArgs,
    },
    /// Roll a service back to an earlier revision
    Rollback {
        service: String,
        /// Revision to roll back to [default: the previous revision]
        #[arg(long, value_name = "REVISION")]
        to: Option<u64>,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        until: WaitUntilArgs,
    },
    /// Skip the remaining steps of a canary update, so that the new version replaces all tasks
    Promote {
        service: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Wake sleeping services and the services that they use, or restart their idle period
    Wake {
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Abandon the data on an unavailable node, and start the waiting tasks on other nodes without it
    Relocate {
        #[command(flatten)]
        args: RelocateArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show the logs of a service or a task
    Logs(LogsArgs),
    /// Remove services
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

impl ServiceCommand {
    /// The value of `--wait-until`, if the command has that option.
    pub fn wait_until_mut(&mut self) -> Option<&mut Option<WaitUntil>> {
        match self {
            Self::Create { until, .. }
            | Self::Scale { until, .. }
            | Self::Update { until, .. }
            | Self::Rollback { until, .. } => Some(&mut until.wait_until),
            Self::Ls(_)
            | Self::Ps { .. }
            | Self::Inspect { .. }
            | Self::Promote { .. }
            | Self::Wake { .. }
            | Self::Relocate { .. }
            | Self::Logs(_)
            | Self::Rm { .. } => None,
        }
    }
}

#[derive(Debug, Args)]
pub struct RelocateArgs {
    pub service: String,
    /// Relocate only this replica, e.g. 2 for web.2 [default: all replicas whose node is down, drained or removed]
    #[arg(long, value_name = "N")]
    pub slot: Option<u32>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Service or task, which may have been removed
    #[arg(required_unless_present = "preview", default_value = "", hide_default_value = true)]
    pub target: String,
    /// Show this preview of the Compose project in this directory; without TARGET, all of its services
    #[arg(long, value_parser = super::preview::parse_preview_name, value_name = "NAME")]
    pub preview: Option<String>,
    #[command(flatten)]
    pub lines: LogDisplayArgs,
}

/// Which lines, and how they are shown.
#[derive(Debug, Clone, Default, Args)]
pub struct LogDisplayArgs {
    /// Keep printing new lines
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of each task's log, or "all"; with --grep, the number of last matches
    #[arg(short = 'n', long, default_value = "all")]
    pub tail: String,
    /// Only lines after this time, e.g. 10m, 2020-01-02, 2020-01-02T03:04:05 (local), RFC 3339 or Unix seconds
    #[arg(long)]
    pub since: Option<String>,
    /// Only lines before this time, in the forms of --since
    #[arg(long)]
    pub until: Option<String>,
    /// Only lines that match this regular expression, e.g. 'error|timed out'
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    pub grep: Option<String>,
    /// Ignore case in --grep
    #[arg(short, long, requires = "grep")]
    pub ignore_case: bool,
    /// Logs to read, including their history [default: with --grep, all, or output if --raw is set; otherwise the output of the listed tasks]
    #[arg(long, value_enum)]
    pub source: Option<LogSource>,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
    /// Do not prefix lines with the task name
    #[arg(long, alias = "no-log-prefix")]
    pub raw: bool,
    /// Do not truncate the output
    #[arg(long)]
    pub no_trunc: bool,
    /// Do not include task IDs in the prefix
    #[arg(long)]
    pub no_task_ids: bool,
    /// Accepted for Docker compatibility; log lines have no extra attributes
    #[arg(long = "details", hide = true)]
    pub _details: bool,
    /// In exact mode, the prefix of each task's lines by its ID.
    #[arg(skip)]
    pub prefixes: std::collections::BTreeMap<String, String>,
}

impl LogDisplayArgs {
    /// Whether the options ask for the log history, even of a service that exists.
    pub fn searches_history(&self) -> bool {
        self.grep.is_some() || self.source.is_some()
    }
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum LogSource {
    /// Output and access log
    All,
    /// The output of containers
    Output,
    /// The requests to the service's routes
    Access,
}

#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// List all tasks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show details of tasks
    Inspect {
        #[arg(required = true)]
        tasks: Vec<String>,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Kill tasks without a grace period; tasks that should be running are replaced
    #[command(after_help = "Example, with an ID from swarmctl task ls:\n  swarmctl task kill 4x1c9")]
    Kill {
        /// Task name (web.2), task ID, or a service with one task
        #[arg(required = true)]
        tasks: Vec<String>,
    },
}

impl Default for WaitArgs {
    fn default() -> Self {
        Self { detach: false, quiet: false, timeout: Duration::from_mins(10) }
    }
}
