//! Writes a container's log, with bounded memory and disk use.
//!
//! A write error never stops the container: unwritten data is dropped, and the file is cut to its last full line.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;

use jiff::Timestamp;
use swarm_errors::ignore_not_found;

use super::format::LinePrefix;
use super::{ENTRY_LIMIT_BYTES, Stream, file_path, unfinished};
use crate::logs::LogLimits;

/// The buffer size at which encoded lines are flushed. Output that is only newlines grows forty-fold when encoded.
const FLUSH_THRESHOLD_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct Writer {
    directory: PathBuf,
    limits: LogLimits,
    file: Option<File>,
    /// The size of the complete lines in `file`.
    size_bytes: u64,
    /// The unfinished line of each stream, at most [`ENTRY_LIMIT_BYTES`] long.
    pending_stdout: Vec<u8>,
    pending_stderr: Vec<u8>,
    /// The encoded lines of the current call, which are flushed in one write.
    buffer: Vec<u8>,
    /// Per stream, the length of the unfinished line that was last stored for readers (its preview).
    preview_lengths: [Option<usize>; 2],
}

impl Writer {
    pub fn new(directory: PathBuf, limits: LogLimits) -> Self {
        // A container that is restarted appends to its log.
        let size_bytes = fs::metadata(file_path(&directory, 0)).map_or(0, |file| file.len());
        Self {
            directory,
            limits,
            file: None,
            size_bytes,
            pending_stdout: Vec::new(),
            pending_stderr: Vec::new(),
            buffer: Vec::new(),
            // An earlier shim may have left files with unfinished lines. `Some` makes the first full line remove them.
            preview_lengths: [Some(0); 2],
        }
    }

    pub fn write(&mut self, stream: Stream, mut bytes: &[u8], now: Timestamp) -> io::Result<()> {
        let Self { pending_stdout, pending_stderr, buffer, preview_lengths, directory, .. } = self;
        let pending = match stream {
            Stream::Stdout => pending_stdout,
            Stream::Stderr => pending_stderr,
        };
        let prefix = LinePrefix::new(now, stream);
        while !bytes.is_empty() {
            let remaining = ENTRY_LIMIT_BYTES - pending.len();
            let newline = bytes.iter().take(remaining + 1).position(|byte| *byte == b'\n');
            let (text, rest, partial) = match newline {
                Some(at) => (&bytes[..at], &bytes[at + 1..], false),
                None if bytes.len() > remaining => (&bytes[..remaining], &bytes[remaining..], true),
                None => {
                    pending.extend_from_slice(bytes);
                    break;
                }
            };
            if preview_lengths[stream as usize].take().is_some() {
                unfinished::remove(directory, stream);
            }
            if pending.is_empty() {
                prefix.append(buffer, partial, text);
            } else {
                pending.extend_from_slice(text);
                prefix.append(buffer, partial, pending);
                pending.clear();
            }
            bytes = rest;
            if buffer.len() > FLUSH_THRESHOLD_BYTES {
                self.flush()?;
                return self.write(stream, bytes, now);
            }
        }
        self.flush()
    }

    /// Logs a message from the runtime to stderr, without affecting the container's unfinished lines.
    pub fn write_notice(&mut self, text: &str, now: Timestamp) -> io::Result<()> {
        LinePrefix::new(now, Stream::Stderr).append(&mut self.buffer, false, text.as_bytes());
        self.flush()
    }

    /// Whether an unfinished line has bytes that readers cannot see yet.
    pub fn needs_preview(&self) -> bool {
        let mut streams = [&self.pending_stdout, &self.pending_stderr].into_iter().zip(self.preview_lengths);
        streams.any(|(pending, previewed)| pending.len() > previewed.unwrap_or(0))
    }

    /// Makes unfinished lines visible to readers. After a failure, only more output causes another attempt.
    pub fn store_previews(&mut self, now: Timestamp) -> io::Result<()> {
        let mut result = Ok(());
        for (stream, pending) in
            [(Stream::Stdout, &self.pending_stdout), (Stream::Stderr, &self.pending_stderr)]
        {
            if pending.len() > self.preview_lengths[stream as usize].unwrap_or(0) {
                self.preview_lengths[stream as usize] = Some(pending.len());
                let created = self.create_directory();
                result = result
                    .and(created.and_then(|()| unfinished::store(&self.directory, stream, pending, now)));
            }
        }
        result
    }

    /// Writes each stream's unfinished last line. It is marked partial, so readers add no newline to binary output.
    pub fn finish(&mut self, now: Timestamp) -> io::Result<()> {
        for (stream, pending) in
            [(Stream::Stdout, &mut self.pending_stdout), (Stream::Stderr, &mut self.pending_stderr)]
        {
            if !pending.is_empty() {
                unfinished::remove(&self.directory, stream);
                LinePrefix::new(now, stream).append(&mut self.buffer, true, pending);
                pending.clear();
            }
        }
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let written = self.write_buffer();
        self.buffer.clear();
        written
    }

    fn write_buffer(&mut self) -> io::Result<()> {
        let added = self.buffer.len() as u64;
        if self.size_bytes > 0 && self.size_bytes + added > self.limits.file_bytes {
            self.rotate()?;
        }
        let mut file = match self.file.take() {
            Some(file) => file,
            None => self.open()?,
        };
        if let Err(error) = file.write_all(&self.buffer) {
            file.set_len(self.size_bytes)?;
            self.file = Some(file);
            return Err(error);
        }
        self.file = Some(file);
        self.size_bytes += added;
        Ok(())
    }

    /// Opens the current log file. The directory is created only now, because many containers write no output.
    fn open(&self) -> io::Result<File> {
        self.create_directory()?;
        OpenOptions::new().append(true).create(true).mode(0o600).open(file_path(&self.directory, 0))
    }

    fn create_directory(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.file = None;
        let oldest = self.limits.files.max(1) - 1;
        if oldest == 0 {
            fs::remove_file(file_path(&self.directory, 0))?;
        }
        for age in (0..oldest).rev() {
            let (from, to) = (file_path(&self.directory, age), file_path(&self.directory, age + 1));
            ignore_not_found(fs::rename(from, to))?;
        }
        self.size_bytes = 0;
        Ok(())
    }
}
