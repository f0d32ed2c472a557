//! `compose`: Docker Compose's command line, with the project options before the subcommand.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::{
    AttachArgs, BuildSsh, ComposeEventsArgs, ComposeExportArgs, ComposeLogsArgs, ComposePsArgs,
    ComposeRunArgs, ComposeStatsArgs, ComposeVersionArgs, ConfigArgs, CopyArgs, CreateArgs, DownArgs,
    ExecArgs, FormatArgs, KillArgs, ProjectArgs, ScaleArgs, SecretCommandArgs, ServicesArgs, StopArgs,
    StopTimeout, UpArgs, WaitArgs,
};
use crate::cli::parse;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  swarmctl compose -f production.yaml up
  swarmctl compose logs -f web
  swarmctl compose exec -T db psql < dump.sql
  swarmctl compose run --rm web ./migrate")]
pub struct ComposeArgs {
    #[command(flatten)]
    pub project: ProjectArgs,
    #[command(flatten)]
    pub global: ComposeGlobalArgs,
    #[command(subcommand)]
    pub command: ComposeCommand,
}

#[derive(Debug, Default, Args)]
pub struct ComposeGlobalArgs {
    /// Only show what the command would change; a command that cannot show that fails
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// With quiet, up and down show no progress; in exact mode, json prints events; the other values have no effect
    #[arg(long, global = true, hide = true, value_parser = ["auto", "tty", "plain", "json", "quiet"])]
    pub progress: Option<String>,
    /// Accepted for Compose compatibility; the output has no colors
    #[arg(long = "ansi", hide = true, value_parser = ["never", "always", "auto"])]
    _ansi: Option<String>,
    /// Accepted for Compose compatibility; the managers decide how many tasks start at once
    #[arg(long = "parallel", hide = true, allow_negative_numbers = true)]
    _parallel: Option<i32>,
    /// Accepted for Compose compatibility; deploy keys always apply
    #[arg(long = "compatibility", aliases = ["no-ansi", "verbose"], hide = true, action = clap::ArgAction::Count)]
    _ignored: u8,
}

#[derive(Debug, Subcommand)]
pub enum ComposeCommand {
    /// Deploy the project, like swarmctl up
    Up(Box<UpArgs>),
    /// Remove the project, like swarmctl down
    Down(DownArgs),
    /// Print the resolved Compose files, like swarmctl stack config
    Config(ConfigArgs),
    /// Create the project's services without starting them, like up --no-start
    Create(Box<CreateArgs>),
    /// Deploy services with other numbers of replicas, like up --scale
    Scale(ScaleArgs),
    /// List the project's running tasks
    Ps(ComposePsArgs),
    /// Show the logs of the project's services
    Logs(ComposeLogsArgs),
    /// Run a command in a running task, with stdin attached and, on a terminal, a TTY
    #[command(mut_args(use_service_help))]
    Exec {
        /// Replica number, e.g. 2 for web.2 [default: the lowest-numbered running replica]
        #[arg(long, value_name = "N")]
        index: Option<u32>,
        /// Run the command in the background
        #[arg(short, long)]
        detach: bool,
        #[command(flatten)]
        exec: ExecArgs,
    },
    /// Attach to the output and input of a running task's main process
    #[command(mut_args(use_service_help))]
    Attach {
        /// Replica number [default: the lowest-numbered running replica]
        #[arg(long, value_name = "N")]
        index: Option<u32>,
        #[command(flatten)]
        attach: AttachArgs,
        /// Accepted for Compose compatibility; signals are always forwarded
        #[arg(long = "sig-proxy", hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = ["true"])]
        _sig_proxy: Option<String>,
    },
    /// Build the images of the project's services
    Build(ComposeBuildArgs),
    /// Restart the project's services, without applying changes to the files
    Restart(ComposeRestartArgs),
    /// Stop the project's services, and keep their settings and data
    Stop(StopArgs),
    /// Start the project's stopped services, without applying changes to the files
    Start {
        #[command(flatten)]
        target: ServicesArgs,
        /// Fail instead of starting a service on the mixed data of an interrupted restore
        #[arg(long)]
        refuse_mixed_data: bool,
    },
    /// Send a signal to PID 1 of the project's running tasks; SIGKILL also stops the services
    Kill {
        #[command(flatten)]
        kill: KillArgs,
        /// In exact mode, include the services that are not in the files
        #[arg(long)]
        remove_orphans: bool,
    },
    /// Freeze all processes of the project's running tasks
    Pause {
        /// Services to pause [default: all services]
        services: Vec<String>,
    },
    /// Resume the project's paused tasks
    Unpause {
        /// Services to resume [default: all services]
        services: Vec<String>,
    },
    /// Wait until the containers of services have exited, and return the exit code of the last
    Wait {
        #[arg(required = true)]
        services: Vec<String>,
        /// Remove the project afterwards, like down
        #[arg(long)]
        down_project: bool,
    },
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
    /// Deploy the project, then sync files, restart or rebuild as develop.watch specifies when files change
    Watch(super::ComposeWatchArgs),
    /// Push the images that the project builds to their registries
    Push(ComposePushArgs),
    /// Follow the starts and exits of the project's containers
    Events(ComposeEventsArgs),
    /// Show the resource usage of the project's tasks
    Stats(ComposeStatsArgs),
    /// Write the file system of a running task as a tar archive
    Export(ComposeExportArgs),
    /// List the project's volumes
    Volumes(ComposeImagesArgs),
    /// Show the version of Docker Compose that exact mode follows
    Version(ComposeVersionArgs),
}

