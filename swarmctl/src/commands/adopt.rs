//! `adopt`: plans the move of a project from Docker, and follows the leader while it switches over. See ADR 55.

mod bring;
mod compose_file;
mod differences;
mod inventory;
mod objects;
mod plan;
mod replace;
mod source;
mod storage;

use std::io::IsTerminal;
use std::time::Duration;

use swarm_model::{Adoption, AdoptionPhase, SystemFields};
use swarm_proto::v1;

use crate::cli::{AdoptArgs, DeployArgs};
use crate::commands::stack::plan::dry_run;
use crate::connection::client::Client;
use crate::deploy::images::BuildPurpose;
use crate::deploy::prepare::prepare;
use crate::deploy::project_paths::fallback::{self, DirectPath};
use crate::deploy::{apply, project};
use crate::display::prompt::{self};
use crate::failure::{Failure, FailureCode, Result};
use inventory::{Inventory, text};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the command waits for a step that the leader keeps retrying.
const OBSTACLE_TIMEOUT: Duration = Duration::from_mins(1);

pub async fn run(client: &Client, mut args: AdoptArgs) -> Result<()> {
    if args.project.preview.is_some() {
        return Err(Failure::usage("adopt does not support --preview"));
    }
    let name = match args.name.take().or(args.project.project_name.take()) {
        Some(name) => name,
        None => project::open(&args.project)?.project_name,
    };
    args.project.project_name = Some(name.clone());
    if args.forget {
        client.adoptions().forget(v1::ForgetAdoptionRequest { name: name.clone() }).await?;
        eprintln!("removed the record of the adoption of {name}");
        return Ok(());
    }
    if args.undo {
        return undo(client, &name, &args).await;
    }
    if let Some(earlier) = follow(client, &name).await?.filter(|it| it.phase == AdoptionPhase::Adopted) {
        if args.replace || client.list_stacks().await?.iter().all(|it| it.name != name) {
            let failure =
                Failure::failed(format!("{name} was already adopted, so Docker's data may be outdated"));
            return Err(failure
                .hint(format!("swarmctl up; or to adopt it again, first: swarmctl adopt --forget {name}")));
        }
        if read_docker(client, &name, Vec::new()).await.is_ok_and(|it| is_running(&it, &earlier)) {
            return Err(Failure::failed(format!("{name} was already adopted, but Docker runs it too"))
                .hint("stop it in Docker; see: swarmctl status"));
        }
        return report(&name, Some(earlier), AdoptionPhase::Adopted);
    }
    adopt(client, &name, args).await
}

async fn adopt(client: &Client, name: &str, args: AdoptArgs) -> Result<()> {
    let mut source = source::Source::read(client, name, &args).await?;
    let plan = plan::Plan::new(&source, &args);
    plan.print(&source);
    plan.check(args.force)?;
    if args.dry_run {
        return Ok(());
    }
    prompt::confirm(args.yes || !std::io::stdin().is_terminal()).await?;
    bring::bring_objects(client, &plan, &mut source).await?;
    let deploy = DeployArgs { stack_args: std::mem::take(&mut source.stack_args), ..DeployArgs::default() };
    if source.cluster.has_stack {
        plan.check_mounted(&dry_run(client, &deploy.stack_args, &[]).await?.request)?;
    }
    let replaces = source.cluster.has_stack || !plan.replaced_volumes.is_empty();
    let submission = Box::pin(submit(client, &plan, &deploy));
    let direct_paths = match replaces {
        true => replace::run(client, &plan, &source, &args, submission).await?,
        false => submission.await?,
    };
    eprintln!("the move continues in the cluster if this command is interrupted");
    let record = follow(client, name).await?;
    if replaces && record.as_ref().is_some_and(|it| it.phase == AdoptionPhase::Returned) {
        replace::warn_on_failure(name, replace::await_restored_stack(client, name, args.timeout).await);
    }
    report(name, record, AdoptionPhase::Adopted)?;
    fallback::store_files(client, &direct_paths).await;
    Ok(())
}

