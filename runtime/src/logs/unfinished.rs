//! Previews of output lines that have no newline yet.
//!
//! The log files get a line only when it is complete. Until then, a preview of the line is in a separate file per
//! stream, as one `P` entry. The writer removes the preview before it appends the line. If a reader loads a preview and
//! then finds no new entries, the preview is therefore the start of the stream's next entry.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use super::format::{self, LinePrefix};
use super::{LogEntry, Stream};
use crate::atomic_files::{self, Durability};

fn preview_path(directory: &Path, stream: Stream) -> PathBuf {
    directory.join(match stream {
        Stream::Stdout => "unfinished.stdout",
        Stream::Stderr => "unfinished.stderr",
    })
}

/// Replaces the preview of a stream atomically.
pub fn store(directory: &Path, stream: Stream, text: &[u8], now: Timestamp) -> io::Result<()> {
    let mut line = Vec::new();
    LinePrefix::new(now, stream).append(&mut line, true, text);
    atomic_files::replace(&preview_path(directory, stream), &line, Durability::Process)
}

pub fn remove(directory: &Path, stream: Stream) {
    // If this fails, the line's start is shown twice. The line itself must still be logged.
    let _ = fs::remove_file(preview_path(directory, stream));
}

/// The previews of both streams, oldest first. An unreadable preview is skipped.
pub fn load(directory: &Path) -> Vec<LogEntry> {
    let load = |stream| {
        let mut line = Vec::new();
        let file = File::open(preview_path(directory, stream)).ok()?;
        file.take(format::LINE_LIMIT_BYTES as u64).read_to_end(&mut line).ok()?;
        format::parse(line.strip_suffix(b"\n")?)
    };
    let mut previews: Vec<_> = [Stream::Stdout, Stream::Stderr].into_iter().filter_map(load).collect();
    previews.sort_by_key(|entry| entry.time);
    previews
}

/// Per stream, the unfinished line that a reader has already returned, so that its bytes are not returned again.
#[derive(Debug, Default)]
pub struct ShownPreviews([Vec<u8>; 2]);

impl ShownPreviews {
    /// Trims an unfinished line to the bytes that the reader has not returned yet; `None` if there are none.
    pub fn trim_preview(&mut self, mut entry: LogEntry) -> Option<LogEntry> {
        let whole = entry.bytes.clone();
        self.trim_entry(&mut entry);
        self.0[entry.stream as usize] = whole;
        (!entry.bytes.is_empty()).then_some(entry)
    }

    /// Removes the start of an entry if the reader has already returned it as an unfinished line.
    pub fn trim_entry(&mut self, entry: &mut LogEntry) {
        let shown = &mut self.0[entry.stream as usize];
        if entry.bytes.starts_with(shown) {
            entry.bytes.drain(..shown.len());
            shown.clear();
        }
    }
}
