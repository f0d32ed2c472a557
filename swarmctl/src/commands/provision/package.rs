//! Chooses the package for a host, and verifies its checksum.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use swarm_compose::text_file;
use tempfile::TempPath;

use super::download::Release;
use super::requirements::{self, GlibcVersion, Requirements};
use crate::failure::{Failure, Result};

const SYSTEMD_UNIT: &str = include_str!("../../../../deploy/systemd/swarmd.service");
const SLICE_DROP_IN: &str = include_str!("../../../../deploy/systemd/system-slice.conf");
const CHECKSUM_FILE: &str = "SHA256SUMS";
const MAX_CHECKSUMS_BYTES: usize = 1 << 20;
const MAX_DOWNLOAD_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackageFormat {
    Deb,
    Rpm,
    Tar,
}

impl PackageFormat {
    pub fn name(self) -> &'static str {
        match self {
            Self::Deb => "deb",
            Self::Rpm => "rpm",
            Self::Tar => "tar",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Deb, Self::Rpm, Self::Tar].into_iter().find(|format| format.name() == name)
    }

    fn from_file_name(name: &str) -> Option<Self> {
        if name.ends_with(".tar.gz") { Some(Self::Tar) } else { Self::from_name(name.rsplit_once('.')?.1) }
    }
}

pub struct Platform {
    /// The CPU architecture, as printed by `uname -m`.
    pub arch: String,
    /// `None` if the host has another C library.
    pub glibc: Option<GlibcVersion>,
    /// The format of the host's package manager.
    pub native_format: PackageFormat,
    pub installed_format: Option<PackageFormat>,
}

impl Platform {
    /// Returns the acceptable package formats, best first.
    ///
    /// A host keeps its installed format, because two installations would shadow each other.
    fn acceptable_formats(&self) -> Vec<PackageFormat> {
        let mut formats = self
            .installed_format
            .map_or_else(|| vec![self.native_format, PackageFormat::Tar], |format| vec![format]);
        formats.dedup();
        formats
    }

    /// The end of the file name that `tools/package` gives a package.
    fn package_suffix(&self, format: PackageFormat) -> String {
        match (format, self.arch.as_str()) {
            (PackageFormat::Deb, "x86_64") => "_amd64.deb".to_owned(),
            (PackageFormat::Deb, "aarch64") => "_arm64.deb".to_owned(),
            (PackageFormat::Deb, arch) => format!("_{arch}.deb"),
            (PackageFormat::Rpm, arch) => format!(".{arch}.rpm"),
            (PackageFormat::Tar, arch) => format!("-linux-{arch}.tar.gz"),
        }
    }

    /// Fails if a program of the package cannot run on the host.
    fn check(&self, package: &Package) -> Result<()> {
        let name = &package.name;
        if let Some(Requirements { arch, .. }) = package.requirements.iter().find(|it| it.arch != self.arch) {
            return Err(
                self.no_package_failure(format!("{name}: built for {arch}, but the host is {}", self.arch))
            );
        }
        let needed = package.requirements.iter().filter_map(|it| it.glibc).max();
        let Some(needed) = needed.filter(|_| needed > self.glibc) else { return Ok(()) };
        let found = self.glibc.map_or_else(|| "no glibc".to_owned(), |it| format!("glibc {it}"));
        Err(Failure::failed("swarmd cannot run on this host")
            .cause(format!("{name}: built for glibc {needed} or later, but the host has {found}"))
            .hint("pass --package with a release, which needs glibc 2.34, or build on a system as old as the host"))
    }

    fn no_package_failure(&self, reason: String) -> Failure {
        let names: Vec<String> = self
            .acceptable_formats()
            .iter()
            .map(|&it| format!("swarmd*{}", self.package_suffix(it)))
            .collect();
        let kept = self
            .installed_format
            .map(|it| {
                format!(
                    "; swarmd is already installed there from its {} package, and the format cannot be \
                 changed",
                    it.name()
                )
            })
            .unwrap_or_default();
        Failure::failed("no suitable package to install swarmd on this host").cause(reason + &kept).hint(
            format!(
                "pass --package with {}, or with a directory or release URL that has it",
                names.join(" or ")
            ),
        )
    }
}

#[derive(Clone)]
pub struct Package {
    pub name: String,
    pub path: PathBuf,
    pub format: PackageFormat,
    pub sha256: String,
    requirements: Vec<Requirements>,
}

