//! The files of a real cluster, as `tools/record-stored` packed them. That script lists the contents.
//!
//! Older recordings have only what their releases could store:
//!
//! | Since format | Contents |
//! | --- | --- |
//! | 0 | The data directories, keys and contexts, `plain.backup` and `locked.backup`. The file `record` is the script that recorded format 0. |
//! | 12 | Stacks, networks, warm copies, `volume-backups` and `volume.tar` |
//! | 13 | `commit`, which format 0 has too |
//! | 14 | `stacks`, `encrypted-backups` and `backup.key` |
//! | 15 | The trash, `images.backup`, `cluster-backups` and `app.tar` |
//! | 16 | `busy` |

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Serialize;
use tempfile::TempDir;

use crate::{UntypedValue, data_directory};

/// A private copy of one recording, owned by the current user. Dropping it removes the copy.
#[derive(Debug)]
pub struct Recording {
    /// The state format of the release that stored the files.
    pub format: u32,
    directory: TempDir,
}

/// Returns the state formats that have a recording, in ascending order. Panics if there is no recording.
pub fn recorded_formats() -> Vec<u32> {
    let format = |path: &PathBuf| {
        path.file_name()?.to_str()?.strip_prefix("format-")?.strip_suffix(".tar.gz")?.parse().ok()
    };
    let mut formats: Vec<u32> = entries(&data_directory()).iter().filter_map(format).collect();
    assert!(!formats.is_empty(), "no recording found in {}", data_directory().display());
    formats.sort_unstable();
    formats
}

pub fn recordings() -> impl Iterator<Item = Recording> {
    recordings_since(0)
}

pub fn recordings_since(first_format: u32) -> impl Iterator<Item = Recording> {
    recorded_formats().into_iter().filter(move |format| *format >= first_format).map(Recording::unpack)
}

impl Recording {
    /// Panics if the format has no recording.
    pub fn unpack(format: u32) -> Self {
        let archive = data_directory().join(format!("format-{format}.tar.gz"));
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "--touch", "-xzf"]).arg(&archive).arg("-C").arg(directory.path());
        assert!(tar.status().expect("tar is installed").success(), "cannot unpack {}", archive.display());
        Self { format, directory }
    }

    pub fn path(&self, relative: &str) -> PathBuf {
        self.directory.path().join(relative)
    }

    /// Panics if the recording has no such file.
    pub fn read(&self, relative: &str) -> Vec<u8> {
        fs::read(self.path(relative)).unwrap_or_else(|error| panic!("cannot read {relative}: {error}"))
    }

    /// Returns the contents of a text file, without the final newline. Panics if the recording has no such file.
    pub fn text(&self, relative: &str) -> String {
        String::from_utf8_lossy(&self.read(relative)).trim_end().to_owned()
    }
}

/// Returns the sorted entries. Panics if the directory is missing or empty, because a loop would check nothing.
pub fn entries(directory: &Path) -> Vec<PathBuf> {
    let listed = fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut paths: Vec<PathBuf> = listed.map(|entry| entry.expect("a directory entry").path()).collect();
    assert!(!paths.is_empty(), "{} is empty", directory.display());
    paths.sort();
    paths
}

/// Panics if `loaded`, which the product read from `file`, dropped or changed a value of that file.
pub fn assert_json_kept(file: &Path, loaded: &impl Serialize) {
    let stored = fs::read(file).unwrap_or_else(|error| panic!("cannot read {}: {error}", file.display()));
    let current = serde_json::to_vec(loaded).expect("the value can be encoded");
    let losses = UntypedValue::from_json(&stored).losses(&UntypedValue::from_json(&current));
    assert!(losses.is_empty(), "{} is no longer read whole: {losses:#?}", file.display());
}
