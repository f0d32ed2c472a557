//! The arguments of `compose run`.

use std::time::Duration;

use clap::Args;

use super::{Pull, SecretCommandArgs};
use crate::cli::detach_keys::DetachKeys;
use crate::cli::parse;

#[derive(Debug, Args)]
pub struct ComposeRunArgs {
    /// Do not deploy the service's dependencies
    #[arg(long)]
    pub no_deps: bool,
    /// Start the container in the background and print its ID
    #[arg(short, long)]
    pub detach: bool,
    /// Remove the container when it exits, which is the default except with --detach or in exact mode
    #[arg(long)]
    pub rm: bool,
    /// Name of the container
    #[arg(long)]
    pub name: Option<String>,
    /// Do not allocate a TTY [default: allocate one if stdin and stdout are terminals]
    #[arg(short = 'T', long, alias = "no-TTY")]
    pub no_tty: bool,
    /// Attach stdin
    #[arg(short, long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "true|false")]
    pub interactive: bool,
    /// Set an environment variable; without a value, the value comes from the environment or .env
    #[arg(short, long, value_parser = parse_variable, value_name = "KEY[=VALUE]")]
    pub env: Vec<String>,
    /// Set environment variables from a file; --env takes precedence
    #[arg(long, value_name = "FILE")]
    pub env_from_file: Vec<String>,
    /// Set a container label
    #[arg(short, long, alias = "labels", value_parser = parse::key_value, value_name = "KEY=VALUE")]
    pub label: Vec<(String, String)>,
    /// Run as this user: uid[:gid] or name[:group]
    #[arg(short, long)]
    pub user: Option<String>,
    /// Working directory in the container
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// Override the entrypoint
    #[arg(long, value_name = "COMMAND", value_parser = super::parse::split_words)]
    pub entrypoint: Option<Box<[String]>>,
    /// Add a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub cap_drop: Vec<String>,
    /// Mount a volume or path, as in the service's volumes key; a path in the project directory may be absolute
    #[arg(short, long, alias = "volumes", value_name = "[SOURCE:]TARGET[:ro]")]
    pub volume: Vec<String>,
    #[command(flatten)]
    pub secrets: SecretCommandArgs,
    /// Publish the service's ports
    #[arg(short = 'P', long)]
    pub service_ports: bool,
    /// Publish a port, e.g. 8080:80
    #[arg(short, long, conflicts_with = "service_ports", value_name = "PORT")]
    pub publish: Vec<String>,
    /// Give the container the service's network aliases
    #[arg(long)]
    pub use_aliases: bool,
    /// Keys that detach from the container and leave it running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    pub detach_keys: DetachKeys,
    /// Time limit for the dependencies to start, and again for the container
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: Duration,
    /// Also build the images that would be kept, as with up --build
    #[arg(long)]
    pub build: bool,
    /// When to look up image tags in the registry, as with up --pull
    #[arg(long, value_enum, default_value_t)]
    pub pull: Pull,
    /// In exact mode, --remove-orphans: remove services that are not in the files, and one-off containers that have exited
    #[arg(long = "remove-orphan-containers", hide = true)]
    pub remove_orphans: bool,
    /// Accepted for Compose compatibility; no progress is shown
    #[arg(short = 'q', long = "quiet-pull", aliases = ["quiet-build", "quiet", "remove-orphans"], hide = true, action = clap::ArgAction::Count)]
    _ignored: u8,
    /// Accepted for Compose compatibility; a TTY is the default on a terminal
    #[arg(short = 't', long = "tty", hide = true, conflicts_with = "no_tty")]
    _tty: bool,
    /// The service, then the command to run instead of the service's own
    #[arg(required = true, trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"], num_args = 1..)]
    pub words: Vec<String>,
}

/// Checks `KEY[=VALUE]`. A missing value is looked up later, because the project's `.env` may have it.
fn parse_variable(text: &str) -> Result<String, String> {
    parse::env(text).map(|_| text.to_owned())
}
