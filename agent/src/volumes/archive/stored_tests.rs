//! Tests that volume archives of earlier releases are restored without data loss.

use super::*;

/// Changes each entry's owner to the owner of `directory`, because only root can restore other owners.
fn with_owner_of(directory: &Path, archive: &[u8]) -> Vec<u8> {
    let (owner, mut changed) = (fs::metadata(directory).unwrap(), archive.to_vec());
    for entry in Archive::new(archive).entries().unwrap() {
        let entry = entry.unwrap();
        let (mut header, at) =
            (entry.header().clone(), usize::try_from(entry.raw_header_position()).unwrap());
        header.set_uid(owner.uid().into());
        header.set_gid(owner.gid().into());
        header.set_cksum();
        changed[at..][..header.as_bytes().len()].copy_from_slice(header.as_bytes());
    }
    changed
}

#[test]
fn a_recorded_archive_is_restored_without_loss() {
    for recording in swarm_stored::recordings_since(12) {
        let volume = recording.path("restored");
        fs::create_dir(&volume).unwrap();
        unpack(&*with_owner_of(&volume, &recording.read("volume.tar")), &volume).unwrap();

        let metadata = |name| fs::metadata(volume.join(name)).unwrap();
        let file = metadata("inner/file");
        assert_eq!(recording.text("restored/inner/file"), "hello");
        assert_eq!((file.mode() & 0o7777, file.mtime()), (0o640, 1_700_000_000));
        assert_eq!(metadata("hard").ino(), file.ino());
        assert_eq!(fs::read_link(volume.join("link")).unwrap(), Path::new("inner/file"));
        assert_eq!(recording.read("restored/hole"), vec![0; 1_000_000]);
    }
}
