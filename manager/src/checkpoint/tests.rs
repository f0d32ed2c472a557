//! Tests of checkpoint contents, of power cuts at every step, and of corruption on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use swarm_manager_core::interface::{ObjectKey, StoredObject};
use tempfile::TempDir;

use super::database::CommitStep;
use super::*;

/// A small segment size, so that sled reuses segments. The chunks in these tests are far below a quarter of it.
const TEST_SEGMENT_BYTES: usize = 64 << 10;
const SECTOR_BYTES: usize = 512;

static KEY: LazyLock<DataKey> = LazyLock::new(DataKey::generate);

fn object(key: &str, size: usize) -> StoredObject {
    let value = (0..size).map(|at| u8::try_from(at % 251).expect("a byte")).collect::<Vec<_>>();
    StoredObject { key: ObjectKey(Bytes::copy_from_slice(key.as_bytes())), value: value.into() }
}

fn checkpoint(index: u64, changed: Vec<StoredObject>, removed: &[&str]) -> Checkpoint {
    let removed = removed.iter().map(|key| ObjectKey(Bytes::copy_from_slice(key.as_bytes()))).collect();
    Checkpoint { index, term: 3, conf_state: Bytes::from_static(b"voters"), changed, removed }
}

#[test]
fn checkpoints_accumulate_across_restarts() {
    let directory = scratch_directory();
    let (mut store, state) = CheckpointStore::open(directory.path(), &KEY).expect("opens");
    assert_eq!(state, None);
    store
        .write(&checkpoint(5, vec![object("a", 10), object("ab", 300_000), object("b", 0)], &[]))
        .expect("written");
    store.write(&checkpoint(9, vec![object("ab", 5), object("c", 70_000)], &["b"])).expect("written");
    drop(store);
    let (mut store, state) = CheckpointStore::open(directory.path(), &KEY).expect("opens");
    let state = state.expect("a checkpoint");
    assert_eq!((state.index, state.term, &state.conf_state[..]), (9, 3, &b"voters"[..]));
    assert_eq!(state.objects, [object("a", 10), object("ab", 5), object("c", 70_000)]);
    let other =
        CheckpointState { index: 20, term: 4, conf_state: Bytes::new(), objects: vec![object("z", 1)] };
    store.replace(&other).expect("replaced");
    drop(store);
    assert_eq!(CheckpointStore::open(directory.path(), &KEY).expect("opens").1, Some(other));
}

#[test]
fn a_checkpoint_is_encrypted_and_a_wrong_key_does_not_modify_it() {
    let directory = scratch_directory();
    let (mut store, _) = CheckpointStore::open(directory.path(), &KEY).expect("opens");
    let canary = b"a secret of the operator";
    let secret = |key: &[u8]| StoredObject {
        key: ObjectKey(Bytes::copy_from_slice(key)),
        value: Bytes::from(canary.repeat(10_000)),
    };
    store.write(&checkpoint(5, vec![secret(canary), secret(b"plain")], &[])).expect("written");
    drop(store);
    let before = COPY_DIRECTORIES.map(|name| read_files(&directory.path().join(name)));
    for (name, bytes) in before.iter().flatten() {
        assert!(!bytes.windows(8).any(|window| window == &canary[..8]), "{name}");
    }
    let error = CheckpointStore::open(directory.path(), &DataKey::generate()).expect_err("another key");
    assert!(matches!(&error, CheckpointError::WrongKey { .. }), "{error}");
    let (_, state) = CheckpointStore::open(directory.path(), &KEY).expect("opens");
    assert_eq!(state.expect("there").objects, [secret(canary), secret(b"plain")]);
}

/// Creates a temporary directory, in memory if possible, because these tests only simulate the effect of syncs.
fn scratch_directory() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory")
}

type Files = BTreeMap<String, Vec<u8>>;

fn read_files(directory: &Path) -> Files {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    // Skips files that sled removes concurrently.
    names
        .filter_map(|entry| Some((entry.file_name().into_string().ok()?, fs::read(entry.path()).ok()?)))
        .collect()
}

/// The files of one copy on a disk that may lose unsynced writes.
#[derive(Debug, Default, Clone)]
struct SimulatedCopy {
    /// The files as read just before the last successful sync. At least this content is durable.
    durable: Files,
    before_sync: Files,
    current: Files,
}

impl SimulatedCopy {
    /// Simulates a power cut: each sector, file length and directory entry randomly has its old or its new state.
    fn after_power_cut(&self, random: &mut StdRng) -> Files {
        let names: BTreeSet<&String> = self.durable.keys().chain(self.current.keys()).collect();
        let mut left = Files::new();
        for name in names {
            match (self.durable.get(name), self.current.get(name)) {
                (Some(old), Some(new)) => drop(left.insert(name.clone(), mix_sectors(old, new, random))),
                (Some(only), None) | (None, Some(only)) => {
                    // sled syncs its other files before it renames them, so only the directory entry can be lost.
                    if name == "db" || random.random_bool(0.5) {
                        left.insert(name.clone(), only.clone());
                    }
                }
                (None, None) => {}
            }
        }
        left
    }
}

