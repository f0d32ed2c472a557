//! Volume backups: their locations and schedules.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use bech32::Bech32;
use bech32::primitives::decode::CheckedHrpstring;
use serde::{Deserialize, Serialize};

use crate::{Actor, Command, Timestamp, check_file_name, is_normalized_path};

const DEFAULT_REGION: &str = "us-east-1";
/// The limit for the combined length of a location's path or URL, endpoint, region and secret name.
const MAX_LOCATION_BYTES: usize = 4_096;
const S3_SCHEME: &str = "s3://";
/// The delay before a failed backup is retried, unless the schedule's interval is shorter.
const BACKUP_RETRY_DELAY: Duration = Duration::from_secs(600);
/// The tolerated difference between the clocks of managers.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);
const MAX_RECIPIENTS: usize = 16;
/// The length of an X25519 public key in Bech32's groups of five bits.
const RECIPIENT_GROUPS: usize = 52;

/// Checks the public keys to which a backup is encrypted. The error never repeats a key, which may be a private one.
pub fn check_age_recipients(recipients: &[String]) -> Result<(), String> {
    if recipients.len() > MAX_RECIPIENTS {
        return Err(format!("a backup can be encrypted to at most {MAX_RECIPIENTS} keys"));
    }
    recipients.iter().try_for_each(|recipient| match CheckedHrpstring::new::<Bech32>(recipient) {
        Ok(key)
            if key.hrp().to_lowercase() == "age"
                && key.data_part_ascii_no_checksum().len() == RECIPIENT_GROUPS =>
        {
            Ok(())
        }
        _ if recipient.contains("AGE-SECRET-KEY") => {
            Err("this is a private key; use the public key that `age-keygen -y FILE` prints".to_owned())
        }
        _ => {
            Err("expected an age public key (age1…, 62 characters), as `age-keygen -y FILE` prints it"
                .to_owned())
        }
    })
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupLocation {
    /// A directory on the node that has the volume.
    Directory { path: String },
    /// A bucket in an S3-compatible store.
    Bucket {
        bucket: String,
        /// The prefix of all object names. May be empty.
        prefix: String,
        /// `None` selects Amazon S3.
        endpoint: Option<String>,
        region: String,
        /// The name of the secret that has the credentials.
        secret: String,
    },
}

impl BackupLocation {
    /// Parses `/mnt/backups`, or `s3://bucket/prefix` with options. An empty option is unset. Errors are for operators.
    pub fn parse(to: &str, endpoint: &str, region: &str, secret: &str) -> Result<Self, String> {
        if [to, endpoint, region, secret].iter().map(|text| text.len()).sum::<usize>() > MAX_LOCATION_BYTES {
            return Err("the backup's path or S3 URL is too long".to_owned());
        }
        let Some(name) = to.strip_prefix(S3_SCHEME) else {
            if !is_normalized_path(Path::new(to)) {
                return Err(format!("{to:?} must be an absolute path on the node or s3://BUCKET/PREFIX"));
            }
            return match [endpoint, region, secret] {
                ["", "", ""] => Ok(Self::Directory { path: to.to_owned() }),
                _ => Err(format!(
                    "{to} is a directory; --endpoint, --region and --secret apply only to s3:// locations"
                )),
            };
        };
        let (bucket, prefix) = name.split_once('/').unwrap_or((name, ""));
        if bucket.is_empty() {
            return Err(format!("{to} has no bucket name: expected s3://BUCKET/PREFIX"));
        }
        if check_file_name(secret).is_err() {
            return Err(format!(
                "{to} requires a secret with the S3 credentials: run `swarmctl secret create s3 \
                 ~/.aws/credentials`, then pass --secret s3"
            ));
        }
        if !endpoint.is_empty() && !["http://", "https://"].iter().any(|scheme| endpoint.starts_with(scheme))
        {
            return Err(format!("invalid endpoint {endpoint:?}: must be a URL, e.g. https://s3.example.com"));
        }
        Ok(Self::Bucket {
            bucket: bucket.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            endpoint: Some(endpoint.to_owned()).filter(|endpoint| !endpoint.is_empty()),
            region: if region.is_empty() { DEFAULT_REGION } else { region }.to_owned(),
            secret: secret.to_owned(),
        })
    }
}

impl BackupLocation {
    /// Returns the name of the secret that has the S3 credentials.
    pub fn secret(&self) -> Option<&str> {
        match self {
            Self::Directory { .. } => None,
            Self::Bucket { secret, .. } => Some(secret),
        }
    }
}

impl fmt::Display for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory { path } => f.write_str(path),
            Self::Bucket { bucket, prefix, .. } if prefix.is_empty() => write!(f, "{S3_SCHEME}{bucket}"),
            Self::Bucket { bucket, prefix, .. } => write!(f, "{S3_SCHEME}{bucket}/{prefix}"),
        }
    }
}

