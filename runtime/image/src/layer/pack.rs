//! Packs a layer's directory into an archive, the reverse of `unpack`.
//!
//! Files are only read, and no symbolic link is followed. If a process still writes to the directory, the caller must
//! confine the thread to that directory, because a subdirectory may become a link during the walk.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tar::{Builder, EntryType, Header};

use super::confined::{OPAQUE_XATTR, is_allowed_xattr};
use super::unpack::MAX_DIR_DEPTH;
use crate::digest::Hasher;
use crate::{Descriptor, Digest, MAX_LAYER_BYTES, media_type};

/// gzip level 1 is fast and halves the size. zstd would be faster, but Docker supports it only since version 23.
const COMPRESSION: Compression = Compression::new(1);
/// The maximum input per gzip member (frame). Smaller ones compress worse; larger ones make updates larger.
const MAX_FRAME_BYTES: usize = 512 << 10;
const MIN_FRAME_BYTES: usize = 64 << 10;
const BUFFER_BYTES: usize = 256 << 10;
/// The kernel's size limit for one xattr value, and for the list of a file's xattr names.
const MAX_XATTR_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedLayer {
    /// The compressed archive.
    pub blob: Descriptor,
    /// The digest of the archive before it was compressed.
    pub diff_id: Digest,
}

/// Packs an overlayfs layer directory into a compressed archive and hashes it. The same files yield the same archive.
/// `proceed` is called before each file and frame, and its error aborts the work. Blocks.
pub fn pack_layer(
    directory: &Path,
    out: impl Write,
    proceed: impl Fn() -> io::Result<()>,
) -> io::Result<PackedLayer> {
    let compressed = FrameWriter::new(HashingWriter::new(out), &proceed);
    let plain = BufWriter::with_capacity(BUFFER_BYTES, HashingWriter::new(compressed));
    let plain = pack_tree(directory, plain, |plain, path, found| {
        proceed()?;
        if may_start_frame(path, found) {
            plain.flush()?;
            plain.get_mut().out.end_frame(if is_large(found) { 1 } else { MIN_FRAME_BYTES })?;
        }
        Ok(())
    })?;
    let plain = plain.into_inner().map_err(io::IntoInnerError::into_error)?;
    let (compressed, diff_id, _) = plain.finish();
    let (mut out, digest, size) = compressed.finish()?.finish();
    out.flush()?;
    Ok(PackedLayer {
        blob: Descriptor { media_type: media_type::OCI_LAYER_GZIP.into(), digest, size },
        diff_id,
    })
}

/// Like [`pack_layer`], but the archive is neither compressed nor hashed.
pub fn pack_plain_layer(directory: &Path, out: impl Write) -> io::Result<()> {
    pack_tree(directory, out, |_, _, _| Ok(()))?.flush()
}

/// Writes the archive and returns `out`. Files that are deleted during the walk are skipped.
fn pack_tree<W: Write>(
    directory: &Path,
    out: W,
    before_entry: impl Fn(&mut W, &Path, &Metadata) -> io::Result<()>,
) -> io::Result<W> {
    let mut packing = Packer { archive: Builder::new(out), links: BTreeMap::new() };
    let (mut pending, mut bytes) = (vec![PathBuf::new()], 0u64);
    while let Some(path) = pending.pop() {
        let at = |error: io::Error| io::Error::new(error.kind(), format!("/{}: {error}", path.display()));
        let full_path = directory.join(&path);
        let is_deleted = |error: &io::Error| error.kind() == io::ErrorKind::NotFound && path != Path::new("");
        let found = match fs::symlink_metadata(&full_path) {
            Err(error) if is_deleted(&error) => continue,
            found => found.map_err(at)?,
        };
        bytes = bytes.saturating_add(found.len() / found.nlink().max(1));
        if bytes > MAX_LAYER_BYTES {
            return Err(at(io::Error::other(format!(
                "the layer exceeds the limit of {} GiB",
                MAX_LAYER_BYTES >> 30
            ))));
        }
        if path.components().count() > MAX_DIR_DEPTH {
            return Err(io::Error::other(format!(
                "directories are nested more than {MAX_DIR_DEPTH} levels deep"
            )));
        }
        before_entry(packing.archive.get_mut(), &path, &found)?;
        match packing.add(&full_path, &path, &found) {
            Err(error) if is_deleted(&error) => continue,
            added => added.map_err(at)?,
        }
        if found.is_dir() {
            let entries = match fs::read_dir(&full_path) {
                Err(error) if is_deleted(&error) => continue,
                entries => entries.map_err(at)?,
            };
            let mut names: Vec<OsString> =
                entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<_>>().map_err(at)?;
            names.sort_unstable();
            pending.extend(names.into_iter().rev().map(|name| path.join(name)));
        }
    }
    packing.archive.into_inner()
}

