//! Checks that services are running, so that a command does not succeed during an outage.

use std::time::{Duration, Instant};

use swarm_proto::v1;
use swarm_proto::v1::service_summary::State;

use crate::cli::WaitArgs;
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for those of `services` that have no running task. Jobs are ignored.
///
/// Fails on a timeout, or if `status` reports a problem with such a service.
pub async fn check_running(client: &Client, services: &[v1::Service], wait: &WaitArgs) -> Result<()> {
    let is_down = |it: &&v1::Service| {
        it.running_tasks == 0 && it.desired_tasks > 0 && !it.is_asleep() && it.completed_tasks.is_none()
    };
    let ids: Vec<&String> = services.iter().filter(is_down).map(|service| &service.id).collect();
    if ids.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + wait.timeout;
    loop {
        let overview = client.get_overview().await?;
        let mut down = overview.services.iter().filter(|it| has_outage(it) && ids.contains(&&it.id));
        for service in down.clone() {
            let is_final =
                |problem: &&v1::Problem| !problem.is_warning && !is_transient(problem, service, services);
            if let Some(problem) = problems_of(&overview, &service.id).find(is_final) {
                let failure = Failure::failed(format!("{} is not running", service.name));
                return Err(failure.cause(&problem.cause).hint("swarmctl status"));
            }
        }
        match down.find(|it| it.slots.iter().any(|slot| slot.state() == State::Waits)) {
            None => return Ok(()),
            Some(service) if Instant::now() >= deadline => {
                let failure = Failure::new(
                    FailureCode::Timeout,
                    format!("timed out waiting for {} to start", service.name),
                );
                return Err(failure.hint(format!("swarmctl explain service {}", service.name)));
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Whether the problem is only that the service's tasks are slow to start, so that waiting may end it.
fn is_transient(problem: &v1::Problem, summary: &v1::ServiceSummary, services: &[v1::Service]) -> bool {
    use v1::update_status::State::{Paused, RollbackPaused};
    let update = services.iter().find(|it| it.id == summary.id).and_then(|it| it.update.as_ref());
    problem.subject.as_ref().is_some_and(|subject| subject.id == summary.id)
        && !summary.slots.is_empty()
        && summary.slots.iter().all(|slot| slot.state() == State::Waits)
        && update.is_none_or(|update| !matches!(update.state(), Paused | RollbackPaused))
}

/// Whether the service is down. A crash-looping task counts as running between crashes, but its slot stays `Bad`.
fn has_outage(service: &v1::ServiceSummary) -> bool {
    let slots = &service.slots;
    service.running == 0 && !service.is_asleep()
        || !slots.is_empty() && slots.iter().all(|slot| slot.state() == State::Bad)
}

/// Warns if a program on a node already uses a port that a service publishes at a host address. The managers detect
/// such a conflict only after the deployment.
pub async fn warn_of_port_conflicts(client: &Client, services: &[v1::Service]) -> Result<()> {
    let has_address = |it: &&v1::Service| it.ports.iter().any(|port| !port.host_ips.is_empty());
    let services: Vec<_> = services.iter().filter(has_address).collect();
    if !services.is_empty() {
        let overview = client.get_overview().await?;
        let warnings =
            services.iter().flat_map(|it| problems_of(&overview, &it.id)).filter(|it| it.is_warning);
        warnings.for_each(|warning| eprintln!("warning: {}", warning.cause));
    }
    Ok(())
}

fn problems_of<'a>(overview: &'a v1::ClusterOverview, id: &'a str) -> impl Iterator<Item = &'a v1::Problem> {
    overview
        .problems
        .iter()
        .filter(move |it| it.subject.iter().chain(&it.others).any(|subject| subject.id == id))
}
