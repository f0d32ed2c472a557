//! Reads the manager directories and cluster backups of a recording, and compares their objects with a loaded state.

use std::collections::BTreeMap;

use swarm_manager::checkpoint::CheckpointStore;
use swarm_manager::keys::{Keyring, OpenedKeyFile};
use swarm_manager::raft_log::SegmentLog;
use swarm_manager_core::api::StateCapture;
use swarm_manager_core::interface::{ObjectKey, RecoveredState, StoredObject};
use swarm_manager_core::recovery::SalvagedState;
use swarm_proto::v1::StateSummary;
use swarm_stored::{Recording, UntypedValue};

pub const MANAGER_DIRECTORY: &str = "manager/manager";

/// Reads the first cluster's manager, using a copy of its data key from before autolock was enabled.
pub fn read_disk(recording: &Recording) -> RecoveredState {
    read_disk_with_key(recording, MANAGER_DIRECTORY, "unlocked")
}

/// Reads the three managers of the second cluster.
pub fn read_busy_disks(recording: &Recording) -> [RecoveredState; 3] {
    let directories = [1, 2, 3].map(|number| format!("busy/node-{number}/manager"));
    directories.map(|directory| read_disk_with_key(recording, &directory, &directory))
}

fn read_disk_with_key(recording: &Recording, directory: &str, key_directory: &str) -> RecoveredState {
    let OpenedKeyFile::Unlocked(keyring) = Keyring::open(&recording.path(key_directory)).unwrap() else {
        panic!("locked")
    };
    let directory = recording.path(directory);
    let (_, checkpoint) = CheckpointStore::open(&directory.join("state"), keyring.key()).unwrap();
    let (_, log) = SegmentLog::open(&directory.join("log"), keyring.key()).unwrap();
    RecoveredState { checkpoint, hard_state: log.hard_state, entries: log.entries }
}

/// Returns the state after the log entry at `index`.
pub fn replay(disk: &RecoveredState, index: u64) -> SalvagedState {
    let mut disk = disk.clone();
    disk.entries.retain(|entry| entry.index <= index);
    let state = SalvagedState::from_disk(&disk).unwrap();
    assert_eq!(state.capture().index(), index, "the disk lacks this entry");
    state
}

/// Splits an unencrypted backup into objects without decoding them. Each key and value follows its 32-bit length.
pub fn backup_objects(recording: &Recording, name: &str) -> (StateSummary, Vec<StoredObject>) {
    let mut reader = swarm_proto::backup::BackupDecoder::default();
    let bytes = reader.push(&recording.read(name)).unwrap().concat();
    let mut rest = &bytes[..];
    let mut next = || {
        let length = u32::from_be_bytes(rest.split_off(..4)?.try_into().unwrap());
        Some(rest.split_off(..length as usize).unwrap().to_vec())
    };
    let objects =
        std::iter::from_fn(|| Some(StoredObject { key: ObjectKey(next()?.into()), value: next()?.into() }));
    (reader.finish().unwrap().state.unwrap(), objects.collect())
}

/// Lists the values of `stored` that are missing or different in `state`. Each path starts with the object's key.
pub fn losses(stored: &[StoredObject], state: &StateCapture) -> Vec<String> {
    let tree = |object: &StoredObject| {
        (UntypedValue::Bytes(object.key.0.to_vec()), UntypedValue::from_message_pack(&object.value))
    };
    let current: BTreeMap<UntypedValue, UntypedValue> = state.objects().map(|object| tree(&object)).collect();
    UntypedValue::Map(stored.iter().map(tree).collect()).losses(&UntypedValue::Map(current))
}

/// Asserts that the state has exactly the stored objects, each with all of its values.
pub fn assert_kept(stored: &[StoredObject], state: &StateCapture) {
    assert_eq!(stored.len(), state.objects().count(), "number of objects");
    let losses = losses(stored, state);
    assert!(losses.is_empty(), "objects are no longer read whole: {losses:#?}");
}
