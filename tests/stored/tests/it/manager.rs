//! Compares the objects that this version loads with the objects that the release wrote, and starts managers from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use swarm_image::ContentStore;
use swarm_manager::backup::{Backup, BackupReader};
use swarm_manager::checkpoint::CheckpointStore;
use swarm_manager::keys::{Keyring, OpenedKeyFile, UnlockKey};
use swarm_manager::raft_log::SegmentLog;
use swarm_manager::{Manager, ManagerConfig};
use swarm_manager_core::api::{GetImage, GetSecrets, StateCapture};
use swarm_manager_core::interface::{ObjectKey, RecoveredState, StoredObject};
use swarm_manager_core::recovery::SalvagedState;
use swarm_model::{EngineDescription, Platform, Resources, STATE_FORMAT};
use swarm_pki::Credentials;
use swarm_proto::v1::StateSummary;
use swarm_sim::script::TestWorld;
use swarm_stored::{Recording, UntypedValue, recordings};

use crate::recorded_values;

const MANAGER_DIRECTORY: &str = "manager/manager";

fn unlock_key(recording: &Recording) -> UnlockKey {
    recording.text("unlock-key").parse().unwrap()
}

fn keyring(recording: &Recording) -> Keyring {
    let OpenedKeyFile::Locked(locked) = Keyring::open(&recording.path(MANAGER_DIRECTORY)).unwrap() else {
        panic!("not locked")
    };
    locked.unlock(&unlock_key(recording)).unwrap()
}

/// Reads the manager's directory, using a copy of its data key from before autolock was enabled.
fn read_disk(recording: &Recording) -> RecoveredState {
    let OpenedKeyFile::Unlocked(keyring) = Keyring::open(&recording.path("unlocked")).unwrap() else {
        panic!("locked")
    };
    let directory = recording.path(MANAGER_DIRECTORY);
    let (_, checkpoint) = CheckpointStore::open(&directory.join("state"), keyring.key()).unwrap();
    let (_, log) = SegmentLog::open(&directory.join("log"), keyring.key()).unwrap();
    RecoveredState { checkpoint, hard_state: log.hard_state, entries: log.entries }
}

/// Splits the unencrypted backup into objects without decoding them. Each key and value follows its 32-bit length.
fn backup_objects(recording: &Recording) -> (StateSummary, Vec<StoredObject>) {
    let mut reader = swarm_proto::backup::BackupDecoder::default();
    let bytes = reader.push(&recording.read("plain.backup")).unwrap().concat();
    let mut rest = &bytes[..];
    let mut next = || {
        let length = u32::from_be_bytes(rest.split_off(..4)?.try_into().unwrap());
        Some(rest.split_off(..length as usize).unwrap().to_vec())
    };
    let objects =
        std::iter::from_fn(|| Some(StoredObject { key: ObjectKey(next()?.into()), value: next()?.into() }));
    (reader.finish().unwrap().state.unwrap(), objects.collect())
}

fn read_backup(recording: &Recording, name: &str, key: Option<UnlockKey>) -> Backup {
    let mut reader = BackupReader::new(key);
    reader.push(&recording.read(name)).unwrap();
    reader.finish().unwrap()
}

/// Asserts that the state has exactly the stored objects, each with all of its values.
fn assert_kept(stored: &[StoredObject], state: &StateCapture) {
    let tree = |object: &StoredObject| {
        (UntypedValue::Bytes(object.key.0.to_vec()), UntypedValue::from_message_pack(&object.value))
    };
    let stored: BTreeMap<UntypedValue, UntypedValue> = stored.iter().map(tree).collect();
    let current: BTreeMap<UntypedValue, UntypedValue> = state.objects().map(|object| tree(&object)).collect();
    assert_eq!(stored.len(), current.len(), "number of objects");
    let losses = UntypedValue::Map(stored).losses(&UntypedValue::Map(current));
    assert!(losses.is_empty(), "objects are no longer read whole: {losses:#?}");
}

