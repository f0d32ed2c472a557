//! Checks that a restore could find and read a new backup.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use crate::error_text::chain;
use crate::names::Backup;
use crate::{Store, backoff};

const BUFFER_BYTES: usize = 128 << 10;
/// Far below the time after which the caller kills a silent worker.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Removes a backup that fails the check, because a restore would select it as the newest.
/// `archive_bytes` is the size before compression. `report` is called periodically while data arrives.
pub(crate) fn verify_or_remove(
    store: &dyn Store,
    backup: &Backup,
    archive_bytes: u64,
    report: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let verified =
        wait_until_listed(store, backup).and_then(|()| read_back(store, backup, archive_bytes, report));
    verified.map_err(|error| {
        let outcome = match store.remove(&backup.file()) {
            Ok(()) => "the file was deleted".to_owned(),
            Err(error) => format!("cannot delete the file: {}; delete it manually", chain(&error)),
        };
        io::Error::other(format!("cannot verify backup {}: {}; {outcome}", backup.file(), chain(&error)))
    })
}

/// Some stores list a new object only after a delay.
fn wait_until_listed(store: &dyn Store, backup: &Backup) -> io::Result<()> {
    let mut pauses = backoff::pauses();
    loop {
        let reason = match store.list()?.into_iter().find(|listed| listed.name == backup.name) {
            Some(listed) if listed.bytes == backup.bytes => return Ok(()),
            Some(listed) => {
                format!("the destination lists {} bytes instead of {}", listed.bytes, backup.bytes)
            }
            None => "the destination does not list the file".to_owned(),
        };
        std::thread::sleep(pauses.next().ok_or_else(|| io::Error::other(reason))?);
    }
}

/// The decoder verifies the checksum at the end of the file.
fn read_back(
    store: &dyn Store,
    backup: &Backup,
    expected: u64,
    mut report: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let mut decoder = zstd::Decoder::new(store.read(&backup.file())?)?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let (mut total, mut next_report) = (0, Instant::now());
    loop {
        let length = decoder.read(&mut buffer)?;
        total += length as u64;
        if length == 0 && total == expected {
            return Ok(());
        }
        if length == 0 || total > expected {
            return Err(io::Error::other(format!("read {total} bytes of the archive instead of {expected}")));
        }
        if Instant::now() >= next_report {
            report()?;
            next_report = Instant::now() + REPORT_EVERY;
        }
    }
}
