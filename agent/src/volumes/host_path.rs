//! Reads the host path that backs a volume. Containers may write there, so the path is opened once and then used
//! through its file descriptor.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use swarm_model::HostSource;
use swarm_remove::remove_tree;

use super::create_volumes_directory;

/// The name prefix of temporary directories. No volume name has this prefix.
const TEMPORARY_PREFIX: &str = ".swarm-temporary-";

/// A directory from which a volume's data can be read, for as long as this value lives.
#[derive(Debug, Clone)]
pub(crate) struct ReadableVolume {
    path: PathBuf,
    _directory: Option<Arc<File>>,
    /// For a volume that is a single file: the file's host path, and the directory with its copy.
    file: Option<Arc<(HostSource, TemporaryDirectory)>>,
}

impl ReadableVolume {
    pub fn from_store(path: PathBuf) -> Self {
        Self { path, _directory: None, file: None }
    }

    /// Opens a host path, and blocks. A single file is copied into a temporary directory below `volumes`.
    pub fn open(source: &HostSource, volumes: &Path) -> io::Result<Self> {
        if source.is_file {
            create_volumes_directory(volumes)?;
            let copy = TemporaryDirectory::new(volumes)?;
            let file =
                Self { path: copy.0.clone(), _directory: None, file: Some(Arc::new((source.clone(), copy))) };
            return file.refresh().map(|()| file);
        }
        let directory = open(source)?;
        let path = descriptor_path(&directory).join(".");
        Ok(Self { path, _directory: Some(Arc::new(directory)), file: None })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_file(&self) -> bool {
        self.file.is_some()
    }

    /// Updates the temporary copy of a single-file volume. Does nothing for a directory, which is read in place.
    pub fn refresh(&self) -> io::Result<()> {
        let Some((source, copy)) = self.file.as_deref() else { return Ok(()) };
        let path = copy.0.join(file_name(&source.path)?);
        // Delete the old copy first: the new file gets a new inode, so a volume move sends it again in full.
        if path.exists() {
            fs::remove_file(&path)?;
        }
        copy_file(&mut open(source)?, &mut File::create_new(path)?)
    }
}

pub(crate) fn remove_temporary_dirs(volumes: &Path) -> io::Result<()> {
    for entry in fs::read_dir(volumes)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX) {
            remove_tree(entry.path())?;
        }
    }
    Ok(())
}

fn open(source: &HostSource) -> io::Result<File> {
    // A named pipe in the file's place must not block the caller.
    let mut flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    flags.set(OFlags::DIRECTORY, !source.is_file);
    let path = Path::new(&source.path);
    let below = source.beneath.as_ref().and_then(|root| Some((root, path.strip_prefix(root).ok()?)));
    let opened = match below.filter(|(_, below)| !below.as_os_str().is_empty()) {
        Some((root, below)) => File::open(root)
            .and_then(|root| Ok(openat2(root, below, flags, Mode::empty(), ResolveFlags::BENEATH)?)),
        None => openat2(CWD, path, flags, Mode::empty(), ResolveFlags::empty()).map_err(Into::into),
    };
    let file = opened.map(File::from).map_err(|error| {
        let reason = match error.kind() {
            io::ErrorKind::CrossesDevices => {
                "a symbolic link leads out of the path that deployers may mount".to_owned()
            }
            _ => error.to_string(),
        };
        io::Error::new(error.kind(), format!("cannot open {}: {reason}", source.path))
    })?;
    if source.is_file && !file.metadata()?.is_file() {
        return Err(io::Error::other(format!("{} is not a regular file", source.path)));
    }
    Ok(file)
}

/// Resolves the symbolic links in the host path. The last component need not exist.
pub(crate) fn resolve(source: &HostSource) -> io::Result<PathBuf> {
    let real = |file: File| fs::read_link(descriptor_path(&file));
    match (open(source), Path::new(&source.path).parent().and_then(Path::to_str)) {
        (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
            let parent = HostSource { path: parent.to_owned(), is_file: false, ..source.clone() };
            Ok(real(open(&parent)?)?.join(file_name(&source.path)?))
        }
        (opened, _) => real(opened?),
    }
}

/// A path that leads to the open file, for as long as the file stays open.
fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn file_name(path: &str) -> io::Result<&OsStr> {
    Path::new(path).file_name().ok_or_else(|| io::Error::other(format!("invalid host path {path:?}")))
}

fn copy_file(from: &mut File, to: &mut File) -> io::Result<()> {
    let metadata = from.metadata()?;
    io::copy(from, to)?;
    fchown(&*to, Some(metadata.uid()), Some(metadata.gid()))?;
    to.set_permissions(metadata.permissions())?;
    to.set_modified(metadata.modified()?)
}

/// A temporary directory that only root can enter. Dropping this removes the directory with its contents.
#[derive(Debug)]
pub(super) struct TemporaryDirectory(pub PathBuf);

impl TemporaryDirectory {
    pub fn new(parent: &Path) -> io::Result<Self> {
        let path = parent.join(format!("{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>()));
        std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700).create(&path)?;
        Ok(Self(path))
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        if let Err(error) = remove_tree(&self.0) {
            tracing::warn!(%error, path = %self.0.display(), "cannot remove a temporary directory");
        }
    }
}
