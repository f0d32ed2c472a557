//! The commands and their arguments. Names and flags are Docker's wherever Docker has them.

mod adopt;
mod aliases;
mod build;
#[cfg(test)]
mod cli_reference_tests;
mod cluster;
mod cluster_backup;
mod compose;
pub mod compose_mode;
mod compose_reports;
mod compose_run;
mod compose_syntax;
mod compose_timeouts;
mod compose_watch;
mod container;
pub mod detach_keys;
mod docker;
pub mod docker_hints;
mod events;
mod exec;
mod file;
pub mod flags;
mod help;
mod image;
#[cfg(test)]
mod interface_tests;
pub mod invocation;
pub mod load_policy;
#[cfg(test)]
mod manual_tests;
mod network;
mod node;
mod oidc;
pub mod parse;
mod preview;
mod project_files;
mod provision;
mod prune;
mod registry;
mod resume_timeout;
mod route;
mod route_group;
pub mod routes;
mod run;
mod service;
mod stack;
mod stack_config;
mod token;
mod ui;
mod up;
mod volume;

use std::ffi::OsString;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::cli::compose_mode::ComposeMode;
use crate::connection::selection_variables::{CONTEXT_ENV_VAR, HOST_ENV_VAR};
use crate::display::output::Format;

pub use adopt::{AdoptArgs, DockerFacts};
pub use build::{BuildArgs, BuildSecret, BuildSsh, ProgressFormat, SecretSource};
pub use cluster::{
    ClusterCommand, ClusterRestoreArgs, ContextCommand, InitArgs, NodeLossArgs, OperatorCommand,
    OperatorRole, Privileges, ProxyArgs,
};
pub use cluster_backup::{BackupAccessArgs, BackupPlaceArgs, ClusterBackupArgs};
pub use compose::{
    ComposeArgs, ComposeBuildArgs, ComposeCommand, ComposeCopyArgs, ComposeGlobalArgs, ComposeImagesArgs,
    ComposeLsArgs, ComposePortArgs, ComposePullArgs, ComposePushArgs, ComposeRestartArgs, ComposeRmArgs,
    PullPolicy,
};
pub use compose_reports::{
    ComposeEventsArgs, ComposeExportArgs, ComposeLogsArgs, ComposePsArgs, ComposeStatsArgs,
    ComposeVersionArgs, ContainerStatus,
};
pub use compose_run::ComposeRunArgs;
pub use compose_watch::ComposeWatchArgs;
pub use container::{
    ContainerCommand, DfArgs, InspectArgs, KillArgs, ObjectKind, PsArgs, RestartArgs, ServicesArgs, StopArgs,
    StopTimeout, SystemCommand,
};
pub use docker::DockerArgs;
pub use events::EventsArgs;
pub use exec::{AttachArgs, CopyArgs, ExecArgs, PortForwardArgs, StatsArgs, TopArgs};
pub use file::{FileCommand, FileUpdateArgs};
pub use image::ImageCommand;
pub use network::{CreateNetworkArgs, NetworkCommand, NetworkOption};
pub use node::{Availability, DrainArgs, NodeChange, NodeCommand, Role};
pub use preview::PreviewArgs;
pub use project_files::ProjectFiles;
pub use provision::{
    AddNodeArgs, CreateClusterArgs, MaintainArgs, NewHostsArgs, RebootPolicy, RebuildArgs, UpgradeClusterArgs,
};
pub use prune::{BuilderCommand, SystemPruneArgs};
pub use registry::{LoginArgs, RegistryArgs, RegistryCommand};
pub use route::{AcmeArgs, RouteCommand};
pub use route_group::RouteGroup;
pub use run::RunArgs;
pub use service::{LogDisplayArgs, LogSource, LogsArgs, RelocateArgs, ServiceCommand, TaskCommand, WaitArgs};
pub use stack::{
    DeployArgs, ImageArgs, ProjectArgs, Pull, SecretCommandArgs, StackCommand, StackRestoreArgs,
    StackSpecArgs, StackVerifyArgs,
};
pub use stack_config::{ConfigArgs, ConfigSectionArgs, ModelFormat};
pub use token::{CreateTokenArgs, OperatorTokenArgs, SetScopeArgs, TokenCommand};
pub use ui::UiArgs;
pub use up::{
    CreateArgs, DownArgs, ForegroundArgs, RemovedImages, RunTarget, ScaleArgs, TransientServices, UpArgs,
    UpOptions,
};
pub use volume::{
    BackupArgs, PruneArgs, S3Args, TrashArgs, TrashSelection, UndoArgs, VolumeCommand, VolumeRestoreArgs,
};

