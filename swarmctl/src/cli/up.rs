//! The arguments of `up`, `down`, `compose create` and `compose scale`.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{DeployArgs, ProjectArgs, StackSpecArgs, StopTimeout, WaitArgs};
use crate::cli::parse;

const UP_HELP: &str = "Examples:
  swarmctl up                                       # compose.yaml in this or a parent directory
  swarmctl up web                                   # one service and its dependencies
  swarmctl up -f compose.yaml -f production.yaml --scale web=3
  swarmctl up --preview pr-42 --ttl 72h             # a temporary copy; prints its URL
To see the changes first: swarmctl stack plan";

const DOWN_HELP: &str = "Examples:
  swarmctl down              # keeps the volumes for the next swarmctl up
  swarmctl down --volumes    # also deletes the volumes and their data
  swarmctl down -p shop      # works outside the project directory";

#[derive(Debug, Default, Args)]
// `-V` has Compose's meaning here.
#[command(after_help = UP_HELP, disable_version_flag = true)]
pub struct UpArgs {
    /// Only these services and their dependencies
    pub services: Vec<String>,
    #[command(flatten)]
    pub deploy: DeployArgs,
    /// Wait until the new tasks have run without failure for their update monitor period, as stack deploy does [default: wait until all have run for 250ms]
    #[arg(long)]
    pub monitor: bool,
    /// How long all new tasks must have run, up to their monitor period; 0 is fastest, but misses a program that exits at once; no effect in exact mode or the foreground [default: 250ms]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", conflicts_with = "monitor")]
    pub settle: Option<Duration>,
    /// Only show what would change, like stack plan
    #[arg(long)]
    pub dry_run: bool,
    /// Do not deploy or wait for the dependencies of the named services
    #[arg(long)]
    pub no_deps: bool,
    /// Create the services as stopped; running services that have not changed keep running
    #[arg(long)]
    pub no_start: bool,
    /// Start and scale the deployed services, but do not apply other changes to them
    #[arg(long, conflicts_with_all = ["force_recreate", "always_recreate_deps", "renew_anon_volumes"])]
    pub no_recreate: bool,
    /// Replace the tasks of the named services' dependencies, even if unchanged
    #[arg(long)]
    pub always_recreate_deps: bool,
    /// Recreate the services with empty anonymous volumes; swarmctl volume undo brings the data back
    #[arg(short = 'V', long)]
    pub renew_anon_volumes: bool,
    #[command(flatten)]
    pub stop: StopTimeout,
    #[command(flatten)]
    pub foreground: ForegroundArgs,
    /// Accepted for Compose compatibility; these flags only change Compose's own output and prompts
    #[arg(short = 'y', long = "quiet-pull", aliases = ["quiet-build", "no-color", "yes", "menu"], hide = true, action = clap::ArgAction::Count)]
    _ignored: u8,
    /// Whether the command is `compose scale`, which never shows logs.
    #[arg(skip)]
    pub is_scale: bool,
    /// Print version
    #[arg(long, action = clap::ArgAction::Version)]
    version: Option<bool>,
}

/// The options that make `up` show the logs until the containers exit.
#[derive(Debug, Default, Args)]
pub struct ForegroundArgs {
    /// Show the logs until a container exits, then stop the services and return that container's exit code
    #[arg(long, conflicts_with_all = ["detach", "wait_anyway"])]
    pub abort_on_container_exit: bool,
    /// Like --abort-on-container-exit, but only an exit code other than 0 stops the services
    #[arg(long, conflicts_with_all = ["detach", "wait_anyway", "abort_on_container_exit"])]
    pub abort_on_container_failure: bool,
    /// Return the exit code of this service; implies --abort-on-container-exit
    #[arg(long, value_name = "SERVICE", conflicts_with_all = ["detach", "wait_anyway"])]
    pub exit_code_from: Option<String>,
    /// Show the logs of only this service until all containers have exited; Ctrl-C stops the services
    #[arg(long, value_name = "SERVICE", conflicts_with_all = ["detach", "wait_anyway"])]
    pub attach: Vec<String>,
    /// Like --attach, for the named services and their dependencies
    #[arg(long, conflicts_with_all = ["detach", "wait_anyway", "attach"])]
    pub attach_dependencies: bool,
    /// Do not show the logs of this service
    #[arg(long, value_name = "SERVICE")]
    pub no_attach: Vec<String>,
    /// Show the logs, and update the services when files change, like compose watch
    #[arg(short, long, conflicts_with_all = ["detach", "wait_anyway", "no_build"])]
    pub watch: bool,
    /// Do not prefix log lines with the task name
    #[arg(long)]
    pub no_log_prefix: bool,
    /// Show the timestamps of log lines
    #[arg(long)]
    pub timestamps: bool,
}

