//! Reading a container's output back, from any point and on over rotations, in bounded memory.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use jiff::Timestamp;

use super::unfinished::{self, Shown};
use super::{Entry, file_path, format};

/// Bytes of log files that one call of [`Reader::read_batch`] looks at, at most.
pub(super) const BATCH_BYTES: usize = 256 << 10;
/// Bytes read at once when looking for the start of the tail.
const BLOCK_BYTES: u64 = 64 << 10;
/// Rotated files that are looked for, at most.
pub(super) const FILES_LIMIT: u32 = 1_000;

/// Where to begin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Only the last so many lines of the container; all where absent.
    pub tail: Option<u64>,
    /// Nothing that was written before.
    pub since: Option<Timestamp>,
    /// End at what has been written when reading begins, however fast the container goes on.
    pub until_now: bool,
}

/// Why output cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the log files in {directory}", directory = directory.display())]
pub struct ReadError {
    directory: PathBuf,
    #[source]
    source: io::Error,
}

/// Reads the output of one container from old to new.
#[derive(Debug)]
pub struct Reader {
    directory: PathBuf,
    options: ReadOptions,
    started: bool,
    /// Files to read, oldest first. The last is, as far as known, the one that is written.
    files: VecDeque<Source>,
    /// The beginning of a line whose end was not there yet, of the first file.
    rest: Vec<u8>,
    /// With `until_now`: the unfinished lines at the start, returned last.
    last: Vec<Entry>,
    shown: Shown,
    /// Time of the newest entry returned.
    newest: Timestamp,
}

#[derive(Debug)]
struct Source {
    file: File,
    inode: u64,
    offset: u64,
    /// Nothing is read from here on.
    end: u64,
}

impl Reader {
    pub(crate) fn new(directory: PathBuf, options: ReadOptions) -> Self {
        Self {
            directory,
            options,
            started: false,
            files: VecDeque::new(),
            rest: Vec::new(),
            last: Vec::new(),
            shown: Shown::default(),
            newest: Timestamp::MIN,
        }
    }

    /// The next entries, or none at the end of what has been written so far. To follow, call
    /// again later: whoever is too slow for the rotation misses what it dropped.
    ///
    /// # Errors
    /// Where a file cannot be read.
    pub fn read_batch(&mut self) -> Result<Vec<Entry>, ReadError> {
        self.read().map_err(|source| ReadError { directory: self.directory.clone(), source })
    }

    fn read(&mut self) -> io::Result<Vec<Entry>> {
        if !self.started {
            self.start()?;
        }
        // A file that appears now must wait for the next `start`, which would otherwise read it a second time.
        if !self.started {
            return Ok(Vec::new());
        }
        let previews = if self.options.until_now { None } else { Some(unfinished::load(&self.directory)) };
        let mut entries = Vec::new();
        while entries.is_empty() && (self.fill(&mut entries)? || self.advance()?) {}
        if entries.is_empty() {
            let previews = previews.unwrap_or_else(|| std::mem::take(&mut self.last));
            let is_recent = |entry: &Entry| self.options.since.is_none_or(|since| entry.time >= since);
            // An unfinished line comes last, so its time must not be before that of the other stream's lines.
            let previews = previews.into_iter().filter(is_recent);
            let previews = previews.map(|entry| Entry { time: entry.time.max(self.newest), ..entry });
            entries.extend(previews.filter_map(|entry| self.shown.preview(entry)));
        } else {
            entries.iter_mut().for_each(|entry| self.shown.complete(entry));
        }
        self.newest = entries.last().map_or(self.newest, |entry| entry.time);
        Ok(entries)
    }

    fn start(&mut self) -> io::Result<()> {
        self.files = self.newer_than(None)?;
        if self.options.until_now {
            for source in &mut self.files {
                source.end = source.file.metadata()?.len();
            }
        }
        self.last = unfinished::load(&self.directory);
        self.started = !self.files.is_empty() || !self.last.is_empty();
        if let Some(lines) = self.options.tail {
            // Unfinished lines are the newest lines of the tail.
            let surplus = self.last.len().saturating_sub(usize::try_from(lines).unwrap_or(usize::MAX));
            self.last.drain(..surplus);
            self.skip_to_tail(lines - self.last.len() as u64)?;
        }
        Ok(())
    }