/// A command that runs in a task before its volume is copied, to make the data usable, e.g. a database dump.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupCommand {
    pub command: Command,
    /// The service in whose task the command runs. `None` selects the only service that mounts the volume.
    pub service: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    #[serde(rename = "place")]
    pub location: BackupLocation,
    /// The time from the end of one backup to the start of the next.
    pub every: Duration,
    /// The number of scheduled backups to keep. Older backups are deleted; manual backups do not count.
    pub keep: u32,
    /// The newest backup of each of this many days (UTC) is kept too.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub keep_daily: u32,
    /// The newest backup of each of this many ISO weeks is kept too.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub keep_weekly: u32,
    /// The age public keys to which backups are encrypted. If empty, they are not encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    #[serde(rename = "before")]
    pub pre_command: Option<BackupCommand>,
    /// The operator who set the schedule, whose permissions apply to it. `None` grants all permissions.
    pub by: Option<Actor>,
    /// The time of the last complete backup or, before the first backup, the time at which the schedule was set.
    #[serde(rename = "made_at")]
    pub last_success_at: Timestamp,
    pub failure: Option<BackupFailure>,
    /// Set when the volume's data is abandoned. No backup is created or deleted until the schedule is set again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The reason why the last complete backup does not show its volume at one instant. For the cluster, the images
    /// that it lacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inconsistency: Option<String>,
    /// The stack whose Compose files declare the schedule. `None` if an operator set it by hand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared_by: Option<String>,
    /// Set until a declared schedule has made a backup in its location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_backup: Option<FirstBackup>,
    /// Whether the backups of the cluster state include the image store.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub has_images: bool,
}

/// The condition for a schedule's first backup, which is due as soon as the volume has data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirstBackup {
    /// The backup fails if the location has backups of another volume with the same name.
    UnlessReplacing,
    /// An operator has accepted that the backup may replace such backups.
    Unconditional,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    pub at: Timestamp,
    pub reason: String,
}

impl BackupSchedule {
    /// The allowed intervals between backups. Each backup is a full copy of the volume.
    pub const INTERVAL_RANGE: std::ops::RangeInclusive<Duration> =
        Duration::from_secs(1)..=Duration::from_secs(366 * 24 * 3600);
    /// The maximum number of volumes that are backed up at one instant.
    pub const MAX_GROUP: usize = 32;
    pub const MAX_KEEP: u32 = 10_000;
    pub const DEFAULT_KEEP: u32 = 14;

    pub const PAUSED_MESSAGE: &str = "backups are paused to preserve the existing ones, because the volume's data was abandoned. \
         Restore the latest with `swarmctl volume restore`, or resume with `swarmctl volume backup \
         --every`";

    pub const CLUSTER_PAUSED_MESSAGE: &str = "backups are paused, because this cluster was restored and would delete the backups of the original. \
         If the original no longer runs, resume with `swarmctl cluster backup --every`";

    pub fn new(location: BackupLocation, every: Duration) -> Self {
        Self {
            location,
            every,
            keep: Self::DEFAULT_KEEP,
            keep_daily: 0,
            keep_weekly: 0,
            recipients: Vec::new(),
            pre_command: None,
            by: None,
            last_success_at: Timestamp::ZERO,
            failure: None,
            is_paused: false,
            inconsistency: None,
            declared_by: None,
            first_backup: None,
            has_images: false,
        }
    }

    /// Returns the flag that sets the same interval again, which resumes a paused or held schedule.
    pub fn every_flag(&self) -> String {
        let millis = self.every.as_millis();
        let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
        let (size, unit) =
            units.into_iter().find(|(size, _)| millis.is_multiple_of(*size)).unwrap_or((1, "ms"));
        format!("--every {}{unit}", millis / size)
    }

    /// Compares what an operator sets, and ignores the author and the results.
    pub fn has_settings_of(&self, other: &Self) -> bool {
        let numbers = |it: &Self| (it.every, it.keep, it.keep_daily, it.keep_weekly);
        numbers(self) == numbers(other)
            && (&self.location, &self.recipients, &self.pre_command)
                == (&other.location, &other.recipients, &other.pre_command)
    }

