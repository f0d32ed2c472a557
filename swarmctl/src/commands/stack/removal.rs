//! `stack rm` and `down`. For `down`, a missing stack is not an error, and `-v` still deletes its volumes.

use swarm_compose::Project;
use swarm_model::{Stack, SystemFields};
use swarm_proto::{SCOPED_TRAILER, v1};

use crate::cli::{DownArgs, ProjectArgs, WaitArgs};
use crate::commands::volume::trash::Removal;
use crate::connection::client::Client;
use crate::connection::task_stream::undo::undo_options;
use crate::deploy::{local_files, progress, project, seed_volumes};
use crate::failure::{Failure, Result};

pub async fn down(client: &Client, name: &str, args: &DownArgs) -> Result<()> {
    let stack = match client.stacks().get(v1::GetStackRequest { name: name.to_owned() }).await {
        Err(status) if status.code() == tonic::Code::NotFound => {
            // The stack may be running, although the caller cannot see it.
            if status.metadata().contains_key(SCOPED_TRAILER) {
                let denied = tonic::Status::permission_denied(format!("stack {name} is outside your scope"));
                return Err(
                    Failure::from(denied).hint("check the name, or ask an admin to add it with --stack")
                );
            }
            None
        }
        found => Some(found?.into_inner()),
    };
    // Once a stack's removal has started, the managers no longer list its volumes, so delete them by label.
    let was_removed = stack.as_ref().is_none_or(|stack| stack.state() == v1::stack::State::Removing);
    // The managers delete a preview's volumes. Any that outlive the stack belong to an ordinary stack of that name.
    let by_label = args.volumes && was_removed && args.project.preview.is_none();
    let mut volumes = if by_label { delete_volumes(client, name, args).await? } else { Vec::new() };
    match stack {
        Some(stack) => match remove_stack(client, stack, args.volumes, args.purge, &args.wait).await {
            // Ignore the error if a removal that was already in progress has finished meanwhile.
            Err(_) if was_removed && !exists(client, name).await? => {}
            removed => removed?,
        },
        None if args.wait.quiet => {}
        None => eprintln!("stack {name} is not deployed"),
    }
    let mut copies =
        if args.project.preview.is_none() { project_volumes(client, name).await? } else { Vec::new() };
    for volume in copies.extract_if(.., |it| args.project_volumes && check_unused(it, &[])) {
        delete_volume(client, &volume, args).await?;
        volumes.push(volume);
    }
    Removal { volumes, purge: args.purge, quiet: args.wait.quiet, detach: args.wait.detach }
        .report(client)
        .await?;
    print_kept_volumes(client, name, &args.wait).await?;
    if args.volumes && !args.project_volumes && !args.wait.quiet {
        print_project_volumes_hint(&copies);
    }
    Ok(())
}

/// Returns the volumes that `--project-volumes` removes. Removing a transient mount leaves its directory in place, and
/// keeps a later deployment from copying the data there.
pub async fn project_volumes(client: &Client, stack: &str) -> Result<Vec<v1::Volume>> {
    let mut volumes = volumes_of(client, stack).await?;
    volumes.retain(|it| !it.removed && it.labels.project_path().is_some());
    volumes.retain(|it| it.directory.is_none() || local_files::transient_directory(it).is_some());
    Ok(volumes)
}

pub fn print_project_volumes_hint(kept: &[v1::Volume]) {
    let paths: Vec<&str> = kept.iter().filter_map(|it| Some(it.labels.project_path()?.as_str())).collect();
    let is_in_checkout = kept.iter().any(|it| it.directory.is_some());
    let also = if is_in_checkout { " and use a fresh checkout" } else { "" };
    if !paths.is_empty() {
        eprintln!(
            "note: the next up reuses the data of {}; to start without it, add --project-volumes{also}",
            paths.join(", ")
        );
    }
}

/// Returns whether only the `removed` services use the volume. Otherwise reports that the volume is kept.
pub fn check_unused(volume: &v1::Volume, removed: &[String]) -> bool {
    let Some(user) = volume.services.iter().find(|name| !removed.contains(name)) else { return true };
    eprintln!("volume {} is kept, because {user} still uses it", volume.name);
    false
}