fn mix_sectors(old: &[u8], new: &[u8], random: &mut StdRng) -> Vec<u8> {
    let length = if random.random_bool(0.5) { old.len() } else { new.len() };
    let mut bytes = old.to_vec();
    bytes.resize(length, 0);
    let kept = [0.0, 0.1, 0.5, 0.9, 1.0][random.random_range(0..5)];
    for (sector, new) in bytes.chunks_mut(SECTOR_BYTES).zip(new.chunks(SECTOR_BYTES)) {
        if random.random_bool(kept) {
            let count = sector.len().min(new.len());
            sector[..count].copy_from_slice(&new[..count]);
        }
    }
    bytes
}

/// Records both copies at every step of every commit.
#[derive(Default)]
struct CommitRecorder {
    copies: [SimulatedCopy; 2],
    /// Both copies at each step.
    snapshots: Vec<[SimulatedCopy; 2]>,
    acknowledged_at_step: Vec<usize>,
    /// The write marker at each step. It is always synced.
    markers: Vec<Vec<u8>>,
    acknowledged: usize,
}

impl CommitRecorder {
    fn record_step(&mut self, path: &Path, step: CommitStep) {
        let which = usize::from(path.ends_with(COPY_DIRECTORIES[1]));
        let seen = &mut self.copies[which];
        seen.current = read_files(path);
        match step {
            CommitStep::Written => {}
            CommitStep::Flushed => seen.before_sync = seen.current.clone(),
            CommitStep::Synced => seen.durable = std::mem::take(&mut seen.before_sync),
        }
        self.snapshots.push(self.copies.clone());
        self.acknowledged_at_step.push(self.acknowledged);
        self.markers
            .push(fs::read(path.with_file_name(write_marker::MARKER_FILE)).expect("the marker exists"));
    }
}

/// Writes random checkpoints. Returns the state after each round, and the recorded steps.
fn write_random_checkpoints(seed: u64, rounds: usize) -> (Vec<Option<CheckpointState>>, CommitRecorder) {
    let directory = scratch_directory();
    let (mut store, _) =
        CheckpointStore::open_with(directory.path(), TEST_SEGMENT_BYTES, &KEY).expect("opens");
    let recorder = Arc::new(Mutex::new(CommitRecorder::default()));
    {
        let mut recorder = recorder.lock().expect("whole");
        for (seen, name) in recorder.copies.iter_mut().zip(COPY_DIRECTORIES) {
            // Opening the store has synced the files.
            seen.durable = read_files(&directory.path().join(name));
            seen.current = seen.durable.clone();
        }
    }
    for database in [&mut store.first_copy, &mut store.second_copy] {
        let recorder = Arc::clone(&recorder);
        database.observer = Some(Arc::new(move |path: &Path, step| {
            recorder.lock().expect("whole").record_step(path, step);
        }));
    }
    let mut random = StdRng::seed_from_u64(seed);
    let mut objects: BTreeMap<String, StoredObject> = BTreeMap::new();
    let mut states = vec![None];
    for round in 1..=rounds {
        let mut changed = BTreeMap::new();
        for _ in 0..random.random_range(1..100) {
            let key = format!("key {:03}", random.random_range(0..300));
            changed.insert(key.clone(), object(&key, random.random_range(0..500)));
        }
        let removed: Vec<String> = objects
            .keys()
            .filter(|key| !changed.contains_key(*key) && random.random_bool(0.1))
            .cloned()
            .collect();
        removed.iter().for_each(|key| drop(objects.remove(key)));
        objects.extend(changed.clone());
        let state = CheckpointState {
            index: round as u64,
            term: 3,
            conf_state: Bytes::from_static(b"voters"),
            objects: objects.values().cloned().collect(),
        };
        if random.random_bool(0.1) {
            store.replace(&state).expect("replaced");
        } else {
            let removed: Vec<&str> = removed.iter().map(String::as_str).collect();
            let changed = changed.into_values().collect();
            store.write(&checkpoint(round as u64, changed, &removed)).expect("written");
        }
        states.push(Some(state));
        recorder.lock().expect("whole").acknowledged = round;
    }
    drop(store);
    let recorder = std::mem::take(&mut *recorder.lock().expect("whole"));
    (states, recorder)
}

fn create_store_from(copies: [&Files; 2]) -> TempDir {
    let directory = scratch_directory();
    for (name, files) in COPY_DIRECTORIES.iter().zip(copies) {
        let copy = directory.path().join(name);
        fs::create_dir(&copy).expect("made");
        for (name, bytes) in files {
            fs::write(copy.join(name), bytes).expect("written");
        }
    }
    directory
}

fn read_state(directory: &TempDir) -> Result<Option<CheckpointState>, CheckpointError> {
    CheckpointStore::open_with(directory.path(), TEST_SEGMENT_BYTES, &KEY).map(|(_, state)| state)
}

