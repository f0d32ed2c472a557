//! The extended attributes of archive entries, including ACLs.
//!
//! The `tar` crate does not restore attributes of directories, and treats a newline in a value as the end of the value.
//! The attributes are therefore extracted before the crate reads the archive.

use std::cell::RefCell;
use std::io::{self, Read};
use std::os::fd::AsFd;

use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fsetxattr};
use rustix::io::Errno;
use tar::{GnuExtSparseHeader, Header};

/// The pax key prefix that other tar programs use for extended attributes.
pub(super) const PAX_PREFIX: &str = "SCHILY.xattr.";
/// The kernel's size limit for a file's list of extended attribute names, and for one value.
pub(super) const MAX_XATTR_BYTES: usize = 64 << 10;
const BLOCK_BYTES: u64 = 512;

pub(super) type Attributes = Vec<(Vec<u8>, Vec<u8>)>;

/// A reader that removes extended attributes from an archive and collects them separately.
pub(super) struct XattrExtractor<'a, R> {
    input: R,
    /// The attributes of the next entry.
    next_attributes: &'a RefCell<Attributes>,
    /// The header bytes that were read but not yet passed on.
    buffered_header: io::Cursor<Vec<u8>>,
    /// The number of bytes to pass through unchanged before the next header.
    content_bytes: u64,
    /// The size of the next entry, if a pax header overrides the entry's own header.
    pax_size: Option<u64>,
}

impl<'a, R: Read> XattrExtractor<'a, R> {
    pub fn new(input: R, next_attributes: &'a RefCell<Attributes>) -> Self {
        let buffered_header = io::Cursor::default();
        Self { input, next_attributes, buffered_header, content_bytes: 0, pax_size: None }
    }

    /// Reads the next header. Returns `false` at the end of the input. Corrupt headers are left for `tar` to report.
    fn read_header(&mut self) -> io::Result<bool> {
        let mut header = Header::new_old();
        let mut block = Vec::new();
        (&mut self.input).take(BLOCK_BYTES).read_to_end(&mut block)?;
        self.buffered_header = io::Cursor::new(block);
        let block = self.buffered_header.get_ref();
        if block.len() as u64 != BLOCK_BYTES {
            return Ok(!block.is_empty());
        }
        header.as_mut_bytes().copy_from_slice(block);
        let (kind, Ok(size)) = (header.entry_type(), header.entry_size()) else { return Ok(true) };
        if kind.is_pax_local_extensions() {
            return self.filter_pax_header(header, size).map(|()| true);
        }
        let is_extension =
            kind.is_gnu_longname() || kind.is_gnu_longlink() || kind.is_pax_global_extensions();
        let size = if is_extension { size } else { self.pax_size.take().unwrap_or(size) };
        self.content_bytes = round_up_to_blocks(size)?;
        let mut is_extended = kind.is_gnu_sparse() && header.as_gnu().is_some_and(|gnu| gnu.is_extended());
        while is_extended {
            let mut more = GnuExtSparseHeader::new();
            self.input.read_exact(more.as_mut_bytes())?;
            is_extended = more.is_extended();
            self.buffered_header.get_mut().extend_from_slice(more.as_bytes());
        }
        Ok(true)
    }

    /// Collects the attributes from a pax header, and passes on only its other records.
    fn filter_pax_header(&mut self, mut header: Header, size: u64) -> io::Result<()> {
        let mut records = Vec::new();
        (&mut self.input).take(round_up_to_blocks(size)?).read_to_end(&mut records)?;
        let records = usize::try_from(size).ok().and_then(|size| records.get(..size));
        let mut records = records.ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut other_records = Vec::new();
        while !records.is_empty() {
            let (key, value, more) = swarm_image::split_pax_record(records)
                .ok_or_else(|| io::Error::other("invalid archive: an extended (pax) header is corrupt"))?;
            if let Some(name) = key.strip_prefix(PAX_PREFIX.as_bytes()) {
                self.next_attributes.borrow_mut().push((name.to_vec(), value.to_vec()));
            } else {
                if key == b"size" {
                    self.pax_size = std::str::from_utf8(value).ok().and_then(|size| size.parse().ok());
                }
                other_records.extend_from_slice(&records[..records.len() - more.len()]);
            }
            records = more;
        }
        let passed_on = self.buffered_header.get_mut();
        passed_on.clear();
        if !other_records.is_empty() {
            header.set_size(other_records.len() as u64);
            header.set_cksum();
            passed_on.extend_from_slice(header.as_bytes());
            other_records.resize(other_records.len().next_multiple_of(BLOCK_BYTES as usize), 0);
            passed_on.extend_from_slice(&other_records);
        }
        Ok(())
    }
}

impl<R: Read> Read for XattrExtractor<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.buffered_header.read(bytes)?;
            if read > 0 || bytes.is_empty() {
                return Ok(read);
            }
            if self.content_bytes > 0 {
                let read = (&mut self.input).take(self.content_bytes).read(bytes)?;
                self.content_bytes -= read as u64;
                return Ok(read);
            }
            if !self.read_header()? {
                return Ok(0);
            }
        }
    }
}

fn round_up_to_blocks(bytes: u64) -> io::Result<u64> {
    let whole = bytes.checked_next_multiple_of(BLOCK_BYTES);
    whole.ok_or_else(|| io::Error::other("invalid archive: an entry's size is too large"))
}

pub(super) fn read_xattrs(file: impl AsFd) -> io::Result<Attributes> {
    let mut names = Vec::with_capacity(MAX_XATTR_BYTES);
    match flistxattr(&file, spare_capacity(&mut names)) {
        Ok(_) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    let read = |name: &[u8]| {
        let mut value = Vec::with_capacity(MAX_XATTR_BYTES);
        fgetxattr(&file, name, spare_capacity(&mut value)).ok()?;
        Some((name.to_vec(), value))
    };
    Ok(names.split(|byte| *byte == 0).filter(|name| !name.is_empty()).filter_map(read).collect())
}

pub(super) fn set_xattrs(file: impl AsFd, attributes: &Attributes) -> io::Result<()> {
    // Linux has no place for the attributes of other systems, such as macOS's `com.apple.provenance`.
    let is_of_linux = |name: &[u8]| {
        ["user.", "trusted.", "security.", "system.", "btrfs."]
            .iter()
            .any(|it| name.starts_with(it.as_bytes()))
    };
    for (name, value) in attributes.iter().filter(|it| is_of_linux(it.0.as_slice())) {
        fsetxattr(&file, &**name, value, XattrFlags::empty()).map_err(|error| {
            io::Error::other(format!(
                "cannot set extended attribute {}: {error}",
                String::from_utf8_lossy(name)
            ))
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_attributes_of_macos_are_skipped() {
        let (file, pair) = (tempfile::tempfile().unwrap(), |name: &str| (name.as_bytes().to_vec(), vec![1]));
        set_xattrs(&file, &["com.apple.provenance", "user.own"].map(pair).into()).unwrap();
        assert_eq!(read_xattrs(&file).unwrap(), Attributes::from([pair("user.own")]));
    }
}
