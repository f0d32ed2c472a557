//! Unpacks one layer from its blob into a directory. It is decompressed, hashed and written in one pass.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags};

use super::LayerError;
use super::confined::{self, Attributes, ConfinedTree, EntryError, HasMode};
use super::frame_index::{FrameIndex, IndexBuilder};
use super::path::{EntryPath, NameKind};
use crate::compression::{Decompressor, InflateLimits};
use crate::digest::Hasher;
use crate::eviction::FreeSpaceGuard;
use crate::manifest::Layer;
use crate::store::StoreError;
use crate::tarball::{EntryKind, TarEntry, TarReader};
use crate::{Compression, ContentStore, Digest};

/// The limit for a layer's decompressed size, twice the largest layer of public machine-learning images.
pub const MAX_LAYER_BYTES: u64 = 64 << 30;
/// The limit for a layer's entries, ten times the files in the image of a full desktop distribution.
pub const MAX_LAYER_ENTRIES: u64 = 1_000_000;
/// The maximum directory depth. PATH_MAX would allow 2,047, but removing the tree needs an open file per level.
pub(super) const MAX_DIR_DEPTH: usize = 256;
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// The name of the layer's root directory inside the staging directory.
pub(super) const ROOT_DIR: &str = "root";
const TRASH_DIR: &str = "trash";

#[derive(Debug, Clone, Copy)]
pub(super) struct UnpackLimits {
    pub(super) inflate: InflateLimits,
    pub(super) max_entries: u64,
    pub(super) max_depth: usize,
}

impl UnpackLimits {
    pub(super) const DEFAULT: Self = Self {
        inflate: InflateLimits::up_to(MAX_LAYER_BYTES),
        max_entries: MAX_LAYER_ENTRIES,
        max_depth: MAX_DIR_DEPTH,
    };
}

/// Facts about a layer that its directory does not show.
pub(super) struct UnpackResult {
    pub(super) index: Option<FrameIndex>,
    /// The inodes of the directories that have no entry in the archive.
    pub(super) implicit_dir_inodes: BTreeSet<u64>,
}

/// Unpacks `layer` into `<staging>/root` and verifies it. The files are not synced.
pub(super) fn unpack(
    layer: &Layer,
    store: &ContentStore,
    staging: &Path,
    limits: UnpackLimits,
) -> Result<UnpackResult, LayerError> {
    let digest = layer.blob.digest;
    let blob = store.open_blob(&digest)?;
    let archive = |source| LayerError::Archive { layer: digest, source };
    let unreadable = |source| archive(crate::TarError::Read { offset: 0, source });
    // Some tools write the wrong media type, so detect the compression. A blob whose digest is its `diff_id` has none.
    let inflated = if digest == layer.diff_id {
        Decompressor::new(blob, Compression::None, limits.inflate)
    } else {
        Decompressor::autodetect(blob, limits.inflate)
    };
    let inflated = inflated.map_err(unreadable)?;
    let mut hashed = HashingReader { source: inflated, hasher: Hasher::default() };

    let frames = if layer.compression == Compression::Gzip { store.frames(&digest)? } else { Vec::new() };
    let mut index_builder = (frames.len() > 1).then(|| IndexBuilder::new(layer.blob.size));

    let mut unpacker = Unpacker::new(digest, &mut hashed, staging, limits)?;
    while let Some(entry) = unpacker.next_entry()? {
        index_builder.take_if(|index_builder| index_builder.add(&entry, unpacker.end_of_entry()).is_none());
        unpacker.unpack_entry(&entry)?;
    }
    let implicit_dir_inodes = std::mem::take(&mut unpacker.tree.implicit_dir_inodes);
    unpacker.finish_archive()?;

    let actual = hashed.hasher.finish();
    if actual != layer.diff_id {
        return Err(LayerError::DigestMismatch { layer: digest, expected: layer.diff_id, actual });
    }
    let index = index_builder
        .and_then(|index_builder| index_builder.into_index(&frames, hashed.source.gzip_members()));
    Ok(UnpackResult { index, implicit_dir_inodes })
}

/// The offset of the end of `ustar` in a tar header.
const TAR_MAGIC_END: u64 = 262;

