//! Compares the objects that this version loads with the objects that the release wrote, and starts managers from them.

use std::net::{Ipv4Addr, SocketAddrV4};

use swarm_image::ContentStore;
use swarm_manager::backup::{Backup, BackupReader};
use swarm_manager::keys::{Keyring, OpenedKeyFile, UnlockKey};
use swarm_manager::{Manager, ManagerConfig};
use swarm_manager_core::api::GetImage;
use swarm_manager_core::recovery::SalvagedState;
use swarm_model::{EngineDescription, Platform, Resources};
use swarm_pki::Credentials;
use swarm_stored::{Recording, recordings};

use crate::files::{MANAGER_DIRECTORY, assert_kept, backup_objects, read_disk, replay};
use crate::recorded_values;

fn unlock_key(recording: &Recording) -> UnlockKey {
    recording.text("unlock-key").parse().unwrap()
}

fn keyring(recording: &Recording) -> Keyring {
    let OpenedKeyFile::Locked(locked) = Keyring::open(&recording.path(MANAGER_DIRECTORY)).unwrap() else {
        panic!("not locked")
    };
    locked.unlock(&unlock_key(recording)).unwrap()
}

fn read_backup(recording: &Recording, name: &str, key: Option<UnlockKey>) -> Backup {
    let mut reader = BackupReader::new(key);
    reader.push(&recording.read(name)).unwrap();
    reader.finish().unwrap()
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
        let (summary, objects) = backup_objects(&recording, "plain.backup");
        let disk = read_disk(&recording);
        assert!(disk.checkpoint.as_ref().unwrap().index + 30 < summary.index, "too few entries to replay");
        let replayed = replay(&disk, summary.index);
        assert_eq!(replayed.cluster().format, recording.format);
        assert_kept(&objects, &replayed.capture());
    }
}

#[test]
fn stored_backup_loads_without_loss() {
    for recording in recordings() {
        let (summary, objects) = backup_objects(&recording, "plain.backup");
        assert_kept(
            &objects,
            &SalvagedState::from_backup(summary.index, summary.term, &objects).unwrap().capture(),
        );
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
