//! The arguments of the commands that access running tasks: `exec`, `attach`, `port-forward`, `cp`, `stats` and `top`.

use clap::Args;

use crate::cli::detach_keys::DetachKeys;
use crate::cli::parse;
use crate::display::output::Format;

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Attach stdin
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "true|false")]
    pub interactive: Option<bool>,
    /// Allocate a TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Attach stdin without a TTY, as in Docker Compose
    #[arg(short = 'T', long, alias = "no-TTY", conflicts_with = "tty")]
    pub no_tty: bool,
    /// Run as this user: uid[:gid] or name[:group]
    #[arg(short, long, default_value = "", hide_default_value = true)]
    pub user: String,
    /// Working directory in the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub workdir: String,
    /// Set an additional environment variable
    #[arg(short, long, value_parser = parse::container_env, value_name = "KEY=VALUE")]
    pub env: Vec<Option<String>>,
    /// Keys that detach from the command and leave it running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Use this preview of the Compose project in this directory
    #[arg(long, value_parser = super::preview::parse_preview_name, value_name = "NAME")]
    pub preview: Option<String>,
    /// Task name (web.2), task ID, or a service with one task
    pub task: String,
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct PortForwardArgs {
    /// Service, task name (e.g. web.2) or task ID
    #[arg(value_name = "SERVICE")]
    pub task: String,
    /// Port to forward, e.g. 5432 or 8080:80; :80 picks a free local port; the default address is 127.0.0.1
    #[arg(required = true, value_parser = parse::forwarded_port, value_name = "[ADDRESS:][LOCAL_PORT:]PORT")]
    pub ports: Vec<parse::ForwardedPort>,
}

#[derive(Debug, Args)]
pub struct AttachArgs {
    /// Do not attach stdin
    #[arg(long)]
    pub no_stdin: bool,
    /// Keys that detach from the task and leave it running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Task name (web.2), task ID, or a service with one task
    pub task: String,
}

#[derive(Debug, Args)]
pub struct CopyArgs {
    /// TASK:PATH, a local path, or - to read a tar archive from stdin
    pub source: String,
    /// A local path, TASK:PATH, or - to write a tar archive to stdout
    pub target: String,
    /// Keep the UIDs and GIDs of the files
    #[arg(short, long)]
    pub archive: bool,
    /// Follow the source if it is a symbolic link
    #[arg(short = 'L', long)]
    pub follow_link: bool,
}

#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Services or tasks [default: all running tasks]
    pub targets: Vec<String>,
    /// Show each service's connection count, and how many connections had no task to be forwarded to, since each node's swarmd started
    #[arg(long, conflicts_with = "no_stream")]
    pub connections: bool,
    /// Print one sample and exit
    #[arg(long)]
    pub no_stream: bool,
    /// table, json, or a template such as '{{.Name}} {{.CPUPerc}}'
    #[arg(long, default_value = "table", value_name = "FORMAT")]
    pub format: Format,
}

#[derive(Debug, Args)]
#[command(after_help = "Example, for scripts:\n  swarmctl top --once > /dev/null || echo unhealthy")]
pub struct TopArgs {
    /// Show the processes of this task, e.g. web.2 [default: show the cluster]
    pub task: Option<String>,
    /// Print the dashboard's cluster overview once as text; exit with 1 if there is a problem
    #[arg(long, conflicts_with = "task")]
    pub once: bool,
    /// Format of the process list: table, json, or a template such as '{{.PID}} {{.Command}}'
    #[arg(long, default_value = "table", value_name = "FORMAT")]
    pub format: Format,
}