/// Runs services on a cluster of Linux hosts.
#[derive(Debug, Parser)]
#[command(name = "swarmctl", version, propagate_version = true, infer_subcommands = false)]
pub struct Cli {
    /// Context that selects the cluster, e.g. "dev" for the local cluster that `swarmd dev` starts
    #[arg(long, global = true, env = CONTEXT_ENV_VAR, value_name = "NAME")]
    pub context: Option<String>,
    /// Node to use instead of a context: unix:///PATH or ssh://[USER@]HOST[:PORT]. With SWARMCTL_TOKEN, the
    /// managers: HOST[:PORT], separated by commas
    #[arg(short = 'H', long, env = HOST_ENV_VAR, value_name = "URL")]
    pub host: Option<String>,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Returns the full command line definition.
    pub fn definition() -> clap::Command {
        help::grouped(Self::command())
    }

    /// Parses `arguments` in native mode. The first argument is the program's name.
    #[cfg(test)]
    pub fn read(arguments: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        Self::read_in_mode(arguments, ComposeMode::default())
    }

    /// Parses `arguments` with [`Self::definition`]. The first argument is the program's name.
    pub fn read_in_mode(
        arguments: impl IntoIterator<Item = OsString>,
        mode: ComposeMode,
    ) -> Result<Self, clap::Error> {
        let mut definition = compose_syntax::adapt_definition(Self::definition(), mode);
        let arguments = compose_syntax::expand_booleans(&definition, arguments.into_iter().collect());
        let mut parse = |arguments| Self::parse_verbatim(&mut definition, arguments);
        let translated = compose_timeouts::translate(&arguments).and_then(|it| parse(it).ok());
        let complete = |cli: Self| Some(Self { command: compose_timeouts::complete(cli.command)?, ..cli });
        translated.and_then(complete).map_or_else(|| parse(arguments), Ok)
    }

