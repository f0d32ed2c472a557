//! Routes that fail every request because their forward authentication has no usable task.

use std::fmt;
use std::time::Duration;

use swarm_model::{Lifecycle, Route, Service, Task, Timestamp};

use super::view::{Problem, Remedy, Subject};
use crate::views::LeaderView;

/// After a change of either service, an auth service's task gets this long to start and report its ports.
const START_GRACE: Duration = Duration::from_secs(10);

/// Why a route's forward authentication cannot work. Its text includes the fix.
pub(crate) struct AuthFailure {
    cause: String,
    command: String,
    /// The last change of the auth service or its tasks.
    since: Timestamp,
    /// The last change of the auth service, if it has a task that may still become usable.
    starting_since: Option<Timestamp>,
}

impl fmt::Display for AuthFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)
    }
}

pub(crate) fn auth_failure(view: &LeaderView<'_>, route: &Route) -> Option<AuthFailure> {
    let auth = route.rules.forward_auth.as_ref()?;
    let (name, port) = (&auth.service, auth.port);
    // The route names its auth service, which may belong to another stack.
    let store = view.store.whole();
    let Some(service) = store.service_by_name(name) else {
        return Some(AuthFailure {
            cause: format!(
                "its auth service {name} does not exist; deploy it, or change the route's forward_auth"
            ),
            command: "swarmctl service ls".to_owned(),
            since: Timestamp::ZERO,
            starting_since: None,
        });
    };
    let tasks = || store.tasks_of_service(service.id).map(|task| &**task);
    let is_running = |task: &Task| view.observed.serving.is_running(task.id);
    let lacks_listener = |task: &Task| {
        service.spec.checks_ports()
            && view.observed.tasks.get(task.id).is_some_and(|it| it.status.lacks_listener(port))
    };
    // A new leader does not know yet whether the tasks of an unreported node run.
    let is_unknown = |task: &Task| {
        task.is_live()
            && task.node.is_some_and(|node| view.observed.fleet.unreported_nodes().any(|it| it == node))
    };
    let (cause, command) = if let Some(defect) = service.spec.auth_service_defect() {
        (format!("{defect}; name another service in the route's forward_auth"), "service inspect --pretty")
    } else if service.lifecycle() == Lifecycle::Asleep
        || tasks().any(|task| is_running(task) && !lacks_listener(task) || is_unknown(task))
    {
        return None;
    } else if tasks().any(is_running) {
        let fix = "correct the port of the route's forward_auth, or make the application listen on 0.0.0.0";
        (format!("does not listen on port {port}; {fix}"), "service logs --tail 50")
    } else if service.lifecycle() == Lifecycle::Stopped {
        ("is stopped; start it".to_owned(), "start")
    } else if service.lifecycle() == Lifecycle::ScaledToZero {
        ("has no replicas; scale it to at least one".to_owned(), "service inspect --pretty")
    } else {
        ("has no running task; check why its tasks do not start".to_owned(), "service ps")
    };
    let ends = tasks().filter_map(|task| Some(task.outcome.as_ref()?.at));
    Some(AuthFailure {
        cause: format!("its auth service {name} {cause}"),
        command: format!("swarmctl {command} {name}"),
        since: ends.fold(service.desired_since(), Timestamp::max),
        starting_since: tasks().any(Task::is_live).then_some(service.desired_since()),
    })
}

/// Returns one problem for each service with such routes. A stopped service is not expected to respond.
pub(super) fn auth_problems(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let users = view.store.auth_users().filter(|service| service.lifecycle() != Lifecycle::Stopped);
    users.filter_map(|service| auth_problem(view, service, now)).collect()
}

fn auth_problem(view: &LeaderView<'_>, service: &Service, now: Timestamp) -> Option<Problem> {
    let is_due = |failure: &AuthFailure| {
        failure.starting_since.is_none_or(|since| now.since(since.max(service.updated_at)) >= START_GRACE)
    };
    let mut active =
        service.spec.routes.iter().filter(|it| view.store.whole().standby_for(service, it).is_none());
    let (route, failure) =
        active.find_map(|route| Some((route, auth_failure(view, route).filter(is_due)?)))?;
    Some(Problem {
        remedies: vec![Remedy::on_any_host(failure.command.clone())],
        ..Problem::new(
            format!("route auth {}", service.id),
            Subject::service(service.id, &service.spec.name),
            "route failing",
            failure.since.max(service.updated_at),
            format!(
                "the proxy fails all requests to {}: {failure}",
                view.store.proxy_settings().options.url_of(route)
            ),
        )
    })
}
