//! `service create|ls|ps|inspect|scale|update|rollback|promote|wake|relocate|logs|rm`.

mod pretty;

use std::collections::BTreeMap;

use swarm_docker::inspect;
use swarm_docker::to_docker::familiar_name;
use swarm_proto::v1;

use super::task::{Naming, print_named_tasks};
use super::{for_each_name, logs, print_list, print_objects, relocate};
use crate::cli::flags::{self, CreateFlags, Mode, UpdateFlags};
use crate::cli::load_policy;
use crate::cli::{ListArgs, ServiceCommand, WaitArgs};
use crate::connection::client::Client;
use crate::connection::registry_auth;
use crate::connection::wait_until::WaitUntil;
use crate::display::output::{ANY_VALUE, Row, filter, short_id};
use crate::failure::{Failure, FailureCode, Result};
use crate::progress::Goal;
use crate::progress::published_ports;
use crate::services::{
    create, edit_spec, edit_spec_with_mode, follow_progress, follow_until, get, is_updating, wake,
};

pub async fn run(client: &Client, command: ServiceCommand) -> Result<()> {
    match command {
        ServiceCommand::Create { flags, request, wait, until } => {
            if request.with_registry_auth {
                registry_auth::store_logins(client, [flags.image()]).await;
            }
            create_and_wait(client, &flags, &wait, until.get()).await
        }
        ServiceCommand::Ls(args) => list(client, &args, |_| true).await,
        ServiceCommand::Ps { services, list, no_resolve } => {
            let mut tasks = Vec::new();
            for name in services {
                let service_id = get(client, &name).await?.id;
                tasks.extend(client.tasks_of(&service_id).await?);
            }
            print_named_tasks(client, tasks, &list, Naming::new(no_resolve)).await
        }
        ServiceCommand::Inspect { services, pretty, format } => {
            let mut found = Vec::new();
            for name in &services {
                found.push(get(client, name).await?);
            }
            if pretty {
                found.iter().for_each(pretty::show);
                return Ok(());
            }
            let profile = super::cluster::fetch_privilege_profile(client).await?;
            print_objects(found.iter().map(|it| inspect::service(it, profile)).collect(), format.as_ref())
        }
        ServiceCommand::Scale { targets, wait, until } => scale(client, &targets, &wait, until.get()).await,
        ServiceCommand::Update { service, flags, request, wait, until } => {
            if request.with_registry_auth {
                let mut spec = get(client, &service).await?.spec.unwrap_or_default();
                flags.apply(&mut spec);
                registry_auth::store_logins(client, spec.image().map(|image| &*image.name)).await;
            }
            update(client, &service, &flags, &wait, until.get()).await
        }
        ServiceCommand::Rollback { service, to, wait, until } => {
            rollback(client, &service, to, &wait, until.get()).await
        }
        ServiceCommand::Promote { service, wait } => promote(client, &service, &wait).await,
        ServiceCommand::Wake { services, wait } => wake_all(client, &services, &wait).await,
        ServiceCommand::Relocate { args, wait } => relocate::relocate(client, &args, &wait).await,
        ServiceCommand::Logs(args) => logs::run(client, args).await,
        ServiceCommand::Rm { services, wait } => remove(client, &services, &wait).await,
    }
}

/// Derives a service name from the image name, with a time-based suffix to make collisions unlikely.
pub fn generated_name(image: &str) -> String {
    let base = image.split('@').next().unwrap_or(image).rsplit('/').next().unwrap_or(image);
    let base = base.split(':').next().unwrap_or(base);
    let base: String = base.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').take(40).collect();
    let base = base.trim_matches('-');
    let nanos = jiff::Timestamp::now().subsec_nanosecond();
    format!("{}-{:x}", if base.is_empty() { "service" } else { base }, nanos)
}

async fn create_and_wait(
    client: &Client,
    flags: &CreateFlags,
    wait: &WaitArgs,
    until: WaitUntil,
) -> Result<()> {
    flags.check().map_err(Failure::usage)?;
    let mut spec = flags.spec();
    load_policy::check(&spec).map_err(Failure::usage)?;
    if spec.name.is_empty() {
        spec.name = generated_name(flags.image());
    }
    let service = create(client, spec).await?;
    println!("{}", service.id);
    follow_until(client, &service, Goal::Running, wait, until).await
}

