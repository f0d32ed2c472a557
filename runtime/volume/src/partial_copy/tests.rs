//! Tests of the confinement, commit and removal of incomplete copies.

use super::*;
use crate::tree::FileKind;

fn incoming(directory: &Path) -> PartialCopy {
    PartialCopy::create(Destination {
        directory,
        name: "data",
        id: "1",
        keep_free_bytes: 0,
        free_up_space: None,
    })
    .unwrap()
}

#[test]
fn no_path_leads_out_of_the_copy() {
    let home = tempfile::tempdir().unwrap();
    let outside = home.path().join("outside");
    fs::write(&outside, "untouched").unwrap();
    let mut copy = incoming(home.path());
    copy.create_entry(b"inside", FileKind::File, b"").unwrap();
    copy.create_entry(b"link", FileKind::Link, home.path().as_os_str().as_encoded_bytes()).unwrap();
    copy.create_entry(b"file", FileKind::Link, outside.as_os_str().as_encoded_bytes()).unwrap();
    let absolute = [outside.as_os_str().as_encoded_bytes(), b"/"].concat();
    let paths: [&[u8]; 9] = [
        b"../../outside",
        b"/../../outside",
        b"link/outside",
        b"link/x",
        b"..",
        b"",
        b"x/",
        b"a\0b",
        &absolute,
    ];
    for path in paths {
        for result in [
            copy.create_entry(path, FileKind::File, b""),
            copy.remove(path),
            copy.stash(path, 1),
            copy.link(b"inside", path),
            copy.link(path, b"new"),
            copy.open(path, 0),
        ] {
            assert!(result.is_err(), "{:?}", String::from_utf8_lossy(path));
        }
    }
    copy.open(b"file", 0).unwrap_err();
    copy.write(0, b"x").unwrap_err();
    assert_eq!(fs::read_to_string(&outside).unwrap(), "untouched");
    drop(copy);
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);
}

#[test]
fn a_copy_can_be_committed_only_after_a_sync() {
    let home = tempfile::tempdir().unwrap();
    let mut copy = incoming(home.path());
    copy.create_entry(b"file", FileKind::File, b"").unwrap();
    copy.commit().unwrap_err();
    copy.sync().unwrap();
    copy.open(b"file", 5).unwrap();
    copy.commit().unwrap_err();
    copy.sync().unwrap();
    copy.commit().unwrap();
    drop(copy);
    assert_eq!(fs::read(home.path().join("data/file")).unwrap(), [0; 5]);
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);
}

#[test]
fn stale_copies_are_removed_and_active_ones_are_kept() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir_all(home.path().join("old.incoming-7/volume")).unwrap();
    fs::create_dir(home.path().join("volume")).unwrap();
    let copy = incoming(home.path());
    remove_stale_copies(home.path(), |_| false).unwrap();
    let names =
        || fs::read_dir(home.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
    assert_eq!(names().len(), 2, "{:?}", names());
    drop(copy);
    assert_eq!(names(), ["volume"]);
}

#[test]
fn a_copy_that_exceeds_the_free_space_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let copy = incoming(home.path());
    copy.check_free_space(1).unwrap();
    assert!(copy.check_free_space(1 << 60).unwrap_err().contains("MiB needed"));
}
