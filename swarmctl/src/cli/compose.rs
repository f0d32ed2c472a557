//! `compose`: Docker Compose's command line, with the project options before the subcommand.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::{
    ConfigArgs, CopyArgs, DownArgs, ExecArgs, FormatArgs, KillArgs, LogDisplayArgs, ProjectArgs, PsArgs,
    SecretCommandArgs, ServicesArgs, StopArgs, StopTimeout, UpArgs, WaitArgs,
};
use crate::detach_keys::DetachKeys;
use crate::parse;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  swarmctl compose -f production.yaml up
  swarmctl compose logs -f web
  swarmctl compose exec -T db psql < dump.sql
  swarmctl compose run --rm web ./migrate")]
pub struct ComposeArgs {
    #[command(flatten)]
    pub project: ProjectArgs,
    #[command(subcommand)]
    pub command: ComposeCommand,
}

#[derive(Debug, Subcommand)]
pub enum ComposeCommand {
    /// Deploy the project, like swarmctl up
    Up(Box<UpArgs>),
    /// Remove the project, like swarmctl down
    Down(DownArgs),
    /// Print the resolved Compose files, like swarmctl stack config
    Config(ConfigArgs),
    /// List the project's running tasks
    Ps {
        /// Services to list [default: all services]
        services: Vec<String>,
        /// Print only the service names of the matching tasks
        #[arg(long = "services", conflicts_with_all = ["quiet", "filter", "format"])]
        names_only: bool,
        #[command(flatten)]
        ps: PsArgs,
    },
    /// Show the logs of the project's services
    Logs {
        /// Services to show [default: all services]
        services: Vec<String>,
        #[command(flatten)]
        lines: LogDisplayArgs,
        /// Accepted for Compose compatibility; logs are never colored
        #[arg(long = "no-color", hide = true)]
        _no_color: bool,
    },
    /// Run a command in a running task, with stdin attached and, on a terminal, a TTY
    #[command(mut_args(use_service_help))]
    Exec {
        /// Replica number, e.g. 2 for web.2 [default: the lowest-numbered running replica]
        #[arg(long, value_name = "N")]
        index: Option<u32>,
        #[command(flatten)]
        exec: ExecArgs,
    },
    /// Build the images of the project's services
    Build(ComposeBuildArgs),
    /// Restart the project's services, without applying changes to the files
    Restart(ComposeRestartArgs),
    /// Stop the project's services, and keep their settings and data
    Stop(StopArgs),
    /// Start the project's stopped services, without applying changes to the files
    Start(ServicesArgs),
    /// Send a signal to PID 1 of the project's running tasks; SIGKILL also stops the services
    Kill(KillArgs),
    /// Deploy a service's dependencies, then run a one-off container of the service and return its exit code
    Run(Box<ComposeRunArgs>),
    /// Look up the services' image tags in their registries again; the next up deploys the images found
    Pull(ComposePullArgs),
    /// Copy files between a service's running tasks and this machine
    #[command(mut_args(use_service_help))]
    Cp(ComposeCopyArgs),
    /// Print the address and port at which a service's port is published
    Port(ComposePortArgs),
    /// Show the processes of the project's running tasks
    Top {
        /// Services to show [default: all services]
        services: Vec<String>,
    },
    /// List the images of the project's tasks
    Images(ComposeImagesArgs),
    /// List the Compose projects that have running tasks
    Ls(ComposeLsArgs),
    /// Remove the project's stopped services; their volumes are kept
    Rm(ComposeRmArgs),
}

#[derive(Debug, Args)]
pub struct ComposeRestartArgs {
    /// Services to restart [default: all services except scheduled jobs]
    pub services: Vec<String>,
    #[command(flatten)]
    pub stop: StopTimeout,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Accepted for Compose compatibility; only the named services restart
    #[arg(long = "no-deps", hide = true)]
    _no_deps: bool,
}

