//! The subcommands of `image`. They all accept an image's name or ID.

use std::path::PathBuf;

use clap::Subcommand;

use super::{BuildArgs, ListArgs};
use crate::cli::parse;
use crate::display::output::Format;

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Build an image from a Dockerfile on a node, and make it available to all nodes
    Build(Box<BuildArgs>),
    /// Show the layers of an image and the steps that created them
    History {
        image: String,
        /// Do not truncate IDs and commands
        #[arg(long)]
        no_trunc: bool,
        /// Show only IDs
        #[arg(short, long)]
        quiet: bool,
        /// table, json, or a template such as '{{.CreatedBy}}'
        #[arg(long, default_value = "table")]
        format: Format,
    },
    /// Show details of images
    Inspect {
        #[arg(required = true)]
        images: Vec<String>,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Load a docker save or OCI archive for all nodes
    Load {
        /// Archive to read [default: stdin]
        #[arg(short, long, value_name = "FILE")]
        input: Option<PathBuf>,
        /// Stack that the images belong to; operators who are limited to that stack can use them
        #[arg(long, value_name = "STACK")]
        stack: Option<String>,
        /// Do not show progress
        #[arg(short, long)]
        quiet: bool,
    },
    /// List the cluster's images
    #[command(visible_alias = "list")]
    Ls {
        /// Only images with these names; * matches anything except a slash
        #[arg(value_name = "NAME[:TAG]")]
        name: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Remove the images that no service uses from the image store and from all nodes
    Prune {
        /// Accepted for Docker compatibility; prune always covers tagged images too
        #[arg(short, long)]
        all: bool,
        /// Only images added before this time, e.g. until=24h, until=2020-01-02 or Unix seconds
        #[arg(long, value_parser = parse::key_value, value_name = "until=DURATION")]
        filter: Vec<(String, String)>,
        /// Do not prompt for confirmation
        #[arg(short, long, visible_alias = "yes")]
        force: bool,
    },
    /// Pull an image from a registry for all nodes
    Pull {
        image: String,
        /// Do not show progress
        #[arg(short, long)]
        quiet: bool,
    },
    /// Push an image to its registry with the cluster's login (swarmctl registry login)
    #[command(
        after_help = "Example:\n  swarmctl image tag shop/web:1 ghcr.io/shop/web:1\n  swarmctl image push ghcr.io/shop/web:1"
    )]
    Push {
        image: String,
        /// Do not show progress
        #[arg(short, long)]
        quiet: bool,
    },
    /// Remove images from the cluster
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        images: Vec<String>,
        /// Remove the image even if services use it
        #[arg(short, long)]
        force: bool,
    },
    /// Save images to an archive that `docker load` and `image load` read
    Save {
        #[arg(required = true)]
        images: Vec<String>,
        /// File to write [default: stdout]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Add a name to an image
    Tag {
        source: String,
        #[arg(value_name = "NAME[:TAG]")]
        target: String,
    },
}
