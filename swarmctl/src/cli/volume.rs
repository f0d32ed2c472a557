//! The subcommands of `volume`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{FormatArgs, ListArgs};
use crate::cli::parse;
use crate::display::output::Format;

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume; mounting a volume in a service also creates it
    Create {
        name: String,
        /// Set a label
        #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
        label: Vec<(String, String)>,
        /// Give each node its own volume [default: one volume, and all tasks that mount it run on its node]
        #[arg(long)]
        per_node: bool,
        /// Number of other nodes that keep a warm copy: a standby replica of the volume that is a few seconds behind
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
        warm_copy: u32,
    },
    /// Change the number of warm copies (standby replicas) of a volume
    ///
    /// The copies are updated while the service runs, which pauses it for some milliseconds every few seconds. If the node is lost, a service
    /// with --on-node-loss warm fails over to the newest copy. Other services do so after swarmctl service relocate.
    Update {
        name: String,
        /// Number of warm copies (standby replicas on other nodes); 0 deletes them
        #[arg(long, value_name = "N")]
        warm_copy: u32,
    },
    /// Copy a volume to a directory of this node, and use that directory as the volume from then on
    ///
    /// Run it on the volume's node, as an admin, while no task mounts the volume. The present contents of the path are renamed, not deleted.
    Convert {
        name: String,
        /// Directory or file that is to hold the data [default: the project path that the volume was created from]
        path: Option<PathBuf>,
    },
    /// List volumes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show details of volumes
    Inspect {
        #[arg(required = true)]
        volumes: Vec<String>,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Remove volumes, and move their data to the trash
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        volumes: Vec<String>,
        /// Do not fail if a volume is not found; with --node, do not prompt for confirmation
        #[arg(short, long, visible_alias = "yes")]
        force: bool,
        /// Delete only the old copy that a relocation, failover or restore left on this node
        #[arg(long)]
        node: Option<String>,
        /// Delete the data at once, instead of keeping it for volume undo
        #[arg(long)]
        purge: bool,
    },
    /// Write the contents of a volume to stdout as a tar archive
    Export {
        name: String,
        /// Node whose volume to export, for a per-node volume or an old copy
        #[arg(long, default_value = "", hide_default_value = true)]
        node: String,
    },
    /// Replace the contents of a volume with a tar archive
    Import {
        name: String,
        /// Archive to read [default: stdin]
        file: Option<PathBuf>,
        /// Node to import to, for a per-node volume or a new volume
        #[arg(long, default_value = "", hide_default_value = true)]
        node: String,
        /// Overwrite a volume that is not empty
        #[arg(short, long)]
        force: bool,
        /// Delete the previous data at once, instead of keeping it for volume undo
        #[arg(long)]
        purge: bool,
    },
    /// Back up a volume now, and on a schedule with --every
    ///
    /// Tasks are paused briefly, and the backup shows the volume at one instant, so a database needs no dump.
    #[command(after_help = BACKUP_EXAMPLES)]
    Backup(BackupArgs),
    /// List the backups of a volume, or all volumes that have a backup schedule
    Backups {
        name: Option<String>,
        /// Backup location: a directory on the volume's node, or s3://BUCKET/PREFIX [default: the schedule's location]
        #[arg(long, value_name = "PLACE", requires = "name")]
        from: Option<String>,
        #[command(flatten)]
        store: S3Args,
        /// Node with the backup directory or the per-node volume
        #[arg(long, default_value = "", hide_default_value = true)]
        node: String,
        #[command(flatten)]
        format: FormatArgs,
        /// Show only names
        #[arg(short, long)]
        quiet: bool,
    },
    /// Replace the contents of a volume with a backup
    ///
    /// No task may mount the volume during the restore. The contents are replaced atomically after the whole backup is downloaded and verified.
    ///
    /// If the volume's node is down or removed, the volume is restored on another node, together with the volumes that
    /// are mounted with it. Waiting services start there after all volumes are restored.
    Restore(VolumeRestoreArgs),
    /// Copy volumes to another node while their services run, then restart the services on that node
    ///
    /// Volumes that services mount together with a named volume move too. Naming a volume's current node cancels a move.
    Move {
        /// Volumes to move, one after the other
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        node: String,
        /// Do not wait for the move to finish
        #[arg(short, long)]
        detach: bool,
        /// Maximum downtime for the final sync; the service keeps running until the remaining data can be copied within this time [default: 10s]
        #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
        max_pause: Option<Duration>,
        /// Limit the first copy to this many bytes per second, e.g. 50m [default: no limit]
        #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
        max_rate: Option<u64>,
        /// Move even if the service leaves other data behind, or the target node has an old copy, which is deleted
        #[arg(short, long)]
        force: bool,
        /// Use the copy that the target node already has, e.g. after cluster restore; nothing is copied or deleted
        #[arg(long, conflicts_with = "force")]
        adopt: bool,
    },
    /// List the volumes that no service uses; with --all, remove them and delete their data at once
    Prune(PruneArgs),
    /// List the removed or replaced data that volume undo can bring back
    Trash(TrashArgs),
    /// Bring back the data that down -v, volume rm, a restore, an import or an earlier undo removed
    ///
    /// A removed volume is created again. If the volume exists, its services are stopped meanwhile, and its present data goes to the trash.
    Undo(UndoArgs),
}

