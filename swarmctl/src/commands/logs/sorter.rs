//! Sorts log lines by time in bounded memory: an external merge sort over unnamed temporary files.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};

use swarm_proto::v1;

/// When the buffered lines reach this size, they are sorted and written to a temporary file.
const MAX_MEMORY_BYTES: usize = 16 << 20;
/// The maximum number of temporary files, which also caps their disk space at about 2 GiB.
const MAX_SPILL_FILES: usize = 128;

/// The lines among which a line must be one of the last, for the limit of [`Sorter::finish`].
#[derive(Clone, Copy)]
pub enum TailScope {
    Unlimited,
    AllTasks,
    EachTask,
    /// The tasks of the container with this number.
    Container(u64),
}

/// The counter of lines that have no limit.
const UNLIMITED: u64 = 0;

/// A formatted line. The field order is the sort order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortableLine {
    at_micros: u64,
    task_index: u64,
    sequence: u64,
    /// The key of the line's count in [`Sorter::counted_lines`].
    counter: u64,
    pub stderr: bool,
    pub text: Vec<u8>,
}

impl SortableLine {
    fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let (stderr, length) = (self.stderr.into(), self.text.len() as u64);
        for number in [self.at_micros, self.task_index, self.sequence, self.counter, stderr, length] {
            to.write_all(&number.to_le_bytes())?;
        }
        to.write_all(&self.text)
    }

    fn read(from: &mut impl BufRead) -> io::Result<Option<Self>> {
        if from.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut header = [[0; 8]; 6];
        from.read_exact(header.as_flattened_mut())?;
        let [at_micros, task_index, sequence, counter, stderr, length] = header.map(u64::from_le_bytes);
        let mut text = Vec::new();
        from.take(length).read_to_end(&mut text)?;
        Ok(Some(Self { at_micros, task_index, sequence, counter, stderr: stderr != 0, text }))
    }
}

/// The sort position of a task's most recent entry.
struct TaskPosition {
    task_index: u64,
    at_micros: u64,
    is_line_partial: bool,
}

#[derive(Default)]
pub struct Sorter {
    task_positions: HashMap<String, TaskPosition>,
    count: u64,
    counted_lines: HashMap<u64, u64>,
    lines: Vec<SortableLine>,
    bytes: usize,
    spill_files: Vec<File>,
}

impl Sorter {
    /// Adds `text`, the formatted `entry`.
    ///
    /// A task's lines keep their order even if its node's clock was set back, and the parts of a line stay together.
    pub fn push(&mut self, entry: &v1::LogEntry, text: Vec<u8>, scope: TailScope) -> io::Result<()> {
        let first = TaskPosition {
            task_index: self.task_positions.len() as u64,
            at_micros: 0,
            is_line_partial: false,
        };
        let position = self.task_positions.entry(entry.task_id.clone()).or_insert(first);
        if entry.access {
            // A proxy's threads write their lines in batches, so an access log is not in order.
            position.at_micros = entry.at;
        } else if !position.is_line_partial {
            position.at_micros = position.at_micros.max(entry.at);
        }
        position.is_line_partial = entry.partial;
        self.count += 1;
        self.bytes += size_of::<SortableLine>() + text.capacity();
        let TaskPosition { at_micros, task_index, .. } = *position;
        let counter = match scope {
            TailScope::Unlimited => UNLIMITED,
            TailScope::AllTasks => 1,
            TailScope::EachTask => 2 + task_index,
            TailScope::Container(number) => u64::MAX - number,
        };
        *self.counted_lines.entry(counter).or_default() += 1;
        let line =
            SortableLine { at_micros, task_index, sequence: self.count, counter, stderr: entry.stderr, text };
        self.lines.push(line);
        if self.bytes >= MAX_MEMORY_BYTES { self.spill() } else { Ok(()) }
    }

    pub fn is_full(&self) -> bool {
        self.spill_files.len() >= MAX_SPILL_FILES
    }

    fn spill(&mut self) -> io::Result<()> {
        self.lines.sort_unstable();
        let mut file = BufWriter::new(tempfile::tempfile()?);
        self.lines.iter().try_for_each(|line| line.write(&mut file))?;
        let mut file = file.into_inner()?;
        file.rewind()?;
        self.spill_files.push(file);
        self.lines.clear();
        self.bytes = 0;
        Ok(())
    }

