//! Sends the managers a copy of each directly mounted path that services only read, so that they can fail over.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use swarm_compose::cluster::{LocalPathKind, Stack};
use swarm_compose::text_file;
use swarm_model::FallbackFiles;
use swarm_proto::v1;

use super::choice::overlaps;
use crate::connection::client::Client;
use crate::connection::local_node;
use crate::deploy::directory_stats::DirectoryStats;
use crate::deploy::local_files;
use crate::failure::Failure;

/// A directly mounted project path.
#[derive(Debug, Clone)]
pub struct DirectPath {
    volume: String,
    source: String,
    /// Whether a service can write to the path, to a path inside it, or to a directory around it.
    pub(super) may_change: bool,
    /// The path is uploaded instead, and a rollback returns to the stored files.
    pub(super) is_pinned: bool,
    /// Whether the volume already has a host path on this node, so that it can take the files before the deployment.
    pub is_deployed: bool,
}

impl DirectPath {
    pub fn new(stack: &Stack, source: &str, volume: &str, is_deployed: bool) -> Self {
        let mut written = stack.project_paths.iter().filter(|(_, path)| path.is_written);
        let may_change = written.any(|(other, _)| overlaps(source, other));
        Self {
            volume: volume.to_owned(),
            source: source.to_owned(),
            may_change,
            is_pinned: false,
            is_deployed,
        }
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

    async fn send(
        &self,
        client: &Client,
        request: v1::SetFallbackFilesRequest,
    ) -> Result<v1::SetFallbackFilesResponse, Failure> {
        let request = v1::SetFallbackFilesRequest { name: self.volume.clone(), ..request };
        let sent = client.retry(|| async { client.volumes().set_fallback_files(request.clone()).await });
        Ok(sent.await?.into_inner())
    }

    /// Whether a service has failed over with a different copy of the path.
    pub async fn is_outdated(&self, client: &Client) -> Result<bool, Failure> {
        if !self.is_deployed || self.may_change {
            return Ok(false);
        }
        // A path that cannot be read differs from every copy.
        let files = self.read_files().unwrap_or_default();
        let request = v1::SetFallbackFilesRequest { files, dry_run: true, ..Default::default() };
        Ok(self.send(client, request).await?.is_outdated)
    }

    /// The error for an outdated path that cannot be uploaded instead. Its services would lose their only copy.
    pub fn undeliverable(&self) -> Failure {
        Failure::failed(format!("cannot deploy {} while this node is drained or paused", self.source))
            .cause(format!("its services use a copy on other nodes, but {}", unsuitable_path_reason()))
            .hint("undo the change to the path, or make the node active and run: swarmctl up --project-files direct")
    }

    /// Replaces the stored copy. Losing the copy is an error, unless the path has become writable.
    async fn store(&self, client: &Client) -> Result<(), String> {
        let files = self.read_files().map_err(|error| error.to_string())?;
        let is_unsuitable = files.is_empty() && !self.may_change;
        let sent = self.send(client, v1::SetFallbackFilesRequest { files, ..Default::default() }).await;
        if sent.map_err(|failure| failure.to_one_line())?.had_files && is_unsuitable {
            return Err(unsuitable_path_reason());
        }
        Ok(())
    }
}

fn unsuitable_path_reason() -> String {
    let (count, mebibytes) = (FallbackFiles::MAX_FILES, FallbackFiles::MAX_BYTES >> 20);
    format!("the path is empty, has a special or large file, or exceeds {count} files or {mebibytes} MiB")
}

/// Call this when the volumes exist. A failure is only a warning, because the services run without the copies.
pub async fn store_files(client: &Client, paths: &[DirectPath]) {
    for path in paths {
        if path.is_pinned {
            if let Err(failure) =
                path.send(client, v1::SetFallbackFilesRequest { pin: true, ..Default::default() }).await
            {
                eprintln!(
                    "warning: a rollback will not restore the earlier {}: {}",
                    path.source,
                    failure.to_one_line()
                );
            }
        } else if let Err(reason) = path.store(client).await {
            // Removes the copy, so that no service starts with outdated files. The first error is the one to report.
            let _ = path.send(client, v1::SetFallbackFilesRequest::default()).await;
            eprintln!(
                "warning: cannot copy {} to the managers, so its services cannot run on another node: {reason}",
                path.source
            );
        }
    }
}

/// Call this before `node` becomes active. Services return to the paths that were corrected after their rolled-back
/// deployment, which only a client on that node can see.
pub async fn unpin_corrected(client: &Client, node: &v1::Node) -> Result<(), Failure> {
    let volumes = client.list_volumes().await?;
    for volume in volumes
        .into_iter()
        .filter(|it| it.has_pinned_files && it.owner_id == node.id && !it.services.is_empty())
    {
        let (source, name) =
            (volume.directory.unwrap_or_default().path, volume.labels.get(swarm_model::Stack::LABEL));
        let stack =
            client.stacks().get(v1::GetStackRequest { name: name.cloned().unwrap_or_default() }).await?;
        let revisions = stack.get_ref().revisions.iter();
        let deployed_at = revisions.rev().nth(1).map(|it| UNIX_EPOCH + Duration::from_micros(it.at));
        if local_node::find(client, vec![node], &[&source]).await?.is_some()
            && DirectoryStats::scan(Path::new(&source)).is_ok_and(|it| it.last_modified > deployed_at)
        {
            let path = DirectPath {
                volume: volume.name,
                source,
                may_change: false,
                is_pinned: false,
                is_deployed: true,
            };
            store_files(client, &[path]).await;
        } else {
            eprintln!(
                "note: services keep the earlier copy of {source} since a rollback, until the next swarmctl up"
            );
        }
    }
    Ok(())
}
