//! Routes whose requests the proxy itself mostly fails, or that get no response. The application's own 5xx responses
//! are only a notice, unless a release caused them.

use std::time::Duration;

use swarm_model::{Service, Timestamp};

use super::releases::failing_release;
use super::view::{Problem, Remedy, Subject};
use crate::views::LeaderView;

const MIN_NOTICED_ERRORS: u64 = 8;
const MIN_NOTICED_PERIOD: Duration = Duration::from_secs(10);

/// Returns one problem for each service with failing routes. A stopped service is not expected to respond.
pub(super) fn route_problems<'a>(
    view: &'a LeaderView<'_>,
    now: Timestamp,
) -> impl Iterator<Item = Problem> + 'a {
    let services = view.observed.traffic.services_with_errors(now).filter_map(|id| view.store.service(id));
    let fronts = view.observed.traffic.responses.keys().filter_map(|id| view.store.service(*id));
    services
        .filter(|service| !service.lifecycle().is_off() && !service.lifecycle().awaits_data())
        .filter_map(move |service| route_problem(view, service, now))
        .chain(fronts.filter_map(move |front| failing_release(view, front, now)))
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

/// Returns a notice for each service that answers most requests with its own server errors, unless that is intended.
pub(super) fn error_notices<'a>(
    view: &'a LeaderView<'_>,
    now: Timestamp,
) -> impl Iterator<Item = Problem> + 'a {
    view.observed.traffic.responses.iter().filter_map(move |(id, responses)| {
        let streak = responses.total.failing.filter(|it| {
            it.is_current(now)
                && it.count >= MIN_NOTICED_ERRORS
                && it.last_at.since(it.since) >= MIN_NOTICED_PERIOD
        })?;
        let service = view.store.service(*id).filter(|it| {
            !it.spec.readiness.ignores_requests && view.observed.serving.running_count(*id) > 0
        })?;
        let (name, (failed, attempts)) = (&service.spec.name, responses.total.counts());
        let cause = format!("{failed} of the last {attempts} requests through its routes got a server error");
        route_problem(view, service, now).or_else(|| failing_release(view, service, now)).is_none().then(
            || Problem {
                is_warning: true,
                remedies: vec![Remedy::on_any_host(format!("swarmctl service logs --tail 50 {name}"))],
                ..Problem::new(
                    format!("errors {id}"),
                    Subject::service(*id, name),
                    "most requests fail",
                    streak.since,
                    cause,
                )
            },
        )
    })
}

/// The proxy is not a member of any network. Encrypting its traffic needs a WireGuard port between all nodes.
pub(super) fn plaintext_notice(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let store = view.store;
    let is_encrypted = |name: &String| store.network_by_name(name).is_some_and(|it| it.spec.encrypted);
    store
        .cluster()
        .filter(|it| it.encryption == swarm_model::ClusterEncryption::Off && store.nodes().len() > 1)?;
    let service = store.services().find(|it| {
        it.spec.has_route_backends() && it.spec.task.container.networks.keys().any(is_encrypted)
    })?;
    let cause = format!(
        "requests to the routes of {} cross nodes unencrypted, although it uses an encrypted network",
        service.spec.name
    );
    let remedy = Remedy::on_any_host("swarmctl cluster update --encrypt-networks true");
    let notice = Problem::new(
        "unencrypted routes".to_owned(),
        Subject::service(service.id, &service.spec.name),
        "routes are not encrypted",
        now,
        cause,
    );
    Some(Problem { is_warning: true, remedies: vec![remedy], ..notice })
}