    fn parse_verbatim(definition: &mut clap::Command, arguments: Vec<OsString>) -> Result<Self, clap::Error> {
        let matches = definition.try_get_matches_from_mut(arguments)?;
        Self::from_arg_matches(&matches).map_err(|error| error.format(definition))
    }
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the cluster's problems, their causes and suggested fixes; exit with 1 if there is a problem
    #[command(after_help = "Example, for scripts:\n  swarmctl status --format json")]
    Status(StatusArgs),
    /// Show the state, problems and recent events of a service, task, node or stack
    #[command(
        after_help = "Examples:\n  swarmctl explain web\n  swarmctl explain task web.2\n  swarmctl explain node node-3"
    )]
    Explain(ExplainArgs),
    /// Show the memory use of services beside their reservations and limits, suggest sizes, and check whether the cluster
    /// can lose or spare a node
    Capacity(CapacityArgs),
    /// Build and deploy the Compose project in this directory; only changed services are updated
    Up(Box<UpArgs>),
    /// Stop and remove the Compose project in this directory; its volumes are kept
    Down(DownArgs),
    /// Take over a Compose project or a Swarm stack from Docker, with its data
    Adopt(Box<AdoptArgs>),
    /// Manage a Compose project with Docker Compose's commands
    Compose(Box<ComposeArgs>),
    /// Create, join and manage a cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage reusable tokens, with which CI jobs access the cluster
    #[command(subcommand)]
    Token(TokenCommand),
    /// Manage contexts, which select the cluster that commands use
    #[command(subcommand)]
    Context(ContextCommand),
    /// Manage nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage services
    #[command(subcommand)]
    Service(Box<ServiceCommand>),
    /// Manage stacks, the applications deployed from Compose files
    #[command(subcommand)]
    Stack(Box<StackCommand>),
    /// Manage tasks
    #[command(subcommand)]
    Task(TaskCommand),
    /// Manage the cluster's images
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage the cluster's registry logins and settings
    #[command(subcommand)]
    Registry(RegistryCommand),
    /// Manage secrets, in-memory files that only tasks can read
    #[command(subcommand)]
    Secret(FileCommand),
    /// Manage configs, in-memory files for tasks
    #[command(subcommand)]
    Config(FileCommand),
    /// Manage networks, on which services reach each other by name
    #[command(subcommand)]
    Network(NetworkCommand),
    /// List HTTP routes and manage their certificates
    #[command(subcommand)]
    Route(RouteGroup),
    /// Manage volumes and their backups
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Open the cluster's dashboard in a browser
    Ui(UiArgs),
    /// Serve the Docker API locally, so that `docker` and other Docker clients manage the cluster
    Docker(DockerArgs),
    /// Show the audit log of changes and task events
    Events(EventsArgs),
    /// Run a command in a running task
    Exec(ExecArgs),
    /// Attach to the output and input of a task's main process
    Attach(AttachArgs),
    /// Forward local TCP ports to a running task
    PortForward(PortForwardArgs),
    /// Copy files between a running task and this machine
    Cp(CopyArgs),
    /// Show the resource usage of tasks, refreshed every second
    Stats(StatsArgs),
    /// Show a live dashboard in the terminal, or the processes of a task
    Top(TopArgs),
    /// Run a one-off container on the cluster and return its exit code
    Run(Box<RunArgs>),
    /// List the running tasks of all nodes
    Ps(PsArgs),
    /// List tasks; provided for compatibility with docker container
    #[command(subcommand)]
    Container(ContainerCommand),
    /// Show the logs of a service or a task, like service logs
    Logs(LogsArgs),
    /// Show services, tasks, images, networks, volumes or nodes as JSON
    Inspect(InspectArgs),
    /// Restart the containers of services; tasks are replaced unless the service has --restart-in-place
    Restart(RestartArgs),
    /// Stop all tasks of services, and keep their settings and data
    Stop(StopArgs),
    /// Start stopped services, and the stopped services that they require
    Start(ServicesArgs),
    /// Send a signal to PID 1 of the running tasks of services; SIGKILL also stops the services
    Kill(KillArgs),
    /// List the cluster's images, like image ls
    Images {
        /// Only images with this name; * matches anything except a slash
        #[arg(value_name = "NAME[:TAG]")]
        name: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Build an image from a Dockerfile, like image build
    Build(Box<BuildArgs>),
    /// Pull an image for all nodes, like image pull
    Pull {
        image: String,
        /// Do not show progress
        #[arg(short, long)]
        quiet: bool,
    },
    /// Log the whole cluster in to a registry, like registry login
    Login(LoginArgs),
    /// Log the whole cluster out of a registry, like registry logout
    Logout {
        #[arg(default_value = "docker.io")]
        registry: String,
    },
    /// Manage the build cache
    #[command(subcommand)]
    Builder(BuilderCommand),
    /// Show disk usage, and free disk space
    #[command(subcommand)]
    System(SystemCommand),
    /// Show the versions of swarmctl and swarmd
    Version(FormatArgs),
    /// Print a shell completion script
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
    /// Refresh the output after every change
    #[arg(short, long)]
    pub watch: bool,
    /// Instead, show what each stack would lose if all servers died now; always exit with 0
    #[arg(long, conflicts_with = "watch")]
    pub backups: bool,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Args)]
pub struct CapacityArgs {
    /// List only this service, or the services of this stack
    pub name: Option<String>,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// Name, e.g. web, web.2 or node-3; if it is ambiguous, put service, task, node or stack before it
    #[arg(required = true, num_args = 1..=2, value_names = ["KIND", "NAME"])]
    pub object: Vec<String>,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    pub format: FormatArgs,
    /// Show only IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Filter the output, e.g. name=web
    #[arg(short, long, value_parser = parse::key_value, value_name = "KEY=VALUE")]
    pub filter: Vec<(String, String)>,
    /// Do not truncate IDs
    #[arg(long)]
    pub no_trunc: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_arguments_of_a_command_clash() {
        Cli::definition().debug_assert();
        let arguments = ["swarmctl", "-H", "unix:///x", "service", "create", "--host", "a:10.0.0.1", "web"];
        let parsed = Cli::try_parse_from(arguments);
        assert!(parsed.is_ok_and(|cli| cli.host.is_some()));
    }

    #[test]
    fn the_host_flag_is_read_only_before_the_subcommand() {
        let host = |line: &str| Cli::read(line.split(' ').map(OsString::from)).unwrap().host;
        for line in [
            "swarmctl -H unix:///x node ls",
            "swarmctl -H unix:///x run curl -H Accept:text/plain",
            "swarmctl -H unix:///x exec web curl -H Accept:text/plain",
        ] {
            assert_eq!(host(line).as_deref(), Some("unix:///x"), "{line}");
        }
        assert!(Cli::read("swarmctl node ls -H unix:///x".split(' ').map(OsString::from)).is_err());
    }
}