#[derive(Debug, Default, Args)]
pub struct TrashSelection {
    /// Only these volumes
    pub volumes: Vec<String>,
    /// Only the volumes of this stack
    #[arg(long)]
    pub stack: Option<String>,
    /// Only the data that the command with this ID removed
    #[arg(long)]
    pub id: Option<String>,
    /// Only the data on this node
    #[arg(long)]
    pub node: Option<String>,
}

#[derive(Debug, Args)]
pub struct TrashArgs {
    #[command(flatten)]
    pub selection: TrashSelection,
    /// Delete the listed data now
    #[arg(long)]
    pub purge: bool,
    /// Do not prompt for confirmation
    #[arg(short, long, visible_alias = "yes", requires = "purge")]
    pub force: bool,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("data").args(["volumes", "stack", "id"]).required(true).multiple(true))]
pub struct UndoArgs {
    #[command(flatten)]
    pub selection: TrashSelection,
    /// Recover the data into a new volume with this name, and leave the original as it is
    #[arg(long = "as", value_name = "NEW")]
    pub new_name: Option<String>,
    /// Time limit for the services to stop, and again for their start
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "10m")]
    pub timeout: Duration,
}

const BACKUP_EXAMPLES: &str = "Examples:
  swarmctl volume backup data --to /mnt/nas/backups --every 6h --keep 14

  swarmctl secret create s3 ~/.aws/credentials
  swarmctl volume backup data --to s3://bucket/prefix --secret s3 --every 6h \\
    --keep-daily 7 --keep-weekly 8 --encrypt-to $(age-keygen -y backup.key)";

#[derive(Debug, Args)]
pub struct BackupArgs {
    pub name: String,
    /// Backup location: a directory on the volume's node, e.g. a mounted NAS, or s3://BUCKET/PREFIX [default: the
    /// schedule's location]
    #[arg(long, value_name = "PLACE")]
    pub to: Option<String>,
    #[command(flatten)]
    pub store: S3Args,
    /// Node whose volume to back up, for a per-node volume
    #[arg(long, default_value = "", hide_default_value = true)]
    pub node: String,
    /// Repeat the backup at this interval, e.g. 6h
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub every: Option<Duration>,
    /// Number of scheduled backups to keep [default: 14]
    #[arg(long, value_name = "NUMBER")]
    pub keep: Option<u32>,
    /// Also keep the newest scheduled backup of each of this many days (UTC)
    #[arg(long, value_name = "DAYS")]
    pub keep_daily: Option<u32>,
    /// Also keep the newest scheduled backup of each of this many weeks
    #[arg(long, value_name = "WEEKS")]
    pub keep_weekly: Option<u32>,
    /// Encrypt to this age public key; repeat it for several keys [default: the schedule's keys]
    #[arg(long, value_parser = parse::key, value_name = "RECIPIENT")]
    pub encrypt_to: Vec<String>,
    /// Do not encrypt, even if the schedule does
    #[arg(long, conflicts_with = "encrypt_to")]
    pub no_encrypt: bool,
    /// Leave out the other volumes of the services that mount this volume
    #[arg(long)]
    pub only: bool,
    /// Command to run before each backup, in a task that mounts the volume; if it fails, the backup fails
    #[arg(long, value_name = "COMMAND")]
    pub pre_backup: Option<String>,
    /// Service in which --pre-backup runs, if several services mount the volume
    #[arg(long = "in", value_name = "SERVICE", requires = "pre_backup")]
    pub service: Option<String>,
    /// Remove the backup schedule; existing backups are kept
    #[arg(long, conflicts_with_all = ["to", "every", "keep", "keep_daily", "keep_weekly", "encrypt_to", "no_encrypt", "pre_backup"])]
    pub stop_schedule: bool,
}

