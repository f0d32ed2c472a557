//! Decompresses every second segment of a search in another thread, because decompression takes most of its time.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};

use super::segment::Segment;

/// The uncompressed sizes that are worth a thread and fit in memory. At most two segments are held at a time.
const PRELOADED_BYTES: std::ops::RangeInclusive<u64> = 32 << 10..=16 << 20;

#[derive(Default)]
pub struct Preloader {
    /// The segments whose lines the thread has yet to deliver, in order.
    pending: RefCell<VecDeque<PathBuf>>,
    lines: Option<Receiver<Option<Vec<u8>>>>,
}

impl Preloader {
    /// `segments` are in the order in which they will be read. Dropping the result ends the thread.
    pub fn start<'a>(segments: impl Iterator<Item = &'a Segment>) -> Self {
        let chosen = segments.filter(|it| it.packed_at.is_none() && PRELOADED_BYTES.contains(&it.length));
        let chosen = chosen.skip(1).step_by(2);
        let chosen: Vec<(PathBuf, u64)> = chosen.map(|it| (it.path.clone(), it.length)).collect();
        if chosen.is_empty() {
            return Self::default();
        }
        let pending = RefCell::new(chosen.iter().map(|(path, _)| path.clone()).collect());
        let (sender, lines) = mpsc::sync_channel(0);
        let load = |(path, length): (PathBuf, u64)| {
            let mut lines = Vec::with_capacity(length as usize + 1);
            let read =
                zstd::Decoder::new(File::open(path).ok()?).ok()?.take(length + 1).read_to_end(&mut lines);
            (read.ok()? as u64 <= length).then_some(lines)
        };
        let run = move || chosen.into_iter().try_for_each(|segment| sender.send(load(segment)));
        Self {
            pending,
            lines: std::thread::Builder::new().name("log-search".into()).spawn(run).ok().map(|_| lines),
        }
    }

    /// Returns a segment's lines. After `None`, the caller reads the segment itself, which also reports any error.
    pub fn take(&self, segment: &Segment) -> Option<Vec<u8>> {
        let mut pending = self.pending.borrow_mut();
        let skipped = pending.iter().position(|path| *path == segment.path)?;
        pending.drain(..=skipped);
        self.lines.as_ref()?.iter().nth(skipped).flatten()
    }
}
