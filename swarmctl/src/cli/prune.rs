//! The arguments of `system prune` and `builder prune`.

use clap::{Args, Subcommand};

use crate::cli::parse;

#[derive(Debug, Args)]
pub struct SystemPruneArgs {
    /// Also remove the images that no service uses from the cluster's image store, like image prune
    #[arg(short, long)]
    pub all: bool,
    /// Accepted for Docker compatibility; named volumes are kept (see volume prune --all)
    #[arg(long, conflicts_with = "filter")]
    pub volumes: bool,
    /// Only cache entries last used, and stored images added, before this time, e.g. until=24h or until=2020-01-02
    #[arg(long, value_parser = parse::key_value, value_name = "until=DURATION")]
    pub filter: Vec<(String, String)>,
    /// Do not prompt for confirmation
    #[arg(short, long, visible_alias = "yes")]
    pub force: bool,
}

#[derive(Debug, Subcommand)]
pub enum BuilderCommand {
    /// Delete the build cache on all nodes, except the entries that running builds use
    Prune {
        /// Accepted for Docker compatibility; prune always covers all unused entries
        #[arg(short, long)]
        all: bool,
        /// Only entries last used before this time, e.g. until=24h, until=2020-01-02 or Unix seconds
        #[arg(long, value_parser = parse::key_value, value_name = "until=DURATION")]
        filter: Vec<(String, String)>,
        /// Keep the most recently used entries up to this size on each node, e.g. 5G
        #[arg(long, visible_alias = "reserved-space", value_parser = parse::bytes, value_name = "BYTES")]
        keep_storage: Option<u64>,
        /// Do not prompt for confirmation
        #[arg(short, long, visible_alias = "yes")]
        force: bool,
    },
}