#[derive(Debug, Args)]
pub struct VolumeRestoreArgs {
    #[arg(required_unless_present_any = ["all", "resume", "cancel"])]
    pub name: Option<String>,
    /// Backup name from `volume backups` [default: the newest backup that passed verification]
    #[arg(default_value = "", hide_default_value = true)]
    pub backup: String,
    /// Backup location: a directory on the volume's node, or s3://BUCKET/PREFIX [default: the schedule's location]
    #[arg(long, value_name = "PLACE")]
    pub from: Option<String>,
    #[command(flatten)]
    pub store: S3Args,
    /// File with the age private key, for an encrypted backup; the key is sent to the node and not stored
    #[arg(long, value_name = "FILE")]
    pub identity: Option<std::path::PathBuf>,
    /// Restore a backup of this other volume; the target volume is created if it does not exist
    #[arg(long, value_name = "VOLUME")]
    pub of: Option<String>,
    /// Node to restore on, for a per-node volume, a new volume, or a volume whose node is down or removed
    #[arg(long, default_value = "", hide_default_value = true)]
    pub node: String,
    /// Overwrite a volume that is not empty
    #[arg(short, long)]
    pub force: bool,
    /// Restore the newest backups of all volumes whose node is down or removed; --from applies to those without a schedule
    #[arg(long, conflicts_with_all = ["name", "of"])]
    pub all: bool,
    /// Recreate this volume empty instead of restoring it; its node must be down or removed
    #[arg(long, value_name = "VOLUME")]
    pub empty: Vec<String>,
    /// Only choose and verify the backups
    #[arg(long)]
    pub dry_run: bool,
    /// Give the key of --identity to a restore that status lists, and wait for it
    #[arg(long, value_name = "ID", requires = "identity", conflicts_with_all = ["name", "all", "dry_run", "cancel"])]
    pub resume: Option<String>,
    /// Cancel a restore that status lists
    #[arg(long, value_name = "ID", conflicts_with_all = ["name", "all", "dry_run"])]
    pub cancel: Option<String>,
    /// Do not prompt for confirmation before abandoning data on a lost node
    #[arg(short, long)]
    pub yes: bool,
    /// Delete the previous data at once, instead of keeping it for volume undo
    #[arg(long)]
    pub purge: bool,
}

/// Of an S3-compatible store.
#[derive(Debug, Args)]
pub struct S3Args {
    /// URL of an S3-compatible store other than Amazon S3, e.g. https://s3.example.com
    #[arg(long, default_value = "", hide_default_value = true, value_name = "URL")]
    pub endpoint: String,
    /// S3 region [default: us-east-1]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub region: String,
    /// Cluster secret with the S3 credentials, in the format of ~/.aws/credentials
    #[arg(long, default_value = "", hide_default_value = true)]
    pub secret: String,
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Remove unused named volumes and their data; without this flag volume prune removes nothing, because every volume that outlives its task counts as named; network prune ignores this flag
    #[arg(short, long)]
    pub all: bool,
    /// Only volumes or networks with this label, e.g. label=KEY or label=KEY=VALUE
    #[arg(long, value_parser = parse::key_value, value_name = "label=KEY")]
    pub filter: Vec<(String, String)>,
    /// Do not prompt for confirmation
    #[arg(short, long, visible_alias = "yes")]
    pub force: bool,
}
