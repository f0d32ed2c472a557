//! The process that accesses the backup destination. It holds no shared resources, so a hang blocks nothing else.

use std::io::{self, Read, Write};
use std::process::ExitCode;

use jiff::Timestamp;
use swarm_errors::chain;
use xxhash_rust::xxh3::Xxh3;

use crate::directory::{DirectoryStore, NoBackups};
use crate::encryption::{decrypt, parse_recipients, write_encrypted};
use crate::names::{Backup, Mark};
use crate::protocol::{self, ChunkReader, FrameKind};
use crate::s3_bucket::Bucket;
use crate::verify::{ChecksumWriter, remove_backup, verify};
use crate::{
    BackupOperation, Destination, Job, PutResult, Retention, Store, layer_directory, layers, progress,
};

pub const SUBCOMMAND: &str = "backup-worker";
/// zstd's default level, which compresses several hundred megabytes per second.
const COMPRESSION_LEVEL: i32 = 3;
const CHUNK_BYTES: usize = 128 << 10;
/// Old versions are not deleted, because they are the bucket's protection against a compromised node.
const VERSIONED_WARNING: &str = "the bucket keeps deleted backups as old versions, so --keep frees space only if a \
    lifecycle rule expires noncurrent versions";

/// Runs one job, which is read from stdin.
pub fn main() -> ExitCode {
    // Yield the CPU to the other processes on this machine.
    let _ = rustix::process::nice(10);
    std::thread::spawn(progress::report_to_caller);
    let mut output = io::stdout();
    match run_job(&mut io::stdin().lock(), &mut output) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // A write error means that the caller is gone and does not need the message.
            let _ = protocol::write_frame(&mut output, FrameKind::Failure, chain(&error).as_bytes());
            ExitCode::FAILURE
        }
    }
}

fn run_job(input: &mut impl Read, output: &mut impl Write) -> io::Result<()> {
    let (_, job) = protocol::read_frame(input)?;
    let Job { destination, name, task } = serde_json::from_slice(&job)?;
    let upload_bytes = match task {
        BackupOperation::Put { expected_bytes, .. } => Some(expected_bytes),
        BackupOperation::PutCluster { .. } => Some(0),
        BackupOperation::Complete { .. }
        | BackupOperation::Get { .. }
        | BackupOperation::GetLayer { .. }
        | BackupOperation::List
        | BackupOperation::Find => None,
    };
    let has_none = |error: &io::Error| error.get_ref().is_some_and(|it| it.is::<NoBackups>());
    let store = match open_store(&destination, &name, upload_bytes) {
        Err(error) if matches!(task, BackupOperation::Find) && has_none(&error) => {
            return send_list(|| Ok(Vec::new()), output);
        }
        store => store?,
    };
    match task {
        BackupOperation::Put { at_micros, retention, recipients, is_incomplete, is_empty, .. } => {
            let backup = Backup { is_incomplete, is_empty, ..new_backup(at_micros, retention)? };
            send_result(&upload_backup(&*store, backup, retention, &recipients, (input, output))?, output)
        }
        BackupOperation::PutCluster { at_micros, retention, recipients, layers } => {
            let backup = new_backup(at_micros, retention)?;
            let largest = layers.iter().map(|it| it.layer.bytes).max();
            let layer_store = open_store(&destination, &layer_directory(&name), largest)
                .and_then(|it| layers::store(&*it, &*store, &backup, &layers, &recipients).map(|()| it));
            // A backup without images needs no access to the layers. Its missing index only prevents their deletion.
            let layer_store = if layers.is_empty() { layer_store.ok() } else { Some(layer_store?) };
            let mut result = upload_backup(&*store, backup, retention, &recipients, (input, output))?;
            if let Some(layer_store) = layer_store.filter(|_| retention.is_some())
                && let Err(error) = layers::remove_unneeded(&*layer_store, &*store, &result.backup)
            {
                result
                    .undeleted
                    .get_or_insert(format!("cannot delete unused image layers: {}", chain(&error)));
            }
            send_result(&result, output)
        }
        BackupOperation::GetLayer { file, identity } => {
            let layer = decrypt(&file, &identity, store.read(&file)?)?;
            protocol::write_frame(output, FrameKind::Start, &[])?;
            send_chunks(layer, output, |error| format!("layer {file} is corrupt or unreadable: {error}"))
        }
        BackupOperation::Complete { backup, retention } => {
            send_list(|| complete_backup(&*store, &backup, retention).map(|()| Vec::new()), output)
        }
        BackupOperation::Get { backup, identity } => {
            download_backup(&*store, &name, backup, &identity, output)
        }
        BackupOperation::List | BackupOperation::Find => send_list(|| store.list(), output),
    }
}

