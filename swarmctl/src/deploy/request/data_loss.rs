//! Prevents data loss in two cases that the managers cannot check, because the cluster state does not record the data:
//! a per-task volume, and a volume that was unmounted before state format 14.

use std::path::Path;

use swarm_compose::cluster;
use swarm_model::{MountKind, ServiceMode, ServiceSpec, SystemFields, shell_quote};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::deploy::seed_volumes::Volumes;
use crate::failure::{Failure, Result};

/// A path of a running task that the deployment moves to a new, empty volume.
struct VolumeReplacement {
    service: String,
    target: String,
    volume: String,
    task: v1::Task,
    /// The image whose `VOLUME` list shows if the path has a volume now. `None` if the spec already mounts one there.
    image: Option<v1::ImageRef>,
}

/// Fails if `service`, whose image could not be read because of `error`, would leave one of its volumes unmounted.
pub fn check_all_mounted(service: &ServiceSpec, volumes: &Volumes, error: &str) -> Result<()> {
    let is_left_out = |volume: &&v1::Volume| {
        volume.labels.anonymous_owner() == Some(&service.name)
            && volume.last_unmount.is_none()
            && !service.task.container.volumes().any(|name| name == volume.name)
    };
    let Some(v1::Volume { name, .. }) = volumes.values().find(is_left_out) else { return Ok(()) };
    Err(Failure::failed(format!("service {} would start without its volume {name}", service.name))
        .cause(format!("cannot read the VOLUME paths of its image: {error}"))
        .hint(format!(
            "retry when the managers can read the image, and without --pull never; or list the path under the \
             service's `volumes:`. To discard the data: swarmctl volume rm {name}"
        )))
}

/// Fails if a running task has a per-task volume that the dry-run `request` replaces with an empty named volume.
pub async fn check_task_volumes(
    client: &Client,
    stack: &cluster::Stack,
    request: &v1::DeployStackRequest,
    volumes: &Volumes,
) -> Result<()> {
    let mut found = Vec::new();
    for service in client.list_services().await? {
        found.extend(find_replacements(client, stack, volumes, &service).await?);
    }
    retain_image_volumes(client, request, &mut found).await;
    if found.is_empty() {
        return Ok(());
    }
    let stack_name = request.spec.as_ref().map_or("", |spec| &spec.name);
    let paths: Vec<_> = found.iter().map(|it| format!("{} of service {}", it.target, it.service)).collect();
    let copies: Vec<_> = found.iter().map(|it| copy_command(it, stack, stack_name)).collect();
    let mut services: Vec<_> = found.iter().map(|it| it.service.as_str()).collect();
    services.dedup();
    Err(Failure::failed(format!("the deployment would delete the data in {}", paths.join(", ")))
        .cause("the data is in an anonymous volume of the running task, and the new task would get an \
             empty named volume")
        .hint(format!(
            "to keep the data, pause all writes without stopping the task, copy the data, then deploy again:\n    \
             {}\n  To discard the data, deploy again after: swarmctl service rm {}",
            copies.join("\n    "),
            services.join(" ")
        )))
}

async fn find_replacements(
    client: &Client,
    stack: &cluster::Stack,
    volumes: &Volumes,
    service: &v1::Service,
) -> Result<Vec<VolumeReplacement>> {
    let Some(current) = &service.spec else { return Ok(Vec::new()) };
    let desired = stack.services.values().map(|member| &member.spec).find(|spec| spec.name == current.name);
    let container = current.container();
    let (Some(desired), Some(container)) = (desired, container) else { return Ok(Vec::new()) };
    let is_new = |name: &String| {
        let owner = stack.volumes.get(name).and_then(|volume| volume.labels.anonymous_owner());
        owner == Some(&desired.name) && !volumes.contains_key(name)
    };
    let mut new = Vec::new();
    for mount in &desired.task.container.mounts {
        let MountKind::Volume { name, .. } = &mount.kind else { continue };
        let before = container.mounts.iter().find(|old| Path::new(&old.target) == Path::new(&mount.target));
        // An image `VOLUME` below an existing mount has no anonymous volume to lose: its data is in that mount.
        let is_covered = container.mounts.iter().any(|old| Path::new(&mount.target).starts_with(&old.target));
        if is_new(name) && before.map_or(!is_covered, is_anonymous) {
            new.push((&mount.target, name, container.image.clone().filter(|_| before.is_none())));
        }
    }
    let is_replicated = matches!(desired.mode, ServiceMode::Replicated { .. });
    if new.is_empty() || !is_replicated || service.desired_tasks > 1 {
        return Ok(Vec::new());
    }
    let tasks = client.tasks_of(&service.id).await?;
    // `Starting` counts too: a task that waits for its first health check may already have written data.
    let Some(task) = tasks.iter().find(|it| it.has_container()) else { return Ok(Vec::new()) };
    let replacements = new.into_iter().map(|(target, volume, image)| VolumeReplacement {
        service: desired.name.clone(),
        target: target.clone(),
        volume: volume.clone(),
        task: task.clone(),
        image,
    });
    Ok(replacements.collect())
}

fn is_anonymous(mount: &v1::Mount) -> bool {
    matches!(&mount.kind, Some(v1::mount::Kind::VolumeName(name)) if name.is_empty())
}

/// Drops the paths that are not a `VOLUME` of the current image. A path stays if that image cannot be read.
async fn retain_image_volumes(
    client: &Client,
    request: &v1::DeployStackRequest,
    found: &mut Vec<VolumeReplacement>,
) {
    if found.iter().all(|it| it.image.is_none()) {
        return;
    }
    let mut request =
        v1::DeployStackRequest { list_image_volumes: true, ask_registries: false, ..request.clone() };
    for service in request.spec.iter_mut().flat_map(|spec| &mut spec.services) {
        let image = found.iter().filter(|it| it.service == service.name).find_map(|it| it.image.clone());
        if image.is_some()
            && let Some(container) = service.task.as_mut().and_then(|task| task.container.as_mut())
        {
            container.image = image;
        }
    }
    let Ok(response) = client.plan_stack(&request).await else { return };
    let declared = response.image_volumes;
    found.retain(|it| {
        let listed = declared.get(&it.service).filter(|listed| it.image.is_some() && listed.error.is_empty());
        listed.is_none_or(|listed| listed.paths.iter().any(|path| Path::new(path) == Path::new(&it.target)))
    });
}

/// A shell command that fills the volume on the task's node. The archive preserves owners and modes.
fn copy_command(replacement: &VolumeReplacement, stack: &cluster::Stack, stack_name: &str) -> String {
    let VolumeReplacement { target, volume, task, .. } = replacement;
    let mut labels = stack.volumes.get(volume).map(|volume| volume.labels.clone()).unwrap_or_default();
    labels.insert(swarm_model::Stack::LABEL.to_owned(), stack_name.to_owned());
    let labels: Vec<_> = labels
        .iter()
        .map(|(key, value)| format!("--label {}", shell_quote(&format!("{key}={value}"))))
        .collect();
    format!(
        "swarmctl cp {} - > {volume}.tar && swarmctl volume create {} {volume} && \
         swarmctl volume import --node {} {volume} {volume}.tar",
        shell_quote(&format!("{}:{target}/.", task.id)),
        labels.join(" "),
        task.node_id
    )
}