/// Hands the move to the leader. Returns the paths whose files are to be stored after it.
async fn submit(client: &Client, plan: &plan::Plan, deploy: &DeployArgs) -> Result<Vec<DirectPath>> {
    let mut prepared = prepare(client, &deploy.stack_args, &[], BuildPurpose::Deployment, false).await?;
    prepared.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    plan.check_mounted(&prepared.request)?;
    let copied = apply::copy_data(client, deploy, &mut prepared).await;
    prepared.holds.release(client).await;
    copied?;
    let request =
        v1::StartAdoptionRequest { plan: Some((&plan.switch).into()), deployment: Some(prepared.request) };
    client.adoptions().start(request).await?;
    Ok(prepared.direct_paths)
}

async fn undo(client: &Client, name: &str, args: &AdoptArgs) -> Result<()> {
    let Some(before) = get(client, name).await? else {
        return Err(Failure::failed(format!("project {name} was not adopted from Docker")));
    };
    if before.phase == AdoptionPhase::Returned {
        return report_earlier_return(client, name, before).await;
    }
    if !args.force && before.phase == AdoptionPhase::Adopted {
        check_swarm_images(client, name).await?;
    }
    if args.force {
        warn_of_anonymous_volumes(&before);
    }
    let volumes = Vec::from_iter(before.plan.volumes().map(|it| it.1.as_str())).join(", ");
    eprintln!(
        "removing stack {name}, and starting it in Docker with the images and settings that it had there"
    );
    match (volumes.is_empty(), args.no_copy_back) {
        (true, _) => {}
        (false, true) => {
            eprintln!("  the newer data of {volumes} moves to the trash; bind mounts keep theirs")
        }
        (false, false) => eprintln!(
            "  copying back {volumes}; Docker's present data stays beside each, in _data.before-undo-TIME"
        ),
    }
    for service in
        before.plan.engines.iter().flat_map(|it| &it.services).filter(|it| !it.data_node.is_empty())
    {
        eprintln!("  {} gets a constraint for the node with its data", service.name);
    }
    let is_new = |it: &&v1::Volume| {
        it.labels.host_path_kind().is_none()
            && !it.removed
            && before.plan.volumes().all(|known| *known.1 != it.name)
    };
    for volume in super::stack::removal::volumes_of(client, name).await?.iter().filter(is_new) {
        eprintln!("warning: volume {} did not come from Docker, and stays in the cluster", volume.name);
    }
    if before.plan.running.is_empty() {
        eprintln!("warning: {name} was stopped in Docker, so it is down until you start it there");
    }
    prompt::confirm(args.yes || !std::io::stdin().is_terminal()).await?;
    client
        .adoptions()
        .undo(v1::UndoAdoptionRequest {
            name: name.to_owned(),
            discards_changes: args.no_copy_back,
            force: args.force,
        })
        .await?;
    report(name, follow(client, name).await?, AdoptionPhase::Returned)?;
    if !is_running(&read_docker(client, name, Vec::new()).await?, &before) {
        eprintln!(
            "warning: {name} IS NOT RUNNING; start it with docker compose up -d, or docker stack deploy"
        );
    }
    Ok(())
}

/// `--force` skips the check that Docker still mounts them.
fn warn_of_anonymous_volumes(record: &Adoption) {
    for (own, name) in
        record.plan.engines.iter().flat_map(|it| &it.volumes).filter(|it| inventory::is_anonymous(it.1))
    {
        eprintln!(
            "warning: A NEW CONTAINER IN DOCKER STARTS WITHOUT THE DATA of {own}, unless its file mounts a volume with \
             `external: true` and `name: {name}`"
        );
    }
}

/// Repeats the failure of the way back, unless the project has recovered since.
async fn report_earlier_return(client: &Client, name: &str, before: Adoption) -> Result<()> {
    if before.has_docker_failed {
        let docker = read_docker(client, name, Vec::new()).await?;
        let works = |service: &String| {
            docker
                .current(service.strip_prefix(&format!("{name}_")).unwrap_or(service))
                .iter()
                .any(|it| it.is_working())
        };
        if !before.plan.running.iter().all(works) {
            return report(name, Some(before), AdoptionPhase::Returned);
        }
    }
    eprintln!("{name} is already back in Docker");
    Ok(())
}

