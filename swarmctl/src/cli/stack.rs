//! The arguments of `up`, `down` and `stack`, which manage applications defined in Compose files.

use clap::{Args, Subcommand, ValueEnum};

use super::preview::parse_preview_name;
use super::project_files::{ModeParser, ProjectFiles, StatedMode};
use super::stack_config::{ConfigArgs, EXAMPLE};
use super::{FormatArgs, ListArgs, LogDisplayArgs, PreviewArgs, S3Args, UpOptions, WaitArgs};
use crate::cli::compose_mode::ComposeMode;
use crate::cli::parse;

const DEPLOY_HELP: &str = "Examples:
  swarmctl stack deploy -c compose.yaml shop
  swarmctl stack deploy -c compose.yaml -c production.yaml --detach shop";

const PLAN_HELP: &str =
    "Exits with 0 if there are no changes, 2 if there are changes, and 1 if the stack cannot be deployed.

Examples:
  swarmctl stack plan
  swarmctl stack plan -c compose.yaml --scale web=3 --format json shop";

const ROLLBACK_HELP: &str = "Example:
  swarmctl stack history shop
  swarmctl stack rollback --to 3 shop";

#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Deploy Compose files as a stack
    #[command(after_help = DEPLOY_HELP, alias = "up")]
    Deploy {
        /// Stack name [default: the file's name key, or the directory name]
        name: Option<String>,
        #[command(flatten)]
        deploy: DeployArgs,
    },
    /// Show what a deployment would change
    #[command(after_help = PLAN_HELP)]
    Plan {
        name: Option<String>,
        #[command(flatten)]
        stack_args: StackSpecArgs,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks of a stack
    Ps {
        /// Stack name [default: the Compose project in this directory]
        name: Option<String>,
        #[command(flatten)]
        list: ListArgs,
        /// Show the IDs of services and nodes instead of their names
        #[arg(long)]
        no_resolve: bool,
    },
    /// List the services of a stack
    Services {
        /// Stack name [default: the Compose project in this directory]
        name: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show the logs of all services of a stack
    Logs {
        /// Stack name [default: the Compose project in this directory]
        name: Option<String>,
        #[command(flatten)]
        lines: LogDisplayArgs,
    },
    /// Show the revisions of a stack, who deployed them and whether they succeeded
    History {
        /// Stack name [default: the Compose project in this directory]
        name: Option<String>,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Roll the whole stack back to an earlier revision, including its secrets and configs
    #[command(after_help = ROLLBACK_HELP)]
    Rollback {
        /// Stack name [default: the Compose project in this directory]
        name: Option<String>,
        /// Revision to roll back to [default: the newest earlier revision that succeeded]
        #[arg(long, value_name = "REVISION")]
        to: Option<u64>,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Restore the volumes of a stack from its own backups, or from those of another stack
    Restore(StackRestoreArgs),
    /// Prove the backups of a stack: restore them into an isolated copy, wait until it is ready, and remove it
    Verify(StackVerifyArgs),
    /// Remove stacks; their volumes are kept
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        #[arg(required = true)]
        names: Vec<String>,
        /// Also remove the volumes and move their data to the trash, except volumes created from project directories such as ./data
        #[arg(short = 'v', long)]
        volumes: bool,
        #[command(flatten)]
        wait: WaitArgs,
        /// Delete the volumes' data at once, instead of keeping it for volume undo
        #[arg(long, requires = "volumes")]
        purge: bool,
    },
    /// Print the merged Compose files with variables expanded; needs no cluster
    #[command(after_help = EXAMPLE)]
    Config(ConfigArgs),
}

/// What the cluster is to run: the files, and what is asked for beside them.
#[derive(Debug, Default, Args)]
pub struct StackSpecArgs {
    #[command(flatten)]
    pub project: ProjectArgs,
    #[command(flatten)]
    pub images: ImageArgs,
    #[command(flatten)]
    pub secrets: SecretCommandArgs,
    /// Override the number of replicas of a service
    #[arg(long, value_parser = parse::key_value, value_name = "SERVICE=REPLICAS")]
    pub scale: Vec<(String, String)>,
    /// Remove services that are no longer in the files
    #[arg(long, visible_alias = "prune", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "true|false")]
    pub remove_orphans: bool,
    /// Replace the tasks of all services, or of the named services, even if unchanged; a scheduled job runs only if it is named
    #[arg(long)]
    pub force_recreate: bool,
    /// Let services stop mounting this volume, although that leaves a path without its data; the volume is kept
    #[arg(long, value_name = "VOLUME")]
    pub unmount_volume: Vec<String>,
    /// How services get relative bind sources such as ./data; without this flag, a CI job copies the writable directories of services that outlive the command
    #[arg(long, value_parser = ModeParser, default_value = "auto", env = ProjectFiles::ENV_VAR, value_name = "MODE")]
    pub project_files: StatedMode,
    /// If an uploaded directory was replaced locally, keep the data in its volume and copy only the edited files
    #[arg(long)]
    pub merge_local_files: bool,
    /// Start a service even if a container of Docker with the same service or image writes to its host path
    #[arg(long)]
    pub allow_second_writer: bool,
    #[command(flatten)]
    pub preview: PreviewArgs,
    #[arg(skip)]
    pub up: UpOptions,
}

#[derive(Debug, Default, Args)]
pub struct DeployArgs {
    #[command(flatten)]
    pub stack_args: StackSpecArgs,
    /// If a service fails, roll back only that service instead of the whole stack
    #[arg(long)]
    pub keep_failed: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Wait until the services are running and healthy, even with --detach
    #[arg(long = "wait")]
    pub wait_anyway: bool,
}

// The flag has no environment variable, so that only a command line can make swarmctl run a command.
#[derive(Debug, Clone, Default, Args)]
pub struct SecretCommandArgs {
    /// Use the output of a shell command as the content of a Compose secret, e.g. 'db=sops decrypt db.enc'
    #[arg(long, value_parser = parse::key_value, value_name = "SECRET=COMMAND")]
    pub secret_command: Vec<(String, String)>,
}

/// Where images come from.
#[derive(Debug, Default, Args)]
pub struct ImageArgs {
    /// Do not build images; use those in the cluster or a registry
    #[arg(long)]
    pub no_build: bool,
    /// Also build the images that would be kept: those of compose build --build-arg, and in exact mode all that exist
    #[arg(long, conflicts_with = "no_build")]
    pub build: bool,
    /// When to look up image tags in the registry: on every deployment (always), only for new images (missing), or only when a node lacks the image (never)
    #[arg(long, visible_alias = "resolve-image", value_enum, default_value_t)]
    pub pull: Pull,
    /// When deploying, store your docker logins for the images' registries as the cluster's logins, unless the cluster has another user's
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", hide_default_value = true, value_name = "true|false")]
    pub with_registry_auth: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Pull {
    Always,
    #[default]
    #[value(aliases = ["changed", "policy"])]
    Missing,
    Never,
}

/// Which application is meant: Docker Compose's options, with the same defaults.
#[derive(Debug, Clone, Default, Args)]
pub struct ProjectArgs {
    /// Compose file, or - for stdin; later files override earlier ones [default: compose.yaml in this or a parent directory]
    #[arg(short, long, short_alias = 'c', alias = "compose-file", value_name = "FILE")]
    pub file: Vec<String>,
    /// File with variables for interpolation [default: .env]
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<String>,
    /// Enable a profile; "*" enables all profiles
    #[arg(long, value_name = "NAME")]
    pub profile: Vec<String>,
    /// Base directory for relative paths [default: the directory of the first file]
    #[arg(long, value_name = "DIRECTORY")]
    pub project_directory: Option<String>,
    /// Project name [default: the file's name key, or the directory name]
    #[arg(short, long, value_name = "NAME")]
    pub project_name: Option<String>,
    /// Use this preview, a temporary copy of the project with its own host, images and data, e.g. pr-42 or a branch name
    #[arg(long, global = true, value_parser = parse_preview_name, value_name = "NAME")]
    pub preview: Option<String>,
    /// Serve the preview at STACK-NAME.DOMAIN [default: x-swarm.preview.domain, else at NAME.HOST]
    #[arg(long, value_name = "DOMAIN")]
    pub preview_domain: Option<String>,
    /// The settings of the preview other than its name and domain.
    #[arg(skip)]
    pub preview_options: swarm_compose::PreviewOptions,
    #[arg(skip)]
    pub run_mounts: swarm_compose::RunMounts,
    #[arg(skip)]
    pub mode: ComposeMode,
}

#[derive(Debug, Args)]
pub struct StackRestoreArgs {
    /// Stack whose data is replaced
    pub name: String,
    /// Stack whose backups to restore; its own data is never changed [default: NAME]
    #[arg(long, value_name = "STACK")]
    pub of: Option<String>,
    /// Use no backup newer than this time or duration ago, e.g. 2026-01-02T03:00 or 12h
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Backup location: a directory on the volumes' nodes, or s3://BUCKET/PREFIX [default: the schedules' locations]
    #[arg(long, value_name = "PLACE")]
    pub from: Option<String>,
    #[command(flatten)]
    pub store: S3Args,
    /// File with the age private key that decrypts the backups
    #[arg(long, value_name = "FILE")]
    pub identity: Option<std::path::PathBuf>,
    /// Skip volumes without backups and volumes whose data others use, although a service may then see mixed data
    #[arg(long)]
    pub allow_partial: bool,
    /// Only choose and verify the backups
    #[arg(long)]
    pub dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Time limit for the services to stop, and to start again
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: std::time::Duration,
    /// Delete the previous data at once, instead of keeping it for volume undo
    #[arg(long)]
    pub purge: bool,
}

#[derive(Debug, Args)]
pub struct StackVerifyArgs {
    /// Stack whose backups to verify; it keeps running
    pub name: String,
    /// File with the age private key that decrypts the backups
    #[arg(long, value_name = "FILE")]
    pub identity: Option<std::path::PathBuf>,
    /// Time limit for the copy to become ready
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: std::time::Duration,
}
