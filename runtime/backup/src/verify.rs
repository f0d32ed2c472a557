//! Checks that a restore could find and read a new backup.

use std::io::{self, Read, Write};

use swarm_errors::chain;
use xxhash_rust::xxh3::Xxh3;

use crate::names::{Backup, Mark};
use crate::{Store, backoff, progress};

const BUFFER_BYTES: usize = 128 << 10;
const LIST_PERMISSION: &str =
    "list the destination (on S3: s3:ListBucket, and s3:GetObject to read the file)";
const READ_PERMISSION: &str = "read the file (on S3: s3:GetObject)";

pub(crate) enum VerifyError {
    /// The checksum or the length is wrong.
    Corrupt(String),
    /// The check could not finish, so the file may be intact.
    Unverified(String),
}

impl VerifyError {
    fn from_access_error(error: &io::Error, permission: &str) -> Self {
        Self::Unverified(if error.kind() == io::ErrorKind::PermissionDenied {
            format!("{}; grant permission to {permission}", chain(error))
        } else {
            chain(error)
        })
    }
}

/// Computes the checksum of everything that is written through it.
pub(crate) struct ChecksumWriter<W>(pub W, pub Xxh3);

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        progress::record();
        self.0.write(bytes).inspect(|length| self.1.update(&bytes[..*length]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Deletes a backup and then its marks, so that an interruption never makes it look better than it is.
pub(crate) fn remove_backup(store: &dyn Store, backup: &Backup) -> io::Result<()> {
    store.remove(&backup.file_name())?;
    Mark::ALL.iter().try_for_each(|mark| store.remove(&backup.mark_name(*mark)))
}

/// Reads a new backup back, and clears its `unverified` mark if it has this checksum. A corrupt backup is removed; one
/// that cannot be checked is kept with its mark.
pub(crate) fn verify(store: &dyn Store, backup: &Backup, checksum: u128) -> io::Result<()> {
    let file = backup.file_name();
    let verified = wait_until_listed(store, backup)
        .and_then(|()| read_back(store, &file, backup.bytes, checksum))
        .and_then(|()| {
            let cleared = store.remove(&backup.mark_name(Mark::Unverified)).or_else(|_| {
                store.write_small(
                    &backup.mark_name(Mark::Verified),
                    "This backup was read back and is intact.\n",
                )
            });
            cleared.map_err(|error| VerifyError::Unverified(chain(&error)))
        });
    let message = match verified {
        Ok(()) => return Ok(()),
        Err(VerifyError::Unverified(reason)) => {
            format!("backup {file} was uploaded but not verified: {reason}")
        }
        Err(VerifyError::Corrupt(reason)) => {
            let outcome = match remove_backup(store, backup) {
                Ok(()) => "the file was deleted".to_owned(),
                Err(error) => {
                    format!("cannot delete the file: {}; delete it manually", chain(&error))
                }
            };
            format!("backup {file} is corrupt: {reason}; {outcome}")
        }
    };
    Err(io::Error::other(message))
}

/// Waits until the backup is listed with the right size. Some stores list a new object only after a delay.
fn wait_until_listed(store: &dyn Store, backup: &Backup) -> Result<(), VerifyError> {
    let mut delays = backoff::retry_delays();
    loop {
        let all = store.list().map_err(|error| VerifyError::from_access_error(&error, LIST_PERMISSION))?;
        let failure = match all.into_iter().find(|listed| listed.name == backup.name) {
            Some(listed) if listed.bytes == backup.bytes => return Ok(()),
            Some(listed) => VerifyError::Corrupt(format!(
                "its size at the destination is {} bytes instead of {}",
                listed.bytes, backup.bytes
            )),
            None => VerifyError::Unverified("the file was not found at the destination".to_owned()),
        };
        std::thread::sleep(delays.next().ok_or(failure)?);
    }
}

/// Compares the stored bytes, because the node has no key to decrypt them.
pub(crate) fn read_back(
    store: &dyn Store,
    file: &str,
    bytes: u64,
    expected: u128,
) -> Result<(), VerifyError> {
    let unverified = |error: io::Error| VerifyError::from_access_error(&error, READ_PERMISSION);
    // One more byte shows that the file is too long.
    let mut file = store.read(file).map_err(unverified)?.take(bytes + 1);
    let (mut buffer, mut checksum) = (vec![0; BUFFER_BYTES], Xxh3::new());
    loop {
        match file.read(&mut buffer).map_err(unverified)? {
            0 if checksum.digest128() == expected => return Ok(()),
            0 => return Err(VerifyError::Corrupt("reading it back returned different data".to_owned())),
            length => checksum.update(&buffer[..length]),
        }
        progress::record();
    }
}