async fn exists(client: &Client, name: &str) -> Result<bool> {
    let stacks = client.stacks().list(v1::ListStacksRequest {}).await?.into_inner().stacks;
    Ok(stacks.iter().any(|stack| stack.name == name))
}

pub async fn volumes_of(client: &Client, stack: &str) -> Result<Vec<v1::Volume>> {
    let mut volumes = client.list_volumes().await?;
    volumes.retain(|volume| volume.labels.get(Stack::LABEL).is_some_and(|owner| owner == stack));
    Ok(volumes)
}

/// Deletes the stack's anonymous and declared volumes, but not external ones or copies of project paths.
async fn delete_volumes(client: &Client, stack: &str, args: &DownArgs) -> Result<Vec<v1::Volume>> {
    let mut volumes = volumes_of(client, stack).await?;
    volumes.retain(|volume| volume.labels.project_path().is_none());
    if !volumes.is_empty() && has_compose_files(&args.project)? {
        let project = project::open(&args.project)?;
        volumes.retain(|it| it.labels.anonymous_owner().is_some() || declares_volume(&project, &it.name));
    }
    for volume in volumes.iter().filter(|it| !it.removed) {
        delete_volume(client, volume, args).await?;
    }
    Ok(volumes)
}

async fn delete_volume(client: &Client, volume: &v1::Volume, args: &DownArgs) -> Result<()> {
    let request = v1::RemoveVolumeRequest { name: volume.name.clone(), undo: undo_options(args.purge) };
    client.volumes().remove(request).await?;
    if !args.wait.quiet {
        eprintln!("deleted volume {}", volume.name);
    }
    Ok(())
}

pub fn declares_volume(project: &Project, volume: &str) -> bool {
    project.entries("volumes").any(|(_, node)| node.text_of("name") == volume && !node.is_true("external"))
}

/// Whether Compose files should be read. With `-p`, `down` also works without them.
pub fn has_compose_files(args: &ProjectArgs) -> Result<bool> {
    if args.project_name.is_none() || !args.file.is_empty() || std::env::var_os("COMPOSE_FILE").is_some() {
        return Ok(true);
    }
    let start = std::env::current_dir()?.join(args.project_directory.as_deref().unwrap_or_default());
    Ok(start
        .ancestors()
        .any(|directory| Stack::COMPOSE_FILES.iter().any(|name| directory.join(name).exists())))
}

pub async fn remove(client: &Client, name: &str, volumes: bool, purge: bool, wait: &WaitArgs) -> Result<()> {
    let stack = client.stacks().get(v1::GetStackRequest { name: name.to_owned() }).await?.into_inner();
    remove_stack(client, stack, volumes, purge, wait).await?;
    print_kept_volumes(client, name, wait).await
}

async fn remove_stack(
    client: &Client,
    stack: v1::Stack,
    volumes: bool,
    purge: bool,
    wait: &WaitArgs,
) -> Result<()> {
    let name = stack.name.clone();
    let all = client.list_services().await?;
    let is_in_stack =
        |service: &v1::Service| service.spec.as_ref().is_some_and(|spec| stack.services.contains(&spec.name));
    let services = all.into_iter().filter(is_in_stack).collect();
    let request = v1::RemoveStackRequest { name: name.clone(), volumes, undo: undo_options(purge) };
    let mut before = seed_volumes::list_volumes(client).await?;
    let changes = client.stacks().remove(request).await?.into_inner().changes;
    let volumes =
        changes.iter().filter(|it| it.kind == "volume").filter_map(|it| before.remove(&it.name)).collect();
    let removal =
        Removal { volumes, purge: purge || stack.preview.is_some(), quiet: wait.quiet, detach: wait.detach };
    if !wait.detach {
        progress::await_removal(client, stack, services, wait).await?;
    }
    println!("{name}");
    removal.report(client).await
}

async fn print_kept_volumes(client: &Client, name: &str, wait: &WaitArgs) -> Result<()> {
    let volumes = volumes_of(client, name).await?;
    let kept = volumes.iter().filter(|volume| !volume.removed && volume.directory.is_none());
    let kept: Vec<&str> = kept.map(|volume| volume.name.as_str()).collect();
    if !kept.is_empty() && !wait.quiet {
        let (list, arguments) = (kept.join(", "), kept.join(" "));
        eprintln!("volumes kept: {list}   to delete them: swarmctl volume rm {arguments}");
    }
    Ok(())
}
