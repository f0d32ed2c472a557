//! Reads the CPU architecture and the glibc version that the programs in a package need.
//!
//! The result only saves a useless upload. The host also runs the programs before it installs them, so a package that
//! this module cannot read has no requirements.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use flate2::bufread::GzDecoder;

/// The most that is read from a package, after decompression.
const MAX_UNPACKED_BYTES: u64 = 2 << 30;
const ELF_64_LITTLE_ENDIAN: &[u8] = b"\x7fELF\x02\x01";
const SHT_GNU_VERNEED: usize = 0x6fff_fffe;
const VER_FLG_WEAK: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GlibcVersion(u32, u32);

impl GlibcVersion {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.').map(str::parse);
        Some(Self(parts.next()?.ok()?, parts.next()?.ok()?))
    }
}

impl fmt::Display for GlibcVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// The requirements of one program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Requirements {
    /// The CPU architecture, as printed by `uname -m`.
    pub arch: &'static str,
    /// `None` for a static program.
    pub glibc: Option<GlibcVersion>,
}

/// Returns the requirements of each program in a .deb, an .rpm or a tarball.
pub fn read(package: &Path) -> Vec<Requirements> {
    let mut found = Vec::new();
    let mut visit = |name: &[u8], content: &mut dyn Read| {
        if name.ends_with(b"/bin/swarmd") || name.ends_with(b"/bin/swarmctl") {
            let mut program = Vec::new();
            content.read_to_end(&mut program)?;
            found.extend(parse_elf(&program));
        }
        Ok(())
    };
    let _ = visit_files(package, &mut visit);
    found
}

type Visitor<'a> = dyn FnMut(&[u8], &mut dyn Read) -> io::Result<()> + 'a;

fn visit_files(package: &Path, visit: &mut Visitor<'_>) -> io::Result<()> {
    let mut file = BufReader::new(File::open(package)?);
    let is_rpm = file.fill_buf()?.starts_with(b"\xed\xab\xee\xdb");
    if is_rpm {
        skip_rpm_headers(&mut file)?;
    } else if file.fill_buf()?.starts_with(b"!<arch>\n") {
        skip_to_deb_data(&mut file)?;
    }
    let is_gzip = file.fill_buf()?.starts_with(b"\x1f\x8b");
    let payload: Box<dyn Read> = if is_gzip { Box::new(GzDecoder::new(file)) } else { Box::new(file) };
    let mut payload = payload.take(MAX_UNPACKED_BYTES);
    if is_rpm {
        return visit_cpio(&mut payload, visit);
    }
    for entry in tar::Archive::new(payload).entries()? {
        let mut entry = entry?;
        let name = entry.path_bytes().into_owned();
        visit(&name, &mut entry)?;
    }
    Ok(())
}

fn skip_to_deb_data(file: &mut BufReader<File>) -> io::Result<()> {
    skip(file, 8)?;
    loop {
        let header: [u8; 60] = read_array(file)?;
        if header.starts_with(b"data.tar") {
            return Ok(());
        }
        skip(file, parse_number(&header[48..58], 10)?.next_multiple_of(2))?;
    }
}

/// Skips the lead, the signature header, which is padded to 8 bytes, and the main header.
fn skip_rpm_headers(file: &mut BufReader<File>) -> io::Result<()> {
    skip(file, 96)?;
    for alignment in [8, 1] {
        skip(file, 8)?;
        let (entries, bytes) = (u32::from_be_bytes(read_array(file)?), u32::from_be_bytes(read_array(file)?));
        skip(file, (u64::from(entries) * 16 + u64::from(bytes)).next_multiple_of(alignment))?;
    }
    Ok(())
}

/// Visits the files of a cpio archive in the "newc" format, and fails at its end.
fn visit_cpio(archive: &mut impl Read, visit: &mut Visitor<'_>) -> io::Result<()> {
    loop {
        let header: [u8; 110] = read_array(archive)?;
        let (size, name_size) = (parse_number(&header[54..62], 16)?, parse_number(&header[94..102], 16)?);
        let mut name = Vec::new();
        archive.by_ref().take((110 + name_size).next_multiple_of(4) - 110).read_to_end(&mut name)?;
        let mut content = archive.by_ref().take(size.next_multiple_of(4));
        visit(until_nul(&name), &mut content)?;
        io::copy(&mut content, &mut io::sink())?;
    }
}

fn skip(reader: &mut impl Read, bytes: u64) -> io::Result<()> {
    io::copy(&mut reader.take(bytes), &mut io::sink()).map(drop)
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

fn parse_number(digits: &[u8], radix: u32) -> io::Result<u64> {
    u64::from_str_radix(String::from_utf8_lossy(digits).trim(), radix).map_err(io::Error::other)
}

fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|&byte| byte == 0).next().unwrap_or_default()
}

fn parse_elf(elf: &[u8]) -> Option<Requirements> {
    let arch = match field(elf, 18, 2).filter(|_| elf.starts_with(ELF_64_LITTLE_ENDIAN))? {
        62 => "x86_64",
        183 => "aarch64",
        _ => return None,
    };
    Some(Requirements { arch, glibc: needed_glibc(elf) })
}

/// Returns the highest glibc version in the ELF section that lists the required symbol versions.
fn needed_glibc(elf: &[u8]) -> Option<GlibcVersion> {
    let sections = elf.get(field(elf, 40, 8)?..)?.as_chunks::<64>().0.iter().take(field(elf, 60, 2)?);
    let content = |section: &[u8]| elf.get(field(section, 24, 8)?..)?.get(..field(section, 32, 8)?);
    let section = sections.clone().find(|section| field(*section, 4, 4) == Some(SHT_GNU_VERNEED))?;
    let strings = content(sections.clone().nth(field(section, 40, 4)?)?)?;
    let (mut library, mut highest) = (content(section)?, None);
    loop {
        let mut version = library.get(field(library, 8, 4)?..)?;
        for _ in 0..field(library, 2, 2)? {
            let name = String::from_utf8_lossy(until_nul(strings.get(field(version, 8, 4)?..)?));
            if field(version, 4, 2)? & VER_FLG_WEAK == 0 {
                highest = highest.max(name.strip_prefix("GLIBC_").and_then(GlibcVersion::parse));
            }
            version = version.get(field(version, 12, 4)?..)?;
        }
        match field(library, 12, 4)? {
            0 => return highest,
            next => library = library.get(next..)?,
        }
    }
}

/// Reads a little-endian number.
fn field(bytes: &[u8], offset: usize, size: usize) -> Option<usize> {
    Some(
        bytes.get(offset..offset + size)?.iter().rev().fold(0, |value, &byte| value << 8 | usize::from(byte)),
    )
}
