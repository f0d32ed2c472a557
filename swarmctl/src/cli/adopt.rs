//! The arguments of `adopt`, and what it passes to the deployment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use swarm_model::{FileKind, NodeId, PathNodes, VolumeHostPath};

use super::{ProjectArgs, parse};

#[derive(Debug, Args)]
#[command(mut_arg("preview", |it| it.hide(true)), mut_arg("preview_domain", |it| it.hide(true)), after_help = "Examples:
  swarmctl adopt                      # the Compose project in this directory
  swarmctl adopt blog -c stack.yml    # a Swarm stack
  swarmctl adopt blog                 # without a file, writes one from what Docker runs
  swarmctl adopt --undo blog          # back to Docker, with the newer data")]
pub struct AdoptArgs {
    /// Docker's Compose project or Swarm stack [default: the project in this directory]
    #[arg(conflicts_with = "project_name")]
    pub name: Option<String>,
    #[command(flatten)]
    pub project: ProjectArgs,
    /// Only show the plan
    #[arg(long, conflicts_with_all = ["undo", "forget"])]
    pub dry_run: bool,
    /// Do not prompt for confirmation on a terminal
    #[arg(short, long)]
    pub yes: bool,
    /// Take the project or a volume from this node, if several nodes have one of that name
    #[arg(long)]
    pub node: Option<String>,
    /// First remove the cluster's stack of this name, and move the volumes that Docker also has to the trash
    #[arg(long, conflicts_with_all = ["undo", "forget"])]
    pub replace: bool,
    /// Continue in spite of the risks that the plan lists; with --undo, in spite of changes in Docker
    #[arg(long)]
    pub force: bool,
    /// Return to Docker if the services are not ready this long after their start
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "3m")]
    pub timeout: Duration,
    /// Remove the stack, copy its data back, and start Docker's containers again
    #[arg(long)]
    pub undo: bool,
    /// With --undo, leave Docker's volumes as they are; the newer data moves to the trash
    #[arg(long, requires = "undo")]
    pub no_copy_back: bool,
    /// Only remove the record of the adoption, which then cannot be undone
    #[arg(long, conflicts_with = "undo")]
    pub forget: bool,
}

/// The facts from Docker that take precedence over the Compose files. Services have their names in those files.
#[derive(Debug, Clone, Default)]
pub struct DockerFacts {
    /// The source of each bind mount, by service and target.
    pub binds: BTreeMap<(String, String), VolumeHostPath>,
    /// The services whose image needs no build. A digest pins the image of a registry.
    pub images: BTreeMap<String, Option<String>>,
    pub files: BTreeMap<(FileKind, String), Vec<u8>>,
    pub stopped: BTreeSet<String>,
    pub home_node: Option<NodeId>,
    /// By full service name.
    pub path_nodes: BTreeMap<String, PathNodes>,
}
