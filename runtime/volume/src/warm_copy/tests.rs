//! Tests that warm copies stay consistent across interruptions.

use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::process::Command;

use super::*;
use crate::sender::{ChangeDetection, Options, SendError, Sender};

/// Creates a volume and a directory for its copies on tmpfs. On a disk, each round would wait for a sync of the whole disk.
fn filled_volume() -> (tempfile::TempDir, PathBuf, PathBuf) {
    let home = tempfile::tempdir_in("/dev/shm").unwrap();
    let (volume, copies) = (home.path().join("volume"), home.path().join("copies"));
    fs::create_dir(&copies).unwrap();
    fill(&volume);
    (home, volume, copies)
}

fn destination(directory: &Path) -> Destination<'_> {
    Destination { directory, name: "data", id: "1", keep_free_bytes: 0, free_up_space: None }
}

fn snapshot_at(at_micros: u64) -> SnapshotId {
    SnapshotId { epoch: 1, at_micros }
}

/// Receives the intervals that `send` produces into a warm copy, and returns the reported snapshots.
fn run_transfer(
    volume: &Path,
    directory: &Path,
    send: impl FnOnce(&mut Sender<UnixStream>),
) -> Vec<SnapshotId> {
    let (sender_stream, receiver_stream) = UnixStream::pair().unwrap();
    let directory = directory.to_owned();
    let receiver = std::thread::spawn(move || {
        let mut snapshots = Vec::new();
        receive_warm_copy(receiver_stream, destination(&directory), |moment| snapshots.push(moment.snapshot))
            .unwrap_err();
        snapshots
    });
    let options = Options { detection: ChangeDetection::Hashing, ..Options::default() };
    let mut sender = Sender::start(volume, sender_stream, &options).unwrap();
    send(&mut sender);
    drop(sender);
    receiver.join().unwrap()
}

fn send_interval(sender: &mut Sender<UnixStream>, at: u64) {
    sender.run_round().unwrap();
    sender.run_frozen_round().unwrap();
    sender.end_interval(Some(snapshot_at(at))).unwrap();
}

