//! The deployed mounts of a volume, and the tasks through which files can be written to it.

use std::path::{Path, PathBuf};

use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::Result;

pub struct VolumeMount {
    pub target: String,
    subpath: String,
    pub is_read_only: bool,
    /// The service's other mounts below `target`, as relative paths. They hide parts of the volume.
    nested_mounts: Vec<PathBuf>,
    /// A running task that can write to the mount.
    pub writer_task_id: Option<String>,
    /// The service is stopped, held for an import or scaled to zero, and its containers have exited.
    is_idle: bool,
}

impl VolumeMount {
    /// The paths in the volume that the service's mounts are attached to.
    pub fn mount_points(&self) -> impl Iterator<Item = String> {
        let nested =
            self.nested_mounts.iter().map(|it| Path::new(&self.subpath).join(it).display().to_string());
        nested.chain([self.subpath.clone()])
    }

    /// The path, relative to `target`, at which the service sees a path of the volume.
    pub fn visible_path<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let below = path.strip_prefix(&self.subpath).ok()?;
        (!self.nested_mounts.iter().any(|covered| below.starts_with(covered))).then_some(below)
    }
}

/// Whether no service uses the volume now, as after `down` or `stop`.
pub fn are_idle(mounts: &[VolumeMount]) -> bool {
    mounts.iter().all(|mount| mount.is_idle)
}

pub async fn list(client: &Client, volume: &v1::Volume) -> Result<Vec<VolumeMount>> {
    let kind = Some(v1::mount::Kind::VolumeName(volume.name.clone()));
    let mut mounts = Vec::new();
    for service in client.list_services().await? {
        let Some(spec) = &service.spec else { continue };
        let Some(container) = spec.container() else { continue };
        for mount in container.mounts.iter().filter(|mount| mount.kind == kind) {
            let tasks = client.tasks_of(&service.id).await?;
            let is_held = service.current_lifecycle() == swarm_model::Lifecycle::ImportingVolume;
            let is_idle = (service.is_stopped() || is_held || service.desired_tasks == 0)
                && !tasks.iter().any(v1::Task::has_container);
            let is_writer = |task: &v1::Task| {
                !mount.read_only
                    && task.revision == service.revision
                    && task.state() == v1::TaskState::Running
            };
            let targets = container.mounts.iter().map(|other| &other.target);
            let targets = targets.chain(container.files.iter().map(|file| &file.target));
            let below = targets.filter_map(|other| Path::new(other).strip_prefix(&mount.target).ok());
            mounts.push(VolumeMount {
                target: mount.target.clone(),
                subpath: mount.volume_subpath.clone(),
                is_read_only: mount.read_only,
                nested_mounts: below
                    .filter(|path| !path.as_os_str().is_empty())
                    .map(Path::to_owned)
                    .collect(),
                writer_task_id: tasks.into_iter().find(is_writer).map(|task| task.id),
                is_idle,
            });
        }
    }
    Ok(mounts)
}
