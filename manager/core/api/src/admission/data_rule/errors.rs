//! Errors for changes that would separate a service from its data. Each names the data, the cause and the fix.

use std::collections::BTreeSet;
use std::fmt::Write;

use swarm_model::{Mount, SystemFields, Volume};

use super::storage_key;
use crate::views::ApiError;

/// An error explains at most this many paths, because it must fit into a gRPC trailer.
const MAX_LISTED_PATHS: usize = 6;

pub(super) enum DataLossCause {
    /// The service now mounts a different path of the Compose project.
    OtherPath,
    /// The service mounts a parent or child of the path that the volume stores, and would get a separate volume for it.
    Overlap,
    /// An upload of the Compose project's local files would replace the volume.
    Uploaded,
    /// Each task would get its own anonymous volume. The text is the reason, e.g. "has several replicas".
    PerTask(&'static str),
    /// The new image declares this `VOLUME` instead.
    MovedVolume(String),
    /// This removed service had the data.
    Renamed(String),
}

/// A path whose data a service would no longer see.
pub(super) struct DataLoss {
    volume: String,
    text: String,
}

impl DataLoss {
    pub fn new(service: &str, mount: &Mount, volume: &Volume, cause: DataLossCause) -> Self {
        let (name, target) = (&volume.name, &mount.target);
        let path = volume.labels.project_path().map_or("", String::as_str);
        let by_name = |at: &str| mount_instructions(mount, name, at);
        let (cause, fix) = match cause {
            DataLossCause::OtherPath => (
                format!("that volume stores {path}, but the service now mounts another project path"),
                format!("restore the previous path in the Compose file, or {}", by_name(target)),
            ),
            DataLossCause::Overlap => (
                format!(
                    "that volume stores {path}, and the overlapping project path would be stored separately"
                ),
                format!("also mount {path} itself in that service"),
            ),
            DataLossCause::Uploaded => (
                format!("that volume stores {path}, but the service would get an upload of the local files"),
                by_name(target),
            ),
            DataLossCause::PerTask(reason) => (
                format!("the service now {reason}, so each task would get an empty anonymous volume"),
                "undo that change".to_owned(),
            ),
            DataLossCause::MovedVolume(new) => (
                format!("the new image declares the VOLUME {new} instead, which would be empty"),
                format!(
                    "use the previous image or, if the new one can read the data there, {}",
                    by_name(&new)
                ),
            ),
            DataLossCause::Renamed(old) => (
                format!(
                    "the removed service {old} used that volume, and the new service would get another one"
                ),
                by_name(target),
            ),
        };
        let text = format!(
            "service {service} would start without its volume {name} at {target}: {cause}.\n  To keep the data, {fix}"
        );
        Self { volume: name.clone(), text }
    }
}

/// Instructions for a Compose file that mounts the volume under its own name.
fn mount_instructions(mount: &Mount, name: &str, target: &str) -> String {
    let subpath = storage_key(mount).map(|(_, subpath)| subpath).filter(|it| !it.as_os_str().is_empty());
    let entry = match subpath {
        None => format!("'{name}:{target}'"),
        Some(subpath) => format!(
            "{{type: volume, source: {name}, target: '{target}', volume: {{subpath: '{}'}}}}",
            subpath.display()
        ),
    };
    format!("mount `{entry}` instead, and add `{name}: {{external: true}}` to the top-level `volumes:`")
}

/// Builds the error for all `losses`.
pub(super) fn deployment_error(losses: &[DataLoss]) -> ApiError {
    let explained = &losses[..losses.len().min(MAX_LISTED_PATHS)];
    let mut text = explained.iter().map(|loss| loss.text.as_str()).collect::<Vec<_>>().join("\n  ");
    if losses.len() > explained.len() {
        let _ = write!(text, "\n  {} more paths are affected", losses.len() - explained.len());
    }
    let volumes: BTreeSet<&str> = explained.iter().map(|loss| loss.volume.as_str()).collect();
    let flags: Vec<String> = volumes.iter().map(|name| format!("--unmount-volume {name}")).collect();
    ApiError::FailedPrecondition(format!(
        "{text}\n  To continue without the data, which stays in the volume, repeat the command with: {}",
        flags.join(" ")
    ))
}

pub(super) fn rewritten_spec_error(service: &str, mount: &Mount, volume: &Volume, exists: bool) -> ApiError {
    let (name, target) = (&volume.name, &mount.target);
    let discard = match exists {
        true => format!(
            "To continue without the data, first run: swarmctl service update --mount-rm {target} {service}"
        ),
        false => format!("To delete the data, first run: swarmctl volume rm {name}"),
    };
    ApiError::FailedPrecondition(format!(
        "service {service} would start without its volume {name} at {target}: swarmctl up created that volume, and \
         this request does not mount it.\n  To keep the data, deploy with swarmctl up, or {}\n  {discard}",
        mount_instructions(mount, name, target)
    ))
}
