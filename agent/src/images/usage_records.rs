//! One record per locally stored image: the descriptor that its digest refers to, and the time of its last use.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use swarm_image::{Descriptor, Digest};
use swarm_runtime::atomic_files::{self, Durability};

#[derive(Debug)]
pub(super) struct ImageRecords {
    directory: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ImageRecord {
    /// The name under which the image was last used.
    pub name: String,
    /// The index or manifest that the image's digest names.
    pub target: Descriptor,
}

impl ImageRecords {
    pub fn open(directory: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        Ok(Self { directory: directory.to_owned() })
    }

    pub fn write(&self, name: &str, target: &Descriptor) -> io::Result<()> {
        let record = ImageRecord { name: name.to_owned(), target: target.clone() };
        atomic_files::replace(&self.path(&target.digest), &serde_json::to_vec(&record)?, Durability::Process)
    }

    /// Returns the descriptor for `digest`. An unreadable record counts as missing, so the image is fetched again.
    pub fn find(&self, digest: &Digest) -> Option<Descriptor> {
        let record = read(&self.path(digest))?;
        (record.target.digest == *digest).then_some(record.target)
    }

    /// Returns all records, each with the time of the image's last use.
    pub fn list(&self) -> io::Result<Vec<(ImageRecord, SystemTime)>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if let (Some(record), Ok(used)) =
                (read(&path), fs::metadata(&path).and_then(|file| file.modified()))
                && path.extension().is_some_and(|it| it == "json")
            {
                records.push((record, used));
            }
        }
        Ok(records)
    }

    /// Sets the time of last use. Unlike [`Self::write`], this works on a full disk.
    pub fn touch(&self, digest: &Digest, at: SystemTime) -> io::Result<()> {
        File::open(self.path(digest))?.set_modified(at)
    }

    pub fn remove(&self, digest: &Digest) -> io::Result<()> {
        fs::remove_file(self.path(digest))
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.directory.join(format!("{}.json", digest.hex()))
    }
}

fn read(path: &Path) -> Option<ImageRecord> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

#[cfg(test)]
mod stored_tests {
    use swarm_stored::{Encoding, assert_json_kept, check_samples, entries, recordings};

    use super::*;

    #[test]
    fn image_records_are_read_whole() {
        check_samples::<ImageRecord>("agent-image", Encoding::Json);
        for recording in recordings() {
            let directory = recording.path("worker/agent/images/images");
            let records = ImageRecords::open(&directory).unwrap();
            let listed = records.list().unwrap();
            assert_eq!(listed.len(), entries(&directory).len());
            for (record, _) in listed {
                assert_json_kept(&records.path(&record.target.digest), &record);
            }
        }
    }
}
