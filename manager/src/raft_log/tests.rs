//! Tests of the Raft log with a power cut at every write and sync, and with corrupted bytes.

use std::sync::LazyLock;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::disk::{DiskFile, LogDisk};
use super::faulty_disk::{FaultyDisk, SurvivingWrites};
use super::*;
use crate::keys::DataKey;

const TEST_SEGMENT_BYTES: u64 = 4096;

fn open(disk: &FaultyDisk) -> Result<(SegmentLog<FaultyDisk>, RecoveredLog), LogError> {
    static KEY: LazyLock<DataKey> = LazyLock::new(DataKey::generate);
    SegmentLog::open_on(disk.clone(), TEST_SEGMENT_BYTES, &KEY)
}

fn entry(index: u64, term: u64) -> LogEntry {
    let length = usize::try_from(index * 37 % 300).expect("small");
    LogEntry { index, term, data: Bytes::from(vec![u8::try_from(index % 251).expect("a byte"); length]) }
}

/// Returns a disk with a fully synced log of a few segments.
fn disk_with_log() -> FaultyDisk {
    let disk = FaultyDisk::default();
    let (mut log, _) = open(&disk).expect("a new log");
    for index in 1..=60 {
        let state = Bytes::from(format!("state {index}"));
        log.append(Some(&state), &[entry(index, 1)]).expect("appended");
        log.sync().expect("synced");
    }
    disk
}

#[test]
fn synced_entries_survive_a_restart() {
    let (_, recovered) = open(&disk_with_log()).expect("opens");
    assert_eq!(recovered.entries, (1..=60).map(|index| entry(index, 1)).collect::<Vec<_>>());
    assert_eq!(recovered.hard_state.as_deref(), Some(&b"state 60"[..]));
}

#[test]
fn a_suffix_is_replaced_and_a_reset_discards_all_entries() {
    let disk = disk_with_log();
    let (mut log, _) = open(&disk).expect("opens");
    log.append(None, &[entry(30, 2), entry(31, 2)]).expect("appended");
    log.sync().expect("synced");
    let (mut log, recovered) = open(&disk).expect("opens");
    assert_eq!(
        recovered.entries.iter().map(|entry| entry.index).collect::<Vec<_>>(),
        (1..=31).collect::<Vec<_>>()
    );
    log.reset(100).expect("reset");
    log.append(None, &[entry(101, 3)]).expect("appended");
    log.sync().expect("synced");
    let (_, recovered) = open(&disk).expect("opens");
    assert_eq!(recovered.entries, [entry(101, 3)]);
    assert_eq!(recovered.hard_state.as_deref(), Some(&b"state 60"[..]));
}

#[test]
fn truncation_drops_whole_segments_and_keeps_the_hard_state() {
    let disk = disk_with_log();
    let (mut log, _) = open(&disk).expect("opens");
    let before = disk.list().expect("listed").len();
    log.truncate(60).expect("truncated");
    let after = disk.list().expect("listed").len();
    assert!(before > 2 && after == 1, "{before} segments, then {after}");
    let (_, recovered) = open(&disk).expect("opens");
    assert_eq!(recovered.hard_state.as_deref(), Some(&b"state 60"[..]));
    assert_eq!(recovered.entries.last(), Some(&entry(60, 1)));
}

#[test]
fn a_prepared_log_can_write_two_more_segments_on_a_full_disk() {
    let disk = disk_with_log();
    let (mut log, _) = open(&disk).expect("opens");
    assert!((0..1_000).any(|_| !log.preallocate()), "the log never finishes preparing");
    drop(log);
    let (mut log, _) = open(&disk).expect("opens");
    disk.set_full();
    let mut index = 60;
    let failure = loop {
        index += 1;
        assert!(index < 100_000, "appending never fails on a full disk");
        if let Err(error) = log.append(None, &[entry(index, 1)]).and_then(|()| log.sync()) {
            break error;
        }
    };
    assert!(failure.to_string().contains("create"), "{failure}");
    let segments = disk.list().expect("listed").iter().filter(|name| name.ends_with(".log")).count();
    let before = disk_with_log().list().expect("listed").len();
    assert_eq!(segments, before + 2);
}

