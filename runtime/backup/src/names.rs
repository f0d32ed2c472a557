//! The file names of backups and of their marks.
//!
//! A mark is a small file beside a backup. A backup without marks is good, which includes those of releases that wrote
//! no marks. `unverified` is written before the backup appears, and is deleted after the verification. A store that
//! forbids deletion gets `verified` instead. `incomplete` and `complete` are such a pair too.

use std::collections::HashSet;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// The time format of backup names. It sorts chronologically and is a valid file name on all systems.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
const TIME_PARSE_FORMAT: &str = "%Y%m%dT%H%M%S%.fZ";
const SCHEDULED_SUFFIX: &str = "-scheduled";
const FILE_EXTENSION: &str = ".tar.zst";
const ENCRYPTED_EXTENSION: &str = ".age";

/// A complete backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The file name without the extension. Names sort chronologically.
    pub name: String,
    /// The backup's time in microseconds since the Unix epoch.
    pub at_micros: u64,
    /// Whether a schedule created the backup, and will later delete it.
    pub is_scheduled: bool,
    /// The size of the file.
    pub bytes: u64,
    pub is_encrypted: bool,
    /// Whether the file could not be read back after its upload.
    pub is_unverified: bool,
    /// Whether the files were copied while programs could write to them.
    pub is_inconsistent: bool,
    /// Whether another volume that was to be backed up at the same instant has no backup, or has none yet.
    #[serde(default)]
    pub is_incomplete: bool,
    /// Whether the volume had no files.
    #[serde(default)]
    pub is_empty: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Mark {
    Unverified,
    Verified,
    Inconsistent,
    Incomplete,
    Complete,
    Empty,
}

impl Mark {
    pub const ALL: [Self; 6] =
        [Self::Unverified, Self::Verified, Self::Inconsistent, Self::Incomplete, Self::Complete, Self::Empty];
}

impl Backup {
    pub(crate) fn new(now: Timestamp, is_scheduled: bool) -> Self {
        let name =
            format!("{}{}", now.strftime(TIME_FORMAT), if is_scheduled { SCHEDULED_SUFFIX } else { "" });
        Self { name, at_micros: unix_micros(now), is_scheduled, ..Self::default() }
    }

    /// Parses a backup's file name; `None` if the file is not a backup.
    pub fn from_file_name(file: &str, bytes: u64) -> Option<Self> {
        let plain = file.strip_suffix(ENCRYPTED_EXTENSION);
        let name = plain.unwrap_or(file).strip_suffix(FILE_EXTENSION)?;
        let time = name.strip_suffix(SCHEDULED_SUFFIX);
        let at = DateTime::strptime(TIME_PARSE_FORMAT, time.unwrap_or(name))
            .ok()?
            .to_zoned_datetime(TimeZone::UTC)
            .ok()?;
        let (name, is_scheduled, is_encrypted) = (name.to_owned(), time.is_some(), plain.is_some());
        Some(Self {
            name,
            at_micros: unix_micros(at.timestamp()),
            is_scheduled,
            bytes,
            is_encrypted,
            ..Self::default()
        })
    }

    pub fn file_name(&self) -> String {
        format!("{}{FILE_EXTENSION}{}", self.name, if self.is_encrypted { ENCRYPTED_EXTENSION } else { "" })
    }

    pub(crate) fn mark_name(&self, mark: Mark) -> String {
        let extension = match mark {
            Mark::Unverified => "unverified",
            Mark::Verified => "verified",
            Mark::Inconsistent => "inconsistent",
            Mark::Incomplete => "incomplete",
            Mark::Complete => "complete",
            Mark::Empty => "empty",
        };
        format!("{}.{extension}", self.name)
    }
}

/// Returns the backups among these files, oldest first.
pub(crate) fn parse_listing(files: &[(String, u64)]) -> Vec<Backup> {
    let names: HashSet<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
    let parse = |(file, bytes): &(String, u64)| {
        let backup = Backup::from_file_name(file, *bytes)?;
        let has = |mark| names.contains(backup.mark_name(mark).as_str());
        let (is_unverified, is_inconsistent) =
            (has(Mark::Unverified) && !has(Mark::Verified), has(Mark::Inconsistent));
        let is_incomplete = has(Mark::Incomplete) && !has(Mark::Complete);
        Some(Backup { is_unverified, is_inconsistent, is_incomplete, is_empty: has(Mark::Empty), ..backup })
    };
    let mut all: Vec<Backup> = files.iter().filter_map(parse).collect();
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

fn unix_micros(at: Timestamp) -> u64 {
    u64::try_from(at.as_microsecond()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_encodes_the_backup_time() {
        let now: Timestamp = "2026-12-23T22:23:31.123456Z".parse().unwrap();
        let created = Backup::new(now, true);
        assert_eq!(created.file_name(), "20261223T222331.123Z-scheduled.tar.zst");
        let found = Backup::from_file_name(&created.file_name(), 7).unwrap();
        assert_eq!((found.at_micros, found.is_scheduled), (1_798_064_611_123_000, true));
        for other in
            ["notes.txt", ".20261223T222331.123Z.tar.zst.part", "2026.tar.zst", "20261223T222331.123Z.age"]
        {
            assert_eq!(Backup::from_file_name(other, 7), None, "{other}");
        }
    }

    #[test]
    fn marks_decide_the_state_of_a_backup() {
        let cases: [(&[&str], [bool; 3]); 5] = [
            (&["tar.zst"], [false, false, false]),
            (&["tar.zst.age"], [true, false, false]),
            (&["tar.zst", "unverified"], [false, true, false]),
            (&["unverified", "verified", "tar.zst"], [false, false, false]),
            (&["inconsistent", "tar.zst.age", "unverified"], [true, true, true]),
        ];
        for (extensions, expected) in cases {
            let files: Vec<_> =
                extensions.iter().map(|it| (format!("20261223T222331.123Z.{it}"), 1)).collect();
            let [found] = &parse_listing(&files)[..] else { panic!("{extensions:?}") };
            assert_eq!(
                [found.is_encrypted, found.is_unverified, found.is_inconsistent],
                expected,
                "{extensions:?}"
            );
        }
    }
}
