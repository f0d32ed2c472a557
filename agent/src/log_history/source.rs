//! Reads the log of one origin for a search: first its segments, then its live files.

use std::collections::BTreeMap;
use std::io::{self, Read};

use swarm_errors::if_found;
use swarm_runtime::logs::{LogEntry, ShownPreviews};

use super::live_file::{Format, LiveFile, routed_service};
use super::preload::Preloader;
use super::scanner::{Filter, Scanner, ends_line};
use super::segment::{Origin, Segment};
use super::{Query, blocks, micros};

/// A smaller segment is not worth a second thread.
const READ_AHEAD_MIN_BYTES: u64 = 32 << 10;
/// The offset of a file that needs no more reading.
const FINISHED: u64 = u64::MAX;

#[derive(Debug)]
pub enum SearchEvent<'a> {
    Line(&'a Origin, LogEntry),
    /// A block was read. The receiver can send a keepalive or stop the search.
    Progress,
    /// A file cannot be read, so lines may be missing. The search continues.
    Unreadable(String),
}

/// Receives the events of a search. It stops the search with [`io::ErrorKind::BrokenPipe`].
pub type Sink<'a> = &'a mut dyn FnMut(SearchEvent<'_>) -> io::Result<()>;

/// One file of a log.
enum Part<'a> {
    Archived(&'a Segment),
    Live(&'a LiveFile),
    Unfinished(&'a [u8]),
}

impl Part<'_> {
    fn id(&self) -> Option<u64> {
        match self {
            Self::Archived(segment) => Some(segment.id),
            Self::Live(file) => Some(file.id),
            Self::Unfinished(_) => None,
        }
    }

    fn read(
        &self,
        offset: u64,
        preloader: &Preloader,
        visit: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        match self {
            Self::Archived(segment) => {
                if let Some(lines) = preloader.take(segment) {
                    return blocks::for_each(lines.get(offset as usize..).unwrap_or_default(), visit);
                }
                // The segment may have been evicted during the search.
                let Some(file) = if_found(segment.open())? else { return Ok(()) };
                let is_large = file.limit() >= READ_AHEAD_MIN_BYTES;
                let mut lines = zstd::Decoder::new(file)?;
                io::copy(&mut lines.by_ref().take(offset), &mut io::sink())?;
                if is_large {
                    blocks::for_each_with_read_ahead(lines, visit)
                } else {
                    blocks::for_each(lines, visit)
                }
            }
            Self::Live(file) if offset >= file.length => Ok(()),
            Self::Live(file) => blocks::for_each(file.read_from(offset)?, visit),
            Self::Unfinished(lines) => blocks::for_each(*lines, visit),
        }
    }
}

/// The inputs of one pass over an origin's log.
pub struct Pass<'a> {
    pub query: &'a Query,
    pub filter: &'a Filter,
    pub preloader: &'a Preloader,
    /// For the live access log, which has the lines of all services, the service is empty.
    pub origin: &'a Origin,
    pub files: &'a [LiveFile],
    /// The encoded lines that the container has not finished.
    pub unfinished: &'a [u8],
}

impl Pass<'_> {
    /// Sends an entry with its origin, unless it is a request to a service that the query does not select.
    fn emit(&self, entry: LogEntry, sink: Sink<'_>) -> io::Result<()> {
        if self.origin.format() == Format::Output {
            return sink(SearchEvent::Line(self.origin, entry));
        }
        let service =
            routed_service(&entry.bytes).filter(|service| self.query.search.selects_requests(service));
        let Some(service) = service.map(str::to_owned) else { return Ok(()) };
        sink(SearchEvent::Line(&Origin { service, task: None }, entry))
    }

    /// Scans a part from `offset` and advances `offset`.
    fn scan(
        &self,
        part: &Part<'_>,
        offset: &mut u64,
        scanner: &mut Scanner,
        sink: Sink<'_>,
    ) -> io::Result<()> {
        let result = part.read(*offset, self.preloader, |block| {
            *offset += block.len() as u64;
            scanner.scan(self.origin.format(), self.filter, block, &mut |entry| self.emit(entry, sink))?;
            sink(SearchEvent::Progress)
        });
        match result {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                *offset = FINISHED;
                sink(SearchEvent::Unreadable(match part {
                    Part::Archived(segment) => format!("cannot read {}: {error}", segment.path.display()),
                    Part::Live(_) | Part::Unfinished(_) => format!("cannot read a log file: {error}"),
                }))
            }
            result => result,
        }
    }

    /// Returns the index of the part in which the last `lines` lines start, and the number of lines to skip there.
    /// Counting first keeps memory use independent of `lines`.
    fn find_tail(&self, parts: &[Part<'_>], lines: u64, sink: Sink<'_>) -> io::Result<(usize, u64)> {
        let (mut start, mut count) = (parts.len(), 0);
        while start > 0 && count < lines {
            start -= 1;
            self.scan(&parts[start], &mut 0, &mut Scanner::default(), &mut |event| match event {
                SearchEvent::Line(_, entry) => {
                    count += u64::from(ends_line(entry.partial, &entry.bytes));
                    Ok(())
                }
                SearchEvent::Progress | SearchEvent::Unreadable(_) => sink(SearchEvent::Progress),
            })?;
        }
        Ok((start, count.saturating_sub(lines)))
    }
}

