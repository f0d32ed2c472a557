//! Tests for directories that are renamed but otherwise unchanged.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::*;
use crate::partial_copy::Destination;
use crate::receiver::receive;

/// Makes the sender treat all ctimes as old. Recently changed files would be checked again in any case.
fn trust_ctimes(sender: &mut Sender<UnixStream>) {
    for found in sender.remote_tree.entries.values() {
        sender.remote_files.get_mut(&found.id).unwrap().ctime = Some(found.ctime);
    }
}

#[test]
fn directories_below_a_renamed_directory_keep_their_mode() {
    let home = tempfile::tempdir_in("/dev/shm").unwrap();
    let (volume, copies) = (home.path().join("volume"), home.path().join("copies"));
    fs::create_dir(&copies).unwrap();
    for (name, mode) in [("old/empty", 0o2775), ("one/inner", 0o751), ("two/inner", 0o715)] {
        fs::create_dir_all(volume.join(name)).unwrap();
        fs::set_permissions(volume.join(name), Permissions::from_mode(mode)).unwrap();
    }
    let (sender_stream, receiver_stream) = UnixStream::pair().unwrap();
    let directory = copies.clone();
    let receiver = std::thread::spawn(move || {
        receive(
            receiver_stream,
            Destination {
                directory: &directory,
                name: "data",
                id: "1",
                keep_free_bytes: 0,
                free_up_space: None,
            },
        )
    });
    let options = Options { detection: ChangeDetection::Hashing, ..Options::default() };
    let mut sender = Sender::start(&volume, sender_stream, &options).unwrap();
    sender.run_round().unwrap();
    trust_ctimes(&mut sender);
    fs::rename(volume.join("old"), volume.join("new")).unwrap();
    renameat_with(CWD, volume.join("one"), CWD, volume.join("two"), RenameFlags::EXCHANGE).unwrap();
    sender.run_last_round().unwrap();
    sender.commit().unwrap();
    receiver.join().unwrap().unwrap();
    for (name, mode) in [("new/empty", 0o2775), ("two/inner", 0o751), ("one/inner", 0o715)] {
        let found = fs::metadata(copies.join("data").join(name)).unwrap().permissions().mode() & 0o7777;
        assert_eq!(found, mode, "{name}: {found:o}");
    }
}
