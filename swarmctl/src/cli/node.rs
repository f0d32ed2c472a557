//! `node`.

use clap::{Args, Subcommand, ValueEnum};

use super::ListArgs;
use crate::output::Format;
use crate::parse;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Role {
    Worker,
    Manager,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Availability {
    Active,
    Pause,
    Drain,
}

#[derive(Debug, Args)]
pub struct NodeChange {
    #[arg(long, value_enum)]
    pub availability: Option<Availability>,
    /// With a drain: move the node's volumes to other nodes, and their services with them. What cannot move runs on
    #[arg(long, requires = "availability")]
    pub move_data: bool,
    /// Do not wait until its volumes have moved
    #[arg(short, long, requires = "move_data")]
    pub detach: bool,
    #[arg(long, value_enum)]
    pub role: Option<Role>,
    #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
    pub label_add: Vec<(String, String)>,
    #[arg(long, value_name = "KEY")]
    pub label_rm: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show nodes in full ("self" is the one talked to)
    Inspect {
        #[arg(required = true)]
        nodes: Vec<String>,
        #[arg(long)]
        pretty: bool,
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// List the tasks of nodes
    Ps {
        #[arg(default_value = "self")]
        nodes: Vec<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Change a node
    Update {
        node: String,
        #[command(flatten)]
        change: NodeChange,
    },
    /// Make nodes managers
    Promote {
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Make managers workers
    Demote {
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove nodes from the cluster
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Even if it is not down
        #[arg(short, long)]
        force: bool,
    },
}