impl Package {
    fn read(name: &str, path: PathBuf, format: PackageFormat) -> Result<Self> {
        let sha256 = sha256(&path).map_err(|error| Failure::unreadable(path.display(), error))?;
        Ok(Self { name: name.to_owned(), requirements: requirements::read(&path), path, format, sha256 })
    }
}

enum Location {
    OwnBinaries,
    Directory(PathBuf),
    Release(Release),
}

/// The source of packages: a file, a directory, a release on a web server, or this machine's binaries.
pub struct PackageSource {
    location: Location,
    /// The one file of the location to use, if the user named one.
    file: Option<String>,
    /// The contents of the checksum file, by file name, once it has been read.
    checksums: Option<BTreeMap<String, String>>,
    /// Each package is downloaded, packed and verified only once.
    verified: Vec<Package>,
    temporary_files: Vec<TempPath>,
}

impl PackageSource {
    /// `argument` is the value of `--package`. Nothing is read or downloaded until a host needs a package.
    pub fn new(argument: Option<&Path>) -> Result<Self> {
        let (location, file) = match (argument, argument.and_then(Path::to_str)) {
            (None, _) => (Location::OwnBinaries, None),
            (_, Some(url)) if url.contains("://") => {
                let is_file =
                    |name: &str| name == CHECKSUM_FILE || PackageFormat::from_file_name(name).is_some();
                let (release, file) = Release::new(url, is_file)?;
                (Location::Release(release), file.filter(|name| name != CHECKSUM_FILE))
            }
            (Some(directory), _) if directory.is_dir() => (Location::Directory(directory.to_owned()), None),
            (Some(file), _) => {
                let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
                (Location::Directory(file.with_file_name("")), Some(name))
            }
        };
        Ok(Self { location, file, checksums: None, verified: Vec::new(), temporary_files: Vec::new() })
    }

    /// Returns a complete and verified package whose programs can run on the platform.
    pub async fn choose(&mut self, platform: &Platform) -> Result<Package> {
        if self.checksums.is_none() {
            self.checksums = self.read_checksums().await?;
        }
        let (name, format) = self.select(platform)?;
        let package = if let Some(package) = self.verified.iter().find(|package| package.name == name) {
            package.clone()
        } else {
            let package = self.fetch(&name, format).await?;
            self.verified.push(package.clone());
            package
        };
        platform.check(&package)?;
        Ok(package)
    }

    /// A release must have a checksum file, and a directory may have one.
    async fn read_checksums(&self) -> Result<Option<BTreeMap<String, String>>> {
        let downloaded;
        let path = match &self.location {
            Location::OwnBinaries => return Ok(None),
            Location::Directory(directory) => directory.join(CHECKSUM_FILE),
            Location::Release(release) => {
                downloaded = release.download(CHECKSUM_FILE, MAX_CHECKSUMS_BYTES as u64).await?;
                downloaded.to_path_buf()
            }
        };
        let text = match File::open(&path).and_then(|file| text_file::read_strict(file, MAX_CHECKSUMS_BYTES))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| Failure::unreadable(CHECKSUM_FILE, error))?,
        };
        let lines = text.lines().filter_map(|line| line.trim().split_once(char::is_whitespace));
        let entry = |(sum, path): (&str, &str)| {
            Some((
                path.trim_start_matches([' ', '*']).rsplit('/').next()?.to_owned(),
                sum.to_ascii_lowercase(),
            ))
        };
        Ok(Some(lines.filter_map(entry).collect()))
    }

    fn select(&self, platform: &Platform) -> Result<(String, PackageFormat)> {
        if let Some(name) = &self.file {
            let format =
                PackageFormat::from_file_name(name).filter(|it| platform.acceptable_formats().contains(it));
            let wrong = || platform.no_package_failure(format!("{name} has the wrong format for this host"));
            return Ok((name.clone(), format.ok_or_else(wrong)?));
        }
        match &self.location {
            Location::OwnBinaries => {
                check_own_binaries(platform)?;
                Ok(("swarmd and swarmctl".to_owned(), PackageFormat::Tar))
            }
            Location::Directory(directory) => {
                let entries = std::fs::read_dir(directory)
                    .map_err(|error| Failure::unreadable(directory.display(), error))?;
                let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
                find_package(&directory.display().to_string(), names.collect(), platform)
            }
            Location::Release(release) => {
                let names = self.checksums.iter().flat_map(BTreeMap::keys).cloned();
                find_package(&format!("{}{CHECKSUM_FILE}", release.url()), names.collect(), platform)
            }
        }
    }

    async fn fetch(&mut self, name: &str, format: PackageFormat) -> Result<Package> {
        let expected = self.checksums.as_ref().and_then(|checksums| checksums.get(name)).cloned();
        if self.checksums.is_some() && expected.is_none() {
            // The checksum file next to a single local file may belong to another download.
            if self.file.is_none() || matches!(self.location, Location::Release(_)) {
                return Err(Failure::failed(format!("{name} is not listed in {CHECKSUM_FILE}"))
                    .hint("use the packages and the checksum file of the same release"));
            }
            eprintln!("warning: {name} is not listed in {CHECKSUM_FILE}, so it is not verified");
        }
        let path = match &self.location {
            Location::Directory(directory) => directory.join(name),
            Location::OwnBinaries => {
                let swarmctl = std::env::current_exe()?;
                self.keep(pack(&swarmctl.with_file_name("swarmd"), &swarmctl)?)
            }
            Location::Release(release) => {
                eprintln!("Downloading {}{name}", release.url());
                let file = release.download(name, MAX_DOWNLOAD_BYTES).await?;
                self.keep(file)
            }
        };
        let package = Package::read(name, path, format)?;
        if expected.is_some_and(|expected| expected != package.sha256) {
            return Err(Failure::failed(format!("{name} does not match its checksum in {CHECKSUM_FILE}"))
                .hint("download or build the package again"));
        }
        Ok(package)
    }

    fn keep(&mut self, file: TempPath) -> PathBuf {
        let path = file.to_path_buf();
        self.temporary_files.push(file);
        path
    }
}

