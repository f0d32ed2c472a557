//! Advances the warm copies of several volumes atomically, so that they always represent the same instant.
//!
//! Each copy first stores its interval in `ready/`. The first rename of such a directory to `next/` commits the group:
//! after a crash, a copy follows if any other copy has reached the time of its snapshot, and discards the interval otherwise.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use swarm_remove::remove_tree;

use super::snapshot_file::{read_snapshot, sync_directory};
use super::{
    COPY_INFIX, CopyStage, LOG_DIRECTORY, PENDING_LOG_DIRECTORY, SNAPSHOT_FILE, WarmCopy, warm_copy_path,
};
use crate::partial_copy::create_private_dir;
use crate::protocol::SnapshotId;

const READY_DIRECTORY: &str = "ready";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopySnapshot {
    pub volume: String,
    pub id: String,
    pub snapshot: SnapshotId,
}

impl WarmCopy<'_> {
    pub(super) fn prepare_interval(&mut self, snapshot: SnapshotId) -> io::Result<()> {
        if let CopyStage::Initial(Some(copy)) = &mut self.stage {
            copy.sync()?;
            create_private_dir(&self.path.join(LOG_DIRECTORY))?;
        }
        self.seal_log(snapshot, READY_DIRECTORY)
    }

    pub(super) fn commit_group(&mut self, at_micros: u64, count: usize) -> io::Result<()> {
        let directory = self.destination.directory;
        let _lock = lock(directory)?;
        if !self.path.join(PENDING_LOG_DIRECTORY).exists() {
            let ready = find(directory, READY_DIRECTORY, at_micros)?;
            if ready.len() != count {
                return Err(io::Error::other("the copy of another volume of the group was interrupted"));
            }
            ready.iter().try_for_each(|it| commit(&warm_copy_path(directory, &it.volume, &it.id)))?;
            self.committed = ready;
        }
        self.has_pending_interval = true;
        Ok(())
    }
}

/// Commits or discards the interval that `copy` has prepared, if any.
pub(super) fn recover(directory: &Path, copy: &Path) -> io::Result<()> {
    let ready = copy.join(READY_DIRECTORY);
    if !ready.exists() {
        return Ok(());
    }
    let _lock = lock(directory)?;
    if let Some(SnapshotId { at_micros, .. }) = read_snapshot(&ready.join(SNAPSHOT_FILE))? {
        // Another copy's snapshot file may move in this order meanwhile.
        for stage in [PENDING_LOG_DIRECTORY, "."] {
            if !find(directory, stage, at_micros)?.is_empty() {
                return commit(copy);
            }
        }
        fs::remove_file(ready.join(SNAPSHOT_FILE))?;
    }
    remove_tree(ready)
}

fn commit(copy: &Path) -> io::Result<()> {
    fs::rename(copy.join(READY_DIRECTORY), copy.join(PENDING_LOG_DIRECTORY))?;
    sync_directory(copy)
}

/// Keeps a copy from discarding its interval while another commits it.
fn lock(directory: &Path) -> io::Result<File> {
    let file = File::open(directory)?;
    file.lock().map(|()| file)
}

/// Returns the copies whose subdirectory `stage` has a snapshot of this time. An owner never uses a time twice.
fn find(directory: &Path, stage: &str, at_micros: u64) -> io::Result<Vec<CopySnapshot>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        if let Some((volume, id)) = name.to_str().and_then(|it| it.rsplit_once(COPY_INFIX))
            && let Ok(Some(snapshot)) = read_snapshot(&directory.join(&name).join(stage).join(SNAPSHOT_FILE))
            && snapshot.at_micros == at_micros
        {
            found.push(CopySnapshot { volume: volume.to_owned(), id: id.to_owned(), snapshot });
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::{
        ChangeDetection, Destination, Options, Sender, promote_warm_copy, receive_warm_copy,
        warm_copy_snapshot,
    };

    const VOLUMES: [&str; 3] = ["a", "b", "c"];

    /// A digit prepares that volume, `c` commits, `r` reopens the last copy, and `x` is a commit that crashes halfway.
    #[test]
    fn the_copies_agree_wherever_an_interval_is_interrupted() {
        for (steps, expected) in [
            ("", 1),
            ("0", 1),
            ("012", 1),
            ("01c", 1),
            ("012rc", 1),
            ("012x", 2),
            ("012xr", 2),
            ("012c", 2),
            ("012cr", 2),
        ] {
            let home = tempfile::tempdir_in("/dev/shm").unwrap();
            let (source, directory) = (home.path(), &home.path().join("copies"));
            fs::create_dir(directory).unwrap();
            let to = |name| Destination { directory, name, id: "1", keep_free_bytes: 0, free_up_space: None };
            std::thread::scope(|scope| {
                let mut senders = VOLUMES.map(|name| {
                    fs::create_dir(source.join(name)).unwrap();
                    let (near, far) = UnixStream::pair().unwrap();
                    scope.spawn(move || receive_warm_copy(far, to(name), drop));
                    let options = Options { detection: ChangeDetection::Hashing, ..Options::default() };
                    Sender::start(source.join(name), near, &options).unwrap()
                });
                for (at_micros, steps) in [(1, "012C"), (2, steps)] {
                    for step in steps.bytes() {
                        match step {
                            b'C' => senders.iter_mut().for_each(|it| it.commit_group(1, 3).unwrap()),
                            b'c' => assert_eq!(senders[0].commit_group(2, 3).is_ok(), expected == 2),
                            b'r' => drop(warm_copy_snapshot(to("c")).unwrap()),
                            b'x' => commit(&directory.join("b.held-1")).unwrap(),
                            digit => {
                                let index = usize::from(digit - b'0');
                                fs::write(source.join(VOLUMES[index]).join("file"), at_micros.to_string())
                                    .unwrap();
                                senders[index].run_frozen_round().unwrap();
                                senders[index]
                                    .prepare_interval(SnapshotId { epoch: digit.into(), at_micros })
                                    .unwrap();
                            }
                        }
                    }
                }
            });
            for name in VOLUMES {
                promote_warm_copy(to(name)).unwrap();
                assert_eq!(
                    fs::read_to_string(directory.join(name).join("file")).unwrap(),
                    expected.to_string(),
                    "{steps} {name}"
                );
            }
        }
    }
}
