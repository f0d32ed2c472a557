//! Packs a local path into the archive that fills a volume, and reports the progress.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use swarm_proto::task_stream::{CHUNK_BYTES, ChunkWriter};

use super::is_missing;
use crate::deploy::directory_stats::DirectoryStats;
use crate::display::output::format_size;

pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the tar header for a mounted directory that does not exist locally. As in Docker, root owns it.
pub(super) fn directory_header() -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Directory);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header.set_mtime(0);
    header
}

pub(super) fn directory_entries(paths: &BTreeSet<String>) -> io::Result<tar::Builder<Vec<u8>>> {
    let mut entries = tar::Builder::new(Vec::new());
    for path in paths {
        entries.append_data(&mut directory_header(), path, io::empty())?;
    }
    Ok(entries)
}

/// Packs a directory or a single file. Fails if it changes meanwhile, because a database copy would be inconsistent.
pub(super) fn pack(
    path: &Path,
    missing_directories: &BTreeSet<String>,
    mut inner: ChunkWriter,
    progress: UploadProgress,
) -> io::Result<()> {
    let directories = directory_entries(missing_directories)?;
    if is_missing(path) {
        return inner.write_all(&directories.into_inner()?);
    }
    // Write the directory entries without tar's end marker, because the path's own archive follows.
    inner.write_all(directories.get_ref())?;
    let before = DirectoryStats::scan(path)?;
    let name = if path.is_dir() { ".".to_owned() } else { swarm_archive::entry_name(path) };
    let out = ProgressWriter { inner, progress };
    swarm_archive::pack(path, &name, true, BufWriter::with_capacity(CHUNK_BYTES, out))?;
    if DirectoryStats::scan(path)? == before {
        return Ok(());
    }
    let path = path.display();
    Err(io::Error::other(format!(
        "{path} was modified while it was being copied; stop the program that writes to it (e.g. \
         docker compose down) and retry"
    )))
}

pub(super) struct UploadProgress {
    pub volume: String,
    pub sent_bytes: u64,
    pub total_bytes: u64,
    /// The time of the next progress message, or `None` with `--quiet`.
    pub next_report: Option<Instant>,
}

struct ProgressWriter {
    inner: ChunkWriter,
    progress: UploadProgress,
}

impl Write for ProgressWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        let UploadProgress { volume, sent_bytes, total_bytes, next_report } = &mut self.progress;
        *sent_bytes += written as u64;
        if next_report.is_some_and(|next_report| next_report <= Instant::now()) {
            eprintln!("{volume}: copied {} of {}", format_size(*sent_bytes), format_size(*total_bytes));
            *next_report = Some(Instant::now() + PROGRESS_INTERVAL);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