async fn scale(
    client: &Client,
    targets: &[(String, String)],
    wait: &WaitArgs,
    until: WaitUntil,
) -> Result<()> {
    let mut counts = BTreeMap::new();
    for (name, count) in targets {
        let replicas: u32 = count
            .parse()
            .map_err(|_| Failure::usage(format!("{name}={count}: invalid replica count {count:?}")))?;
        counts.insert(name, replicas);
    }
    let mut changed = Vec::new();
    for (name, replicas) in counts {
        let service = edit_spec(client, name, |spec| flags::scale(spec, replicas)).await?;
        println!("{name} scaled to {replicas}");
        if service.update.as_ref().is_some_and(|update| update.state() == v1::update_status::State::Paused) {
            eprintln!(
                "note: the update of {name} stays paused, and new tasks use the previous revision; \
                 see swarmctl status"
            );
        }
        changed.push(service);
    }
    for service in changed {
        follow_until(client, &service, Goal::Running, wait, until).await?;
    }
    Ok(())
}

async fn update(
    client: &Client,
    name: &str,
    flags: &UpdateFlags,
    wait: &WaitArgs,
    until: WaitUntil,
) -> Result<()> {
    if flags.rollback {
        let spec = get(client, name).await?.spec.unwrap_or_default();
        if flags.would_change(&spec) {
            return Err(Failure::usage("--rollback cannot be combined with other changes")
                .hint(format!("run swarmctl service rollback {name} first, then apply the other changes")));
        }
        return rollback(client, name, None, wait, until).await;
    }
    let mut without_effect = Vec::new();
    let edit = |spec: &mut v1::ServiceSpec| {
        without_effect = flags.unmatched_removals(spec);
        flags.apply(spec);
    };
    let service = edit_spec(client, name, edit).await?;
    without_effect.iter().for_each(|note| eprintln!("note: {note}"));
    println!("{name}");
    relocate::print_placement_notes(client, &service).await?;
    let goal = if is_updating(&service) { Goal::Updated } else { Goal::Running };
    follow_until(client, &service, goal, wait, until).await
}

/// Updates all slots to `image` at once, waits only until they are healthy, and rolls back automatically if not.
pub async fn deploy(client: &Client, name: &str, image: &str, wait: &WaitArgs) -> Result<()> {
    let mut before = None;
    let edit = |spec: &mut v1::ServiceSpec| {
        let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
        if let Some(container) = container {
            before = container.image.replace(v1::ImageRef { name: image.to_owned(), ..Default::default() });
        }
    };
    let service = edit_spec_with_mode(client, name, edit, true).await?;
    let goal = if is_updating(&service) { Goal::Updated } else { Goal::Running };
    let now = service.spec.as_ref().and_then(v1::ServiceSpec::image);
    if service.spec.as_ref().is_some_and(|spec| spec.follow_tag)
        && let Some((before, now)) = before.as_ref().zip(now)
        && let [before, now] = [before, now].map(|image| familiar_name(&image.name))
        && before != now
    {
        eprintln!(
            "warning: automatic updates of service {name} now follow the image tag {now} instead of {before}"
        );
    }
    if goal == Goal::Running && now == before.as_ref() && !wait.quiet {
        eprintln!("{name}: unchanged, the service already uses this image");
    }
    follow_progress(client, &service, goal, wait).await
}

async fn rollback(
    client: &Client,
    name: &str,
    to: Option<u64>,
    wait: &WaitArgs,
    until: WaitUntil,
) -> Result<()> {
    let service = get(client, name).await?;
    let version = service.meta.map_or(0, |meta| meta.version);
    let request =
        v1::RollbackServiceRequest { service_id: service.id, version, to_revision: to.unwrap_or(0) };
    let response = client.services().rollback(request).await?.into_inner();
    response.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let service = response.service.ok_or_else(Failure::missing_service)?;
    crate::deploy::file_rollbacks::warn_of_kept_files(client, &service).await;
    println!("{name}");
    if let Some(update) =
        service.update.as_ref().filter(|it| !wait.quiet && it.to_revision == service.revision)
    {
        eprintln!("{}", update.message);
    }
    match follow_until(client, &service, Goal::Updated, wait, until).await {
        // A rollback is the requested result here, not a failure.
        Err(failure) if failure.code == FailureCode::RolledBack => Ok(()),
        other => other,
    }
}

