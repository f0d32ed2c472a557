//! Changes services and waits for the result, for commands and deployments.

pub mod control;
pub mod reruns;
pub mod restart;
pub mod stop_timeout;

use swarm_client::control::Edited;
use swarm_model::Id;
use swarm_proto::v1;

use crate::cli::WaitArgs;
use crate::cli::{load_policy, routes};
use crate::connection::client::Client;
use crate::connection::wait_until::WaitUntil;
use crate::failure::{Failure, Result};
use crate::progress::published_ports;
use crate::progress::route_auth::require_auth_services;
use crate::progress::route_urls::RouteUrls;
use crate::progress::{self, Goal};

pub async fn get(client: &Client, name: &str) -> Result<v1::Service> {
    Ok(swarm_client::control::get(client, name).await?)
}

/// Creates a service and prints the managers' warnings to stderr.
pub async fn create(client: &Client, spec: v1::ServiceSpec) -> Result<v1::Service> {
    published_ports::warn_of_unknown_addresses(client, [&spec]).await;
    // The client-generated request ID makes retries idempotent.
    let request_id = Id::from_u128(rand::random()).to_string();
    let request = v1::CreateServiceRequest { spec: Some(spec), request_id };
    let created = client.retry(|| async { client.services().create(request.clone()).await });
    let response = created.await?.into_inner();
    response.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    response.service.ok_or_else(Failure::missing_service)
}

/// Reads, edits and writes back a service's spec. Retries on a version conflict.
pub async fn edit_spec(
    client: &Client,
    name: &str,
    edit: impl FnMut(&mut v1::ServiceSpec),
) -> Result<v1::Service> {
    edit_spec_with_mode(client, name, edit, false).await
}

pub async fn edit_spec_with_mode(
    client: &Client,
    name: &str,
    mut edit: impl FnMut(&mut v1::ServiceSpec),
    at_once: bool,
) -> Result<v1::Service> {
    let change = |spec: &mut v1::ServiceSpec| {
        edit(spec);
        load_policy::check(spec).map_err(Failure::usage)
    };
    swarm_client::control::try_edit(client, get(client, name).await?, at_once, change)
        .await
        .map(print_warnings)
}

pub fn print_warnings(edited: Edited) -> v1::Service {
    edited.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    edited.service
}

pub async fn wake(client: &Client, name: &str) -> Result<v1::Service> {
    Ok(swarm_client::control::wake(client, name).await?)
}

/// Wakes the asleep services that `spec` depends on, and waits until they run.
pub async fn wake_dependencies(client: &Client, spec: &v1::ServiceSpec, wait: &WaitArgs) -> Result<()> {
    let mut woken = Vec::new();
    for dependency in &spec.depends_on {
        if get(client, &dependency.service).await.is_ok_and(|service| service.is_asleep()) {
            woken.push(wake(client, &dependency.service).await?);
        }
    }
    crate::progress::wait_settled(client, woken, wait).await
}

/// Waits for a service update that has already been triggered, e.g. by a changed secret.
pub async fn follow_update(client: &Client, name: &str, wait: &WaitArgs) -> Result<()> {
    let service = get(client, name).await?;
    let goal = if is_updating(&service) { Goal::Updated } else { Goal::Running };
    follow_progress(client, &service, goal, wait).await
}

pub async fn follow_progress(
    client: &Client,
    service: &v1::Service,
    goal: Goal,
    wait: &WaitArgs,
) -> Result<()> {
    follow_until(client, service, goal, wait, WaitUntil::Monitored).await
}

pub async fn follow_until(
    client: &Client,
    service: &v1::Service,
    goal: Goal,
    wait: &WaitArgs,
    until: WaitUntil,
) -> Result<()> {
    if wait.detach {
        return Ok(());
    }
    if service.is_stopped() && goal != Goal::Removed {
        if !wait.quiet {
            eprintln!("{0} is stopped; to run it: swarmctl start {0}", service.name());
        }
        return Ok(());
    }
    if goal != Goal::Removed && waits_for_schedule(service) {
        if !wait.quiet {
            let name = service.name();
            eprintln!("{name} runs on a schedule; to run it now: swarmctl service update --force {name}");
        }
        return Ok(());
    }
    progress::wait_until(client, service, goal, wait, until).await?;
    if goal.stops_tasks() || !routes::is_server(service) && routes::from_service(service).is_empty() {
        return Ok(());
    }
    check_server(client, &service.id, wait).await
}

/// Fails if the tasks of a service that serves ports or routes have exited. Prints its routes' URLs.
async fn check_server(client: &Client, id: &str, wait: &WaitArgs) -> Result<()> {
    let response = client
        .retry(|| async { client.services().get(v1::GetServiceRequest { service: id.to_owned() }).await });
    let services = [response.await?.into_inner()];
    // A redirect needs no task.
    if routes::is_server(&services[0]) {
        progress::check_running(client, &services, wait).await?;
    }
    require_auth_services(client, &services).await?;
    let urls = RouteUrls::check(client, &services).await?;
    if !wait.quiet {
        routes::from_service(&services[0]).iter().for_each(|route| eprintln!("{}", urls.describe(route)));
    }
    Ok(())
}

fn waits_for_schedule(service: &v1::Service) -> bool {
    let runs = service
        .update
        .as_ref()
        .is_some_and(|update| is_updating(service) && update.to_revision == service.revision);
    service.spec.as_ref().is_some_and(|spec| spec.schedule.is_some()) && !runs
}

pub fn is_updating(service: &v1::Service) -> bool {
    service.update.as_ref().is_some_and(|update| update.state() == v1::update_status::State::Updating)
}
