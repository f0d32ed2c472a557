//! Has a node copy a transient mount into its volume store, and describes that copy as an upload, so that later
//! deployments can tell edits from the containers' output.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use swarm_model::SystemFields;
use swarm_proto::v1::{self, StoredCopyOutcome};

use super::outputs::Outputs;
use super::record::UploadRecord;
use super::snapshot::{Snapshot, UploadedHashes};
use super::stamp::{PathScan, UploadStamp};
use super::{Workspace, list_volumes};
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::deploy::local_files::transient_directory;
use crate::failure::Result;

/// Where the mounted directory is, as seen from this client.
#[derive(Clone, Copy)]
pub enum Origin<'a> {
    ThisCheckout(&'a Workspace),
    OtherCheckout,
    OtherHost,
}

/// Saves the output of a command's transient mounts, because a later job may deploy it after this checkout is gone.
pub async fn save(client: &Client, spec: &v1::StackSpec) {
    for mount in spec.volumes.iter().filter(|it| it.labels.is_transient()) {
        let saved = async {
            match list_volumes(client).await?.remove(&mount.name).filter(|it| it.directory == mount.directory)
            {
                Some(volume) => update(client, &volume, Origin::OtherCheckout, None).await,
                None => Ok(StoredCopyOutcome::Unchanged),
            }
        };
        let reason = match saved.await {
            Ok(StoredCopyOutcome::Skipped) => "it is too large, or the node's disk is nearly full".to_owned(),
            Ok(_) => continue,
            Err(failure) => failure.to_one_line(),
        };
        let path = mount.labels.project_path().unwrap_or(&mount.name);
        eprintln!("note: the output in {path} exists only in this checkout: {reason}");
    }
}

/// Updates the copy. Under a `hold`, the copy then becomes the volume's data.
pub async fn update(
    client: &Client,
    volume: &v1::Volume,
    origin: Origin<'_>,
    hold: Option<String>,
) -> Result<StoredCopyOutcome> {
    let Some(directory) = transient_directory(volume) else { return Ok(StoredCopyOutcome::Unchanged) };
    let result = copy::store_copy(client, volume.name.clone(), hold.clone()).await?;
    let mut upload_labels = BTreeMap::new();
    if result.outcome() == StoredCopyOutcome::Copied {
        upload_labels = describe(volume, &directory.path, origin, result.written_since);
    } else if hold.is_none() {
        return Ok(result.outcome());
    } else if volume.labels.upload_stamp().is_none() {
        upload_labels.set_upload_hashes(Some(&UploadedHashes::default().encode()));
    }
    let (name, hold) = (volume.name.clone(), hold.unwrap_or_default());
    let request = v1::UpdateTransientMountRequest { name, upload_labels, hold, keep_directory: false };
    client.volumes().update_transient_mount(request).await?;
    Ok(result.outcome())
}

/// A directory that the client cannot read gets no record, so deployments report that its edits are not copied.
fn describe(
    volume: &v1::Volume,
    directory: &str,
    origin: Origin<'_>,
    written_since_micros: Option<u64>,
) -> BTreeMap<String, String> {
    let (path, mut labels) = (Path::new(directory), BTreeMap::new());
    let workspace = match origin {
        Origin::ThisCheckout(workspace) => workspace.location_hash,
        // No later checkout has comparable file times.
        Origin::OtherCheckout => u64::MAX,
        Origin::OtherHost => return labels,
    };
    let scan = PathScan::new(Some(path), workspace, UploadStamp::default());
    labels.set_upload_stamp(scan.ok().map(|it| it.current.encode()).as_ref());
    let outputs = Outputs::new(directory, written_since_micros.map_or(Duration::MAX, Duration::from_micros));
    let is_output =
        |file: &Path| path.join(file).symlink_metadata().is_ok_and(|it| outputs.contains(file, &it));
    let earlier = UploadRecord::first(volume).uploaded_hashes.unwrap_or_default();
    let snapshot = Snapshot::from_directory(path, &BTreeSet::new()).ok().flatten();
    labels
        .set_upload_hashes(snapshot.map(|it| it.hashes_with_outputs(&earlier, is_output).encode()).as_ref());
    labels
}
