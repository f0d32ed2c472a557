//! Talking with what runs in tasks.

use clap::Args;

use crate::detach_keys::DetachKeys;
use crate::output::Format;
use crate::parse;

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Pass standard input on
    #[arg(short, long)]
    pub interactive: bool,
    /// Give the command a terminal
    #[arg(short, long)]
    pub tty: bool,
    /// Attach stdin without a TTY, as in Docker Compose
    #[arg(short = 'T', long, alias = "no-TTY", conflicts_with = "tty")]
    pub no_tty: bool,
    /// As another user: uid[:gid] or name[:group]
    #[arg(short, long, default_value = "", hide_default_value = true)]
    pub user: String,
    /// In another directory
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub workdir: String,
    /// Environment variable, on top of the task's own
    #[arg(short, long, value_parser = parse::env, value_name = "KEY=VALUE")]
    pub env: Vec<Option<String>>,
    /// Keys that leave the command running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// web.2, web if it has one task, or a task's id
    pub task: String,
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct AttachArgs {
    /// Only show what it writes
    #[arg(long)]
    pub no_stdin: bool,
    /// Keys that leave the task alone
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// web.2, web if it has one task, or a task's id
    pub task: String,
}

#[derive(Debug, Args)]
pub struct CopyArgs {
    /// TASK:PATH, a path here, or - for an archive on standard input
    pub source: String,
    /// A path here, TASK:PATH, or - for an archive on standard output
    pub target: String,
    /// Keep the numbers of owners and groups
    #[arg(short, long)]
    pub archive: bool,
    /// If the source is a link, copy what it leads to
    #[arg(short = 'L', long)]
    pub follow_link: bool,
}

#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Services or tasks [default: all tasks that run]
    pub targets: Vec<String>,
    /// How many connections services got from all nodes, and how many found no task; counted since the nodes' swarmd began
    #[arg(long, conflicts_with = "no_stream")]
    pub connections: bool,
    /// Show them once
    #[arg(long)]
    pub no_stream: bool,
    /// table, json, or a template such as '{{.Name}} {{.CPUPerc}}'
    #[arg(long, default_value = "table", value_name = "FORMAT")]
    pub format: Format,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example: whether all is well, for a script:\n  swarmctl top --once > /dev/null || echo look at it"
)]
pub struct TopArgs {
    /// web.2, web if it has one task, or a task's id: shows its processes [default: the whole cluster]
    pub task: Option<String>,
    /// Print the first screen of the cluster as text, and end: with exit code 0 if all is well, else 1
    #[arg(long, conflicts_with = "task")]
    pub once: bool,
    /// Of processes: table, json, or a template such as '{{.PID}} {{.Command}}'
    #[arg(long, default_value = "table", value_name = "FORMAT")]
    pub format: Format,
}