/// Unpacks an archive like a layer, into `root` in the empty directory `staging`. Returns the inodes of the directories
/// with an entry, or `None` if the file is not an archive. Fails if the archive is invalid or exceeds a limit.
pub fn unpack_archive(file: &File, staging: &Path) -> Result<Option<BTreeSet<u64>>, LayerError> {
    let layer = Digest::of(&[]);
    let unreadable =
        |source| LayerError::Archive { layer, source: crate::TarError::Read { offset: 0, source } };
    let inflate = || Decompressor::autodetect(file, UnpackLimits::DEFAULT.inflate);
    let Ok(mut inflated) = inflate() else { return Ok(None) };
    let mut start = Vec::new();
    let first = match inflated.by_ref().take(TAR_MAGIC_END).read_to_end(&mut start) {
        Ok(_) => TarReader::new(start.as_slice().chain(inflated)).next_entry(),
        Err(source) => Err(crate::TarError::Read { offset: 0, source }),
    };
    let has_magic = start.len() as u64 == TAR_MAGIC_END && start.ends_with(b"ustar");
    match first {
        Ok(Some(_)) => {}
        Err(source) if has_magic || source.is_truncated_stream() => {
            return Err(LayerError::Archive { layer, source });
        }
        Ok(None) | Err(_) => return Ok(None),
    }
    (&mut &*file).rewind().map_err(unreadable)?;
    let mut unpacker = Unpacker::new(layer, inflate().map_err(unreadable)?, staging, UnpackLimits::DEFAULT)?;
    unpacker.explicit_dir_inodes = Some(BTreeSet::new());
    while let Some(entry) = unpacker.next_entry()? {
        unpacker.unpack_entry(&entry)?;
    }
    unpacker.leave_directory()?;
    unpacker.tar.check_complete().map_err(|source| LayerError::Archive { layer, source })?;
    Ok(unpacker.explicit_dir_inodes)
}

fn create_dir(path: &Path, mode: Mode) -> Result<OwnedFd, StoreError> {
    let failed = |errno: rustix::io::Errno| StoreError::io("create directory", path)(errno.into());
    rustix::fs::mkdir(path, mode).map_err(failed)?;
    rustix::fs::chmod(path, mode).map_err(failed)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).map_err(failed)
}

pub(super) struct Unpacker<R> {
    layer_digest: Digest,
    tar: TarReader<R>,
    tree: ConfinedTree,
    limits: UnpackLimits,
    entry_count: u64,
    space_guard: FreeSpaceGuard,
    buffer: Vec<u8>,
    /// The inodes of the directories that have an entry. `None` if they are not collected.
    explicit_dir_inodes: Option<BTreeSet<u64>>,
}

impl<R: Read> Unpacker<R> {
    /// Creates an unpacker that reads the archive `source` and writes to `<staging>/root`.
    pub fn new(
        layer_digest: Digest,
        source: R,
        staging: &Path,
        limits: UnpackLimits,
    ) -> Result<Self, StoreError> {
        let root = create_dir(&staging.join(ROOT_DIR), Mode::from_raw_mode(0o755))?;
        let trash = create_dir(&staging.join(TRASH_DIR), Mode::RWXU)?;
        Ok(Self {
            layer_digest,
            tar: TarReader::new(source),
            tree: ConfinedTree::new(root, trash, limits.max_depth),
            limits,
            entry_count: 0,
            space_guard: FreeSpaceGuard::new(staging),
            buffer: vec![0; COPY_BUFFER_BYTES],
            explicit_dir_inodes: None,
        })
    }

    pub fn next_entry(&mut self) -> Result<Option<TarEntry>, LayerError> {
        let entry = self
            .tar
            .next_entry()
            .map_err(|source| LayerError::Archive { layer: self.layer_digest, source })?;
        let Some(entry) = entry else { return Ok(None) };
        self.entry_count += 1;
        if self.entry_count > self.limits.max_entries {
            let max_entries = self.limits.max_entries;
            let problem = format!("exceeds the limit of {max_entries} entries per layer");
            return Err(self.entry_error(&entry, EntryError::Invalid(problem)));
        }
        Ok(Some(entry))
    }

    pub fn end_of_entry(&self) -> u64 {
        self.tar.end_of_entry()
    }

    /// Finishes unpacking and reads any data after the end of the archive.
    pub fn finish_archive(mut self) -> Result<(), LayerError> {
        self.leave_directory()?;
        self.tar.drain().map_err(|source| LayerError::Archive { layer: self.layer_digest, source })
    }

    fn leave_directory(&mut self) -> Result<(), LayerError> {
        self.tree.leave_dir().map_err(|failure| self.error_at(b"/", failure))
    }

    pub fn unpack_entry(&mut self, entry: &TarEntry) -> Result<(), LayerError> {
        self.check_free_space(entry, 0)?;
        let created = match self.start_entry(entry) {
            Ok(created) => created,
            Err(failure) => return Err(self.entry_error(entry, failure)),
        };
        match created {
            CreatedEntry::Done => Ok(()),
            CreatedEntry::File(file) => {
                let mut file = File::from(file);
                self.copy_content(entry, &mut file)?;
                self.finish_entry(entry, &file.into())
            }
            CreatedEntry::Directory(dir) => {
                if let Some(directories) = &mut self.explicit_dir_inodes {
                    directories.extend(rustix::fs::fstat(&dir).map(|found| found.st_ino));
                }
                self.finish_entry(entry, &dir)
            }
        }
    }