/// `upload_bytes` is the size of the largest file to write, or `None` if the job adds no file.
fn open_store(
    destination: &Destination,
    name: &str,
    upload_bytes: Option<u64>,
) -> io::Result<Box<dyn Store>> {
    Ok(match destination.clone() {
        Destination::Directory { path, shared, protected_path } => {
            Box::new(DirectoryStore::open(&path, &shared, &protected_path, name, upload_bytes.is_some())?)
        }
        Destination::Bucket { endpoint, region, bucket, prefix, credentials } => {
            let bucket = Bucket::open(endpoint.as_deref(), region, bucket, &prefix, name, credentials)?;
            Box::new(bucket.with_archive_size(upload_bytes.unwrap_or(0)))
        }
    })
}

fn new_backup(at_micros: u64, retention: Option<Retention>) -> io::Result<Backup> {
    let at = i64::try_from(at_micros).ok().and_then(|at| Timestamp::from_microsecond(at).ok());
    let at = at.ok_or_else(|| io::Error::other("cannot create the backup: its timestamp is out of range"))?;
    Ok(Backup::new(at, retention.is_some()))
}

fn send_result(result: &PutResult, output: &mut impl Write) -> io::Result<()> {
    protocol::write_frame(output, FrameKind::End, &serde_json::to_vec(result)?)
}

fn send_list(list: impl FnOnce() -> io::Result<Vec<Backup>>, output: &mut impl Write) -> io::Result<()> {
    protocol::write_frame(output, FrameKind::Start, &[])?;
    for backup in list()? {
        protocol::write_frame(output, FrameKind::Chunk, &serde_json::to_vec(&backup)?)?;
    }
    protocol::write_frame(output, FrameKind::End, &[])
}

fn upload_backup(
    store: &dyn Store,
    mut backup: Backup,
    retention: Option<Retention>,
    recipients: &[String],
    (input, output): (&mut impl Read, &mut impl Write),
) -> io::Result<PutResult> {
    let recipients = parse_recipients(recipients)?;
    backup.is_encrypted = !recipients.is_empty();
    let mut upload = ChecksumWriter(store.write(&backup.file_name())?, Xxh3::new());
    protocol::write_frame(output, FrameKind::Start, &serde_json::to_vec(&store.shares_volume_disk())?)?;
    let mut archive = ChunkReader::new(input);
    write_encrypted(&recipients, &mut upload, |encrypted| {
        let mut encoder = zstd::Encoder::new(encrypted, COMPRESSION_LEVEL)?;
        // Every decompression verifies this checksum.
        encoder.include_checksum(true)?;
        io::copy(&mut archive, &mut encoder)?;
        encoder.finish().map(drop)
    })?;
    let inconsistency = String::from_utf8_lossy(archive.end.as_deref().unwrap_or_default());
    backup.is_inconsistent = !inconsistency.is_empty();
    let stored = write_marks(store, &backup, &inconsistency).and_then(|()| upload.0.finish());
    let checksum = upload.1.digest128();
    drop(upload);
    backup.bytes = stored.inspect_err(|_| drop(remove_backup(store, &backup)))?;
    verify(store, &backup, checksum)?;
    let deleted = retention.map_or(Ok(()), |retention| remove_expired(store, retention, &backup.name));
    let undeleted = deleted.err().map(|error| format!("cannot delete older backups: {}", chain(&error)));
    let versioned =
        (retention.is_some() && store.keeps_removed_files()).then(|| VERSIONED_WARNING.to_owned());
    Ok(PutResult { backup, undeleted: undeleted.or(versioned) })
}