/// Whether a new gzip member may start at this file: a large file, or one in four by path hash. Members thus start at
/// the same files in the next version of a layer, regardless of earlier changes.
fn may_start_frame(path: &Path, found: &Metadata) -> bool {
    let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(16_777_619);
    let hash = path.as_os_str().as_bytes().iter().fold(2_166_136_261, mix);
    is_large(found) || (hash >> 16) % 4 == 0
}

/// Whether a file always starts a new gzip member, so that changes in earlier files do not shift its members.
fn is_large(found: &Metadata) -> bool {
    found.len() >= MAX_FRAME_BYTES as u64
}

/// A writer that compresses its input into independent gzip members (frames).
struct FrameWriter<'a, W: Write> {
    /// The encoder of the current frame, or `None` after a failure.
    encoder: Option<GzEncoder<W>>,
    /// The uncompressed size of the current frame.
    frame_bytes: usize,
    check_cancelled: &'a dyn Fn() -> io::Result<()>,
}

impl<'a, W: Write> FrameWriter<'a, W> {
    fn new(out: W, check_cancelled: &'a dyn Fn() -> io::Result<()>) -> Self {
        Self { encoder: Some(GzEncoder::new(out, COMPRESSION)), frame_bytes: 0, check_cancelled }
    }

    /// Finishes the current frame if it has at least `min_bytes`.
    fn end_frame(&mut self, min_bytes: usize) -> io::Result<()> {
        if self.frame_bytes >= min_bytes {
            let out = self.encoder.take().ok_or_else(earlier_failure)?.finish()?;
            (self.check_cancelled)()?;
            *self = Self::new(out, self.check_cancelled);
        }
        Ok(())
    }

    fn finish(self) -> io::Result<W> {
        self.encoder.ok_or_else(earlier_failure)?.finish()
    }
}

fn earlier_failure() -> io::Error {
    io::Error::other("cannot continue writing the image layer after an earlier error")
}

impl<W: Write> Write for FrameWriter<'_, W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let length = buffer.len().min(MAX_FRAME_BYTES - self.frame_bytes);
        let written = self.encoder.as_mut().ok_or_else(earlier_failure)?.write(&buffer[..length])?;
        self.frame_bytes += written;
        self.end_frame(MAX_FRAME_BYTES)?;
        Ok(written)
    }

    /// Does nothing, because buffered data belongs to the current frame and is written when the frame ends.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Packer<W: Write> {
    archive: Builder<W>,
    /// The first path of each file with several hard links, by inode.
    links: BTreeMap<u64, PathBuf>,
}

