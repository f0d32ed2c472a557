//! Tests of recovery from a backup or from a survivor's disk, and of backups that cannot be restored.

use swarm_manager_core::ManagerCore;
use swarm_manager_core::api::{AdmitNode, AnyResponse, ListNodes, Request};
use swarm_manager_core::interface::{Config, Effect, Event, RequestId};
use swarm_model::{NodeRole, Principal};
use swarm_test_support::Deadline;
use tempfile::TempDir;

use super::*;
use crate::backup::{self, BackupReader, ReadBackupError};
use crate::engine::tests::{create_cluster, new_node};
use crate::keys::UnlockKey;

const RAFT_ID: u64 = 1;

/// Returns the disk contents of a single-manager cluster after some writes.
fn stored_cluster(nodes: u128) -> RecoveredState {
    let config = Config::new(NodeId::from_u128(1), RAFT_ID, [3; 32]);
    let mut stored = RecoveredState::default();
    let mut effects = Vec::new();
    let mut core = ManagerCore::new(config, stored.clone(), now(), &mut effects).expect("starts");
    let mut requests = vec![Request::command(Box::new(create_cluster()))];
    let worker = |number| NewNode { role: NodeRole::Worker, manager_address: None, ..new_node(number) };
    let node = |number| if number <= 3 { new_node(number) } else { worker(number) };
    requests.extend((2..=nodes).map(|number| Request::command(AdmitNode(node(number)))));
    for (request, id) in requests.into_iter().zip(1..) {
        let event = Event::Request { id: RequestId(id), caller: Principal::Manager, request };
        core.handle(now(), event, &mut effects);
        let mut answered = false;
        let deadline = Deadline::start();
        while !answered {
            deadline.check("the reply");
            core.handle(now(), Event::Wakeup, &mut effects);
            for effect in std::mem::take(&mut effects) {
                match effect {
                    Effect::Persist(persist) => {
                        stored.entries.extend(persist.entries);
                        stored.hard_state = persist.hard_state.or(stored.hard_state.take());
                        let event = Event::Persisted { ready_number: persist.ready_number };
                        core.handle(now(), event, &mut effects);
                    }
                    Effect::Reply { result, .. } => {
                        assert!(!matches!(result.expect("taken"), AnyResponse::Nothing(())));
                        answered = true;
                    }
                    _ => {}
                }
            }
        }
    }
    stored
}

fn backup(salvage: &SalvagedState, unlock: Option<&UnlockKey>) -> Vec<u8> {
    let mut file = Vec::new();
    let written = backup::write(&salvage.capture(), None, unlock, &mut |bytes| {
        file.extend(bytes);
        true
    });
    written.expect("written");
    file
}

fn read(file: &[u8], unlock: Option<UnlockKey>) -> Result<backup::Backup, ReadBackupError> {
    let mut reader = BackupReader::new(unlock);
    for bytes in file.chunks(1_000) {
        reader.push(bytes)?;
    }
    reader.finish()
}

#[test]
fn a_backup_is_restored_to_an_empty_disk_as_it_was() {
    let salvage = SalvagedState::from_disk(&stored_cluster(40)).expect("readable");
    let key = UnlockKey::generate();
    for unlock in [None, Some(key)] {
        let file = backup(&salvage, unlock.as_ref());
        let clear = file.windows(7).any(|window| window == b"host-17");
        assert_eq!(clear, unlock.is_none(), "only an encrypted one tells nothing");
        let found = read(&file, unlock.clone()).expect("whole");
        assert_eq!((found.state.nodes, found.state.index), (40, salvage.capture().index()));
        let (directory, data_key) = (TempDir::new().expect("a directory"), DataKey::generate());
        restore(directory.path(), &data_key, found, new_node(77)).expect("restored");
        let disk = OfflineStore::open(directory.path(), &data_key).expect("opens");
        let again = SalvagedState::from_disk(&disk.recovered).expect("readable");
        let names: Vec<_> = again.capture().nodes().map(|node| node.engine.hostname.clone()).collect();
        assert!(names.contains(&"host-77".to_owned()) && again.managers().count() == 1, "{names:?}");
    }
}

#[test]
fn a_corrupt_backup_or_a_wrong_key_is_detected_before_any_change() {
    let salvage = SalvagedState::from_disk(&stored_cluster(3)).expect("readable");
    let (key, other) = (UnlockKey::generate(), UnlockKey::generate());
    let file = backup(&salvage, Some(&key));
    assert!(matches!(read(&file, Some(other)), Err(ReadBackupError::WrongKey { provided: Some(_), .. })));
    assert!(matches!(read(&file, None), Err(ReadBackupError::WrongKey { provided: None, .. })));
    for at in (0..file.len()).step_by(7) {
        let mut hurt = file.clone();
        hurt[at] ^= 0x10;
        assert!(read(&hurt, Some(key.clone())).is_err(), "byte {at}");
        assert!(read(&file[..at], Some(key.clone())).is_err(), "cut at {at}");
    }
}

#[test]
fn a_survivor_becomes_the_only_manager_even_if_recovery_is_interrupted() {
    let stored = stored_cluster(3);
    let data_key = DataKey::generate();
    for crash in [false, true] {
        let directory = TempDir::new().expect("a directory");
        let mut disk = OfflineStore::open(directory.path(), &data_key).expect("opens");
        disk.log.append(stored.hard_state.as_ref(), &stored.entries).expect("appended");
        disk.log.close().expect("closed");
        drop(disk);
        if crash {
            // Simulates a crash after the checkpoint is written but before the log is.
            let mut disk = OfflineStore::open(directory.path(), &data_key).expect("opens");
            let salvage = SalvagedState::from_disk(&disk.recovered).expect("readable");
            let survivor = SoleManager::Existing(NodeId::from_u128(1));
            let refounded = salvage.force_new_cluster(&survivor, now()).expect("a manager");
            disk.checkpoints.replace(&refounded.state).expect("written");
        } else {
            recover(directory.path(), &data_key, NodeId::from_u128(1)).expect("recovered");
        }
        let (path, out) = (directory.path(), Box::new(|_, _| {}));
        let raft_id = swarm_manager_core::first_raft_id(NodeId::from_u128(1));
        let config = Config::new(NodeId::from_u128(1), raft_id, [4; 32]);
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(async {
            let engine = crate::engine::Engine::start(config, path, &data_key, out).expect("starts");
            let leads = |now: &_| matches!(now, swarm_manager_core::interface::Leadership::Leader { .. });
            engine.leadership().wait_for(leads).await.expect("it leads");
            let nodes = engine.query(ListNodes).await.expect("it answers");
            assert_eq!(nodes.len(), 1, "the other managers are out");
            engine.stop().await;
        });
    }
}
