//! Reads a backup location without a cluster or a worker process. All calls block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};

use crate::s3_bucket::Bucket;
use crate::{Backup, Destination, Store, names};

/// The files of a location, by directory.
#[derive(Debug)]
pub struct Catalog {
    destination: Destination,
    directories: BTreeMap<String, Vec<(String, u64)>>,
}

impl Catalog {
    pub fn read(destination: Destination) -> io::Result<Self> {
        let mut directories = BTreeMap::<String, Vec<_>>::new();
        match destination.clone() {
            Destination::Bucket { endpoint, region, bucket, prefix, credentials } => {
                for (key, bytes) in
                    Bucket::open(endpoint.as_deref(), region, bucket, &prefix, "", credentials)?.files()?
                {
                    if let Some((directory, file)) = key.rsplit_once('/') {
                        directories.entry(directory.to_owned()).or_default().push((file.to_owned(), bytes));
                    }
                }
            }
            Destination::Directory { path, .. } => {
                let name = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
                for directory in fs::read_dir(path)? {
                    let directory = directory?;
                    if directory.file_type()?.is_dir() {
                        let files = fs::read_dir(directory.path())?
                            .map(|it| it.and_then(|it| Ok((name(&it), it.metadata()?.len()))));
                        directories.insert(name(&directory), files.collect::<io::Result<_>>()?);
                    }
                }
            }
        }
        Ok(Self { destination, directories })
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
