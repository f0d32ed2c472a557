//! Initializes volumes from local paths, once, before any service that could write to them is deployed.

mod advice;
mod archive;
mod checks;
mod detect;
pub mod edits;
mod mirror;
mod outputs;
mod record;
pub mod refill;
mod snapshot;
mod stamp;
pub mod stored_copy;
mod upload;
mod volume_mounts;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use swarm_compose::{Project, cluster};
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::directory_stats::DirectoryStats;
use super::local_files;
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::display::output::format_size;
use crate::failure::{Failure, FailureCode, Result};
pub use advice::print_locations;
pub use checks::{check_external, check_hidden_data, check_still_uploadable};
pub use detect::find_local_changes;
pub use record::forget_upload;
pub use snapshot::is_placeholder;
use snapshot::{Snapshot, UploadedHashes};
use stamp::{PathScan, UploadStamp};
pub use upload::{fill_volumes, import_request, place_shared_volumes};

/// How long to wait for the nodes to delete a removed volume.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub type Volumes = BTreeMap<String, v1::Volume>;

/// A volume to initialize, and the local path to copy into it.
pub struct VolumeSeed {
    pub volume: v1::CreateVolumeRequest,
    pub path: String,
    pub stats: DirectoryStats,
    missing_directories: BTreeSet<String>,
    stamp: UploadStamp,
    /// The services that must stop for the upload.
    users: Vec<String>,
}

/// The project directory that files are uploaded from.
pub struct Workspace {
    stack: String,
    /// A hash that identifies this machine and directory.
    location_hash: u64,
    merge_local_files: bool,
    /// The volumes that were transient mounts before this command. Their services are held.
    pub converted: BTreeSet<String>,
    /// The paths with local changes that are not copied.
    pub undelivered: RefCell<BTreeSet<String>>,
}

impl Workspace {
    pub fn new(project: &Project, merge_local_files: bool) -> Self {
        let digest = Sha256::digest(format!(
            "{}:{}",
            crate::connection::config_directory::host_names()[0],
            project.directory
        ));
        let location_hash =
            digest.iter().take(8).fold(0, |location_hash, byte| location_hash << 8 | u64::from(*byte));
        Self {
            stack: project.project_name.clone(),
            location_hash,
            merge_local_files,
            converted: BTreeSet::new(),
            undelivered: RefCell::default(),
        }
    }

    fn warn_undelivered(&self, advice: advice::VolumeAdvice<'_>, change: &str) {
        advice.warn(change);
        self.undelivered.borrow_mut().insert(advice.path().to_owned());
    }

    /// A new checkout is no restore, so its files may join the output of an earlier job.
    fn merges_into(&self, volume: &v1::Volume) -> bool {
        self.merge_local_files || self.converted.contains(&volume.name)
    }
}

/// The stack's volumes that hold a copy of a project path, as opposed to being backed by that path.
pub fn uploaded_volumes<'a>(
    stack: &'a cluster::Stack,
    volumes: &Volumes,
) -> Vec<(&'a String, &'a cluster::Volume)> {
    let is_uploaded = |(name, desired): &(&String, &cluster::Volume)| {
        let is_backed =
            desired.host_path.is_some() || volumes.get(*name).and_then(local_files::host_path).is_some();
        desired.labels.project_path().is_some() && !is_backed
    };
    stack.volumes.iter().filter(is_uploaded).collect()
}

/// Returns the cluster's volumes by name, excluding removed volumes.
pub async fn list_volumes(client: &Client) -> Result<Volumes> {
    let volumes = client.list_volumes().await?;
    let volumes = volumes.into_iter().filter(|volume| !volume.removed);
    Ok(volumes.map(|volume| (volume.name.clone(), volume)).collect())
}

