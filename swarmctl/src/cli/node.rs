//! The subcommands of `node`.

use clap::{Args, Subcommand, ValueEnum};

use super::{AddNodeArgs, ListArgs};
use crate::cli::parse;
use crate::display::output::Format;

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
pub struct DrainArgs {
    pub node: String,
    /// Move the node's volumes and their services to other nodes; services that cannot move keep running
    #[arg(long)]
    pub move_data: bool,
    /// Do not wait for the volumes to move
    #[arg(short, long, requires = "move_data")]
    pub detach: bool,
    /// Only print the tasks with data that would stop or move
    #[arg(long)]
    pub dry_run: bool,
    /// Do not prompt for confirmation on a terminal
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Debug, Default, Args)]
pub struct NodeChange {
    /// Whether the node accepts new tasks (active), keeps its tasks only (pause) or moves them away (drain)
    #[arg(long, value_enum)]
    pub availability: Option<Availability>,
    /// With --availability drain: move the node's volumes and their services to other nodes; services that cannot move keep running
    #[arg(long, requires = "availability")]
    pub move_data: bool,
    /// Do not wait for the volumes to move
    #[arg(short, long, requires = "move_data")]
    pub detach: bool,
    /// Role of the node
    #[arg(long, value_enum)]
    pub role: Option<Role>,
    /// Add or change a label
    #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
    pub label_add: Vec<(String, String)>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    pub label_rm: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Install swarmd on servers over SSH and join them to the cluster
    Add(AddNodeArgs),
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show details of nodes; "self" is the node that swarmctl is connected to
    Inspect {
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Print a readable summary instead of JSON
        #[arg(long)]
        pretty: bool,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// List the tasks of nodes
    Ps {
        #[arg(default_value = "self")]
        nodes: Vec<String>,
        #[command(flatten)]
        list: ListArgs,
        /// Show the IDs of services and nodes instead of their names
        #[arg(long)]
        no_resolve: bool,
    },
    /// Change a node's availability, role or labels
    Update {
        node: String,
        #[command(flatten)]
        change: NodeChange,
    },
    /// Move a node's tasks to other nodes; tasks with data on the node stop, and are listed first
    Drain(DrainArgs),
    /// Promote nodes to managers
    Promote {
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Demote managers to workers
    Demote {
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove nodes from the cluster
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Remove the node even if it is not down or holds data
        #[arg(short, long)]
        force: bool,
    },
}
