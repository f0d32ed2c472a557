//! Reads a backup location without a cluster or a worker process. All calls block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};

use crate::s3_bucket::Bucket;
use crate::{Backup, Destination, Store, names};

const MAX_DIRECTORY_PAGES: usize = 10;

/// The directories of a location that have been loaded. The location may hold any amount of other data.
#[derive(Debug)]
pub struct Catalog {
    destination: Destination,
    directories: BTreeMap<String, Vec<(String, u64)>>,
}

impl Catalog {
    pub fn new(destination: Destination) -> Self {
        Self { destination, directories: BTreeMap::new() }
    }

    /// Names the directories in `parent` that begin with `start`, up to a limit, without listing their files.
    pub fn find_directories(&self, parent: &str, start: &str) -> io::Result<Vec<String>> {
        match self.destination.clone() {
            Destination::Bucket { endpoint, region, bucket, prefix, credentials } => {
                let bucket = Bucket::open(endpoint.as_deref(), region, bucket, &prefix, parent, credentials)?;
                let (entries, _) = bucket.entries(start, MAX_DIRECTORY_PAGES)?;
                let mut names: Vec<_> =
                    entries.iter().filter_map(|(key, _)| Some(key.split_once('/')?.0.to_owned())).collect();
                names.dedup();
                Ok(names)
            }
            Destination::Directory { path, .. } => {
                let entries = fs::read_dir(path.join(parent))?.collect::<io::Result<Vec<_>>>()?;
                Ok(entries
                    .iter()
                    .filter(|it| it.path().is_dir())
                    .map(name)
                    .filter(|it| it.starts_with(start))
                    .collect())
            }
        }
    }

    /// Lists one directory, unless it is loaded already. A missing directory has no files.
    pub fn load(&mut self, directory: &str) -> io::Result<()> {
        let files = match self.destination.clone() {
            _ if self.directories.contains_key(directory) => return Ok(()),
            Destination::Bucket { endpoint, region, bucket, prefix, credentials } => {
                Bucket::open(endpoint.as_deref(), region, bucket, &prefix, directory, credentials)?.files()?
            }
            Destination::Directory { path, .. } => match fs::read_dir(path.join(directory)) {
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
                {
                    Vec::new()
                }
                entries => entries?
                    .map(|it| it.and_then(|it| Ok((name(&it), it.metadata()?.len()))))
                    .collect::<io::Result<_>>()?,
            },
        };
        self.directories.insert(directory.to_owned(), files);
        Ok(())
    }

    /// Whether a directory of unknown purpose has backups. In a bucket, this requests one page of their names' prefix.
    pub fn has_backups(&self, directory: &str) -> bool {
        let is_backup = |file: &str| Backup::from_file_name(file, 0).is_some();
        match self.destination.clone() {
            Destination::Bucket { endpoint, region, bucket, prefix, credentials } => {
                Bucket::open(endpoint.as_deref(), region, bucket, &prefix, directory, credentials)
                    .and_then(|it| it.entries("20", 1))
                    .is_ok_and(|(entries, _)| entries.iter().any(|it| is_backup(&it.0)))
            }
            Destination::Directory { path, .. } => fs::read_dir(path.join(directory))
                .into_iter()
                .flatten()
                .flatten()
                .any(|it| is_backup(&name(&it))),
        }
    }

    /// Returns each directory that has backups, with its backups, oldest first.
    pub fn backups(&self) -> impl Iterator<Item = (&str, Vec<Backup>)> {
        let all = self.directories.iter().map(|(name, files)| (name.as_str(), names::parse_listing(files)));
        all.filter(|(_, backups)| !backups.is_empty())
    }

    pub fn has_file(&self, directory: &str, file: &str) -> bool {
        self.directories.get(directory).is_some_and(|files| files.iter().any(|(name, _)| name == file))
    }

    pub fn download(&self, directory: &str, file: &str, output: &mut impl Write) -> io::Result<u64> {
        match self.destination.clone() {
            Destination::Bucket { endpoint, region, bucket, prefix, credentials } => io::copy(
                &mut Bucket::open(endpoint.as_deref(), region, bucket, &prefix, directory, credentials)?
                    .read(file)?,
                output,
            ),
            Destination::Directory { path, .. } => {
                io::copy(&mut File::open(path.join(directory).join(file))?, output)
            }
        }
    }
}

fn name(entry: &fs::DirEntry) -> String {
    entry.file_name().to_string_lossy().into_owned()
}