/// The manager opens no connections, because the recorded clusters have one manager and use no registry.
fn config(recording: &Recording, directory: &str) -> ManagerConfig {
    let engine = EngineDescription {
        hostname: "new-host".to_owned(),
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        resources: Resources { cpu_nanos: 1_000_000_000, memory_bytes: 1 << 30 },
        labels: [].into(),
        data_address: Ipv4Addr::LOCALHOST,
        version: "test".to_owned(),
        generic_resources: [].into(),
        devices: [].into(),
        unsupported_limits: Default::default(),
        memory_limit_bytes: None,
        lacks_ipv6_mtu: false,
    };
    ManagerConfig {
        directory: recording.path(directory),
        listen: SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0),
        advertise: "127.0.0.1:0".to_owned(),
        raft_id: None,
        engine,
        insecure_registries: Vec::new(),
        machine: None,
        may_be_restored: false,
    }
}

#[test]
fn stored_checkpoint_loads_without_loss() {
    for recording in recordings() {
        let checkpoint = read_disk(&recording).checkpoint.unwrap();
        let loaded =
            SalvagedState::from_backup(checkpoint.index, checkpoint.term, &checkpoint.objects).unwrap();
        assert_kept(&checkpoint.objects, &loaded.capture());
    }
}

/// The backup is the release's own result of applying the log up to the backup's index.
#[test]
fn stored_log_is_replayed_to_the_state_that_the_release_reached() {
    for recording in recordings() {
        let (summary, objects) = backup_objects(&recording);
        let mut disk = read_disk(&recording);
        assert!(disk.checkpoint.as_ref().unwrap().index + 30 < summary.index, "too few entries to replay");
        disk.entries.retain(|entry| entry.index <= summary.index);
        let replayed = SalvagedState::from_disk(&disk).unwrap();
        assert_eq!(replayed.cluster().format, recording.format);
        assert_kept(&objects, &replayed.capture());
    }
}

#[test]
fn stored_backup_loads_without_loss() {
    for recording in recordings() {
        let (summary, objects) = backup_objects(&recording);
        assert_kept(
            &objects,
            &SalvagedState::from_backup(summary.index, summary.term, &objects).unwrap().capture(),
        );
    }
}

#[test]
fn stored_tasks_survive_the_upgrade() {
    for recording in recordings() {
        let disk = read_disk(&recording);
        let stored = SalvagedState::from_disk(&disk).unwrap();
        let (mut nodes, tasks) = (stored.nodes().cloned().collect::<Vec<_>>(), stored.tasks());
        let before: BTreeSet<_> = tasks.filter(|task| task.is_live()).map(|task| task.id).collect();
        assert!(before.len() > 2, "format {}: too few tasks", recording.format);
        nodes.sort_by_key(|node| node.raft_id.is_none());
        let mut world = TestWorld::with_recorded_cluster(disk, &nodes);
        world.run_for(Duration::from_secs(60));
        assert_eq!(world.query(GetSecrets).unwrap().format, STATE_FORMAT);
        let state = world.core(0).applied_state();
        let after: BTreeSet<_> = state.tasks().filter(|task| task.is_live()).map(|task| task.id).collect();
        assert_eq!(after, before, "format {}", recording.format);
    }
}

#[tokio::test]
async fn stored_directory_starts_a_manager() {
    for recording in recordings() {
        let keyring = keyring(&recording);
        let unwrap = |wrapped: &str| keyring.unwrap_private_key(wrapped);
        let credentials =
            Credentials::load_encrypted(&recording.path("manager/node.pem"), unwrap).unwrap().unwrap();
        let manager =
            Manager::open(config(&recording, MANAGER_DIRECTORY), &credentials, keyring).await.unwrap();
        recorded_values::check(manager.engine(), recording.format).await;

        let image = manager.engine().query(GetImage("docker.io/library/app:1".to_owned())).await.unwrap();
        manager.stop().await;
        let store = ContentStore::open(recording.path(MANAGER_DIRECTORY).join("images")).unwrap();
        assert_eq!(store.size(&image.digest.parse().unwrap()).unwrap(), image.manifest_bytes);
        assert_eq!(store.list().unwrap().len(), 3, "manifest, configuration and layer");
    }
}

#[tokio::test]
async fn stored_backups_restore_a_cluster() {
    for recording in recordings() {
        for (name, key) in [("plain.backup", None), ("locked.backup", Some(unlock_key(&recording)))] {
            let config = config(&recording, &format!("{name}.restored"));
            let (manager, _) = Manager::restore(config, read_backup(&recording, name, key)).await.unwrap();
            recorded_values::check(manager.engine(), recording.format).await;
            manager.stop().await;
        }
    }
}