fn remove_expired(store: &dyn Store, retention: Retention, created: &str) -> io::Result<()> {
    retention.expired(store.list()?, created).iter().try_for_each(|old| remove_backup(store, old))
}

fn complete_backup(store: &dyn Store, name: &str, retention: Option<Retention>) -> io::Result<()> {
    let all = store.list()?;
    // A later backup may have displaced this one while the rest of its set was uploaded.
    let Some(backup) = all.iter().find(|backup| backup.name == name) else { return Ok(()) };
    store.remove(&backup.mark_name(Mark::Incomplete)).or_else(|_| {
        store.write_small(
            &backup.mark_name(Mark::Complete),
            "The other volumes of this set were backed up too.\n",
        )
    })?;
    // Retention would take such a later backup for the result of a wrong clock.
    let is_newest = all.iter().all(|other| !other.is_scheduled || other.name.as_str() <= name);
    retention.filter(|_| is_newest).map_or(Ok(()), |retention| remove_expired(store, retention, name))
}

/// Runs before the backup appears, so that a crash cannot leave it without its marks.
fn write_marks(store: &dyn Store, backup: &Backup, inconsistency: &str) -> io::Result<()> {
    if backup.is_empty {
        store.write_small(&backup.mark_name(Mark::Empty), "The volume had no files.\n")?;
    }
    if backup.is_incomplete {
        let text = "Another volume of the same service has no backup from this instant.\n";
        store.write_small(&backup.mark_name(Mark::Incomplete), text)?;
    }
    if backup.is_inconsistent {
        let text = format!("This backup does not show one instant, because {inconsistency}.\n");
        store.write_small(&backup.mark_name(Mark::Inconsistent), &text)?;
    }
    store
        .write_small(&backup.mark_name(Mark::Unverified), "This backup was not read back after its upload.\n")
}

fn select_backup(all: Vec<Backup>, name: &str, requested: Option<String>) -> io::Result<Backup> {
    let reason = match (&requested, all.last()) {
        (Some(requested), _) => format!("backup {requested} of {name} not found"),
        (None, None) => format!("backup of {name} not found"),
        (None, Some(newest)) => format!(
            "no backup of {name} passed its verification; to try the newest anyway, add its name, {}",
            newest.name
        ),
    };
    let is_wanted =
        |backup: &Backup| requested.as_ref().map_or(!backup.is_unverified, |it| *it == backup.name);
    all.into_iter().rfind(is_wanted).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, reason))
}

fn download_backup(
    store: &dyn Store,
    name: &str,
    backup: Option<String>,
    identity: &str,
    output: &mut impl Write,
) -> io::Result<()> {
    let found = select_backup(store.list()?, name, backup)?;
    let file = store.read(&found.file_name())?;
    let decoder =
        zstd::Decoder::new(if found.is_encrypted { decrypt(&found.name, identity, file)? } else { file })?;
    protocol::write_frame(output, FrameKind::Start, &serde_json::to_vec(&found)?)?;
    send_chunks(decoder, output, |error| {
        format!(
            "backup {} is corrupt or unreadable: {error}; `swarmctl volume backups {name}` lists the others",
            found.name
        )
    })
}

fn send_chunks(
    mut content: impl Read,
    output: &mut impl Write,
    explain: impl Fn(&io::Error) -> String,
) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let length =
            content.read(&mut chunk).map_err(|error| io::Error::new(error.kind(), explain(&error)))?;
        if length == 0 {
            return protocol::write_frame(output, FrameKind::End, &[]);
        }
        protocol::write_frame(output, FrameKind::Chunk, &chunk[..length])?;
    }
}

#[cfg(test)]
mod s3_tests;
#[cfg(test)]
mod stored_tests;
#[cfg(test)]
mod tests;
