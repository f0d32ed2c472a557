//! The arguments of `cluster backup` and `cluster backups`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::{FormatArgs, S3Args};
use crate::cli::parse;

const SCHEDULE_FLAGS: [&str; 6] = ["to", "every", "keep", "keep_daily", "keep_weekly", "encrypt_to"];

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("stored").multiple(true).args(SCHEDULE_FLAGS).conflicts_with("file"))]
pub struct ClusterBackupArgs {
    /// File to write, or "-" for stdout; with --verify, file to check [default: the leader stores the backup]
    pub file: Option<PathBuf>,
    /// Check the integrity of a backup and show its contents
    #[arg(long, requires = "file", conflicts_with_all = ["stored", "stop_schedule"])]
    pub verify: bool,
    /// With --verify, file with the age private key that decrypts the backup
    #[arg(long, value_name = "FILE", requires = "verify")]
    pub identity: Option<PathBuf>,
    /// Encrypt the backup with the key in this file, which is created if missing; store it separately from the backup
    #[arg(long, value_name = "FILE", requires = "file", conflicts_with_all = ["verify", "stored", "stop_schedule"])]
    pub key_file: Option<PathBuf>,
    /// Include the images in the cluster's image store [default: as the schedule does; yes for a new schedule, no for a file]
    #[arg(long, conflicts_with_all = ["verify", "stop_schedule"])]
    pub images: bool,
    /// Leave the images out of the backups in a location
    #[arg(long, conflicts_with_all = ["images", "file", "stop_schedule"])]
    pub no_images: bool,
    /// Backup location: a directory on every manager, e.g. a mounted NAS, or s3://BUCKET/PREFIX [default: the
    /// schedule's location]
    #[arg(long, value_name = "PLACE")]
    pub to: Option<String>,
    #[command(flatten)]
    pub store: S3Args,
    /// Encrypt to this age public key; repeatable, and required unless the schedule has one
    #[arg(long, value_parser = parse::key, value_name = "RECIPIENT")]
    pub encrypt_to: Vec<String>,
    /// Repeat the backup at this interval, e.g. 6h
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub every: Option<Duration>,
    /// Number of scheduled backups to keep [default: 14]
    #[arg(long, value_name = "NUMBER")]
    pub keep: Option<u32>,
    /// Also keep one scheduled backup for each of this many days
    #[arg(long, value_name = "NUMBER")]
    pub keep_daily: Option<u32>,
    /// Also keep one scheduled backup for each of this many weeks
    #[arg(long, value_name = "NUMBER")]
    pub keep_weekly: Option<u32>,
    /// Remove the backup schedule; existing backups are kept
    #[arg(long, conflicts_with_all = ["file", "stored"])]
    pub stop_schedule: bool,
}

#[derive(Debug, Args)]
pub struct BackupPlaceArgs {
    /// Backup location [default: the schedule's location]
    #[arg(long, value_name = "PLACE")]
    pub from: Option<String>,
    #[command(flatten)]
    pub store: S3Args,
    /// Only show the names of the backups
    #[arg(short, long)]
    pub quiet: bool,
    #[command(flatten)]
    pub format: FormatArgs,
}

#[derive(Debug, Clone, Args)]
pub struct BackupAccessArgs {
    /// File with the age private key that decrypts a backup from a backup location
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
    /// URL of an S3-compatible store other than Amazon S3, e.g. https://s3.example.com
    #[arg(long, default_value = "", hide_default_value = true, value_name = "URL")]
    pub endpoint: String,
    /// S3 region [default: AWS_REGION, AWS_DEFAULT_REGION or us-east-1]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub region: String,
    /// File with the S3 keys [default: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or else AWS_PROFILE in ~/.aws/credentials]
    #[arg(long, value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Do not restore the images that a backup location has beside the backup
    #[arg(long)]
    pub no_images: bool,
}