/// Cuts the power at every step of every commit, with a random mix of old and new sectors in the copies.
#[test]
fn a_power_cut_anywhere_leaves_the_last_checkpoint_or_the_next() {
    assert_power_cuts_are_survived(1, 5);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_power_cut_in_a_long_history_leaves_the_last_checkpoint_or_the_next() {
    assert_power_cuts_are_survived(2, 16);
}

fn assert_power_cuts_are_survived(seeds: u64, checkpoints: usize) {
    for seed in 0..seeds {
        let (states, recorder) = write_random_checkpoints(seed, checkpoints);
        let mut random = StdRng::seed_from_u64(seed);
        for (moment, (copies, acknowledged)) in
            recorder.snapshots.iter().zip(&recorder.acknowledged_at_step).enumerate()
        {
            let left = copies.each_ref().map(|seen| seen.after_power_cut(&mut random));
            let directory = create_store_from(left.each_ref());
            fs::write(directory.path().join(write_marker::MARKER_FILE), &recorder.markers[moment])
                .expect("written");
            let state =
                read_state(&directory).unwrap_or_else(|error| panic!("moment {moment}: {}", chain(&error)));
            let next = (acknowledged + 1).min(states.len() - 1);
            assert!(
                [&states[*acknowledged], &states[next]].contains(&&state),
                "seed {seed}, moment {moment}: index {:?} instead of {acknowledged}",
                state.map(|state| state.index)
            );
        }
    }
}

/// The files of a copy with one checkpoint.
fn copy_at(index: u64, key: &DataKey) -> Files {
    let directory = scratch_directory();
    let (mut store, _) =
        CheckpointStore::open_with(directory.path(), TEST_SEGMENT_BYTES, key).expect("opens");
    store.write(&checkpoint(index, vec![object("a", 10)], &[])).expect("written");
    drop(store);
    read_files(&directory.path().join(COPY_DIRECTORIES[0]))
}

/// Returns the recovered index after a write to the copy `written` was interrupted while `other` had index 5.
fn index_after_interruption(copy_number: u8, written: &Files, other: &Files) -> u64 {
    let directory = create_store_from(if copy_number == 0 { [written, other] } else { [other, written] });
    let marker = WriteMarker::create_cleared(directory.path()).expect("created");
    marker.set(Some(PendingWrite { copy_number, other_copy_index: 5 })).expect("written");
    let index = read_state(&directory).expect("opens").expect("a checkpoint").index;
    assert!(
        WriteMarker::read(directory.path()).is_none() && !directory.path().join(TEMPORARY_DIRECTORY).exists()
    );
    index
}

#[test]
fn a_copy_that_was_being_written_is_not_opened() {
    // Opening this copy would fail the start.
    let unusable = copy_at(9, &DataKey::generate());
    for copy in 0..2 {
        assert_eq!(index_after_interruption(copy, &unusable, &copy_at(5, &KEY)), 5);
    }
}

#[test]
fn a_copy_that_was_being_written_is_kept_if_the_other_is_damaged() {
    let mut garbled = copy_at(5, &KEY);
    garbled.get_mut("db").expect("there").fill(0xa5);
    for other in [garbled, copy_at(4, &KEY), Files::new()] {
        for copy in 0..2 {
            assert_eq!(index_after_interruption(copy, &copy_at(9, &KEY), &other), 9);
        }
    }
}

/// Flipped bytes and truncation are repaired if they affect one copy, and detected if they affect both.
#[test]
fn damage_is_repaired_from_the_other_copy_or_detected() {
    let (states, recorder) = write_random_checkpoints(7, 12);
    let last = states.last().expect("some");
    let whole = recorder.copies.map(|seen| seen.current);
    let mut random = StdRng::seed_from_u64(7);
    let mut found = 0;
    for round in 0..60 {
        let mut corrupted = whole.clone();
        let damaged: &[usize] = if round % 3 == 2 { &[0, 1] } else { &[round % 3] };
        for copy in damaged {
            let names: Vec<String> =
                corrupted[*copy].keys().filter(|name| *name != "conf").cloned().collect();
            let bytes = corrupted[*copy].get_mut(&names[random.random_range(0..names.len())]).expect("there");
            for _ in 0..random.random_range(1..20) {
                let at = random.random_range(0..bytes.len().max(1));
                match bytes.get_mut(at) {
                    Some(byte) => *byte ^= 1 << random.random_range(0..8),
                    None => break,
                }
            }
            if random.random_bool(0.2) {
                bytes.truncate(random.random_range(0..bytes.len().max(1)));
            }
        }
        let directory = create_store_from(corrupted.each_ref());
        match read_state(&directory) {
            Ok(state) if damaged.len() == 1 => assert!(state == *last, "round {round}"),
            // An older checkpoint is valid here. The gap between it and the Raft log is detected elsewhere.
            Ok(state) => assert!(states.contains(&state), "round {round}"),
            Err(error) => {
                assert_eq!(damaged.len(), 2, "round {round}: {}", chain(&error));
                found += 1;
            }
        }
    }
    assert!(found > 0);
}
