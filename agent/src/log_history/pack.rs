//! A file with several small segments, so that a service with many short tasks does not use up the disk's inodes.
//!
//! Each segment follows a skippable zstd frame with its name and size, so `zstdcat` prints the lines of a whole pack.
//! Only the process that created a pack appends to it, and only the last segment can be incomplete.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub const NAME_PREFIX: &str = "pack.";
const SKIPPABLE_FRAME_MAGIC: [u8; 4] = 0x184D_2A50_u32.to_le_bytes();
const MAX_HEADER_BYTES: usize = 255;
/// A pack is deleted as a whole, so it takes only so many segments, and only for so long.
const MAX_SEGMENTS: u32 = 256;
const MAX_SPAN: Duration = Duration::from_secs(3_600);

/// The packs that take further segments, by directory.
#[derive(Default)]
pub struct OpenPacks(Mutex<BTreeMap<PathBuf, OpenPack>>);

struct OpenPack {
    path: PathBuf,
    segments: u32,
    created_at: Instant,
}

impl OpenPacks {
    /// Appends `entry` to the directory's open pack. If it has none, calls `create` with a new pack's name and content.
    pub fn add(
        &self,
        directory: &Path,
        entry: &[u8],
        create: impl FnOnce(&str, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut packs = self.0.lock();
        packs.retain(|_, it| it.segments < MAX_SEGMENTS && it.created_at.elapsed() < MAX_SPAN);
        // The pack may have been evicted. After a failed write, it stays closed.
        if let Some(pack) = packs.remove(directory)
            && let Ok(mut file) = OpenOptions::new().append(true).open(&pack.path)
        {
            file.write_all(entry)?;
            packs.insert(directory.to_owned(), OpenPack { segments: pack.segments + 1, ..pack });
            drop(packs);
            return file.sync_data();
        }
        let name = format!("{NAME_PREFIX}{:016x}.zst", rand::random::<u64>());
        create(&name, entry)?;
        let pack = OpenPack { path: directory.join(name), segments: 1, created_at: Instant::now() };
        packs.insert(directory.to_owned(), pack);
        Ok(())
    }
}

/// Returns the bytes to append for a segment.
pub fn encode(name: &str, compressed: &[u8]) -> Vec<u8> {
    let header = format!("{name} {}", compressed.len());
    [&SKIPPABLE_FRAME_MAGIC[..], &(header.len() as u32).to_le_bytes(), header.as_bytes(), compressed].concat()
}

/// Returns the name and position of each complete segment.
pub fn list(path: &Path) -> io::Result<Vec<(String, Range<u64>)>> {
    let file = File::open(path)?;
    let (file_bytes, mut reader) = (file.metadata()?.len(), BufReader::new(file));
    let (mut segments, mut position) = (Vec::new(), 0_u64);
    while let Some((name, header_bytes, bytes)) = read_header(&mut reader) {
        let start = position + header_bytes;
        position = start + u64::from(bytes);
        if position > file_bytes {
            break;
        }
        segments.push((name, start..position));
        reader.seek_relative(bytes.into())?;
    }
    Ok(segments)
}

/// Returns a segment's name, the size of its header and its own size.
fn read_header(reader: &mut impl Read) -> Option<(String, u64, u32)> {
    let mut words = [[0; 4]; 2];
    reader.read_exact(words.as_flattened_mut()).ok().filter(|()| words[0] == SKIPPABLE_FRAME_MAGIC)?;
    let mut buffer = [0; MAX_HEADER_BYTES];
    let header = buffer.get_mut(..u32::from_le_bytes(words[1]) as usize)?;
    reader.read_exact(header).ok()?;
    let (name, bytes) = std::str::from_utf8(header).ok()?.split_once(' ')?;
    Some((name.to_owned(), (size_of_val(&words) + header.len()) as u64, bytes.parse().ok()?))
}