#[derive(Debug, Args)]
pub struct ComposePullArgs {
    /// Services whose images to pull [default: all services]
    pub services: Vec<String>,
    /// Also pull the images of the named services' dependencies
    #[arg(long)]
    pub include_deps: bool,
    /// Skip the images of services that have a build key
    #[arg(long)]
    pub ignore_buildable: bool,
    /// Exit with 0 even if some images cannot be pulled
    #[arg(long)]
    pub ignore_pull_failures: bool,
    /// Pull all images, or only those that the cluster neither stores nor runs [default: each service's pull_policy, else always]
    #[arg(long, value_enum)]
    pub policy: Option<PullPolicy>,
    /// Do not show progress
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PullPolicy {
    Always,
    Missing,
}

#[derive(Debug, Args)]
pub struct ComposeCopyArgs {
    /// Replica number [default: copy from the lowest-numbered running replica, or to all running replicas]
    #[arg(long, value_name = "N")]
    pub index: Option<u32>,
    #[command(flatten)]
    pub copy: CopyArgs,
    /// Accepted for Compose compatibility; files are copied to all replicas by default
    #[arg(long = "all", hide = true)]
    _all: bool,
}

#[derive(Debug, Args)]
pub struct ComposePortArgs {
    /// Service name in the Compose file
    pub service: String,
    /// Port in the container
    #[arg(value_name = "PRIVATE_PORT")]
    pub port: u16,
    /// Replica number [default: the lowest-numbered running replica]
    #[arg(long, value_name = "N")]
    pub index: Option<u32>,
    /// Protocol of the port
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"], ignore_case = true)]
    pub protocol: String,
}

#[derive(Debug, Args)]
pub struct ComposeImagesArgs {
    /// Services to list [default: all services]
    pub services: Vec<String>,
    #[command(flatten)]
    pub format: FormatArgs,
    /// Show only image IDs
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Debug, Args)]
pub struct ComposeLsArgs {
    /// Also show projects without running tasks
    #[arg(short, long)]
    pub all: bool,
    /// Filter the output, e.g. name=shop
    #[arg(long, value_parser = parse::key_value, value_name = "KEY=VALUE")]
    pub filter: Vec<(String, String)>,
    #[command(flatten)]
    pub format: FormatArgs,
    /// Show only project names
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Debug, Args)]
pub struct ComposeRmArgs {
    /// Services to remove [default: all stopped services]
    pub services: Vec<String>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub force: bool,
    /// Stop running services and remove them too
    #[arg(short, long)]
    pub stop: bool,
    /// Also delete the services' anonymous volumes and their data; named volumes are always kept
    #[arg(short, long)]
    pub volumes: bool,
    /// Time limit for the services to stop, and again for their removal
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct ComposeBuildArgs {
    /// Services to build [default: all services]
    pub services: Vec<String>,
    /// Set a build argument; without a value, the value comes from the environment
    #[arg(long, value_parser = parse::env, value_name = "NAME[=VALUE]")]
    pub build_arg: Vec<Option<String>>,
    #[command(flatten)]
    pub secrets: SecretCommandArgs,
    /// Do not use cached build steps
    #[arg(long)]
    pub no_cache: bool,
    /// Do not show progress
    #[arg(short, long)]
    pub quiet: bool,
    /// Accepted for Compose compatibility, as by image build
    #[arg(long = "pull", hide = true)]
    _pull: bool,
}

#[derive(Debug, Args)]
pub struct ComposeRunArgs {
    /// Do not deploy the service's dependencies
    #[arg(long)]
    pub no_deps: bool,
    /// Do not allocate a TTY [default: allocate one if stdin and stdout are terminals]
    #[arg(short = 'T', long, alias = "no-TTY")]
    pub no_tty: bool,
    /// Set an environment variable
    #[arg(short, long, value_parser = parse::env, value_name = "KEY=VALUE")]
    pub env: Vec<Option<String>>,
    /// Run as this user: uid[:gid] or name[:group]
    #[arg(short, long)]
    pub user: Option<String>,
    /// Working directory in the container
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// Override the entrypoint
    #[arg(long, value_name = "COMMAND")]
    pub entrypoint: Option<String>,
    /// Mount a volume or path, as in the service's volumes key; a path in the project directory may be absolute
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:ro]")]
    pub volume: Vec<String>,
    #[command(flatten)]
    pub secrets: SecretCommandArgs,
    /// Publish the service's ports
    #[arg(short = 'P', long)]
    pub service_ports: bool,
    /// Keys that detach from the container and leave it running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Time limit for the dependencies to start, and again for the container
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: Duration,
    /// Accepted for Compose compatibility; the container is always removed
    #[arg(long = "rm", hide = true)]
    _rm: bool,
    /// Accepted for Compose compatibility; images are always built
    #[arg(long = "build", hide = true)]
    _build: bool,
    /// Accepted for Compose compatibility; no progress is shown, and no container is left behind
    #[arg(long = "quiet-pull", aliases = ["quiet-build", "remove-orphans"], hide = true, action = clap::ArgAction::Count)]
    _ignored: u8,
    /// Accepted for Compose compatibility; stdin is always attached
    #[arg(short = 'i', long = "interactive", hide = true)]
    _interactive: bool,
    /// Accepted for Compose compatibility; a TTY is the default on a terminal
    #[arg(short = 't', long = "tty", hide = true, conflicts_with = "no_tty")]
    _tty: bool,
    /// The service, then the command to run instead of the service's own
    #[arg(required = true, trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"], num_args = 1..)]
    pub words: Vec<String>,
}

/// `compose exec` and `compose cp` share the arguments of `exec` and `cp`, but take a service instead of a task.
fn use_service_help(argument: clap::Arg) -> clap::Arg {
    match argument.get_id().as_str() {
        "task" => argument.value_name("SERVICE").help("Service name in the Compose file"),
        "source" => argument.help("SERVICE:PATH, a local path, or - to read a tar archive from stdin"),
        "target" => argument.help("A local path, SERVICE:PATH, or - to write a tar archive to stdout"),
        _ => argument,
    }
}

impl ProjectArgs {
    /// Adds the options that were given before the subcommand.
    pub(super) fn inherit(&mut self, outer: Self) {
        self.file.splice(..0, outer.file);
        self.env_file.splice(..0, outer.env_file);
        self.profile.splice(..0, outer.profile);
        self.project_directory = self.project_directory.take().or(outer.project_directory);
        self.project_name = self.project_name.take().or(outer.project_name);
        self.preview = self.preview.take().or(outer.preview);
        self.preview_domain = self.preview_domain.take().or(outer.preview_domain);
    }
}
