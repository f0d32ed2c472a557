//! Writes output files atomically: a file gets its name only when it is complete. An existing path that is not a
//! regular file, e.g. a device, pipe or symbolic link, is written directly and never replaced.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempPath;

use crate::failure::{Failure, Result};

/// An output file. Dropping it before [`Self::finish`] deletes the partial file.
pub struct AtomicFile {
    file: File,
    path: PathBuf,
    /// The temporary path that is written until the file is complete. It is fixed, so that interrupted runs leave one file.
    temp_path: Option<TempPath>,
}

impl AtomicFile {
    /// Creates the file with mode 0600, because images and backups may contain secrets.
    pub fn create(path: &Path) -> Result<Self> {
        let (mut options, temp_path) = (OpenOptions::new(), temp_path_for(path));
        options.write(true).mode(0o600);
        let opened = match &temp_path {
            None => options.create(true).truncate(true).open(path),
            // Delete any leftover temporary file first, because mode 0600 applies only to a newly created file.
            Some(temp_path) => match fs::remove_file(temp_path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => options.create_new(true).open(temp_path),
            },
        };
        let file = opened.map_err(|error| write_error(path, &error))?;
        let temp_path = temp_path.map(TempPath::try_from_path).transpose()?;
        Ok(Self { file, path: path.to_owned(), temp_path })
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes).map_err(|error| write_error(&self.path, &error))
    }

    /// Syncs the file and renames it to its final name.
    pub fn finish(self) -> Result<()> {
        let Some(partial) = self.temp_path else { return Ok(()) };
        let renamed = self.file.sync_all().and_then(|()| Ok(partial.persist(&self.path)?));
        renamed.map_err(|error| write_error(&self.path, &error))?;
        let directory = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        Ok(File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?)
    }
}

/// Returns the temporary path, or `None` if `path` exists and is not a regular file.
fn temp_path_for(path: &Path) -> Option<PathBuf> {
    if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
        return None;
    }
    let mut name = path.as_os_str().to_owned();
    name.push(".partial");
    Some(name.into())
}

fn write_error(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot write {}", path.display())).cause(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write(path: &Path, text: &str) {
        let mut file = AtomicFile::create(path).unwrap();
        file.write(text.as_bytes()).unwrap();
        file.finish().unwrap();
    }

    #[test]
    fn a_file_gets_its_name_only_when_it_is_complete() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("image.tar");
        write(&path, "first");
        let mut broken = AtomicFile::create(&path).unwrap();
        broken.write(b"half").unwrap();
        drop(broken);
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
        write(&path, "2");
        assert_eq!(fs::read_to_string(&path).unwrap(), "2");
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);
    }

    #[test]
    fn non_regular_files_are_written_to_and_not_replaced() {
        let home = tempfile::tempdir().unwrap();
        let (file, link, pipe) =
            (home.path().join("file"), home.path().join("link"), home.path().join("pipe"));
        fs::write(&file, "longer than that").unwrap();
        symlink(&file, &link).unwrap();
        write(&link, "text");
        assert!(link.is_symlink());
        assert_eq!(fs::read_to_string(&file).unwrap(), "text");

        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR)
            .unwrap();
        let reader = std::thread::spawn({
            let pipe = pipe.clone();
            move || fs::read_to_string(pipe).unwrap()
        });
        write(&pipe, "through");
        assert_eq!(reader.join().unwrap(), "through");
        write(Path::new("/dev/null"), "away");
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 3);
    }
}
