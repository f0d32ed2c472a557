//! Sends the managers a copy of each directly mounted path that services only read, so that they can fail over.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use swarm_compose::cluster::{LocalPathKind, Stack};
use swarm_compose::text_file;
use swarm_model::FallbackFiles;
use swarm_proto::v1;

use super::super::local_files;
use crate::client::Client;
use crate::older_managers;

/// A directly mounted project path.
#[derive(Debug, Clone)]
pub struct DirectPath {
    volume: String,
    source: String,
    /// Whether a service can write to the path, to a path inside it, or to a directory around it.
    may_change: bool,
}

impl DirectPath {
    pub fn new(stack: &Stack, source: &str, volume: &str) -> Self {
        let mut written = stack.project_paths.iter().filter(|(_, path)| path.is_written);
        let overlaps =
            |other: &str| Path::new(source).starts_with(other) || Path::new(other).starts_with(source);
        let may_change = written.any(|(other, _)| overlaps(other));
        Self { volume: volume.to_owned(), source: source.to_owned(), may_change }
    }

    /// Reads the files that a deployment from a laptop would upload. Returns none for a path that is data.
    fn read_files(&self) -> io::Result<BTreeMap<String, v1::FallbackFile>> {
        let source = Path::new(&self.source);
        let (directory, files) =
            match (!self.may_change).then(|| local_files::classify_path(&self.source, false)) {
                Some(LocalPathKind::UploadedDirectory(files)) => (source, files),
                Some(LocalPathKind::UploadedFile(permissions)) => {
                    let name = source.file_name().unwrap_or_default().to_string_lossy().into_owned();
                    (source.parent().unwrap_or(source), vec![(name, permissions)])
                }
                Some(
                    LocalPathKind::DataDirectory { .. }
                    | LocalPathKind::DataFile { .. }
                    | LocalPathKind::Missing
                    | LocalPathKind::HostBacked { .. },
                )
                | None => return Ok(BTreeMap::new()),
            };
        let mut read = BTreeMap::new();
        for (path, it) in files {
            let file = File::open(directory.join(&path))?;
            let content = text_file::read_bytes(file, FallbackFiles::MAX_BYTES as usize)?.into();
            read.insert(path, v1::FallbackFile { content, uid: it.uid, gid: it.gid, mode: it.mode });
        }
        Ok(read)
    }

    /// Replaces the stored copy. After a failure, removes it, so that no service starts with outdated files.
    async fn store(&self, client: &Client) -> Result<(), String> {
        let send = async |files: BTreeMap<String, v1::FallbackFile>| {
            let request = v1::SetFallbackFilesRequest { name: self.volume.clone(), files };
            let sent = client.retry(|| async { client.volumes().set_fallback_files(request.clone()).await });
            sent.await.map(drop).map_err(|failure| failure.to_string())
        };
        let result = match self.read_files() {
            Ok(files) => send(files).await,
            Err(error) => Err(error.to_string()),
        };
        if result.is_err() {
            // The first error is the one to report.
            let _ = send(BTreeMap::new()).await;
        }
        result
    }
}

/// Call this when the volumes exist. A failure is only a warning, because the services run without the copies.
pub async fn store_files(client: &Client, paths: &[DirectPath]) {
    if paths.is_empty()
        || older_managers::has_format(client, FallbackFiles::FORMAT).await.is_ok_and(|has| !has)
    {
        return;
    }
    for path in paths {
        if let Err(reason) = path.store(client).await {
            eprintln!(
                "warning: cannot copy {} to the managers, so its services cannot run on another node: {reason}",
                path.source
            );
        }
    }
}