    /// Returns the lines in order. Of the counted lines, only the last `limit` are included.
    pub fn finish(self, limit: Option<u64>) -> io::Result<SortedLines> {
        let mut surplus = self.counted_lines;
        surplus.remove(&UNLIMITED);
        surplus.values_mut().for_each(|count| *count = count.saturating_sub(limit.unwrap_or(u64::MAX)));
        let spill_files: Vec<_> = self.spill_files.into_iter().map(BufReader::new).collect();
        let heap = self.lines.into_iter().map(|line| Reverse((line, None))).collect();
        let mut sorted = SortedLines { spill_files, heap, surplus };
        (0..sorted.spill_files.len()).try_for_each(|run| sorted.advance(run))?;
        Ok(sorted)
    }
}

pub struct SortedLines {
    spill_files: Vec<BufReader<File>>,
    /// The lines that stayed in memory, and the next line of each temporary file with that file's index.
    heap: BinaryHeap<Reverse<(SortableLine, Option<usize>)>>,
    /// For each counter, the number of lines that must still be skipped.
    surplus: HashMap<u64, u64>,
}

impl SortedLines {
    /// Removes and returns the oldest line.
    pub fn pop(&mut self) -> io::Result<Option<SortableLine>> {
        while let Some(Reverse((line, run))) = self.heap.pop() {
            if let Some(run) = run {
                self.advance(run)?;
            }
            match self.surplus.get_mut(&line.counter) {
                None | Some(0) => return Ok(Some(line)),
                Some(count) => *count -= 1,
            }
        }
        Ok(None)
    }

    fn advance(&mut self, run: usize) -> io::Result<()> {
        self.heap
            .extend(SortableLine::read(&mut self.spill_files[run])?.map(|line| Reverse((line, Some(run)))));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(task: &str, at: u64, partial: bool) -> v1::LogEntry {
        v1::LogEntry { task_id: task.to_owned(), at, partial, stderr: task == "b", ..Default::default() }
    }

    fn drain(sorter: Sorter) -> impl Iterator<Item = SortableLine> {
        let mut sorted = sorter.finish(Some(2)).unwrap();
        std::iter::from_fn(move || sorted.pop().unwrap())
    }

    #[test]
    fn keeps_task_order_and_the_parts_of_a_line_together() {
        let mut sorter = Sorter::default();
        for (task, at, partial, text) in [
            ("a", 20, true, "2"),
            ("b", 10, false, "1"),
            ("b", 20, false, "4"),
            ("a", 30, false, "3"),
            ("b", 5, false, "5"),
            ("a", 40, false, "6"),
        ] {
            sorter.push(&entry(task, at, partial), text.into(), TailScope::Unlimited).unwrap();
        }
        assert_eq!(drain(sorter).flat_map(|line| line.text).collect::<Vec<_>>(), b"123456");
    }

    #[test]
    fn only_the_last_counted_lines_are_kept() {
        let mut sorter = Sorter::default();
        for (at, is_access) in [(4, true), (2, true), (5, true), (1, false), (3, true)] {
            let line = v1::LogEntry {
                access: is_access,
                ..entry(if is_access { "" } else { "a" }, at.into(), false)
            };
            let scope = if is_access { TailScope::AllTasks } else { TailScope::Unlimited };
            sorter.push(&line, vec![at], scope).unwrap();
        }
        assert_eq!(drain(sorter).flat_map(|line| line.text).collect::<Vec<_>>(), [1, 4, 5]);

        let mut sorter = Sorter::default();
        for (task, at) in [("a", 1), ("b", 2), ("a", 3), ("a", 4), ("a", 5)] {
            sorter.push(&entry(task, at.into(), false), vec![at], TailScope::EachTask).unwrap();
        }
        assert_eq!(drain(sorter).flat_map(|line| line.text).collect::<Vec<_>>(), [2, 4, 5]);

        let mut sorter = Sorter::default();
        for (task, at) in [("new", 3), ("old", 1), ("old", 2)] {
            sorter.push(&entry(task, at.into(), false), vec![at], TailScope::Container(0)).unwrap();
        }
        assert_eq!(drain(sorter).flat_map(|line| line.text).collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn sorts_more_than_fits_in_memory() {
        let mut sorter = Sorter::default();
        for (task, first) in [("b", 1), ("a", 0)] {
            for at in (first..40).step_by(2) {
                sorter.push(&entry(task, at.into(), false), vec![at; 1 << 20], TailScope::Unlimited).unwrap();
                assert!(sorter.bytes < MAX_MEMORY_BYTES);
            }
        }
        assert_eq!(sorter.spill_files.len(), 2);
        let lines: Vec<_> = drain(sorter).map(|line| (line.text[0], line.text.len(), line.stderr)).collect();
        assert_eq!(lines, (0..40).map(|at| (at, 1 << 20, at % 2 == 1)).collect::<Vec<_>>());
    }
}