fn check_own_binaries(platform: &Platform) -> Result<()> {
    let swarmd = std::env::current_exe()?.with_file_name("swarmd");
    let reason = if std::env::consts::OS != "linux" {
        "this machine does not run Linux, so its own binaries cannot be installed".to_owned()
    } else if !swarmd.exists() {
        format!("{} not found", swarmd.display())
    } else if platform.arch != std::env::consts::ARCH {
        format!("this machine is {}, but the host is {}", std::env::consts::ARCH, platform.arch)
    } else if !platform.acceptable_formats().contains(&PackageFormat::Tar) {
        "the local swarmd and swarmctl binaries are not a package".to_owned()
    } else {
        return Ok(());
    };
    Err(platform.no_package_failure(reason))
}

/// Picks the platform's package from the file names in `location`.
fn find_package(
    location: &str,
    mut names: Vec<String>,
    platform: &Platform,
) -> Result<(String, PackageFormat)> {
    names.retain(|name| name.starts_with("swarmd-") || name.starts_with("swarmd_"));
    names.sort();
    for format in platform.acceptable_formats() {
        let suffix = platform.package_suffix(format);
        let mut found = names.iter().filter(|name| name.ends_with(&suffix));
        match (found.next(), found.next()) {
            (Some(name), None) => return Ok((name.clone(), format)),
            (Some(first), Some(second)) => {
                return Err(Failure::usage(format!(
                    "{location} has several versions of the swarmd package: {first}, {second}"
                ))
                .hint("remove the other versions, or pass one file to --package"));
            }
            (None, _) => {}
        }
    }
    Err(platform.no_package_failure(format!("{location} has no package for this host")))
}

fn pack(swarmd: &Path, swarmctl: &Path) -> io::Result<TempPath> {
    let mut archive = tar::Builder::new(tempfile::NamedTempFile::new()?);
    archive.mode(tar::HeaderMode::Deterministic);
    archive.append_path_with_name(swarmd, "swarm/bin/swarmd")?;
    archive.append_path_with_name(swarmctl, "swarm/bin/swarmctl")?;
    let mut header = tar::Header::new_gnu();
    header.set_size(SYSTEMD_UNIT.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, "swarm/lib/systemd/system/swarmd.service", SYSTEMD_UNIT.as_bytes())?;
    header.set_size(SLICE_DROP_IN.len() as u64);
    archive.append_data(
        &mut header,
        "swarm/lib/systemd/system/system.slice.d/10-swarmd.conf",
        SLICE_DROP_IN.as_bytes(),
    )?;
    Ok(archive.into_inner()?.into_temp_path())
}

fn sha256(path: &Path) -> io::Result<String> {
    let (mut file, mut hash) = (BufReader::new(File::open(path)?), Sha256::new());
    while !file.fill_buf()?.is_empty() {
        hash.update(file.buffer());
        file.consume(file.buffer().len());
    }
    Ok(hex::encode(hash.finalize()))
}

#[cfg(test)]
mod tests;