    /// Returns the time of the last complete backup, or `None` if there is none yet.
    pub fn last_backup_at(&self) -> Option<Timestamp> {
        self.first_backup.is_none().then_some(self.last_success_at)
    }

    pub fn record_result(&mut self, at: Timestamp, failure: Option<String>) {
        self.failure = failure.map(|reason| BackupFailure { at, reason });
        if self.failure.is_none() {
            (self.last_success_at, self.first_backup) = (at, None);
        }
    }

    /// Returns how long a due backup is overdue. A last run in the future implies a wrong clock and counts as due.
    pub fn overdue_by(&self, now: Timestamp) -> Option<Duration> {
        let (last, delay) = match &self.failure {
            Some(failure) => (failure.at, self.every.min(BACKUP_RETRY_DELAY)),
            None if self.first_backup.is_some() => (self.last_success_at, Duration::ZERO),
            None => (self.last_success_at, self.every),
        };
        let is_in_future = last.since(now) > MAX_CLOCK_SKEW;
        (!self.is_paused && (is_in_future || last + delay <= now)).then(|| now.since(last + delay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_a_directory_or_a_bucket() {
        let check = |words: [&str; 4], expect: &str| {
            let [to, endpoint, region, secret] = words;
            let result = match BackupLocation::parse(to, endpoint, region, secret) {
                Ok(location) => format!("{location} {location:?}"),
                Err(reason) => reason,
            };
            assert!(result.contains(expect), "{result}");
        };
        check(["/mnt/nas", "", "", ""], "/mnt/nas Directory");
        check(["/mnt/../etc", "", "", ""], "must be an absolute path");
        check(["/mnt/nas", "", "", "s3"], "is a directory; --endpoint");
        check(
            ["s3://b/a/b/", "", "", "s3"],
            "s3://b/a/b Bucket { bucket: \"b\", prefix: \"a/b\", endpoint: None, region: \"us-east-1\"",
        );
        check(["s3://b", "https://minio", "eu", "s3"], "endpoint: Some(\"https://minio\"), region: \"eu\"");
        check(["s3://b", "minio:9000", "", "s3"], "must be a URL");
        check(["s3://b", "", "", ""], "secret create s3");
        check(["s3:///x", "", "", "s3"], "has no bucket name");
    }

    #[test]
    fn a_recipient_is_an_age_public_key_and_errors_do_not_repeat_it() {
        let key = bech32::encode::<Bech32>(bech32::Hrp::parse("age").unwrap(), &[7; 32]).unwrap();
        assert_eq!(check_age_recipients(&[key.clone(), key.to_uppercase()]), Ok(()));
        assert!(check_age_recipients(&vec![key.clone(); MAX_RECIPIENTS + 1]).is_err());
        let typos = (0..key.len()).map(|at| {
            format!("{}{}{}", &key[..at], if &key[at..=at] == "x" { 'y' } else { 'x' }, &key[at + 1..])
        });
        for wrong in typos.chain(["AGE-SECRET-KEY-1QQQ", "ssh-ed25519 AAAA", &key[..61]].map(str::to_owned)) {
            assert!(
                !check_age_recipients(std::slice::from_ref(&wrong)).unwrap_err().contains(&wrong),
                "{wrong}"
            );
        }
    }

    #[test]
    fn interval_counts_from_the_last_backup_and_failures_retry_sooner() {
        let (start, hour) = (Timestamp::from_micros(1 << 50), Duration::from_secs(3600));
        let location = BackupLocation::Directory { path: "/mnt".to_owned() };
        let mut schedule =
            BackupSchedule { last_success_at: start, ..BackupSchedule::new(location, 6 * hour) };
        let is_due =
            |schedule: &BackupSchedule, after: Duration| schedule.overdue_by(start + after).is_some();
        let second = Duration::from_secs(1);
        assert!(!is_due(&schedule, 6 * hour - second) && is_due(&schedule, 6 * hour));
        schedule.failure = Some(BackupFailure { at: start + 6 * hour, reason: String::new() });
        let again = 6 * hour + BACKUP_RETRY_DELAY;
        assert!(!is_due(&schedule, again - second) && is_due(&schedule, again));
        schedule.every = Duration::from_secs(60);
        assert!(!is_due(&schedule, 6 * hour + 59 * second) && is_due(&schedule, 6 * hour + 60 * second));
        // The last backup was dated by a clock that was hours ahead.
        (schedule.last_success_at, schedule.failure) = (start + 5 * hour, None);
        assert!(is_due(&schedule, Duration::ZERO));
    }
}