/// Lists the path, type, mode, links and checksum of everything below a directory.
fn describe_tree(directory: &Path) -> String {
    let script = "find . ! -type d -printf '%P %y %m %n %l\n' -o -printf '%P %y %m\n' | sort; find . -type f | sort | xargs md5sum";
    let output = Command::new("sh").args(["-c", script]).current_dir(directory).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn fill(volume: &Path) {
    fs::create_dir_all(volume.join("a/deep")).unwrap();
    fs::write(volume.join("large"), vec![7; 3 << 20]).unwrap();
    for name in ["log", "a/x", "a/deep/y", "swap-1", "swap-2", "kind"] {
        fs::write(volume.join(name), name.repeat(2000)).unwrap();
    }
    fs::hard_link(volume.join("a/x"), volume.join("second")).unwrap();
}

/// Renames and replaces files in ways that would corrupt the copy if a step were applied twice.
fn change_files(volume: &Path) {
    let path = |name: &str| volume.join(name);
    fs::rename(path("log"), path("log.1")).unwrap();
    fs::write(path("log"), "new").unwrap();
    fs::rename(path("swap-1"), path("swap")).unwrap();
    fs::rename(path("swap-2"), path("swap-1")).unwrap();
    fs::rename(path("swap"), path("swap-2")).unwrap();
    fs::rename(path("a/deep/y"), path("y")).unwrap();
    fs::remove_dir(path("a/deep")).unwrap();
    fs::write(path("a/deep"), "a file by now").unwrap();
    fs::remove_file(path("kind")).unwrap();
    fs::create_dir(path("kind")).unwrap();
    fs::rename(path("second"), path("kind/second")).unwrap();
    // The unchanged part of this file is not in the log, only in the copy.
    let large = OpenOptions::new().write(true).open(path("large")).unwrap();
    large.write_all_at(&[8; 5000], 1 << 20).unwrap();
    large.set_len(2 << 20).unwrap();
}

#[test]
fn an_interrupted_interval_leaves_the_copy_at_its_last_snapshot() {
    let (_home, volume, copies) = filled_volume();
    let mut before = describe_tree(&volume);
    let snapshots = run_transfer(&volume, &copies, |sender| {
        send_interval(sender, 1);
        change_files(&volume);
        send_interval(sender, 2);
        before = describe_tree(&volume);
        fs::write(volume.join("late"), "late").unwrap();
        sender.run_round().unwrap();
    });
    assert_eq!(snapshots, [1, 2].map(snapshot_at));
    assert_eq!(warm_copy_snapshot(destination(&copies)).unwrap(), Some(snapshot_at(2)));
    assert_eq!(describe_tree(&copies.join("data.held-1/volume")), before);
    // A new sender has no record of the copy, but still sends little data.
    let snapshots = run_transfer(&volume, &copies, |sender| {
        assert!(sender.run_round().unwrap().sent_bytes < 1 << 20);
        send_interval(sender, 3);
    });
    assert_eq!(snapshots.last(), Some(&snapshot_at(3)));
    assert_eq!(describe_tree(&copies.join("data.held-1/volume")), describe_tree(&volume));
}

#[test]
fn a_partly_applied_interval_is_replayed() {
    let (home, volume, copies) = filled_volume();
    run_transfer(&volume, &copies, |sender| send_interval(sender, 1));
    // Record the log of the next interval, from a sender with and without a record of the copy.
    for is_same_sender in [true, false] {
        let whole = home.path().join(format!("whole-{is_same_sender}"));
        let log = copies.join("data.held-1").join(LOG_DIRECTORY);
        run_transfer(&volume, &copies, |sender| {
            if is_same_sender {
                send_interval(sender, 2);
            }
            change_files(&volume);
            sender.run_round().unwrap();
            fs::rename(volume.join("log"), volume.join("log.2")).unwrap();
            sender.run_round().unwrap();
            write_snapshot(&log, snapshot_at(3)).unwrap();
            let copied = Command::new("cp").args(["-a"]).args([&copies, &whole]).status().unwrap();
            assert!(copied.success());
        });
        fs::rename(
            whole.join("data.held-1").join(LOG_DIRECTORY),
            whole.join("data.held-1").join(PENDING_LOG_DIRECTORY),
        )
        .unwrap();
        let length =
            fs::metadata(whole.join("data.held-1").join(PENDING_LOG_DIRECTORY).join("0")).unwrap().len();
        for part in 0..20 {
            let tried = home.path().join("tried");
            assert!(Command::new("cp").args(["-a"]).args([&whole, &tried]).status().unwrap().success());
            let round = tried.join("data.held-1").join(PENDING_LOG_DIRECTORY).join("0");
            let cut = home.path().join("cut");
            fs::copy(&round, &cut).unwrap();
            // Most cuts are near the start of the log, which holds the renames.
            let end = if part < 14 { part * 131 } else { length * (part - 13) / 7 };
            OpenOptions::new().write(true).open(&cut).unwrap().set_len(end).unwrap();
            let warm_copy = WarmCopy {
                destination: destination(&tried),
                path: tried.join("data.held-1"),
                snapshot: None,
                stage: CopyStage::Initial(None),
                volume_bytes: 0,
                has_pending_interval: false,
                committed: Vec::new(),
            };
            warm_copy.apply_round(&cut, false).unwrap_err();
            assert_eq!(warm_copy_snapshot(destination(&tried)).unwrap(), Some(snapshot_at(3)), "{part}");
            assert_eq!(describe_tree(&tried.join("data.held-1/volume")), describe_tree(&volume), "{part}");
            fs::remove_dir_all(tried).unwrap();
        }
        fs::remove_dir_all(&volume).unwrap();
        fill(&volume);
    }
}

#[test]
fn the_copy_survives_a_hard_link_to_a_large_file_between_two_senders() {
    let (_home, volume, copies) = filled_volume();
    run_transfer(&volume, &copies, |sender| send_interval(sender, 1));
    fs::hard_link(volume.join("large"), volume.join("larger")).unwrap();
    run_transfer(&volume, &copies, |sender| send_interval(sender, 2));
    assert_eq!(warm_copy_snapshot(destination(&copies)).unwrap(), Some(snapshot_at(2)));
    assert_eq!(describe_tree(&copies.join("data.held-1/volume")), describe_tree(&volume));
}

#[test]
fn replacing_the_volume_leaves_the_copy_intact() {
    let (home, volume, copies) = filled_volume();
    let before = describe_tree(&volume);
    run_transfer(&volume, &copies, |sender| {
        send_interval(sender, 1);
        fs::rename(&volume, home.path().join("old")).unwrap();
        fs::create_dir(&volume).unwrap();
        fs::remove_dir_all(home.path().join("old/a")).unwrap();
        let error = sender.run_frozen_round().unwrap_err();
        assert!(matches!(error, SendError::VolumeReplaced), "{error}");
    });
    assert_eq!(describe_tree(&copies.join("data.held-1/volume")), before);
}

#[test]
fn promotion_is_idempotent_and_keeps_the_replaced_volume() {
    let (_home, volume, copies) = filled_volume();
    fs::create_dir(copies.join("data")).unwrap();
    promote_warm_copy(destination(&copies)).unwrap_err();
    run_transfer(&volume, &copies, |sender| {
        sender.run_round().unwrap();
    });
    promote_warm_copy(destination(&copies)).unwrap_err();
    fs::write(copies.join("data/own"), "own").unwrap();
    run_transfer(&volume, &copies, |sender| send_interval(sender, 1));
    for _ in 0..2 {
        promote_warm_copy(destination(&copies)).unwrap();
        assert_eq!(describe_tree(&copies.join("data")), describe_tree(&volume));
        assert!(copies.join("data.aside-1/own").exists());
    }
    // Opening the copy again undoes the promotion.
    assert_eq!(warm_copy_snapshot(destination(&copies)).unwrap(), Some(snapshot_at(1)));
    assert!(!copies.join("data").exists());
    delete_copies(&copies, "data").unwrap();
    assert_eq!(fs::read_dir(&copies).unwrap().count(), 0);
}

#[test]
fn the_log_of_a_lagging_copy_is_limited() {
    let (_home, volume, copies) = filled_volume();
    run_transfer(&volume, &copies, |sender| send_interval(sender, 1));
    let mut warm_copy = WarmCopy::open(destination(&copies)).unwrap();
    let volume_bytes = 5 << 30;
    warm_copy.handle_message(CopyMessage::Start { version: VERSION, bytes: volume_bytes }, &[]).unwrap();
    warm_copy.handle_message(CopyMessage::EndRound, &[]).unwrap();
    let round = File::create(copies.join("data.held-1").join(LOG_DIRECTORY).join("9")).unwrap();
    round.set_len(2 * volume_bytes).unwrap();
    warm_copy.handle_message(CopyMessage::EndRound, &[]).unwrap();
    round.set_len(2 * volume_bytes + LOG_EXTRA_BYTES + 1).unwrap();
    let error = warm_copy.handle_message(CopyMessage::Check, &[]).unwrap_err();
    assert!(
        error.starts_with("the volume's standby copy cannot keep up") && error.contains("11264 MiB"),
        "{error}"
    );
    assert_eq!(warm_copy_snapshot(destination(&copies)).unwrap(), Some(snapshot_at(1)));
    assert!(!copies.join("data.held-1").join(LOG_DIRECTORY).exists());
}