/// Covers every byte, including the last record and the hard state. Bytes after the last record hold no data.
#[test]
fn a_flipped_byte_is_detected_or_harmless() {
    assert_flips_are_detected(7);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn each_flipped_byte_is_detected_or_harmless() {
    assert_flips_are_detected(1);
}

fn assert_flips_are_detected(step: usize) {
    let disk = disk_with_log();
    let (_, intact) = open(&disk.copy()).expect("opens");
    let mut found = 0;
    for name in disk.list().expect("listed") {
        let size = disk.open(&name).expect("there").size().expect("known");
        for at in (0..usize::try_from(size).expect("small")).step_by(step) {
            for flip in [0x01, 0xc0] {
                let corrupted = disk.copy();
                corrupted.edit_file(&name, |bytes| bytes[at] ^= flip);
                match open(&corrupted) {
                    Err(error @ LogError::Damaged { .. }) => {
                        let text = error.to_string();
                        assert!(text.contains(&name) && text.contains("swarmctl node rm"), "{text}");
                        found += 1;
                    }
                    Err(error) => panic!("{name} byte {at}: {error}"),
                    Ok((_, recovered)) => assert!(recovered == intact, "{name} byte {at} xor {flip:#x}"),
                }
            }
        }
    }
    assert!(found * step > 20_000, "{found}");
}

#[test]
fn a_segment_truncated_at_any_length_is_detected() {
    let disk = disk_with_log();
    for name in disk.list().expect("listed") {
        let size = disk.open(&name).expect("there").size().expect("known");
        for length in 0..usize::try_from(size).expect("small") {
            let corrupted = disk.copy();
            corrupted.edit_file(&name, |bytes| bytes.truncate(length));
            assert!(matches!(open(&corrupted), Err(LogError::Damaged { .. })), "{name} cut to {length}");
        }
    }
}

/// A zeroed sector looks unwritten, but the frames after it prove that it was durable.
#[test]
fn a_lost_sector_of_a_closed_log_is_detected_unless_it_is_the_last_one() {
    let disk = disk_with_log();
    let (mut log, intact) = open(&disk).expect("opens");
    log.close().expect("closed");
    for name in disk.list().expect("listed") {
        let bytes = disk.open(&name).expect("there").read_all().expect("read");
        let last = bytes.iter().rposition(|byte| *byte != 0).expect("a header") / 512 * 512;
        for at in (0..last).step_by(512) {
            let corrupted = disk.copy();
            corrupted.edit_file(&name, |bytes| bytes[at..at + 512].fill(0));
            match open(&corrupted) {
                Err(LogError::Damaged { .. }) => {}
                Err(error) => panic!("{name} sector at {at}: {error}"),
                Ok((_, recovered)) => assert!(recovered == intact, "{name} sector at {at}"),
            }
        }
    }
}

#[test]
fn a_log_is_encrypted_and_rejected_with_a_wrong_key() {
    let disk = FaultyDisk::default();
    let (mut log, _) = open(&disk).expect("opens");
    let canary = b"a secret of the operator";
    let secret = LogEntry { index: 1, term: 1, data: Bytes::from_static(canary) };
    log.append(Some(&Bytes::from_static(canary)), &[secret]).expect("appended");
    log.close().expect("closed");
    for name in disk.list().expect("listed") {
        let bytes = disk.open(&name).expect("there").read_all().expect("read");
        assert!(!bytes.windows(8).any(|window| window == &canary[..8]), "{name}");
    }
    let error = SegmentLog::open_on(disk, TEST_SEGMENT_BYTES, &DataKey::generate()).expect_err("another key");
    assert!(error.to_string().contains("data key"), "{error}");
}

#[test]
fn after_a_failed_sync_nothing_is_written_any_more() {
    let disk = disk_with_log();
    let (mut log, _) = open(&disk).expect("opens");
    log.append(None, &[entry(61, 1)]).expect("appended");
    disk.fail_syncs();
    assert!(matches!(log.sync(), Err(LogError::Io { action: "sync", .. })));
    assert!(matches!(log.sync(), Err(LogError::Poisoned)));
    assert!(matches!(log.append(None, &[entry(62, 1)]), Err(LogError::Poisoned)));
}

#[test]
fn a_missing_or_truncated_segment_stops_the_manager() {
    let names = disk_with_log().list().expect("listed");
    for name in &names[..names.len() - 1] {
        let disk = disk_with_log();
        disk.edit_file(name, |bytes| bytes.truncate(bytes.len() / 2));
        assert!(matches!(open(&disk), Err(LogError::Damaged { .. })), "{name} truncated");
    }
    let disk = disk_with_log();
    disk.remove(&names[1]).expect("removed");
    assert!(matches!(open(&disk), Err(LogError::Damaged { .. })));
}

/// A model of the appends, which defines the states that the log may recover to.
#[derive(Debug, Default, Clone)]
struct LogModel {
    /// The hard state and entries after each append.
    states: Vec<(Option<Bytes>, Vec<LogEntry>)>,
    /// The position in `states` of the last synced state. Recovery must not return an earlier state.
    synced: usize,
    /// The index up to which entries may have been deleted.
    truncated: u64,
}

impl LogModel {
    fn from_recovered(recovered: &RecoveredLog) -> Self {
        Self { states: vec![(recovered.hard_state.clone(), recovered.entries.clone())], ..Self::default() }
    }

    fn last(&self) -> (Option<Bytes>, Vec<LogEntry>) {
        self.states.last().cloned().unwrap_or_default()
    }

    fn append(&mut self, state: Bytes, batch: &[LogEntry]) {
        let (_, mut entries) = self.last();
        entries.retain(|entry| entry.index < batch[0].index);
        entries.extend_from_slice(batch);
        self.states.push((Some(state), entries));
    }

    fn reset(&mut self) {
        let (state, _) = self.last();
        self.states.push((state, Vec::new()));
    }

    fn synced(&mut self) {
        self.synced = self.states.len().saturating_sub(1);
    }

    /// Whether `recovered` is the last synced state or a later one, apart from truncated leading entries.
    fn allows(&self, recovered: &RecoveredLog) -> bool {
        self.states[self.synced..].iter().any(|(state, entries)| {
            let gone = entries.len().saturating_sub(recovered.entries.len());
            *state == recovered.hard_state
                && entries[gone..] == recovered.entries[..]
                && entries[..gone].iter().all(|entry| entry.index <= self.truncated)
        })
    }
}

/// Performs random appends, suffix replacements, syncs, truncations and resets until the power is cut.
fn run_workload(
    log: &mut SegmentLog<FaultyDisk>,
    model: &mut LogModel,
    random: &mut StdRng,
) -> Result<(), LogError> {
    let term = model.last().1.last().map_or(1, |entry| entry.term + 1);
    for step in 0..40 {
        let last = model.last().1.last().map_or(0, |entry| entry.index);
        let next = if random.random_bool(0.15) { last.max(2) - 1 } else { last + 1 };
        let next = next.max(model.truncated + 1);
        let batch: Vec<LogEntry> =
            (next..next + random.random_range(1..4)).map(|index| entry(index, term)).collect();
        let state = Bytes::from(format!("{term:03} {step:03}"));
        model.append(state.clone(), &batch);
        log.append(Some(&state), &batch)?;
        if random.random_bool(0.6) {
            log.sync()?;
            model.synced();
        }
        if random.random_bool(0.1) {
            // The log syncs before it deletes, so either all appends are durable or the deletion has not started.
            model.truncated = model.last().1.last().map_or(0, |entry| entry.index);
            log.truncate(model.truncated)?;
            model.synced();
        }
        if random.random_bool(0.1) {
            log.preallocate();
        }
        if random.random_bool(0.03) {
            model.reset();
            log.reset(model.truncated)?;
        }
    }
    log.close()?;
    model.synced();
    Ok(())
}

/// Runs the workload with a power cut at `operation`, if it gets that far. Returns the updated model.
fn run_until(operation: usize, seed: u64, disk: &FaultyDisk, before: &LogModel) -> LogModel {
    disk.cut_power_at(operation);
    let mut model = before.clone();
    let mut random = StdRng::seed_from_u64(seed);
    let result = open(disk).and_then(|(mut log, recovered)| {
        assert!(before.states.is_empty() || before.allows(&recovered), "{recovered:?}");
        let last = recovered.entries.last().map_or(u64::MAX, |entry| entry.index);
        model = LogModel { truncated: before.truncated.min(last), ..LogModel::from_recovered(&recovered) };
        run_workload(&mut log, &mut model, &mut random)
    });
    assert!(result.is_ok() || !disk.has_power(), "{result:?}");
    model
}

fn check_after_cut(
    disk: &FaultyDisk,
    model: &LogModel,
    surviving: SurvivingWrites<'_>,
    scenario: &str,
) -> FaultyDisk {
    let scenario = format!("{scenario}, {surviving:?} left");
    let after = disk.after_power_cut(surviving);
    let (_, recovered) = open(&after.copy()).unwrap_or_else(|error| panic!("{scenario}: {error}"));
    let is_allowed = model.states.is_empty() || model.allows(&recovered);
    assert!(is_allowed, "{scenario}: not what was synced, or more: {recovered:?}");
    after
}

/// Cuts the power at every write, sync and directory change, and tears the last write in every possible way.
#[test]
fn a_power_cut_anywhere_loses_nothing_that_was_synced() {
    assert_power_cuts_lose_nothing(&[1]);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_power_cut_at_each_byte_loses_nothing_that_was_synced() {
    assert_power_cuts_lose_nothing(&[0, 2]);
}

fn assert_power_cuts_lose_nothing(seeds: &[u64]) {
    for &seed in seeds {
        let disk = FaultyDisk::default();
        run_until(usize::MAX, seed, &disk, &LogModel::default());
        let operations = disk.operation_count();
        assert!(operations > 80, "{operations}");
        for cut in 0..operations {
            let scenario = format!("seed {seed}, cut at operation {cut} of {operations}");
            let disk = FaultyDisk::default();
            let model = run_until(cut, seed, &disk, &LogModel::default());
            check_after_cut(&disk, &model, SurvivingWrites::Nothing, &scenario);
            check_after_cut(&disk, &model, SurvivingWrites::Everything, &scenario);
            let step = if seed == 0 { 1 } else { 17 };
            for bytes in (0..disk.last_write_len()).step_by(step) {
                check_after_cut(&disk, &model, SurvivingWrites::TornAt(bytes), &scenario);
            }
            for mixture in 0..6 {
                let mut random = StdRng::seed_from_u64(mixture);
                check_after_cut(&disk, &model, SurvivingWrites::Random(&mut random), &scenario);
            }
        }
    }
}

/// Cuts the power repeatedly, including during recovery from the previous cut, and kills processes in between.
#[test]
fn power_cuts_during_recovery_lose_nothing_that_was_synced() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut disk = FaultyDisk::default();
        let mut model = LogModel::default();
        for life in 0..8 {
            let scenario = format!("seed {seed}, life {life}");
            let last = if random.random_bool(0.3) { 8 } else { 120 };
            let operation = random.random_range(0..last);
            model = run_until(operation, random.random(), &disk, &model);
            disk = if random.random_bool(0.2) {
                disk.restart()
            } else {
                check_after_cut(&disk, &model, SurvivingWrites::Random(&mut random), &scenario)
            };
        }
    }
}
