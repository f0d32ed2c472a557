//! The subcommands that `secret` and `config` share.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ListArgs, WaitArgs};
use crate::cli::parse;
use crate::display::output::Format;

#[derive(Debug, Subcommand)]
pub enum FileCommand {
    /// Create a secret or config from a file or stdin
    Create {
        /// Set a label
        #[arg(short, long, value_parser = parse::label, value_name = "KEY=VALUE")]
        label: Vec<(String, String)>,
        /// Expand the content for each task as a Go template, e.g. `{{.Task.Slot}}`, `{{secret "password"}}` or `{{env "MODE"}}`
        #[arg(long, value_parser = ["golang"], value_name = "golang")]
        template_driver: Option<String>,
        name: String,
        /// File with the content, or - for stdin
        file: PathBuf,
    },
    /// List secrets or configs
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show details, including the content of a config but never that of a secret
    Inspect {
        #[arg(required = true)]
        names: Vec<String>,
        /// Print a readable summary instead of JSON
        #[arg(long)]
        pretty: bool,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Replace the content and update the services that use it
    Update {
        #[command(flatten)]
        args: FileUpdateArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove secrets or configs that no service uses
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct FileUpdateArgs {
    pub name: String,
    /// File with the new content, or - for stdin [default: keep the content]
    pub file: Option<PathBuf>,
    /// Replace the file in the running tasks and send them this signal, e.g. HUP, instead of replacing the tasks
    #[arg(long, value_name = "SIGNAL")]
    pub signal: Option<String>,
    /// Add or change a label
    #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
    pub label_add: Vec<(String, String)>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    pub label_rm: Vec<String>,
}
