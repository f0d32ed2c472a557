//! Unpacks a new version of a layer as a delta: a small directory on top of an earlier version, its base
//! (docs/internals/adr/0028). The cost depends only on the changes, not on the layer's size.
//!
//! The base and the delta together must look exactly like the new version. If that is not certain, no delta is created
//! and the layer is unpacked in full, which also reports any errors in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::frame_index::{
    FrameGroup, FrameIndex, IndexBuilder, IndexedPath, PathKind, entries_by_path, parent,
};
use super::pack::read_xattrs;
use super::unpack::{UnpackLimits, Unpacker};
use crate::compression::Decompressor;
use crate::tarball::{EntryKind, TarEntry, Time};
use crate::{Compression, ContentStore, Digest, Frame, IncrementalLayer};

/// A layer version is unpacked in full if more than a third of it differs from the last fully unpacked version.
const MAX_CHANGE_DIVISOR: u64 = 3;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Delta {
    /// The `diff_id` of the fully unpacked layer that the delta is stacked on.
    pub base: Digest,
    /// The paths that exist in the base but not in this version.
    removed: Vec<String>,
}

impl Delta {
    /// Whether no `lower` layer has a path that this delta removes, since the delta's whiteout would hide it there too.
    pub fn is_safe_above(&self, lower: &[PathBuf]) -> bool {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let lacks_all = |layer: &PathBuf| {
            let Ok(root) = rustix::fs::open(layer, flags, Mode::empty()) else { return false };
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
            self.removed.iter().all(|path| {
                let found = rustix::fs::openat2(&root, path, flags, Mode::empty(), resolve);
                matches!(found, Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
            })
        };
        lower.iter().all(lacks_all)
    }
}

/// The fully unpacked layer that a delta is created against.
pub(super) struct DeltaBase {
    pub diff_id: Digest,
    pub directory: PathBuf,
    pub index: FrameIndex,
}

/// Writes the differences from `base` into `<staging>/root`. Returns `None` if a delta is not possible.
pub(super) fn create_delta(
    layer: &IncrementalLayer,
    base: &DeltaBase,
    store: &ContentStore,
    staging: &Path,
    limits: UnpackLimits,
) -> Option<Delta> {
    let diff = FrameDiff::compare(&layer.frames, &base.index);
    if diff.changed_bytes > layer.blob.size / MAX_CHANGE_DIVISOR {
        return None;
    }
    let old = entries_by_path(base.index.groups.iter().flat_map(|group| &group.names))?;
    let frames = FrameReader { layer, store, remaining: &diff.changed_frames, current: Bytes::new() };
    // Empty input is not a valid gzip stream.
    let compression = if diff.changed_frames.is_empty() { Compression::None } else { Compression::Gzip };
    let mut inflated = Decompressor::new(frames, compression, limits.inflate).ok()?;
    let unpacker = Unpacker::new(layer.blob.digest, &mut inflated, staging, limits).ok()?;
    let mut writer = DeltaWriter { unpacker, base, base_entries: &old, directories: BTreeSet::new() };
    let listing = writer.unpack(IndexBuilder::new(layer.blob.size))?;

    let kept = || diff.unchanged_groups.iter().flat_map(|group| &group.names);
    let new = entries_by_path(kept().chain(&listing.names))?;
    if new.len() as u64 > limits.max_entries || !is_stackable(&old, &new, kept()) {
        return None;
    }
    let is_removed =
        |path: &&str| !new.contains_key(path) && parent(path).is_none_or(|it| new.contains_key(it));
    let removed: Vec<String> = old.keys().copied().filter(is_removed).map(str::to_owned).collect();
    removed.iter().try_for_each(|path| writer.write_whiteout(path))?;
    writer.unpacker.finish_archive().ok()?;

    let cuts = listing.entry_boundaries(inflated.gzip_members());
    let is_aligned = diff.splice_offsets.iter().all(|offset| cuts.contains_key(offset));
    is_aligned.then_some(Delta { base: base.diff_id, removed })
}

/// The comparison of a new layer version's compressed parts (frames) with those of the unpacked earlier version.
#[derive(Default)]
struct FrameDiff<'a> {
    unchanged_groups: Vec<&'a FrameGroup>,
    /// The frames outside `unchanged_groups`. Concatenated, they form an archive of `changed_bytes` bytes.
    changed_frames: Vec<Frame>,
    changed_bytes: u64,
    /// The offsets in the archive of changed frames at which unchanged groups were left out. Each must lie between two
    /// tar entries, or the unchanged bytes would parse differently than in the base layer.
    splice_offsets: BTreeSet<u64>,
}

