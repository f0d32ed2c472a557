//! The commands and their arguments. Names and flags are Docker's wherever Docker has them.

mod build;
mod cluster;
mod exec;
mod file;
mod image;
mod network;
mod registry;
mod stack;
mod ui;
mod volume;

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use swarm_proto::v1;

use crate::commands::DetachKeys;
use crate::context::{CONTEXT_VARIABLE, HOST_VARIABLE};
use crate::flags::{CreateFlags, UpdateFlags};
use crate::output::Format;
use crate::parse;

pub use build::{BuildArgs, BuildSecret, BuildSsh, ProgressForm, SecretSource};
pub use cluster::{ClusterCommand, ContextCommand, InitArgs, OperatorCommand, OperatorRole, SilenceArgs};
pub use exec::{AttachArgs, CopyArgs, ExecArgs, StatsArgs, TopArgs};
pub use file::{FileCommand, FileUpdateArgs};
pub use image::ImageCommand;
pub use network::{CreateNetworkArgs, NetworkCommand, NetworkOption};
pub use registry::{LoginArgs, RegistryArgs, RegistryCommand};
pub use stack::{
    ConfigArgs, DeployArgs, DownArgs, ModelFormat, PartArgs, ProjectArgs, Pull, StackCommand, UpArgs,
    WishArgs,
};
pub use ui::UiArgs;
pub use volume::{BackupArgs, PruneArgs, StoreArgs, VolumeCommand};

/// Runs services on a cluster of Linux hosts.
#[derive(Debug, Parser)]
#[command(name = "swarmctl", version, propagate_version = true, infer_subcommands = false)]
pub struct Cli {
    /// Cluster to talk to, by the name of its context (swarmd dev makes "dev")
    #[arg(long, global = true, env = CONTEXT_VARIABLE, value_name = "NAME")]
    pub context: Option<String>,
    /// Socket to talk to, instead of a context's
    #[arg(short = 'H', long, env = HOST_VARIABLE, value_name = "unix:///PATH")]
    pub host: Option<String>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Say whether all is well; if not, what is wrong, why, and what to type. Exits with 1 then
    #[command(after_help = "Example, for scripts:\n  swarmctl status --format json")]
    Status(StatusArgs),
    /// Tell the whole story of a service, task, node or stack: what is wrong with it, and what happened
    #[command(
        after_help = "Examples:\n  swarmctl explain web\n  swarmctl explain task web.2\n  swarmctl explain node node-3"
    )]
    Explain(ExplainArgs),
    /// Make the cluster run the application of the Compose file here: all of it, in order, and only what changed
    Up(Box<UpArgs>),
    /// Stop and remove that application. Its volumes stay
    Down(DownArgs),
    /// Make, join and leave a cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Choose the cluster that commands talk to
    #[command(subcommand)]
    Context(ContextCommand),
    /// Manage nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage services
    #[command(subcommand)]
    Service(Box<ServiceCommand>),
    /// Manage applications that Compose files describe
    #[command(subcommand)]
    Stack(Box<StackCommand>),
    /// Look at tasks
    #[command(subcommand)]
    Task(TaskCommand),
    /// Manage the cluster's images
    #[command(subcommand)]
    Image(ImageCommand),
    /// Log the cluster in to registries, and say how they are reached
    #[command(subcommand)]
    Registry(RegistryCommand),
    /// Manage secrets: files that tasks find in memory, and that are shown to nobody else
    #[command(subcommand)]
    Secret(FileCommand),
    /// Manage configs: files that tasks find in memory
    #[command(subcommand)]
    Config(FileCommand),
    /// Manage networks, on which services find each other by name
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Manage volumes: data that outlives tasks
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Open the cluster in a browser: what is wrong, why, and what to type
    Ui(UiArgs),
    /// Show who changed what, and what became of tasks
    Events(EventsArgs),
    /// Run a command in a running task
    Exec(ExecArgs),
    /// See what a task's own command writes, and write to it
    Attach(AttachArgs),
    /// Copy files out of a running task, or into it
    Cp(CopyArgs),
    /// Show what tasks use, every second
    Stats(StatsArgs),
    /// Show the cluster, live: what is wrong, why, and what to type; or the processes of a task
    Top(TopArgs),
    /// Run one container on the cluster, attached, and pass its exit code on
    Run(Box<RunArgs>),
    /// Show the versions of swarmctl and of the node it talks to
    Version(FormatArgs),
    /// Print a completion script
    Completion { shell: clap_complete::Shell },
}