    /// Creates an entry, except for its content and the attributes that must be set after the content.
    fn start_entry(&mut self, entry: &TarEntry) -> Result<CreatedEntry, EntryError> {
        let path = EntryPath::parse(&entry.path, self.limits.max_depth).map_err(EntryError::Invalid)?;
        if path.is_aufs_metadata() {
            return Ok(CreatedEntry::Done);
        }
        if path.is_below_whiteout() {
            return Err(EntryError::Invalid(
                "has a whiteout as a parent directory (a `.wh.` name, which marks a deleted file)".into(),
            ));
        }
        let Some((parent, name)) = path.split() else {
            return match entry.kind {
                EntryKind::Directory => self.tree.root().map(CreatedEntry::Directory),
                // Docker's `ADD` skips such an entry, e.g. a file with an empty name.
                _ if self.explicit_dir_inodes.is_some() => Ok(CreatedEntry::Done),
                _ => Err(EntryError::Invalid("would replace the root directory".into())),
            };
        };
        self.tree.enter_dir(&parent)?;
        match NameKind::classify(name).map_err(EntryError::Invalid)? {
            NameKind::Ordinary => self.create(entry, name),
            NameKind::Opaque => self.tree.make_opaque().map(|()| CreatedEntry::Done),
            NameKind::Whiteout(hidden) => self.tree.create_whiteout(hidden).map(|()| CreatedEntry::Done),
        }
    }

    fn create(&mut self, entry: &TarEntry, name: &[u8]) -> Result<CreatedEntry, EntryError> {
        let tree = &mut self.tree;
        match &entry.kind {
            EntryKind::Directory => return tree.create_directory(name).map(CreatedEntry::Directory),
            EntryKind::File { .. } => return tree.create_file(name).map(CreatedEntry::File),
            EntryKind::Symlink { target } => {
                tree.symlink(name, target)?;
                tree.set_attributes(name, attributes(entry), HasMode::No)?;
            }
            EntryKind::Hardlink { target } => {
                let target = EntryPath::parse(target, self.limits.max_depth).map_err(|problem| {
                    EntryError::Invalid(format!("is a hard link whose target {problem}"))
                })?;
                let (parent, target) = target
                    .split()
                    .ok_or_else(|| EntryError::Invalid("is a hard link to the root directory".into()))?;
                // A hard link shares the owner, mode and modification time of its target.
                tree.hardlink(name, &parent, target)?;
            }
            EntryKind::CharDevice { major, minor } => {
                tree.create_node(name, FileType::CharacterDevice, (*major, *minor))?;
                tree.set_attributes(name, attributes(entry), HasMode::Yes)?;
            }
            EntryKind::BlockDevice { major, minor } => {
                tree.create_node(name, FileType::BlockDevice, (*major, *minor))?;
                tree.set_attributes(name, attributes(entry), HasMode::Yes)?;
            }
            EntryKind::Fifo => {
                tree.create_node(name, FileType::Fifo, (0, 0))?;
                tree.set_attributes(name, attributes(entry), HasMode::Yes)?;
            }
        }
        Ok(CreatedEntry::Done)
    }

    fn copy_content(&mut self, entry: &TarEntry, file: &mut File) -> Result<(), LayerError> {
        loop {
            let read = self.tar.read_content(&mut self.buffer);
            let read = read.map_err(|source| LayerError::Archive { layer: self.layer_digest, source })?;
            if read == 0 {
                return Ok(());
            }
            self.check_free_space(entry, read as u64)?;
            file.write_all(&self.buffer[..read])
                .map_err(|error| self.entry_error(entry, EntryError::Io("write", error)))?;
        }
    }

    fn check_free_space(&mut self, entry: &TarEntry, bytes: u64) -> Result<(), LayerError> {
        self.space_guard
            .check_write(bytes)
            .map_err(|error| self.entry_error(entry, EntryError::Io("write", error)))
    }

    fn finish_entry(&self, entry: &TarEntry, file: &OwnedFd) -> Result<(), LayerError> {
        confined::set_attributes(file, attributes(entry), &entry.xattrs)
            .map_err(|failure| self.entry_error(entry, failure))
    }

    fn entry_error(&self, entry: &TarEntry, failure: EntryError) -> LayerError {
        self.error_at(&entry.path, failure)
    }

    fn error_at(&self, path: &[u8], failure: EntryError) -> LayerError {
        let entry = crate::digest::truncate_for_error(&String::from_utf8_lossy(path));
        match failure {
            EntryError::Invalid(problem) => {
                LayerError::InvalidEntry { layer: self.layer_digest, entry, problem }
            }
            EntryError::Io(action, source) => {
                LayerError::Entry { layer: self.layer_digest, action, entry, source }
            }
        }
    }
}

/// A newly created entry, with the open file or directory if its content or attributes must still be written.
enum CreatedEntry {
    Done,
    File(OwnedFd),
    Directory(OwnedFd),
}

fn attributes(entry: &TarEntry) -> Attributes {
    Attributes { uid: entry.uid, gid: entry.gid, mode: entry.mode, mtime: entry.mtime }
}

struct HashingReader<R> {
    source: R,
    hasher: Hasher,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
