//! Routes whose requests the proxy itself mostly fails, or that get no response. The application's own 5xx responses do not count.

use swarm_model::{Service, Timestamp};

use super::view::{Problem, Remedy, Subject};
use crate::views::LeaderView;

/// Returns one problem for each service with failing routes. A stopped service is not expected to respond.
pub(super) fn route_problems<'a>(
    view: &'a LeaderView<'_>,
    now: Timestamp,
) -> impl Iterator<Item = Problem> + 'a {
    let services = view.observed.traffic.services_with_errors(now).filter_map(|id| view.store.service(id));
    services
        .filter(|service| !service.lifecycle().is_off() && !service.lifecycle().awaits_data())
        .filter_map(move |service| route_problem(view, service, now))
}

fn route_problem(view: &LeaderView<'_>, service: &Service, now: Timestamp) -> Option<Problem> {
    let ready =
        view.store.tasks_of_service(service.id).filter(|task| view.observed.serving.is_running(task.id));
    // Failures from before the oldest ready task do not describe the current backends.
    let ready_since =
        ready.map(|task| view.observed.tasks.get(task.id).map_or(Timestamp::ZERO, |it| it.since)).min();
    let after = ready_since.unwrap_or(Timestamp::ZERO);
    let failing = service.spec.routes.iter().filter(|route| route.has_backends()).filter_map(|route| {
        let errors = view.observed.traffic.route_errors(service.id, route)?;
        Some((errors.failing_since(after, view.observed.elected_at, now)?, route))
    });
    let (since, cause) = match failing.min_by_key(|(since, _)| *since) {
        Some((since, route)) => {
            let why = match ready_since {
                None => "the service has no ready task".to_owned(),
                Some(_) => {
                    format!("the tasks refuse, reset or do not answer requests on port {}", route.port)
                }
            };
            (
                since,
                format!(
                    "the proxy fails most requests to {}: {why}",
                    view.store.proxy_settings().options.url_of(route)
                ),
            )
        }
        None => {
            let hang = view.observed.traffic.responses.get(&service.id)?.total.hang(ready_since?, now)?;
            (
                hang.since,
                format!(
                    "the tasks accept requests but do not respond: the last {} got no response",
                    hang.count
                ),
            )
        }
    };
    let name = &service.spec.name;
    Some(Problem {
        remedies: vec![Remedy::on_any_host(format!("swarmctl service logs --tail 50 {name}"))],
        ..Problem::new(
            format!("route {}", service.id),
            Subject::service(service.id, name),
            "route failing",
            since,
            cause,
        )
    })
}