impl<W: Write> Packer<W> {
    fn add(&mut self, full_path: &Path, path: &Path, found: &Metadata) -> io::Result<()> {
        let kind = found.file_type();
        let is_root = path.as_os_str().is_empty();
        let mut header = tar_header(found);
        if kind.is_dir() {
            let attributes = read_xattrs(full_path)?;
            if !is_root {
                self.add_xattrs(&attributes)?;
                header.set_entry_type(EntryType::Directory);
                self.archive.append_data(&mut header, path, io::empty())?;
            }
            if attributes.iter().any(|(name, value)| name == OPAQUE_XATTR && value == b"y") {
                self.add_whiteout(&path.join(".wh..wh..opq"))?;
            }
            return Ok(());
        }
        if kind.is_char_device() && found.rdev() == 0 {
            let name = [b".wh.", path.file_name().unwrap_or_default().as_bytes()].concat();
            return self.add_whiteout(&path.with_file_name(OsStr::from_bytes(&name)));
        }
        // Open the file first, so that a deleted file leaves nothing in the archive. It may have become a FIFO.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = kind.is_file().then(|| rustix::fs::open(full_path, flags, Mode::empty())).transpose()?;
        let attributes = if kind.is_file() { read_xattrs(full_path)? } else { Vec::new() };
        if found.nlink() > 1 {
            if let Some(first) = self.links.get(&found.ino()) {
                header.set_entry_type(EntryType::Link);
                return self.archive.append_link(&mut header, path, first);
            }
            self.links.insert(found.ino(), path.to_owned());
        }
        if kind.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            return self.archive.append_link(&mut header, path, fs::read_link(full_path)?);
        }
        if let Some(file) = file {
            self.add_xattrs(&attributes)?;
            header.set_entry_type(EntryType::Regular);
            header.set_size(found.len());
            // Write exactly the size in the header, even if the file shrinks meanwhile.
            let content = File::from(file).chain(io::repeat(0)).take(found.len());
            return self.archive.append_data(&mut header, path, content);
        }
        let entry_type = match () {
            () if kind.is_char_device() => EntryType::Char,
            () if kind.is_block_device() => EntryType::Block,
            () if kind.is_fifo() => EntryType::Fifo,
            // Skip sockets, which are useless without the process that created them.
            () => return Ok(()),
        };
        header.set_entry_type(entry_type);
        header.set_device_major(rustix::fs::major(found.rdev()))?;
        header.set_device_minor(rustix::fs::minor(found.rdev()))?;
        self.archive.append_data(&mut header, path, io::empty())
    }

    fn add_whiteout(&mut self, path: &Path) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_size(0);
        header.set_mode(0);
        self.archive.append_data(&mut header, path, io::empty())
    }

    fn add_xattrs(&mut self, attributes: &[(String, Vec<u8>)]) -> io::Result<()> {
        let kept: Vec<(String, &[u8])> = attributes
            .iter()
            .filter(|(name, _)| is_allowed_xattr(name.as_bytes()))
            .map(|(name, value)| (format!("SCHILY.xattr.{name}"), &value[..]))
            .collect();
        if kept.is_empty() {
            return Ok(());
        }
        self.archive.append_pax_extensions(kept.iter().map(|(name, value)| (name.as_str(), *value)))
    }
}

fn tar_header(found: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_size(0);
    header.set_mode(found.mode() & 0o7777);
    header.set_uid(found.uid().into());
    header.set_gid(found.gid().into());
    header.set_mtime(u64::try_from(found.mtime()).unwrap_or(0));
    header
}

/// Reads the allowed extended attributes and the opaque attribute of a path. Names that are not UTF-8 are ignored.
pub(super) fn read_xattrs(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut names = Vec::with_capacity(MAX_XATTR_BYTES);
    match rustix::fs::llistxattr(path, rustix::buffer::spare_capacity(&mut names)) {
        Ok(_) => {}
        Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
        Err(error) => return Err(error.into()),
    }
    let mut found = Vec::new();
    for name in names.split(|byte| *byte == 0).filter_map(|name| std::str::from_utf8(name).ok()) {
        if name == OPAQUE_XATTR || is_allowed_xattr(name.as_bytes()) {
            let mut value = Vec::with_capacity(MAX_XATTR_BYTES);
            rustix::fs::lgetxattr(path, name, rustix::buffer::spare_capacity(&mut value))?;
            found.push((name.to_owned(), value));
        }
    }
    Ok(found)
}

struct HashingWriter<W> {
    out: W,
    hasher: Hasher,
    bytes: u64,
}

impl<W: Write> HashingWriter<W> {
    fn new(out: W) -> Self {
        Self { out, hasher: Hasher::default(), bytes: 0 }
    }

    fn finish(self) -> (W, Digest, u64) {
        (self.out, self.hasher.finish(), self.bytes)
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.out.write(buffer)?;
        self.hasher.update(&buffer[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