/// Waits until the nodes have deleted removed volumes whose names the stack reuses, or until a timeout.
pub async fn await_deletions(client: &Client, stack: &cluster::Stack, existing: &Volumes) -> Result<()> {
    let is_new = |name: &String| stack.volumes.contains_key(name) && !existing.contains_key(name);
    let deadline = Instant::now() + DELETION_TIMEOUT;
    while stack.volumes.keys().any(is_new) && Instant::now() < deadline {
        let volumes = client.live().list_volumes().await?;
        if !volumes.iter().any(|volume| {
            volume.removed
                && is_new(&volume.name)
                && volume.copies.iter().any(|it| it.node_state() != v1::NodeState::Down)
        }) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether the volume has an entry whose size satisfies `counts`. Exports it, as reported sizes may be stale.
async fn has_entry(client: &Client, volume: &v1::Volume, counts: fn(u64) -> bool) -> Result<bool> {
    if volume.owner_id.is_empty() {
        return Ok(false);
    }
    let (sender, found) = std::sync::mpsc::channel();
    let read = copy::read_volume(client, volume.name.clone(), move |archive| {
        for entry in tar::Archive::new(&mut *archive).entries()? {
            let entry = entry?;
            if entry.path()?.file_name().is_some() && counts(entry.size()) {
                let _ = sender.send(());
                return Ok(());
            }
        }
        io::copy(archive, &mut io::sink()).map(drop)
    });
    // If the first upload was interrupted, the node has no directory and rejects the export. That counts as empty.
    let is_ready =
        |copy: &v1::VolumeCopy| copy.node_id == volume.owner_id && copy.node_state() == v1::NodeState::Ready;
    match read.await {
        _ if found.try_recv().is_ok() => Ok(true),
        Ok(()) => Ok(false),
        Err(failure) if failure.code == FailureCode::Failed && volume.copies.iter().any(is_ready) => {
            Ok(false)
        }
        Err(failure) => Err(failure.with_subject(&format!("volume {}", volume.name))),
    }
}

/// Labels the new volumes of missing local directories as empty, so that files added there later are copied.
pub fn label_empty_volumes(stack: &mut cluster::Stack, existing: &Volumes) {
    for (_, volume) in stack.volumes.iter_mut().filter(|(name, _)| !existing.contains_key(*name)) {
        if volume.seed_path.is_none() && volume.host_path.is_none() && volume.labels.project_path().is_some()
        {
            volume.labels.set_upload_hashes(Some(&UploadedHashes::default().encode()));
        }
    }
}

/// Returns the volumes to initialize: those that are empty and unused, including any whose upload was interrupted.
pub async fn find_volume_seeds(
    client: &Client,
    workspace: &Workspace,
    stack: &cluster::Stack,
    spec: &v1::StackSpec,
    existing: &Volumes,
) -> Result<Vec<VolumeSeed>> {
    let is_used = |name: &str| {
        !workspace.converted.contains(name)
            && existing.get(name).is_some_and(|volume| !volume.services.is_empty() || is_filled(volume))
    };
    let mut seeds = Vec::new();
    for volume in spec.volumes.iter().filter(|volume| !is_used(&volume.name)) {
        let Some(cluster::Volume { seed_path: Some(path), missing_directories, .. }) =
            stack.volumes.get(&volume.name).cloned()
        else {
            continue;
        };
        if let Some(current) = existing.get(&volume.name)
            && (current.directory.is_some() || has_entry(client, current, |_| true).await?)
        {
            continue;
        }
        let scan = PathScan::new(Some(Path::new(&path)), workspace.location_hash, UploadStamp::default());
        let mut stamp = scan.map_err(|error| read_failure(&path, &error))?.current;
        if mirror::is_only_read(stack, &volume.name) && Path::new(&path).is_dir() {
            stamp.full_upload = Some(mirror::describe(Path::new(&path), &missing_directories)?);
        }
        let stats = if is_missing(Path::new(&path)) {
            DirectoryStats::default()
        } else {
            DirectoryStats::scan(Path::new(&path)).map_err(|error| read_failure(&path, &error))?
        };
        if volume.scope() == v1::VolumeScope::PerNode {
            if stats.files == 0 {
                continue;
            }
            let what = format!(
                "cannot initialize a volume from {}: copying files to every node is not supported",
                display_path(&path)
            );
            return Err(Failure::failed(what)
                .cause("only global services mount this path, so each node gets a separate volume")
                .hint(
                    "copy the files into the image with `build:`, or add :ro to the mount (up to 200 \
                 files and 2 MiB)",
                ));
        }
        seeds.push(VolumeSeed {
            volume: volume.clone(),
            path,
            stats,
            missing_directories,
            stamp,
            users: Vec::new(),
        });
    }
    refill::add_refills(client, workspace, (stack, spec), existing, &mut seeds).await?;
    Ok(seeds)
}

fn is_filled(volume: &v1::Volume) -> bool {
    volume.copies.iter().any(|copy| copy.bytes.is_some_and(|bytes| bytes > 0))
}

pub fn can_sync(path: &str) -> bool {
    matches!(Snapshot::from_directory(Path::new(path), &BTreeSet::new()), Ok(Some(_)))
}

fn is_missing(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

fn read_failure(path: &str, error: &io::Error) -> Failure {
    let failure = Failure::failed(format!("cannot read some of the files in {}", display_path(path)))
        .cause(error.to_string());
    match error.kind() {
        io::ErrorKind::PermissionDenied => failure.hint(
            "stop local containers that use the files (docker compose down), then run: sudo -E \
                 swarmctl up",
        ),
        _ => failure,
    }
}

/// Describes a path and its size, e.g. `./data (12 files, 1.5MB)`.
pub fn describe_source(path: &str, stats: &DirectoryStats) -> String {
    let files = if stats.files == 1 { "1 file".to_owned() } else { format!("{} files", stats.files) };
    format!("{} ({files}, {})", display_path(path), format_size(stats.bytes))
}

/// Formats `path` relative to the current directory, if it is inside that directory.
pub fn display_path(path: &str) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    match Path::new(path).strip_prefix(here) {
        Ok(below) => format!("./{}", below.display()),
        Err(_) => path.to_owned(),
    }
}
