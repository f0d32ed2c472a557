//! Tests that volume backups written by earlier releases can be listed and read completely.

use swarm_stored::Recording;

use super::*;

fn assert_holds_volume(recording: &Recording, store: &DirectoryStore, backup: Backup, identity: &str) {
    let (mut output, mut archive) = (Vec::new(), Vec::new());
    download_backup(store, "data", Some(backup.name), identity, &mut output).unwrap();
    let mut output = &output[..];
    assert_eq!(protocol::read_frame(&mut output).unwrap().0, FrameKind::Start);
    ChunkReader::new(&mut output).read_to_end(&mut archive).unwrap();
    assert!(archive == recording.read("volume.tar"), "the backup differs from the export");
}

fn open(recording: &Recording, directory: &str) -> DirectoryStore {
    let path = recording.path(directory);
    DirectoryStore::open(&path, &[], &path, "data", false).unwrap()
}

#[test]
fn recorded_backups_hold_the_archive_of_their_volume() {
    for recording in swarm_stored::recordings_since(12) {
        let store = open(&recording, "volume-backups");
        let backups = store.list().unwrap();
        assert!(backups.iter().all(|it| !it.is_unverified && !it.is_inconsistent && !it.is_incomplete));
        assert_eq!(backups.iter().map(|backup| backup.is_scheduled).collect::<Vec<_>>(), [false, true]);
        backups.into_iter().for_each(|backup| assert_holds_volume(&recording, &store, backup, ""));
        if recording.format >= 14 {
            let store = open(&recording, "encrypted-backups");
            let [backup] = store.list().unwrap().try_into().unwrap();
            assert!(backup.is_encrypted);
            assert_holds_volume(&recording, &store, backup, &recording.text("backup.key"));
        }
    }
}
