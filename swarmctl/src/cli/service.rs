//! `service` and `task`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::ListArgs;
use crate::flags::{CreateFlags, UpdateFlags};
use crate::output::Format;
use crate::parse;

#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Return at once
    #[arg(short, long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", hide_default_value = true, value_name = "true|false")]
    pub detach: bool,
    /// No progress
    #[arg(short, long)]
    pub quiet: bool,
    /// Give up waiting after this time; the operation goes on
    #[arg(long, alias = "wait-timeout", value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: Duration,
}

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service; returns when all of it runs
    Create {
        #[command(flatten)]
        flags: Box<CreateFlags>,
        #[command(flatten)]
        wait: WaitArgs,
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
    },
    /// Show services in full
    Inspect {
        #[arg(required = true)]
        services: Vec<String>,
        #[arg(long)]
        pretty: bool,
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Set the number of replicas
    Scale {
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = parse::key_value)]
        targets: Vec<(String, String)>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Change a service
    Update {
        service: String,
        #[command(flatten)]
        flags: Box<UpdateFlags>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Return to an earlier revision
    Rollback {
        service: String,
        /// Revision to return to [default: the previous one]
        #[arg(long, value_name = "REVISION")]
        to: Option<u64>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Start tasks elsewhere that wait for a node with their data: without that data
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

#[derive(Debug, Args)]
pub struct RelocateArgs {
    pub service: String,
    /// Only this slot [default: all whose node is down, drained or removed]
    #[arg(long, value_name = "N")]
    pub slot: Option<u32>,
    /// Do not ask
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Service or task
    pub target: String,
    #[command(flatten)]
    pub lines: LogLines,
}

/// Which lines, and how they are shown.
#[derive(Debug, Args)]
pub struct LogLines {
    #[arg(short, long)]
    pub follow: bool,
    /// Last lines per task, or "all"
    #[arg(short = 'n', long, default_value = "all")]
    pub tail: String,
    /// Only lines after this time, e.g. 10m, 2020-01-02, 2020-01-02T03:04:05 (local), RFC 3339 or Unix seconds
    #[arg(long)]
    pub since: Option<String>,
    /// Only lines before this time, in the forms of --since; applied after --tail
    #[arg(long)]
    pub until: Option<String>,
    #[arg(short, long)]
    pub timestamps: bool,
    /// Lines only, without the task in front
    #[arg(long, alias = "no-log-prefix")]
    pub raw: bool,
    #[arg(long)]
    pub no_trunc: bool,
}

#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// List all tasks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show tasks in full
    Inspect {
        #[arg(required = true)]
        tasks: Vec<String>,
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// End tasks at once, without their grace period; those that are still wanted are replaced
    #[command(
        after_help = "Example: a task of a removed service, which swarmctl task ls shows:\n  swarmctl task kill 4x1c9"
    )]
    Kill {
        /// web.2, web if it has one task, or a task's id
        #[arg(required = true)]
        tasks: Vec<String>,
    },
}
