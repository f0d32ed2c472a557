//! Volumes.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{FormatArgs, ListArgs};
use crate::output::Format;
use crate::parse;

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Make a volume (a service that mounts one makes it, too)
    Create {
        name: String,
        #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
        label: Vec<(String, String)>,
        /// Each node has its own; else it exists once, and all tasks that mount it run on one node
        #[arg(long)]
        per_node: bool,
        /// Keep a copy that is some seconds old on so many other nodes
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
        warm_copy: u32,
    },
    /// Change on how many other nodes a volume has a copy
    ///
    /// The copies follow it while its service runs, which stands still for some milliseconds every few seconds. If its node is lost, a service
    /// with --on-node-loss warm goes on with the newest one; others do after swarmctl service relocate.
    Update {
        name: String,
        /// 0 deletes them
        #[arg(long, value_name = "N")]
        warm_copy: u32,
    },
    /// List volumes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show volumes in full
    Inspect {
        #[arg(required = true)]
        volumes: Vec<String>,
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Remove volumes and delete their data
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        volumes: Vec<String>,
        /// No error where there is none
        #[arg(short, long)]
        force: bool,
    },
    /// Write all that a volume holds to standard output, as a tar archive
    Export {
        name: String,
        /// Which one, where each node has its own
        #[arg(long, default_value = "", hide_default_value = true)]
        node: String,
    },
    /// Have a volume hold what a tar archive does, and nothing else
    Import {
        name: String,
        /// The archive [default: standard input]
        file: Option<PathBuf>,
        /// Which one, where each node has its own; or where a new volume is to live
        #[arg(long, default_value = "", hide_default_value = true)]
        node: String,
        /// Even if it is not empty
        #[arg(short, long)]
        force: bool,
    },
    /// Back a volume up now, and with --every again and again
    ///
    /// The copy is taken while programs write: of a database, let --pre-backup dump it into the volume, or have it settle its files.
    #[command(after_help = BACKUP_EXAMPLES)]
    Backup(BackupArgs),
    /// List the backups of a volume; without a name, the volumes that are backed up by themselves
    Backups {
        name: Option<String>,
        /// Where they are, if not where the volume's schedule puts them: a directory of its node, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "PLACE", requires = "name")]
        from: Option<String>,
        #[command(flatten)]
        store: StoreArgs,
        /// Which node's directory, or volume
        #[arg(long, default_value = "", hide_default_value = true)]
        node: String,
        #[command(flatten)]
        format: FormatArgs,
        /// Show only names
        #[arg(short, long)]
        quiet: bool,
    },
    /// Have a volume hold what a backup does, and nothing else
    ///
    /// No task may mount it meanwhile. The volume is exchanged at once when all of the backup has come and is undamaged.
    Restore {
        name: String,
        /// As `volume backups` lists it [default: the newest]
        #[arg(default_value = "", hide_default_value = true)]
        backup: String,
        /// Where it is, if not where the volume's schedule puts it: a directory of its node, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "PLACE")]
        from: Option<String>,
        #[command(flatten)]
        store: StoreArgs,
        /// Restore the backup of another volume into this one, which is made if it is not there
        #[arg(long, value_name = "VOLUME")]
        of: Option<String>,
        /// Which one, where each node has its own; or where a new volume is to live
        #[arg(long, default_value = "", hide_default_value = true)]
        node: String,
        /// Even if the volume is not empty
        #[arg(short, long)]
        force: bool,
    },
    /// Move a volume to another node while its service runs, which then stops and goes on there
    ///
    /// All that services mount together with it moves with it. To the node where it is: gives up a move that is under way.
    Move {
        name: String,
        node: String,
        /// Do not wait until it is there
        #[arg(short, long)]
        detach: bool,
        /// Let the service run on while the rest would take longer to send than this [default: 10s]
        #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
        max_pause: Option<Duration>,
        /// Read no more than this in a second for the first copy, so that the service keeps its disk: 50m [default: no limit]
        #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
        max_rate: Option<u64>,
        /// Even if the service leaves other data behind, or the other node has an old copy, which is deleted
        #[arg(short, long)]
        force: bool,
        /// Go on with what the other node has of it, as after a cluster restore; nothing is copied or deleted
        #[arg(long, conflicts_with = "force")]
        adopt: bool,
    },
    /// Show the volumes that no service uses; with --all, remove them and delete their data
    Prune(PruneArgs),
}

const BACKUP_EXAMPLES: &str = "Examples:
  swarmctl volume backup data --to /mnt/nas/backups --every 6h --keep 14

  swarmctl secret create s3 ~/.aws/credentials
  swarmctl volume backup data --to s3://bucket/prefix --secret s3 --every 6h \\
    --pre-backup 'pg_dumpall -U postgres > /var/lib/postgresql/data/dump.sql'";

#[derive(Debug, Args)]
pub struct BackupArgs {
    pub name: String,
    /// Where to: a directory of the volume's node, such as a mounted NAS, or s3://BUCKET/PREFIX [default: where its schedule
    /// puts them]
    #[arg(long, value_name = "PLACE")]
    pub to: Option<String>,
    #[command(flatten)]
    pub store: StoreArgs,
    /// Which one, where each node has its own
    #[arg(long, default_value = "", hide_default_value = true)]
    pub node: String,
    /// Do it again so long after each one: 6h
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub every: Option<Duration>,
    /// Of those made by the schedule, keep so many [default: 14]
    #[arg(long, value_name = "NUMBER")]
    pub keep: Option<u32>,
    /// Run this in a task that mounts the volume before each copy; if it fails, there is none
    #[arg(long, value_name = "COMMAND")]
    pub pre_backup: Option<String>,
    /// Run it in a task of this service, where several mount the volume
    #[arg(long = "in", value_name = "SERVICE", requires = "pre_backup")]
    pub service: Option<String>,
    /// Do not back it up by itself any more; the backups stay
    #[arg(long, conflicts_with_all = ["to", "every", "keep", "pre_backup"])]
    pub stop_schedule: bool,
}

/// Of an S3-compatible store.
#[derive(Debug, Args)]
pub struct StoreArgs {
    /// Of a store that is not Amazon's: https://s3.example.com
    #[arg(long, default_value = "", hide_default_value = true, value_name = "URL")]
    pub endpoint: String,
    /// [default: us-east-1]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub region: String,
    /// The cluster's secret with the store's credentials, written as ~/.aws/credentials is
    #[arg(long, default_value = "", hide_default_value = true)]
    pub secret: String,
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Also those with a name, with their data. Those without one go with their tasks, so that else nothing is removed
    #[arg(short, long)]
    pub all: bool,
    /// Only those with a label, as label=KEY or label=KEY=VALUE
    #[arg(long, value_parser = parse::key_value, value_name = "label=KEY")]
    pub filter: Vec<(String, String)>,
    /// Do not ask
    #[arg(short, long, visible_alias = "yes")]
    pub force: bool,
}