async fn wake_all(client: &Client, names: &[String], wait: &WaitArgs) -> Result<()> {
    let mut woken = Vec::new();
    for name in names {
        woken.push(wake(client, name).await?);
        println!("{name}");
    }
    if wait.detach {
        return Ok(());
    }
    crate::progress::wait_settled(client, woken.clone(), wait).await?;
    crate::progress::check_running(client, &woken, wait).await
}

async fn promote(client: &Client, name: &str, wait: &WaitArgs) -> Result<()> {
    let request = v1::PromoteServiceRequest { service: name.to_owned() };
    let response = client.services().promote(request).await?.into_inner();
    let service = response.service.ok_or_else(Failure::missing_service)?;
    println!("{name}");
    if let Some(update) = service.update.as_ref().filter(|_| !wait.quiet) {
        eprintln!("{}", update.message);
    }
    follow_progress(client, &service, Goal::Updated, wait).await
}

async fn remove(client: &Client, names: &[String], wait: &WaitArgs) -> Result<()> {
    let mut removed = Vec::new();
    let names = sort_sidecars_first(client, names).await;
    let result = for_each_name(&names, async |name| {
        let service = get(client, name).await?;
        client.services().remove(v1::RemoveServiceRequest { service_id: service.id.clone() }).await?;
        println!("{name}");
        removed.push(service);
        Ok(())
    })
    .await;
    for service in removed {
        follow_progress(client, &service, Goal::Removed, wait).await?;
    }
    result
}

/// Orders sidecars first, because a primary service cannot be removed while its sidecars exist.
async fn sort_sidecars_first(client: &Client, names: &[String]) -> Vec<String> {
    let (mut sidecars, mut others) = (Vec::new(), Vec::new());
    for name in names {
        let service = if names.len() > 1 { get(client, name).await.ok() } else { None };
        let task = service.and_then(|service| service.spec?.task);
        let is_sidecar = task.and_then(|task| task.container).is_some_and(|it| !it.network_of.is_empty());
        if is_sidecar { &mut sidecars } else { &mut others }.push(name.clone());
    }
    sidecars.extend(others);
    sidecars
}

pub async fn list(
    client: &Client,
    args: &ListArgs,
    is_shown: impl Fn(&v1::ServiceSpec) -> bool,
) -> Result<()> {
    let services = client.list_services().await?;
    let shown = services.iter().filter(|service| service.spec.as_ref().is_some_and(&is_shown));
    let rows = shown.map(|service| service_row(service, args.no_trunc)).collect();
    let rows = filter(
        rows,
        &args.filter,
        &[
            ("id", "FullID", ANY_VALUE),
            ("name", "Name", ANY_VALUE),
            ("label", "Labels", ANY_VALUE),
            ("mode", "Mode", &["replicated", "global", "replicated-job", "global-job"]),
        ],
    )?;
    print_list(&rows, args, "FullID", &["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"])
}

fn service_row(service: &v1::Service, full: bool) -> Row {
    let spec = service.spec.clone().unwrap_or_default();
    Row::default()
        .column("ID", "ID", short_id(&service.id, full))
        .column("NAME", "Name", spec.name.clone())
        .column("MODE", "Mode", Mode::from_spec(&spec).name())
        .column("REPLICAS", "Replicas", format_replicas(service, &spec))
        .column("IMAGE", "Image", familiar_name(spec.image().map_or("", |image| &image.name)))
        .column("PORTS", "Ports", published_ports::list(&service.ports))
        .field("FullID", service.id.clone())
        .labels(&spec.labels)
}

/// Formats the REPLICAS column: `2/3`, or `1/2 (3/5 completed)` for a job, as in Docker.
fn format_replicas(service: &v1::Service, spec: &v1::ServiceSpec) -> String {
    let (running, desired) = (service.running_tasks, service.desired_tasks);
    if let Some(label) = service.current_lifecycle().stop_label() {
        return format!("{running}/{desired} ({label})");
    }
    let Some(completed) = service.completed_tasks else { return format!("{running}/{desired}") };
    let concurrency = match spec.mode.and_then(|mode| mode.mode) {
        Some(v1::service_mode::Mode::ReplicatedJob(job)) if job.max_concurrent > 0 => {
            job.max_concurrent.min(desired)
        }
        _ => desired,
    };
    format!(
        "{running}/{concurrency} ({completed}/{} completed)",
        service.smaller_run_tasks.unwrap_or(desired)
    )
}