impl ForegroundArgs {
    /// Whether the exit of a container can stop the services.
    pub fn aborts(&self) -> bool {
        self.abort_on_container_exit || self.abort_on_container_failure || self.exit_code_from.is_some()
    }

    pub fn is_requested(&self) -> bool {
        self.aborts() || !self.attach.is_empty() || self.attach_dependencies || self.watch
    }
}

/// The services of a deployment whose containers end with the command.
#[derive(Debug, Default, Clone)]
pub enum TransientServices {
    #[default]
    None,
    /// The service of `compose run`. Its dependencies keep running.
    One(String),
    All,
}

impl TransientServices {
    pub fn contains(&self, service: &str) -> bool {
        match self {
            Self::None => false,
            Self::One(name) => name == service,
            Self::All => true,
        }
    }
}

/// The service of `compose run`. It is translated with its dependencies, but is not deployed.
#[derive(Debug, Clone)]
pub struct RunTarget {
    pub service: String,
    pub with_dependencies: bool,
}

/// The options of `up` that change a deployment. `stack deploy` does not have them.
#[derive(Debug, Default)]
pub struct UpOptions {
    pub no_deps: bool,
    pub no_start: bool,
    pub no_recreate: bool,
    pub recreates_dependencies: bool,
    pub renews_anonymous_volumes: bool,
    /// Whether the exit of a container ends the command.
    pub expects_exits: bool,
    pub transient: TransientServices,
    pub run_target: Option<RunTarget>,
    /// The services that `--exit-code-from` and `--attach` name, with the flag.
    pub named_services: Vec<(&'static str, String)>,
    pub stop_timeout: StopTimeout,
    pub adopted: Option<super::DockerFacts>,
}

#[derive(Debug, Args)]
#[command(mut_arg("remove_orphans", |it| it.default_value("false")))]
pub struct CreateArgs {
    /// Only these services and their dependencies
    pub services: Vec<String>,
    #[command(flatten)]
    pub stack_args: StackSpecArgs,
    /// Do not change the deployed services
    #[arg(long, conflicts_with = "force_recreate")]
    pub no_recreate: bool,
    /// Accepted for Compose compatibility; these flags only change Compose's own output and prompts
    #[arg(short = 'y', long = "quiet-pull", alias = "yes", hide = true, action = clap::ArgAction::Count)]
    _ignored: u8,
}

impl From<CreateArgs> for UpArgs {
    fn from(CreateArgs { services, stack_args, no_recreate, .. }: CreateArgs) -> Self {
        let deploy = DeployArgs { stack_args, ..DeployArgs::default() };
        Self { services, deploy, no_recreate, no_start: true, ..Self::default() }
    }
}

#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// Services and their numbers of replicas, e.g. web=3
    #[arg(required = true, value_parser = parse::key_value, value_name = "SERVICE=REPLICAS")]
    pub counts: Vec<(String, String)>,
    /// Do not deploy the services' dependencies
    #[arg(long)]
    pub no_deps: bool,
}

impl From<ScaleArgs> for UpArgs {
    fn from(ScaleArgs { counts, no_deps }: ScaleArgs) -> Self {
        let services = counts.iter().map(|(name, _)| name.clone()).collect();
        let stack_args = StackSpecArgs { scale: counts, ..StackSpecArgs::default() };
        let deploy = DeployArgs { stack_args, ..DeployArgs::default() };
        Self { services, no_deps, deploy, is_scale: true, ..Self::default() }
    }
}

#[derive(Debug, Default, Args)]
#[command(after_help = DOWN_HELP)]
pub struct DownArgs {
    /// Remove only these services
    pub services: Vec<String>,
    #[command(flatten)]
    pub project: ProjectArgs,
    /// Also remove the volumes and move their data to the trash, except volumes created from project directories such as ./data
    #[arg(short = 'v', long, alias = "volume")]
    pub volumes: bool,
    /// Like --volumes, but also remove the volumes that hold copies of project paths such as ./data; never deletes the paths themselves
    #[arg(long)]
    pub project_volumes: bool,
    /// Also remove the services that are not in the files, which is the default except in exact mode or with SERVICES
    #[arg(long)]
    pub remove_orphans: bool,
    /// Also remove the services' images from the cluster, unless other services use them
    #[arg(long, value_enum, value_name = "TYPE")]
    pub rmi: Option<RemovedImages>,
    #[command(flatten)]
    pub stop: StopTimeout,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Delete the volumes' data at once, instead of keeping it for volume undo
    #[arg(long, requires = "volumes")]
    pub purge: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RemovedImages {
    /// Built images without an image key
    Local,
    /// All images that the files name
    All,
}