/// The read position in one origin's log.
#[derive(Default)]
pub struct Source {
    /// The segments that have not been read, by file ID.
    segments: BTreeMap<u64, Segment>,
    /// The bytes that have been read, by file ID. A position holds when a live file becomes a segment.
    offsets: BTreeMap<u64, u64>,
    scanner: Scanner,
    shown_previews: ShownPreviews,
}

impl Source {
    pub fn has_segments(&self) -> bool {
        !self.segments.is_empty()
    }

    pub fn unread_segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments.values()
    }

    /// Adds a segment. If a file was archived twice, the longer copy has all lines.
    pub fn add_segment(&mut self, segment: Segment) {
        let is_longest = self.segments.get(&segment.id).is_none_or(|it| it.length < segment.length);
        if is_longest && self.offsets.get(&segment.id) != Some(&FINISHED) {
            self.segments.insert(segment.id, segment);
        }
    }

    /// Sends the lines that no earlier pass has read. Returns whether any file had new bytes.
    pub fn read(&mut self, pass: &Pass<'_>, sink: Sink<'_>) -> io::Result<bool> {
        let Self { segments, offsets, scanner, shown_previews } = self;
        let archived =
            segments.values().filter(|segment| pass.files.iter().all(|file| file.id != segment.id));
        let mut parts: Vec<_> =
            archived.map(Part::Archived).chain(pass.files.iter().map(Part::Live)).collect();
        parts.extend((!pass.unfinished.is_empty()).then_some(Part::Unfinished(pass.unfinished)));
        let (start, mut skipped) =
            pass.query.tail.map_or(Ok((0, 0)), |lines| pass.find_tail(&parts, lines, sink))?;
        let mut sink = |event: SearchEvent<'_>| match event {
            SearchEvent::Line(_, entry) if skipped > 0 => {
                skipped -= u64::from(ends_line(entry.partial, &entry.bytes));
                Ok(())
            }
            SearchEvent::Line(origin, mut entry) => {
                shown_previews.trim_entry(&mut entry);
                sink(SearchEvent::Line(origin, entry))
            }
            event => sink(event),
        };
        let mut has_grown = false;
        for (index, part) in parts.iter().enumerate() {
            let before = part.id().and_then(|id| offsets.get(&id).copied()).unwrap_or(0);
            let mut offset = before;
            if index >= start && offset != FINISHED {
                pass.scan(part, &mut offset, scanner, &mut sink)?;
            }
            has_grown |= offset != before;
            let offset = match part {
                Part::Live(file) if index < start => file.length,
                Part::Live(_) => offset,
                Part::Archived(_) | Part::Unfinished(_) => FINISHED,
            };
            offsets.extend(part.id().map(|id| (id, offset)));
        }
        if !pass.query.follow {
            scanner.finish(pass.filter, &mut |entry| pass.emit(entry, &mut sink))?;
        }
        segments.retain(|id, _| offsets.get(id) != Some(&FINISHED));
        Ok(has_grown)
    }

    /// Sends the new bytes of unfinished lines. They must have been loaded before a pass that found no new bytes.
    pub fn send_previews(
        &mut self,
        pass: &Pass<'_>,
        previews: Vec<LogEntry>,
        sink: Sink<'_>,
    ) -> io::Result<()> {
        let previews =
            previews.into_iter().filter(|entry| pass.filter.time_micros.contains(&micros(entry.time)));
        previews
            .filter_map(|entry| self.shown_previews.trim_preview(entry))
            .try_for_each(|entry| pass.emit(entry, sink))
    }
}
