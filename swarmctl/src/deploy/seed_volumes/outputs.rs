//! Tells the files that containers wrote to a transient mount from the files of the checkout, by modification time.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use crate::deploy::local_files::git_files;

pub struct Outputs {
    /// The first start of a container, since the Unix epoch.
    since: Duration,
    /// The modification times that git's index has for the tracked files.
    tracked: BTreeMap<PathBuf, Duration>,
}

impl Outputs {
    pub fn new(directory: &str, since: Duration) -> Self {
        // `--modified` would run the repository's filter programs.
        let listing = git_files(directory, &["--cached", "--debug"]).unwrap_or_default();
        Self { since, tracked: index_times(&listing) }
    }

    pub fn contains(&self, file: &Path, metadata: &Metadata) -> bool {
        let modified = metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        modified.is_some_and(|at| self.is_output(file, at))
    }

    fn is_output(&self, file: &Path, modified: Duration) -> bool {
        modified >= self.since && self.tracked.get(file) != Some(&modified)
    }
}

/// Parses `git ls-files -z --debug`, split at NUL. Each part has the details of one file, then the name of the next.
fn index_times(listing: &[String]) -> BTreeMap<PathBuf, Duration> {
    let entry = |(name, details): (&String, &String)| {
        let time = details.lines().find_map(|line| line.strip_prefix("  mtime: "))?;
        let (seconds, nanos) = time.split_once(':')?;
        let time = Duration::new(seconds.parse::<u32>().ok()?.into(), nanos.parse().ok()?);
        Some((name.lines().next_back()?.into(), time))
    };
    listing.iter().zip(listing.iter().skip(1)).filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_was_modified_while_mounted_and_not_by_git() {
        let listing =
            ["a", "  ctime: 1:0\n  mtime: 3:0\nb", "  ctime: 1:0\n  mtime: 4:0\n"].map(String::from);
        let outputs = Outputs { since: Duration::from_secs(2), tracked: index_times(&listing) };
        let cases = [("a", 3, false), ("a", 4, true), ("b", 4, false), ("c", 1, false), ("c", 3, true)];
        for (file, at, expected) in cases {
            assert_eq!(
                outputs.is_output(Path::new(file), Duration::from_secs(at)),
                expected,
                "{file} at {at}"
            );
        }
    }
}
