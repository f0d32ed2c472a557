//! Tests that the agent state of earlier releases loads without data loss.

use swarm_model::TaskState;
use swarm_stored::{Encoding, assert_json_kept, check_samples, entries, recordings, recordings_since};

use super::*;

const STATE: &str = "worker/agent/state";

#[test]
fn stored_samples_decode_without_loss() {
    check_samples::<NodeRecord>("agent-node", Encoding::Json);
    check_samples::<StoredTask>("agent-task", Encoding::Json);
    check_samples::<NetworkTable>("agent-network", Encoding::Json);
}

#[test]
fn recorded_state_loads_without_loss() {
    for recording in recordings() {
        let directory = recording.path(STATE);
        let mut files = entries(&directory.join("tasks"));
        files.retain(|file| file.extension().is_some_and(|extension| extension == "json"));
        let networks = if recording.format == 0 { Vec::new() } else { entries(&directory.join("networks")) };
        let stored = StateStore::open(&directory).unwrap().load().unwrap();

        assert_json_kept(&directory.join("node.json"), &stored.node);
        assert_eq!((stored.tasks.len(), stored.networks.len()), (files.len(), networks.len()));
        for (file, record) in files.iter().zip(&stored.tasks) {
            let task = StoredTask { record: record.clone(), ..read(file).unwrap().unwrap() };
            assert_json_kept(file, &task);
        }
        networks.iter().zip(stored.networks.values()).for_each(|(file, table)| assert_json_kept(file, table));

        let task = |name| stored.tasks.iter().find(|task| task.assignment.service_name == name).unwrap();
        let (db, failed) = (task("db"), task("failed").ended.as_ref().unwrap());
        assert_eq!((failed.state, failed.exit_code), (TaskState::Failed, Some(7)));
        assert!(db.ended.is_none());
        if recording.format >= 12 {
            assert_eq!(stored.node.health_port, 13999);
            assert!(db.assignment.keeps_data && db.readiness.is_some());
            assert_eq!(task("sidecar").assignment.network_of, Some(db.assignment.task));
        }
    }
}

#[test]
fn the_next_snapshot_time_follows_the_recorded_time() {
    for recording in recordings_since(12) {
        let last: u64 = recording.text(&format!("{STATE}/moment.json")).parse().unwrap();
        let store = StateStore::open(&recording.path(STATE)).unwrap();
        assert_eq!(store.next_snapshot_time(Timestamp::ZERO).unwrap().as_micros(), last + 1);
    }
}
