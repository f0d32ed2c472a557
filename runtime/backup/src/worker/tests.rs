//! Runs backup jobs against a directory.

use std::process::Command;

use age::secrecy::ExposeSecret;
use swarm_test_support::{Missing, skip};
use tempfile::TempDir;

use super::*;
use crate::Upload;

const KEEP_ONE: Option<Retention> = Some(Retention { last: 1, daily: 0, weekly: 0 });

struct UndeletableStore(DirectoryStore);

impl Store for UndeletableStore {
    fn files(&self) -> io::Result<Vec<(String, u64)>> {
        self.0.files()
    }

    fn read(&self, file: &str) -> io::Result<Box<dyn Read + '_>> {
        self.0.read(file)
    }

    fn write(&self, file: &str) -> io::Result<Box<dyn Upload + '_>> {
        self.0.write(file)
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Err(io::Error::other("Access Denied"))
    }
}

/// A store whose connection breaks when a backup is read back.
struct Disconnecting<'a>(&'a DirectoryStore);

impl Store for Disconnecting<'_> {
    fn files(&self) -> io::Result<Vec<(String, u64)>> {
        self.0.files()
    }

    fn read(&self, _: &str) -> io::Result<Box<dyn Read + '_>> {
        Err(io::ErrorKind::BrokenPipe.into())
    }

    fn write(&self, file: &str) -> io::Result<Box<dyn Upload + '_>> {
        self.0.write(file)
    }

    fn remove(&self, file: &str) -> io::Result<()> {
        self.0.remove(file)
    }
}

fn open() -> (TempDir, DirectoryStore) {
    let home = tempfile::tempdir().unwrap();
    let store = DirectoryStore::open(home.path(), &[], "/proc".as_ref(), "data", true).unwrap();
    (home, store)
}

fn frames(archive: &[u8], inconsistency: &str) -> io::Cursor<Vec<u8>> {
    let mut frames = Vec::new();
    protocol::write_frame(&mut frames, FrameKind::Chunk, archive).unwrap();
    protocol::write_frame(&mut frames, FrameKind::End, inconsistency.as_bytes()).unwrap();
    io::Cursor::new(frames)
}

fn scheduled_at(second: i64) -> Backup {
    Backup::new(Timestamp::from_second(second).unwrap(), true)
}

fn put(store: &dyn Store, second: i64, recipients: &[String], mut input: impl Read) -> PutResult {
    upload_backup(store, scheduled_at(second), KEEP_ONE, recipients, (&mut input, &mut io::sink())).unwrap()
}

fn get(store: &dyn Store, backup: Option<&str>, identity: &str) -> Result<Vec<u8>, String> {
    let (mut output, mut archive) = (Vec::new(), Vec::new());
    download_backup(store, "data", backup.map(str::to_owned), identity, &mut output)
        .map_err(|it| it.to_string())?;
    let mut output = &output[..];
    protocol::read_frame(&mut output).unwrap();
    ChunkReader::new(output).read_to_end(&mut archive).unwrap();
    Ok(archive)
}

#[expect(deprecated, reason = "backups use X25519 keys")]
fn key_pair() -> (String, String) {
    let key = age::x25519::Identity::generate();
    (key.to_public().to_string(), format!("# a comment\n{}\n", key.to_string().expose_secret()))
}

#[test]
fn an_interrupted_verification_leaves_a_backup_that_is_restored_only_by_name() {
    let (_home, store) = open();
    let interrupt = |second| {
        let pipes = (&mut frames(b"unchecked", ""), &mut io::sink());
        let error =
            upload_backup(&Disconnecting(&store), scheduled_at(second), KEEP_ONE, &[], pipes).unwrap_err();
        assert!(error.to_string().ends_with("not verified: broken pipe"), "{error}");
    };
    interrupt(1);
    assert!(get(&store, None, "").unwrap_err().contains(&scheduled_at(1).name));
    put(&store, 2, &[], frames(b"good", ""));
    interrupt(3);
    assert_eq!(get(&store, None, "").unwrap(), b"good");
    assert_eq!(get(&store, Some(&scheduled_at(3).name), "").unwrap(), b"unchecked");
    put(&store, 4, &[], frames(b"good", ""));
    assert_eq!(store.files().unwrap().len(), 1, "marks are deleted with their backups");
}

#[test]
fn an_inconsistent_backup_is_marked_and_keeps_the_last_consistent_one() {
    let (_home, store) = open();
    let good = put(&store, 1, &[], frames(b"good", "")).backup;
    put(&store, 2, &[], frames(b"torn", "the disk is full"));
    let torn = put(&store, 3, &[], frames(b"torn", "the disk is full")).backup;
    assert!(torn.is_inconsistent && !good.is_inconsistent);
    assert_eq!(store.list().unwrap(), [good, torn]);
}

#[test]
fn a_backup_is_verified_in_a_store_that_forbids_deletion() {
    let (_home, store) = open();
    let store = UndeletableStore(store);
    let [first, second] = [1, 2].map(|second| put(&store, second, &[], frames(b"archive", "")));
    assert_eq!(first.undeleted, None);
    assert_eq!(second.undeleted.unwrap(), "cannot delete older backups: Access Denied");
    assert_eq!(store.list().unwrap(), [first.backup, second.backup]);
}

#[test]
fn an_encrypted_backup_needs_one_of_its_keys_and_detects_every_truncation() {
    let (home, store) = open();
    let [(first, _), (second, key), (_, other_key)] = [(); 3].map(|()| key_pair());
    let backup = put(&store, 1, &[first, second], frames(b"a secret", "")).backup;
    assert_eq!(get(&store, None, &key).unwrap(), b"a secret");
    for (identity, expected) in
        [("", "add --identity"), ("junk", "not a key file"), (&other_key, "not to a key")]
    {
        assert!(get(&store, None, identity).unwrap_err().contains(expected), "{expected}");
    }
    let file = home.path().join("data").join(backup.file_name());
    let whole = std::fs::read(&file).unwrap();
    for length in 0..whole.len() {
        std::fs::write(&file, &whole[..length]).unwrap();
        assert!(get(&store, None, &key).is_err(), "{length} bytes");
    }
}

#[test]
fn the_age_program_opens_an_encrypted_backup() {
    let (home, store) = open();
    let (recipient, key) = key_pair();
    let backup = put(&store, 1, &[recipient], frames(b"a secret", "")).backup;
    std::fs::write(home.path().join("key"), key).unwrap();
    let mut age = Command::new("age");
    age.current_dir(&home).args(["-d", "-i", "key", &format!("data/{}", backup.file_name())]);
    let Ok(output) = age.output() else {
        return skip(Missing::Program, "age not found; tools/setup installs it");
    };
    assert_eq!(zstd::decode_all(&output.stdout[..]).unwrap(), b"a secret");
}
