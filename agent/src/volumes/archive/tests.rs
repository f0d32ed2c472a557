//! Tests of volume export and import.

use std::os::unix::fs::FileExt;
use std::process::Command;

use rustix::buffer::spare_capacity;

use super::*;

const SPARSE_FILE_BYTES: u64 = 15_000_000_000_000;

fn assert_sparse_file(directory: &Path) {
    let sparse = File::open(directory.join("lastlog")).unwrap();
    let found = sparse.metadata().unwrap();
    assert!(found.len() == SPARSE_FILE_BYTES && found.blocks() < 4096, "{found:?}");
    let mut word = [0; 4];
    for at in (0..60).map(|part| part << 20).chain([SPARSE_FILE_BYTES - 4]) {
        sparse.read_exact_at(&mut word, at).unwrap();
        assert_eq!(&word, b"word", "at {at}");
    }
    assert_eq!(fs::metadata(directory.join("hole")).unwrap().len(), 7_000_001);
    assert_eq!(fs::read_to_string(directory.join("small")).unwrap(), "text");
}

#[test]
fn a_hole_of_terabytes_is_archived_as_a_hole() {
    let home = tempfile::tempdir().unwrap();
    let [volume, restored, by_others] = ["volume", "restored", "others"].map(|name| home.path().join(name));
    [&volume, &restored, &by_others].into_iter().for_each(|directory| fs::create_dir(directory).unwrap());
    let sparse = File::create(volume.join("lastlog")).unwrap();
    sparse.set_len(SPARSE_FILE_BYTES).unwrap();
    for at in (0..60).map(|part| part << 20).chain([SPARSE_FILE_BYTES - 4]) {
        sparse.write_all_at(b"word", at).unwrap();
    }
    File::create(volume.join("hole")).unwrap().set_len(7_000_001).unwrap();
    fs::write(volume.join("small"), "text").unwrap();
    let archive = home.path().join("archive.tar");
    pack(&volume, File::create(&archive).unwrap()).unwrap();
    unpack(File::open(&archive).unwrap(), &restored).unwrap();
    assert_sparse_file(&restored);
    // Users must be able to extract the archive with standard tools.
    let tar = Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&by_others).status().unwrap();
    assert!(tar.success());
    assert_sparse_file(&by_others);
}

/// Returns a path's mtime, mode, ACLs and one extended attribute.
fn read_metadata(path: &Path) -> (i64, u32, Vec<Vec<u8>>) {
    let found = fs::symlink_metadata(path).unwrap();
    let attribute = |name: &str| {
        let mut value = Vec::with_capacity(xattrs::MAX_XATTR_BYTES);
        let _ = rustix::fs::lgetxattr(path, name, spare_capacity(&mut value));
        value
    };
    let names = ["system.posix_acl_access", "system.posix_acl_default", "user.note"];
    (found.mtime(), found.mode(), names.map(attribute).to_vec())
}

#[test]
fn directory_acls_and_multiline_xattr_values_are_preserved() {
    let home = tempfile::tempdir().unwrap();
    let [volume, restored] = ["volume", "restored"].map(|name| home.path().join(name));
    fs::create_dir_all(volume.join("inner/deep")).unwrap();
    fs::create_dir(&restored).unwrap();
    for file in ["plain", "inner/plain", "inner/deep/evil"] {
        fs::write(volume.join(file), file).unwrap();
    }
    let paths = ["", "inner", "inner/deep", "plain", "inner/plain", "inner/deep/evil"].map(Path::new);
    // User 10 may read and write. The ID is chosen because its byte is a newline.
    let entry = |kind: u16, rights: u16, id: u32| {
        [&kind.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    let entries = [(1, 7, u32::MAX), (2, 6, 10), (4, 5, u32::MAX), (16, 7, u32::MAX), (32, 0, u32::MAX)];
    let list: Vec<u8> = 2_u32
        .to_le_bytes()
        .into_iter()
        .chain(entries.into_iter().flat_map(|(a, b, c)| entry(a, b, c)))
        .collect();
    let acl = |name: &str| (format!("system.posix_acl_{name}").into_bytes(), list.clone());
    let note = (b"user.note".to_vec(), b"two\n13 path=else\n".to_vec());
    let set =
        |path: &str, all: Vec<_>| xattrs::set_xattrs(File::open(volume.join(path)).unwrap(), &all).unwrap();
    set("inner/deep/evil", vec![note.clone(), acl("access")]);
    for directory in ["inner", ""] {
        set(directory, vec![acl("default"), acl("access"), note.clone()]);
    }
    for path in paths {
        File::open(volume.join(path))
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(7))
            .unwrap();
    }
    let mut archive = Vec::new();
    pack(&volume, &mut archive).unwrap();
    unpack(&*archive, &restored).unwrap();
    for path in paths {
        let actual = read_metadata(&restored.join(path));
        assert_eq!(actual, read_metadata(&volume.join(path)), "{}", path.display());
    }
    assert_eq!(read_metadata(&restored).2, [list.clone(), list, note.1]);
}

#[test]
fn a_failed_import_reports_the_cause() {
    let home = tempfile::tempdir().unwrap();
    let mut archive = Builder::new(Vec::new());
    let mut header = tar_header(&fs::metadata("/proc/version").unwrap(), EntryType::Regular, 0);
    archive.append_data(&mut header, "file", io::empty()).unwrap();
    archive.append_data(&mut header, "file/below", io::empty()).unwrap();
    let error = unpack(&*archive.into_inner().unwrap(), home.path()).unwrap_err().to_string();
    assert!(error.starts_with("file/below: ") && !error.contains("unpack"), "{error}");
}

#[test]
fn an_archive_truncated_between_two_files_is_rejected() {
    let mut archive = tar::Builder::new(Vec::new());
    for name in ["one", "two"] {
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, &b"text"[..]).unwrap();
    }
    let whole = archive.into_inner().unwrap();
    let unpacked =
        |bytes: &[u8]| unpack(bytes, tempfile::tempdir().unwrap().path()).map_err(|it| it.to_string());
    assert_eq!(unpacked(&whole), Ok(()));
    for length in [100, 512, 514, 600, 1024, 1100, 2048, 2100] {
        let error = unpacked(&whole[..length]).unwrap_err();
        assert!(error.contains("is truncated"), "{length}: {error}");
    }
}