impl<'a> FrameDiff<'a> {
    fn compare(mut frames: &[Frame], base: &'a FrameIndex) -> Self {
        let groups = base.groups.iter().enumerate();
        let by_first: BTreeMap<_, _> = groups.filter_map(|it| Some((it.1.frames.first()?, it))).collect();
        let mut diff = Self::default();
        while let Some(first) = frames.first() {
            let same = by_first.get(&first.digest).filter(|(number, group)| {
                let is_last = number + 1 == base.groups.len();
                let location = frames.iter().map(|frame| &frame.digest);
                location.take(if is_last { usize::MAX } else { group.frames.len() }).eq(&group.frames)
            });
            if let Some((_, group)) = same {
                diff.unchanged_groups.push(group);
                diff.splice_offsets.extend((diff.changed_bytes > 0).then_some(diff.changed_bytes));
            } else {
                diff.changed_frames.push(*first);
                diff.changed_bytes += u64::from(first.bytes);
            }
            frames = &frames[same.map_or(1, |(_, group)| group.frames.len())..];
        }
        diff
    }
}

/// Whether overlayfs can show `new` on top of `old`. The whiteouts must be identical, no path may change between file
/// and directory, and a kept hard link needs a kept target.
fn is_stackable<'a>(
    old: &BTreeMap<&str, &PathKind>,
    new: &BTreeMap<&str, &PathKind>,
    kept: impl Iterator<Item = &'a IndexedPath>,
) -> bool {
    let is_whiteout = |(_, kind): &(&&str, &&PathKind)| ***kind == PathKind::Whiteout;
    let keeps_type = |(path, kind): (&&str, &&PathKind)| {
        old.get(path)
            .is_none_or(|before| (**before == PathKind::Directory) == (**kind == PathKind::Directory))
    };
    let kept: BTreeMap<&str, &PathKind> = kept.map(|IndexedPath(path, kind)| (path.as_str(), kind)).collect();
    old.iter().filter(is_whiteout).eq(new.iter().filter(is_whiteout))
        && new.iter().all(keeps_type)
        && kept.values().all(|kind| !matches!(kind, PathKind::Link(target) if !kept.contains_key(&**target)))
}

struct DeltaWriter<'a, R> {
    unpacker: Unpacker<R>,
    base: &'a DeltaBase,
    base_entries: &'a BTreeMap<&'a str, &'a PathKind>,
    directories: BTreeSet<String>,
}

impl<R: Read> DeltaWriter<'_, R> {
    fn unpack(&mut self, mut listing: IndexBuilder) -> Option<IndexBuilder> {
        while let Some(entry) = self.unpacker.next_entry().ok()? {
            let IndexedPath(path, kind) = listing.add(&entry, self.unpacker.end_of_entry())?;
            // Skip whiteouts. The base already has them, and in the delta they would hide the base's files.
            if *kind != PathKind::Whiteout {
                self.write(path, &entry)?;
            }
        }
        Some(listing)
    }

    fn write_whiteout(&mut self, path: &str) -> Option<()> {
        let (parent, name) = path.split_at(parent(path).map_or(0, |parent| parent.len() + 1));
        let whiteout = format!("{parent}.wh.{name}");
        self.write(&whiteout, &bare_entry(whiteout.as_bytes(), EntryKind::File { size: 0 }))
    }

    /// Writes an entry, first copying its parents from the base, as overlayfs shows the top layer's attributes.
    fn write(&mut self, path: &str, entry: &TarEntry) -> Option<()> {
        for directory in path.match_indices('/').map(|(at, _)| &path[..at]) {
            if !self.directories.contains(directory) {
                self.base_entries.get(directory).filter(|kind| ***kind == PathKind::Directory)?;
                self.unpacker
                    .unpack_entry(&directory_entry(&self.base.directory, Path::new(directory)).ok()?)
                    .ok()?;
                self.directories.insert(directory.to_owned());
            }
        }
        if entry.kind == EntryKind::Directory {
            self.directories.insert(path.to_owned());
        }
        self.unpacker.unpack_entry(entry).ok()
    }
}

fn bare_entry(path: &[u8], kind: EntryKind) -> TarEntry {
    TarEntry { path: path.into(), kind, mode: 0, uid: 0, gid: 0, mtime: Time::default(), xattrs: Vec::new() }
}

/// Returns an entry that recreates the directory `path` of the layer in `root`.
pub(super) fn directory_entry(root: &Path, path: &Path) -> io::Result<TarEntry> {
    let location = root.join(path);
    let found = fs::symlink_metadata(&location)?;
    Ok(TarEntry {
        mode: found.mode() & 0o7777,
        uid: found.uid(),
        gid: found.gid(),
        mtime: Time { seconds: found.mtime(), nanoseconds: u32::try_from(found.mtime_nsec()).unwrap_or(0) },
        xattrs: read_xattrs(&location)?.into_iter().map(|(name, value)| (name.into(), value)).collect(),
        ..bare_entry(path.as_os_str().as_bytes(), EntryKind::Directory)
    })
}

/// A reader that concatenates frames and verifies the digest of each.
struct FrameReader<'a> {
    layer: &'a IncrementalLayer,
    store: &'a ContentStore,
    remaining: &'a [Frame],
    current: Bytes,
}

impl Read for FrameReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(frame) = self.remaining.split_off_first() else { return Ok(0) };
            self.current = self.layer.read_frame(self.store, frame)?;
            if Digest::of(&self.current) != frame.digest {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "cannot rebuild the image layer from its previous version: part of its data is corrupt",
                ));
            }
        }
        (&mut self.current).reader().read(buffer)
    }
}
