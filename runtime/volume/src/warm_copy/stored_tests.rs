//! Checks that warm copies written by earlier releases can be read without loss.

use swarm_stored::{Encoding, check_samples, entries, recordings_since};

use super::*;

#[test]
fn samples_are_read_without_loss() {
    check_samples::<CopyMessage>("warm-copy-log", Encoding::PositionalMessagePack);
    check_samples::<SnapshotId>("warm-copy-moment", Encoding::PositionalMessagePack);
}

#[test]
fn a_recorded_copy_can_replace_its_volume() {
    for recording in recordings_since(12) {
        let directory = recording.path("manager/volumes");
        let copies = entries(&directory);
        let id =
            copies.iter().find_map(|path| path.file_name()?.to_str()?.strip_prefix("data.held-")).unwrap();
        let to =
            Destination { directory: &directory, name: "data", id, keep_free_bytes: 0, free_up_space: None };
        let snapshot = warm_copy_snapshot(to).unwrap().unwrap();
        let owner_moment: u64 = recording.text("worker/agent/state/moment.json").parse().unwrap();
        assert!((owner_moment - 60_000_000..=owner_moment).contains(&snapshot.at_micros), "{snapshot:?}");
        promote_warm_copy(to).unwrap();
        assert_eq!(recording.text("manager/volumes/data/inner/file"), "hello");
    }
}