async fn read_docker(client: &Client, name: &str, images: Vec<String>) -> Result<Inventory> {
    Inventory::read(
        client,
        v1::InspectDockerRequest { project: name.to_owned(), images, ..Default::default() },
        None,
    )
    .await
}

fn is_running(docker: &Inventory, record: &Adoption) -> bool {
    docker
        .containers()
        .any(|it| it.is_running() && record.plan.engines.iter().any(|own| own.node == it.engine.id))
}

/// No container keeps the image of a stopped Swarm service from a prune. One without a digest is in no known registry.
async fn check_swarm_images(client: &Client, name: &str) -> Result<()> {
    let docker = read_docker(client, name, Vec::new()).await?;
    let images = docker
        .swarm_services()
        .into_values()
        .map(|it| text(&it["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]).to_owned());
    let images = Vec::from_iter(images.filter(|it| !it.contains('@')));
    if images.is_empty() {
        return Ok(());
    }
    let docker = read_docker(client, name, images.clone()).await?;
    match images.iter().find(|name| docker.engines.iter().all(|it| it.image(name).is_none())) {
        Some(image) => Err(Failure::failed(format!("Docker's image {image} was removed"))
            .hint("build or pull it in Docker, or add --force")),
        None => Ok(()),
    }
}

async fn list(client: &Client) -> Result<Vec<(String, Adoption)>> {
    let call = || async { client.adoptions().list(v1::ListAdoptionsRequest {}).await };
    let all = swarm_client::retry_for(RECONNECT_TIMEOUT, swarm_client::is_transient, call)
        .await?
        .into_inner()
        .adoptions;
    let convert = |(name, it): (String, v1::Adoption)| {
        Adoption::try_from(it).map(|it| (name, it)).map_err(|error| Failure::failed(error.to_string()))
    };
    all.into_iter().map(convert).collect()
}

async fn get(client: &Client, name: &str) -> Result<Option<Adoption>> {
    Ok(list(client).await?.into_iter().find(|it| it.0 == name).map(|it| it.1))
}

/// Prints the phases until the adoption has finished. The leader bounds the time of each attempt.
async fn follow(client: &Client, name: &str) -> Result<Option<Adoption>> {
    let (mut shown, mut stuck_since) = (None, None);
    loop {
        let record = get(client, name).await?;
        let Some(record) = record.as_ref().filter(|it| !it.phase.is_finished()) else { return Ok(record) };
        if shown.replace(record.phase) != Some(record.phase) {
            eprintln!("{name}: {}", record.phase.description());
            stuck_since = None;
        }
        if !record.obstacle.is_empty()
            && stuck_since.get_or_insert_with(std::time::Instant::now).elapsed() > OBSTACLE_TIMEOUT
        {
            let failure = Failure::new(
                FailureCode::Timeout,
                format!("{name} may be down: {} keeps failing", record.phase.description()),
            );
            return Err(failure
                .cause(&record.obstacle)
                .hint("fix the cause; the cluster keeps trying, see: swarmctl status"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn report(name: &str, record: Option<Adoption>, goal: AdoptionPhase) -> Result<()> {
    let record =
        record.ok_or_else(|| Failure::failed(format!("the record of the adoption of {name} was removed")))?;
    let cause =
        if record.failure.is_empty() { "another command has reversed the move" } else { &record.failure };
    match (record.phase == AdoptionPhase::Adopted, record.phase == goal) {
        (false, true) if !record.has_docker_failed => eprintln!("{name} is back in Docker"),
        (false, true) => {
            return Err(Failure::failed(format!("{name} is back in Docker, but may be down")).cause(cause));
        }
        (true, true) if record.failure.is_empty() => {
            eprintln!("{name} has moved to the cluster   undo: swarmctl adopt --undo {name}")
        }
        (false, false) => {
            return Err(Failure::new(
                FailureCode::RolledBack,
                format!("{name} was not adopted, and stays in Docker"),
            )
            .cause(cause));
        }
        (true, _) => {
            return Err(Failure::failed(format!(
                "the last move of {name} failed, and it stays in the cluster"
            ))
            .cause(cause)
            .hint("swarmctl status"));
        }
    }
    Ok(())
}
