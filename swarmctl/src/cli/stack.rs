//! Applications that Compose files describe: `up`, `down` and `stack`.

use clap::{Args, Subcommand, ValueEnum};

use super::{FormatArgs, ListArgs, LogLines, WaitArgs};
use crate::parse;

const UP: &str = "Examples:
  swarmctl up                                       # compose.yaml, here or above
  swarmctl up web                                   # that service, and those that it depends on
  swarmctl up -f compose.yaml -f production.yaml --scale web=3
What would change, without doing it: swarmctl stack plan";

const DOWN: &str = "Examples:
  swarmctl down              # volumes stay, and the next swarmctl up finds them
  swarmctl down --volumes    # with all that is in them
  swarmctl down -p shop      # from anywhere";

const DEPLOY: &str = "Examples:
  swarmctl stack deploy -c compose.yaml shop
  swarmctl stack deploy -c compose.yaml -c production.yaml --detach shop";

const PLAN: &str =
    "Exits with 0 if nothing would change, with 2 if something would, with 1 if it cannot be deployed.

Examples:
  swarmctl stack plan
  swarmctl stack plan -c compose.yaml --scale web=3 --format json shop";

const ROLLBACK: &str = "Example: what there is to return to, and back to one of them:
  swarmctl stack history shop
  swarmctl stack rollback --to 3 shop";

#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Make the cluster run what Compose files say, under a name of your choice
    #[command(after_help = DEPLOY)]
    Deploy {
        /// [default: as the file says, or its directory's name]
        name: Option<String>,
        #[command(flatten)]
        deploy: DeployArgs,
    },
    /// Show what a deployment would change
    #[command(after_help = PLAN)]
    Plan {
        name: Option<String>,
        #[command(flatten)]
        wish: WishArgs,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks of a stack
    Ps {
        /// [default: that of the Compose file here]
        name: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the services of a stack
    Services {
        /// [default: that of the Compose file here]
        name: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show the logs of all services of a stack
    Logs {
        /// [default: that of the Compose file here]
        name: Option<String>,
        #[command(flatten)]
        lines: LogLines,
    },
    /// Show what was deployed when, and by whom
    History {
        /// [default: that of the Compose file here]
        name: Option<String>,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Return the whole stack to an earlier revision, with its secrets and configs
    #[command(after_help = ROLLBACK)]
    Rollback {
        /// [default: that of the Compose file here]
        name: Option<String>,
        /// Revision to return to [default: the previous one]
        #[arg(long, value_name = "REVISION")]
        to: Option<u64>,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove stacks. Their volumes stay
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        #[arg(required = true)]
        names: Vec<String>,
        /// Also their volumes, with all that is in them; but not those that are there for directories, as ./data
        #[arg(short = 'v', long)]
        volumes: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show what Compose files come to: put together, with all variables, in full. Needs no cluster
    #[command(after_help = EXAMPLE)]
    Config(ConfigArgs),
}

#[derive(Debug, Args)]
#[command(after_help = UP)]
pub struct UpArgs {
    /// Only these services, and those that they depend on
    pub services: Vec<String>,
    #[command(flatten)]
    pub deploy: DeployArgs,
    /// Wait until the new tasks have passed their monitor period, as stack deploy does [default: until they have run for a moment]
    #[arg(long)]
    pub monitor: bool,
    /// Only show what would change, as stack plan does
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
#[command(after_help = DOWN)]
pub struct DownArgs {
    #[command(flatten)]
    pub project: ProjectArgs,
    /// Also its volumes, with all that is in them; but not those that are there for directories, as ./data
    #[arg(short = 'v', long)]
    pub volumes: bool,
    /// Compose's habit; it is always so
    #[arg(long, hide = true)]
    pub remove_orphans: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// What the cluster is to run: the files, and what is asked for beside them.
#[derive(Debug, Args)]
pub struct WishArgs {
    #[command(flatten)]
    pub project: ProjectArgs,
    #[command(flatten)]
    pub images: ImageArgs,
    /// Run another number of tasks than the files say
    #[arg(long, value_parser = parse::key_value, value_name = "SERVICE=REPLICAS")]
    pub scale: Vec<(String, String)>,
    /// Whether services that the files do not have any more are removed
    #[arg(long, visible_alias = "prune", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "true|false")]
    pub remove_orphans: bool,
    /// Replace all tasks, also those that did not change; if services are named, those of these. A job with a schedule runs only if it is named
    #[arg(long)]
    pub force_recreate: bool,
}

#[derive(Debug, Args)]
pub struct DeployArgs {
    #[command(flatten)]
    pub wish: WishArgs,
    /// If a service fails, only that one goes back to what it was, and not the whole stack
    #[arg(long)]
    pub keep_failed: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Compose's habit; it is always so, but for --detach
    #[arg(long = "wait", hide = true)]
    pub _wait: bool,
}

/// Where images come from.
#[derive(Debug, Args)]
pub struct ImageArgs {
    /// Build no images: those are taken that the cluster or a registry has
    #[arg(long)]
    pub no_build: bool,
    /// Compose's habit; images are always built, and steps that did not change cost nothing
    #[arg(long, hide = true, conflicts_with = "no_build")]
    pub build: bool,
    /// always: ask registries again what the tags mean; missing: only for what is new; never: each node asks when it lacks the image
    #[arg(long, visible_alias = "resolve-image", value_enum, default_value_t)]
    pub pull: Pull,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Pull {
    Always,
    #[default]
    #[value(aliases = ["changed", "policy"])]
    Missing,
    Never,
}

const EXAMPLE: &str = "Example:
  swarmctl stack config                                    # compose.yaml, here or above
  swarmctl stack config -f compose.yaml -f production.yaml --format json
  swarmctl stack config --quiet && echo fine";

/// Which application is meant: Docker Compose's options, with the same defaults.
#[derive(Debug, Clone, Default, Args)]
pub struct ProjectArgs {
    /// Compose file; later ones add to earlier ones, - is the standard input [default: compose.yaml, here or above]
    #[arg(short, long, short_alias = 'c', alias = "compose-file", value_name = "FILE")]
    pub file: Vec<String>,
    /// File with variables [default: .env]
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<String>,
    /// Also services of this profile; "*": of all
    #[arg(long, value_name = "NAME")]
    pub profile: Vec<String>,
    /// Where relative paths begin [default: where the first file is]
    #[arg(long, value_name = "DIRECTORY")]
    pub project_directory: Option<String>,
    /// [default: as the file says, or that directory's name]
    #[arg(short, long, value_name = "NAME")]
    pub project_name: Option<String>,
}

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(flatten)]
    pub project: ProjectArgs,
    #[arg(long, value_enum, default_value_t)]
    pub format: ModelFormat,
    #[command(flatten)]
    pub part: PartArgs,
    /// Only these services, and those that they depend on
    pub services: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub enum ModelFormat {
    #[default]
    Yaml,
    Json,
}

/// Names instead of everything.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub struct PartArgs {
    /// Only the names of services
    #[arg(id = "service-names", long = "services")]
    pub services: bool,
    /// Only the names of volumes
    #[arg(long)]
    pub volumes: bool,
    /// Only the names of networks
    #[arg(long)]
    pub networks: bool,
    /// Only the images
    #[arg(long)]
    pub images: bool,
    /// Only the profiles
    #[arg(long)]
    pub profiles: bool,
    /// Only the variables that can be used in the files
    #[arg(long)]
    pub environment: bool,
    /// Only say what is wrong
    #[arg(short, long)]
    pub quiet: bool,
}