#[derive(Debug, Args)]
pub struct FormatArgs {
    /// table, json, or a template such as '{{.ID}} {{.Name}}'
    #[arg(long, default_value = "table", value_name = "FORMAT")]
    pub format: Format,
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Show it again whenever something changes
    #[arg(short, long)]
    pub watch: bool,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// What it is called: web, web.2, node-3. Where several things are, with service, task, node or stack in front
    #[arg(required = true, num_args = 1..=2, value_names = ["KIND", "NAME"])]
    pub object: Vec<String>,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    pub format: FormatArgs,
    /// Show only ids
    #[arg(short, long)]
    pub quiet: bool,
    /// Show only what matches, as KEY=VALUE
    #[arg(short, long, value_parser = parse::key_value, value_name = "KEY=VALUE")]
    pub filter: Vec<(String, String)>,
    /// Do not shorten ids
    #[arg(long)]
    pub no_trunc: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Role {
    Worker,
    Manager,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Availability {
    Active,
    Pause,
    Drain,
}

#[derive(Debug, Args)]
pub struct NodeChange {
    #[arg(long, value_enum)]
    pub availability: Option<Availability>,
    /// With a drain: move the node's volumes to other nodes, and their services with them. What cannot move runs on
    #[arg(long, requires = "availability")]
    pub move_data: bool,
    /// Do not wait until its volumes have moved
    #[arg(short, long, requires = "move_data")]
    pub detach: bool,
    #[arg(long, value_enum)]
    pub role: Option<Role>,
    #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
    pub label_add: Vec<(String, String)>,
    #[arg(long, value_name = "KEY")]
    pub label_rm: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show nodes in full ("self" is the one talked to)
    Inspect {
        #[arg(required = true)]
        nodes: Vec<String>,
        #[arg(long)]
        pretty: bool,
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// List the tasks of nodes
    Ps {
        #[arg(default_value = "self")]
        nodes: Vec<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Change a node
    Update {
        node: String,
        #[command(flatten)]
        change: NodeChange,
    },
    /// Make nodes managers
    Promote {
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Make managers workers
    Demote {
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove nodes from the cluster
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Even if it is not down
        #[arg(short, long)]
        force: bool,
    },
}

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
    /// Only lines after this: 10m, or an RFC 3339 time
    #[arg(long)]
    pub since: Option<String>,
    #[arg(short, long)]
    pub timestamps: bool,
    /// Lines only, without the task in front
    #[arg(long)]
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

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Only later events: behind an index (1234), for a duration (10m), or since an RFC 3339 time
    #[arg(long, value_name = "INDEX|DURATION|TIME")]
    pub since: Option<String>,
    /// Wait for more
    #[arg(short, long)]
    pub follow: bool,
    /// Only events about these
    #[arg(long = "type", value_enum, value_delimiter = ',', value_name = "TYPE")]
    pub kinds: Vec<EventKind>,
    /// Only what matches, as KEY=VALUE: actor, verb, name, id, node, service, state
    #[arg(long, value_parser = parse::key_value, value_name = "KEY=VALUE")]
    pub filter: Vec<(String, String)>,
    /// At most so many: the newest ones, or the first ones where --since or --filter is given
    #[arg(short = 'n', long)]
    pub limit: Option<usize>,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EventKind {
    Cluster,
    Operator,
    Node,
    Service,
    Image,
    Task,
    Secret,
    Config,
    Volume,
    Registry,
    Network,
    Stack,
}

impl EventKind {
    pub fn wire(self) -> v1::ObjectKind {
        match self {
            Self::Cluster => v1::ObjectKind::Cluster,
            Self::Operator => v1::ObjectKind::Operator,
            Self::Node => v1::ObjectKind::Node,
            Self::Service => v1::ObjectKind::Service,
            Self::Image => v1::ObjectKind::Image,
            Self::Task => v1::ObjectKind::Task,
            Self::Secret => v1::ObjectKind::Secret,
            Self::Config => v1::ObjectKind::Config,
            Self::Volume => v1::ObjectKind::Volume,
            Self::Registry => v1::ObjectKind::Registry,
            Self::Network => v1::ObjectKind::Network,
            Self::Stack => v1::ObjectKind::Stack,
        }
    }
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Docker's habit; it is always removed
    #[arg(long, hide = true)]
    pub rm: bool,
    /// Pass standard input on; with -t, keys and the window's size
    #[arg(short, long)]
    pub interactive: bool,
    /// Keys that leave the container running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    #[command(flatten)]
    pub flags: CreateFlags,
    /// Give up if it does not start in this time
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "2m")]
    pub timeout: Duration,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn no_two_arguments_of_a_command_clash() {
        Cli::command().debug_assert();
        let parsed = Cli::try_parse_from([
            "swarmctl",
            "-H",
            "unix:///x",
            "service",
            "create",
            "--host",
            "a:10.0.0.1",
            "web",
        ]);
        assert!(parsed.is_ok_and(|cli| cli.host.is_some()));
    }
}
