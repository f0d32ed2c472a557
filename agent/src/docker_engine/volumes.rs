//! The directories of Docker's volumes. Only [`DockerEngine::swap_volumes`] changes their data.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::Value;
use swarm_errors::{if_found, ignore_not_found};
use swarm_model::AgentMessage;
use swarm_proto::v1::AdoptedEngine;

use super::{DockerEngine, blocking, escape, text};

/// The name of a finished copy beside a volume's data.
pub const COPY_NAME: &str = "_data.from-swarm";
/// An empty file beside a volume's data, created when that was copied into the cluster.
pub const COPY_TIME_NAME: &str = "_data.adopted";
const DATA_ROOTS: [&str; 2] = ["/var/lib/docker", "/var/snap/docker/common/var-lib-docker"];

pub(super) fn has_entries(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut it| it.next().is_some())
}

pub(super) fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|it| it.is_ascii_hexdigit())
}

fn has_changed_since_copy(data: PathBuf) -> io::Result<bool> {
    let Some(mark) = if_found(data.with_file_name(COPY_TIME_NAME).metadata())? else {
        return Ok(has_entries(&data));
    };
    // Docker sets the owner of the top directory even for a container that never starts.
    if data.metadata()?.modified()? > mark.modified()? {
        return Ok(true);
    }
    let mut directories = vec![data];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            match if_found(path.symlink_metadata())? {
                Some(it) if (it.ctime(), it.ctime_nsec()) <= (mark.mtime(), mark.mtime_nsec()) => {
                    directories.extend(it.is_dir().then_some(path))
                }
                Some(_) | None => return Ok(true),
            }
        }
    }
    Ok(false)
}

pub(super) fn configured_root() -> Option<PathBuf> {
    let settings =
        fs::read("/etc/docker/daemon.json").ok().and_then(|it| serde_json::from_slice::<Value>(&it).ok());
    let stated = settings.as_ref().and_then(|it| it["data-root"].as_str());
    stated.into_iter().chain(DATA_ROOTS).map(PathBuf::from).find(|it| it.exists())
}

impl DockerEngine {
    /// Lists the named volumes that are not empty, even while the engine is stopped.
    pub async fn volumes_with_data(&self) -> io::Result<Vec<String>> {
        let listed = self.get("/volumes").await.ok();
        let reads_disk = self.socket.is_none();
        blocking(move || {
            let directories: Vec<PathBuf> = match (listed, configured_root().filter(|_| reads_disk)) {
                (Some(listed), _) => {
                    let local = super::items(&listed["Volumes"])
                        .iter()
                        .filter(|it| it["Driver"] == "local" && it["Options"]["device"].is_null());
                    local.map(|it| text(&it["Mountpoint"]).into()).collect()
                }
                (None, Some(root)) => fs::read_dir(root.join("volumes"))
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|it| it.path().join("_data"))
                    .collect(),
                (None, None) => Vec::new(),
            };
            let name = |path: &PathBuf| {
                Some(
                    path.parent()?
                        .file_name()?
                        .to_str()
                        .filter(|it| !is_anonymous(it) && has_entries(path))?
                        .to_owned(),
                )
            };
            let mut names = Vec::from_iter(directories.iter().filter_map(name));
            names.sort_unstable();
            names.truncate(AgentMessage::MAX_VOLUMES);
            Ok(names)
        })
        .await
    }

    pub async fn volume_path(&self, name: &str) -> io::Result<PathBuf> {
        let volume = self.get(&format!("/volumes/{}", escape(name))).await?;
        if volume["Driver"] != "local" || !volume["Options"]["device"].is_null() {
            return Err(io::Error::other(format!("Docker's volume {name} is not a local directory")));
        }
        Ok(text(&volume["Mountpoint"]).into())
    }

    pub async fn check_unchanged(&self, plan: &AdoptedEngine) -> io::Result<()> {
        for name in plan.volumes.values() {
            let data = self.volume_path(name).await?;
            if blocking(move || has_changed_since_copy(data)).await? {
                return Err(io::Error::other(format!(
                    "Docker's volume {name} has changed since the adoption"
                )));
            }
        }
        Ok(())
    }

    /// Renames each volume's data, and puts its finished copy in that place. It can be repeated after a crash.
    pub async fn swap_volumes(&self, plan: &AdoptedEngine) -> io::Result<()> {
        for name in plan.volumes.values() {
            let data = self.volume_path(name).await?;
            blocking(move || {
                let copy = data.with_file_name(COPY_NAME);
                if if_found(copy.symlink_metadata())?.is_none() {
                    return Ok(());
                }
                let kept = format!("_data.before-undo-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S"));
                ignore_not_found(fs::rename(&data, data.with_file_name(kept)))?;
                fs::rename(copy, &data)?;
                fs::File::open(data.with_file_name("."))?.sync_all()
            })
            .await?;
        }
        Ok(())
    }
}
