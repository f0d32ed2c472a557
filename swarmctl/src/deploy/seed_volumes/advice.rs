//! Messages about a project path that is stored in a volume: where the data is, and how to fetch or replace it.

use std::path::PathBuf;

use swarm_model::SystemFields;
use swarm_proto::v1;

use super::list_volumes;
use crate::connection::client::Client;
use crate::failure::Failure;

const MAX_LISTED_PATHS: usize = 5;

#[derive(Clone, Copy)]
pub struct VolumeAdvice<'a> {
    pub stack: &'a str,
    pub volume: &'a v1::Volume,
}

impl VolumeAdvice<'_> {
    /// The path as the Compose file writes it, e.g. `./data`.
    pub fn path(&self) -> &str {
        self.volume.labels.project_path().map_or("the project path", String::as_str)
    }

    /// Describes where the data is, e.g. `volume shop.data on node a`.
    pub fn location(&self) -> String {
        let owner = self.volume.copies.iter().find(|copy| copy.node_id == self.volume.owner_id);
        let name = &self.volume.name;
        match (self.volume.scope(), owner) {
            (v1::VolumeScope::PerNode, _) => format!("volume {name} on each node"),
            (_, Some(owner)) if !owner.node_hostname.is_empty() => {
                format!("volume {name} on node {}", owner.node_hostname)
            }
            _ => format!("volume {name}"),
        }
    }

    /// A command that writes the volume's archive to stdout. For a per-node volume, it reads the first node's.
    fn export_command(&self) -> String {
        let name = &self.volume.name;
        match self.volume.copies.first().filter(|_| self.volume.scope() == v1::VolumeScope::PerNode) {
            Some(copy) => format!("swarmctl volume export --node {} {name}", copy.node_id),
            None => format!("swarmctl volume export {name}"),
        }
    }

    fn fetch_command(&self) -> String {
        format!("mkdir -p {0} && {1} | tar -xf - -C {0}", self.volume.name, self.export_command())
    }

    fn replace_instructions(&self) -> String {
        let name = &self.volume.name;
        let down = if self.volume.services.is_empty() {
            String::new()
        } else {
            format!("swarmctl down -p {} && ", self.stack)
        };
        format!(
            "replace the volume's data with {}, save and remove the volume with this command, then deploy again:\n    \
             {down}{} > {name}.tar && swarmctl volume rm {name}",
            self.path(),
            self.export_command()
        )
    }

    /// Warns about a local change that is not copied to the volume. `--quiet` does not hide the warning.
    pub fn warn(&self, change: &str) {
        eprintln!(
            "warning: {change}. Services still use the data in {}. To {}",
            self.location(),
            self.replace_instructions()
        );
    }

    pub fn not_copied(&self, reason: &str) -> String {
        format!(
            "local changes in {} are not copied: {reason}. Copy single files with `swarmctl cp`",
            self.path()
        )
    }

    /// Returns the error for edits that cannot be copied.
    ///
    /// `fix` is empty, or a sentence that explains how to keep both the edits and the volume's data.
    pub fn copy_failure(&self, cause: String, fix: &str) -> Failure {
        let path = self.path();
        Failure::failed(format!("cannot copy local changes in {path} to {}", self.location()))
            .cause(cause)
            .hint(format!(
                "{fix}To keep the volume as it is, undo the local change. To {}",
                self.replace_instructions()
            ))
    }

    /// The error for a restore that would leave a mixture of old and new files.
    pub fn restore_failure(&self, cause: String) -> Failure {
        Failure::failed(format!(
            "{} was replaced locally, but {} has other data",
            self.path(),
            self.location()
        ))
        .cause(cause)
        .hint(format!(
            "to keep the volume's data, deploy with --merge-local-files. To {}",
            self.replace_instructions()
        ))
    }
}

/// Prints where the data of these volumes' project paths is. A failure to list the volumes only drops the note.
pub async fn print_locations(client: &Client, stack: &str, names: &[String]) {
    if names.is_empty() {
        return;
    }
    let Ok(volumes) = list_volumes(client).await else { return };
    for volume in names.iter().filter_map(|name| volumes.get(name)) {
        let advice = VolumeAdvice { stack, volume };
        eprintln!(
            "note: the data of {} is in {}, and does not appear on this machine. To fetch it:\n    {}",
            advice.path(),
            advice.location(),
            advice.fetch_command()
        );
    }
}

pub fn format_paths(paths: &[PathBuf]) -> String {
    let names: Vec<_> = paths.iter().take(MAX_LISTED_PATHS).map(|path| path.display().to_string()).collect();
    match paths.len().saturating_sub(MAX_LISTED_PATHS) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