#[derive(Debug, Args)]
pub struct ComposeRestartArgs {
    /// Services to restart [default: all services except scheduled jobs]
    pub services: Vec<String>,
    #[command(flatten)]
    pub stop: StopTimeout,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// In exact mode, do not restart the services that depend on the named ones with restart: true
    #[arg(long)]
    pub no_deps: bool,
}

#[derive(Debug, Args)]
pub struct ComposePushArgs {
    /// Services whose images to push [default: all services]
    pub services: Vec<String>,
    /// Also push the images of the named services' dependencies
    #[arg(long)]
    pub include_deps: bool,
    /// Exit with 0 even if some images cannot be pushed
    #[arg(long)]
    pub ignore_push_failures: bool,
    /// Do not show progress
    #[arg(short, long)]
    pub quiet: bool,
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
    /// Show only image IDs, or volume names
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
    /// Also build the images of the named services' dependencies
    #[arg(long)]
    pub with_dependencies: bool,
    /// Push the images afterwards, like compose push
    #[arg(long)]
    pub push: bool,
    /// SSH agent socket or keys for RUN --mount=type=ssh, e.g. default
    #[arg(long, value_parser = super::build::parse_build_ssh, value_name = "ID[=PATH]")]
    pub ssh: Vec<BuildSsh>,
    /// Accepted for Compose compatibility, as by image build
    #[arg(long = "pull", aliases = ["parallel", "compress", "force-rm", "no-rm"], hide = true, action = clap::ArgAction::Count)]
    _ignored: u8,
    /// Accepted for Compose compatibility; BuildKit ignores it too
    #[arg(short = 'm', long = "memory", hide = true)]
    _memory: Option<String>,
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
    pub fn inherit(&mut self, outer: Self) {
        self.file.splice(..0, outer.file);
        self.env_file.splice(..0, outer.env_file);
        self.profile.splice(..0, outer.profile);
        self.project_directory = self.project_directory.take().or(outer.project_directory);
        self.project_name = self.project_name.take().or(outer.project_name);
        self.preview = self.preview.take().or(outer.preview);
        self.preview_domain = self.preview_domain.take().or(outer.preview_domain);
    }
}