    /// Reads once from the first file; `false` at its end.
    fn fill(&mut self, entries: &mut Vec<Entry>) -> io::Result<bool> {
        let Some(source) = self.files.front_mut() else { return Ok(false) };
        let mut bytes = std::mem::take(&mut self.rest);
        let kept = bytes.len();
        let left = usize::try_from(source.end - source.offset).unwrap_or(usize::MAX);
        bytes.resize(kept + BATCH_BYTES.min(left), 0);
        let read = source.file.read_at(&mut bytes[kept..], source.offset)?;
        source.offset += read as u64;
        bytes.truncate(kept + read);
        let end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let since = self.options.since;
        entries.extend(
            bytes[..end]
                .split(|byte| *byte == b'\n')
                .filter_map(format::parse)
                .filter(|entry| since.is_none_or(|since| entry.time >= since)),
        );
        self.rest = bytes.split_off(end);
        if self.rest.len() > format::LINE_LIMIT_BYTES {
            // Not a line of ours: forget it up to its end, which then does not parse either.
            self.rest.clear();
        }
        Ok(read > 0)
    }

    /// At the end of the first file: goes on to the next; `false` where there is none.
    fn advance(&mut self) -> io::Result<bool> {
        if self.files.len() <= 1 {
            if self.options.until_now {
                return Ok(false);
            }
            let newer = self.newer_than(self.files.front().map(|source| source.inode))?;
            // Lines may have come between our last read and the rotation, so the old file
            // stays first and is read once more.
            let found = !newer.is_empty();
            self.files.extend(newer);
            return Ok(found);
        }
        self.files.pop_front();
        self.rest.clear();
        Ok(true)
    }

    /// Opens the files written after `inode`, oldest first. They are opened newest first: a
    /// rotation meanwhile shows a file twice, which is noticed, but never skips one.
    fn newer_than(&self, inode: Option<u64>) -> io::Result<VecDeque<Source>> {
        let mut sources: VecDeque<Source> = VecDeque::new();
        for age in 0..FILES_LIMIT {
            let file = match File::open(file_path(&self.directory, age)) {
                // `current` is absent for a moment at each rotation.
                Err(error) if error.kind() == io::ErrorKind::NotFound && age == 0 => continue,
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                other => other?,
            };
            let own = file.metadata()?.ino();
            if inode == Some(own) {
                break;
            }
            if sources.front().is_none_or(|source| source.inode != own) {
                sources.push_front(Source { file, inode: own, offset: 0, end: u64::MAX });
            }
        }
        Ok(sources)
    }

    fn skip_to_tail(&mut self, lines: u64) -> io::Result<()> {
        let mut missing = lines;
        for index in (0..self.files.len()).rev() {
            let source = &mut self.files[index];
            let found = source.seek_before_end(missing)?;
            missing = missing.saturating_sub(found);
            if missing == 0 {
                self.files.drain(..index);
                return Ok(());
            }
        }
        Ok(())
    }
}

impl Source {
    /// Sets the offset so that `lines` lines of the container follow, or all that there are;
    /// returns how many.
    fn seek_before_end(&mut self, lines: u64) -> io::Result<u64> {
        let mut end = self.file.metadata()?.len().min(self.end);
        let mut found = 0;
        // Start of the line that was seen last, walking back.
        let mut line_start = end;
        let mut head = Vec::new();
        while end > 0 {
            let start = end.saturating_sub(BLOCK_BYTES);
            let mut block = vec![0; usize::try_from(end - start).expect("a block is small")];
            self.file.read_exact_at(&mut block, start)?;
            block.append(&mut head);
            let mut upto = block.len();
            while let Some(newline) = block[..upto.saturating_sub(1)].iter().rposition(|b| *b == b'\n') {
                let line = &block[newline + 1..upto];
                if format::ends_line(line) {
                    if found == lines {
                        self.offset = line_start;
                        return Ok(found);
                    }
                    found += 1;
                }
                line_start = start + newline as u64 + 1;
                upto = newline + 1;
            }
            block.truncate(upto);
            head = block;
            end = start;
        }
        if format::ends_line(&head) {
            if found == lines {
                self.offset = line_start;
                return Ok(found);
            }
            found += 1;
        }
        self.offset = 0;
        Ok(found)
    }
}

#[cfg(test)]
mod tests;
