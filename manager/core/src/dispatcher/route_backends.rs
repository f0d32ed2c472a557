//! The tasks and container ports that get a route's requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;

use swarm_model::{
    CanaryWeight, FailingCheck, FileKind, ForwardAuth, Route, RouteBackend, RoutedService, Secret, Service,
    ServiceId, ServiceSpec, SystemFields, Task, TaskStatus, UpdateState, parse_htpasswd,
};

use super::avoidance::may_avoid;
use super::promotion;
use crate::observed::TaskObservations;
use crate::orchestrator::{canary, is_equivalent, newest_equivalent_revision, produces_same_tasks};
use crate::store::Store;

/// The leader's view of the tasks, from which route backends are selected.
pub(crate) struct BackendSource<'a> {
    /// The tasks of a service that may get new requests.
    pub eligible_tasks: &'a dyn Fn(&Service) -> Vec<Arc<Task>>,
    pub observed: &'a TaskObservations,
    pub sleeping_candidates: &'a BTreeSet<ServiceId>,
    pub held_routes: &'a BTreeMap<ServiceId, swarm_model::Timestamp>,
}

pub(super) fn service_row(service: &Service, store: &Store, tasks: &BackendSource<'_>) -> RoutedService {
    let (all, tasks) = (tasks, &(tasks.eligible_tasks)(service));
    let mut revisions: BTreeMap<u64, u64> = BTreeMap::new();
    for task in tasks {
        revisions.entry(task.revision).or_insert_with(|| effective_revision(service, task.revision));
    }
    // Omit the tasks of a canary that this update replaced, so that they get none of the old version's clients.
    let proven = service
        .canary_step()
        .and(service.update.as_ref())
        .and_then(|it| service.revisions.get(&it.from_revision));
    let is_proven = |revision: &u64| {
        proven.zip(service.revisions.get(revision)).is_some_and(|(a, b)| produces_same_tasks(a, b))
    };
    let mut wanted = revisions.clone();
    wanted.retain(|own, effective| *effective == service.revision || is_proven(own));
    // Keep the replaced canary's tasks if removing them would more than double the load on the other tasks.
    let remaining = tasks.iter().filter(|task| wanted.contains_key(&task.revision)).count();
    if revisions.keys().any(is_proven) && remaining * 2 >= tasks.len() {
        revisions = wanted;
    }
    let new_tasks =
        tasks.iter().filter(|task| revisions.get(&task.revision) == Some(&service.revision)).count();
    let backends = |route: &Route| {
        if !route.has_backends() {
            return (route.clone(), Vec::new());
        }
        let own = tasks.iter().filter_map(|task| Some((&**task, *revisions.get(&task.revision)?)));
        let BackendCandidates { listening, not_listening } =
            classify_backends(service, route, own, all.observed);
        let former = || removed_service_backends(service, route, store, all);
        let preferred = if listening.is_empty() { former() } else { listening };
        with_one_protocol(service, route, if preferred.is_empty() { not_listening } else { preferred })
    };
    let active = service.spec.routes.iter().filter(|route| store.standby_for(service, route).is_none());
    let outdated = outdated_specs(service, revisions.keys().copied());
    let mut routes: Vec<_> = active.map(|route| backends(&with_outdated_access(route, &outdated))).collect();
    for route in outgoing_protected_routes(service, &outdated, store) {
        let is_reachable = service.spec.routes.iter().any(|it| it.port == route.port);
        routes.push(if is_reachable { backends(route) } else { (route.clone(), Vec::new()) });
    }
    RoutedService {
        is_unlogged: service.spec.labels.preview().is_some(),
        canary: canary_weight(service, new_tasks).or_else(|| promotion::promotion_weight(service, store)),
        password_files: password_files(routes.iter().map(|(route, _)| route), store),
        auth_backends: auth_backends(service, tasks, store, all.observed),
        name: service.spec.name.clone(),
        lifecycle: service.lifecycle(),
        can_sleep: all.sleeping_candidates.contains(&service.id),
        held_until: all.held_routes.get(&service.id).copied(),
        routes,
    }
}

/// Returns the specs under which the outdated tasks of `revisions` last ran, oldest first.
fn outdated_specs(service: &Service, revisions: impl Iterator<Item = u64>) -> Vec<&ServiceSpec> {
    let outdated = revisions.filter(|revision| !is_equivalent(service, *revision));
    let last: BTreeSet<u64> = outdated.map(|it| newest_equivalent_revision(service, it)).collect();
    last.iter().filter_map(|it| service.revisions.get(it)).map(|spec| &**spec).collect()
}

/// Gives an open route the access rules that its address has in the `outdated` specs. Only the new tasks may be safe
/// without those rules, e.g. because they have their own login.
fn with_outdated_access(route: &Route, outdated: &[&ServiceSpec]) -> Route {
    let mut protected = route.clone();
    if route.has_backends() && !route.rules.restricts_access() {
        let earlier =
            outdated.iter().filter_map(|spec| Route::select(&spec.routes, &route.host, &route.path));
        earlier.for_each(|old| protected.rules.add_access(&old.rules));
    }
    protected
}

/// Returns the protected routes that an update or rollback has removed, while tasks of the `outdated` specs still get
/// requests. Those tasks would otherwise serve the protected path through an open route.
fn outgoing_protected_routes<'a>(
    service: &Service,
    outdated: &[&'a ServiceSpec],
    store: &Store,
) -> Vec<&'a Route> {
    let is_exposed = |route: &&Route| {
        route.rules.restricts_access()
            && store.services_at_address(route).next().is_none()
            && service.spec.routes.iter().any(|it| it.may_match_host(&route.host))
    };
    let routes = outdated.iter().flat_map(|spec| &spec.routes).filter(is_exposed);
    routes.map(|route| (route.address(), route)).collect::<BTreeMap<_, _>>().into_values().collect()
}

/// An update may change the protocol with the image, but a route has only one. The old tasks keep the route and their
/// protocol until half of the backends are new.
fn with_one_protocol(
    service: &Service,
    route: &Route,
    mut backends: Vec<RouteBackend>,
) -> (Route, Vec<RouteBackend>) {
    let protocol = |route: &Route| (route.h2c, route.rules.backend_tls);
    let revisions: BTreeSet<u64> = backends.iter().map(|backend| backend.revision).collect();
    let in_revision =
        |revision| route_in_revision(service, route, newest_equivalent_revision(service, revision));
    let protocols: BTreeMap<u64, _> =
        revisions.into_iter().map(|it| (it, protocol(in_revision(it).unwrap_or(route)))).collect();
    let of_backend = |backend: &RouteBackend| protocols[&backend.revision];
    let old: Vec<_> = backends.iter().map(of_backend).filter(|it| *it != protocol(route)).collect();
    let chosen = if old.len() * 2 > backends.len() { old[0] } else { protocol(route) };
    backends.retain(|backend| of_backend(backend) == chosen);
    let mut route = route.clone();
    (route.h2c, route.rules.backend_tls) = chosen;
    (route, backends)
}

/// Returns the current content of the routes' password files. The proxy closes a route whose file is omitted.
fn password_files<'a>(routes: impl Iterator<Item = &'a Route>, store: &Store) -> BTreeMap<String, Secret> {
    let names: BTreeSet<&String> = routes.filter_map(|route| route.rules.basic_auth.as_ref()).collect();
    let entry = |name: &String| {
        let content = &store.file_by_name(FileKind::Secret, name)?.resolve_version(0)?.1.content.0;
        parse_htpasswd(content).ok()?;
        // Only comments can have invalid UTF-8.
        let text = content.utf8_chunks().map(|chunk| chunk.valid()).collect();
        Some((name.clone(), Secret::new(text)))
    };
    names.into_iter().filter_map(entry).collect()
}

/// Returns the tasks that get the forward authentication requests of any route, by target.
fn auth_backends(
    service: &Service,
    tasks: &[Arc<Task>],
    store: &Store,
    observed: &TaskObservations,
) -> BTreeMap<String, Vec<RouteBackend>> {
    let tasks = if service.spec.auth_service_defect().is_none() { tasks } else { &[] };
    let entry = |port: u16| {
        let tasks = tasks.iter().map(|task| (&**task, task.revision));
        let BackendCandidates { listening, not_listening } =
            classify_by_ports(service, tasks, observed, |_| (port, None));
        let (service, path, copy_headers) = (service.spec.name.clone(), String::new(), Vec::new());
        let target = ForwardAuth { service, port, path, copy_headers }.target();
        (target, if listening.is_empty() { not_listening } else { listening })
    };
    store.auth_ports(&service.spec.name).into_iter().map(entry).collect()
}

/// Returns the canary's traffic share, capped at its share of the replicas while its tasks are still starting.
fn canary_weight(service: &Service, new_tasks: usize) -> Option<CanaryWeight> {
    let (mut weight, total) = (service.canary_weight()?, service.replicas() as usize);
    if service.canary_step().is_some_and(|step| new_tasks < canary::canary_replicas(step, total)) {
        let share = (new_tasks * 100).div_ceil(total.max(1));
        weight.percent = weight.percent.min(u32::try_from(share).unwrap_or(u32::MAX));
    }
    Some(weight)
}

/// Returns the current revision if the tasks of `revision` need no replacement, and otherwise `revision`.
fn effective_revision(service: &Service, revision: u64) -> u64 {
    if is_equivalent(service, revision) { service.revision } else { revision }
}

struct BackendCandidates {
    listening: Vec<RouteBackend>,
    /// Running tasks without a listener on the route's port. They are the last resort.
    not_listening: Vec<RouteBackend>,
}

fn classify_backends<'t>(
    service: &Service,
    route: &Route,
    tasks: impl Iterator<Item = (&'t Task, u64)>,
    observed: &TaskObservations,
) -> BackendCandidates {
    classify_by_ports(service, tasks, observed, |revision| {
        let port = task_route_port(service, route, newest_equivalent_revision(service, revision));
        (port, pre_update_port(service, route))
    })
}

/// `ports` returns the port for the tasks of a revision, and another port to try if nothing listens there.
fn classify_by_ports<'t>(
    service: &Service,
    tasks: impl Iterator<Item = (&'t Task, u64)>,
    observed: &TaskObservations,
    ports: impl Fn(u64) -> (u16, Option<u16>),
) -> BackendCandidates {
    let (mut listening, mut failing, mut not_listening) = (Vec::new(), Vec::new(), Vec::new());
    for (task, revision) in tasks {
        let status = observed.get(task.id).map(|it| &it.status).filter(|_| service.spec.checks_ports());
        let is_open = |port: &u16| !status.is_some_and(|status| status.lacks_listener(*port));
        let (port, fallback) = ports(revision);
        let failing_check = observed.get(task.id).and_then(|it| it.status.failing_check);
        let (list, port) = match [port].into_iter().chain(fallback).find(is_open) {
            Some(port) if failing_check == Some(FailingCheck::Port(port)) => (&mut failing, port),
            Some(port) => (&mut listening, port),
            None if status.is_some_and(TaskStatus::awaits_ports) => continue,
            None => (&mut not_listening, port),
        };
        list.extend(task.address.map(|ip| RouteBackend { address: SocketAddrV4::new(ip, port), revision }));
    }
    if !may_avoid(failing.len(), failing.len() + listening.len()) {
        listening.append(&mut failing);
    }
    BackendCandidates { listening, not_listening }
}

/// Returns the backends of a removed service that had the route, e.g. before a rename. They run until the new service
/// is ready.
fn removed_service_backends(
    service: &Service,
    route: &Route,
    store: &Store,
    tasks: &BackendSource<'_>,
) -> Vec<RouteBackend> {
    let of_service = |former: &Arc<Service>| {
        let route = former.spec.routes.iter().find(|it| it.has_same_address(route))?;
        store.route_replacement(former, route)?;
        let offered = (tasks.eligible_tasks)(former);
        let offered = offered.iter().map(|task| (&**task, effective_revision(former, task.revision)));
        Some(classify_backends(former, route, offered, tasks.observed).listening)
    };
    let found = store.terminating_services().filter_map(of_service).find(|found| !found.is_empty());
    found.into_iter().flatten().map(|it| RouteBackend { revision: service.revision, ..it }).collect()
}

/// An update may change the route's port with the image, so an outdated task keeps the port of its revision.
fn task_route_port(service: &Service, route: &Route, revision: u64) -> u16 {
    port_in_revision(service, route, revision).unwrap_or(route.port)
}

/// Returns the container port that the route had before the update in progress, for tasks that still use it.
fn pre_update_port(service: &Service, route: &Route) -> Option<u16> {
    let update = service.update.as_ref()?;
    let is_unfinished = matches!(update.state, UpdateState::Updating | UpdateState::Paused);
    port_in_revision(service, route, update.from_revision).filter(|_| is_unfinished)
}

fn port_in_revision(service: &Service, route: &Route, revision: u64) -> Option<u16> {
    route_in_revision(service, route, revision).map(|it| it.port)
}

/// Returns the route with the same address in `revision`, unless either of them is a redirect.
fn route_in_revision<'a>(service: &'a Service, route: &Route, revision: u64) -> Option<&'a Route> {
    let routes = &service.revisions.get(&revision)?.routes;
    routes.iter().find(|it| it.has_same_address(route) && it.has_backends() && route.has_backends())
}

/// The route ports on which the task is meant to listen.
pub(super) fn task_route_ports(service: &Service, task: &Task) -> BTreeSet<u16> {
    if !service.spec.has_route_backends() {
        return BTreeSet::new();
    }
    let revision = newest_equivalent_revision(service, task.revision);
    let routes = service.spec.routes.iter().filter(|route| route.has_backends());
    routes.map(|route| task_route_port(service, route, revision)).collect()
}

/// The container ports that the proxies may connect to.
pub(super) fn proxy_target_ports(service: &Service, task: &Task, store: &Store) -> BTreeSet<u16> {
    let mut ports = &task_route_ports(service, task) | &pre_update_ports(service);
    if service.spec.auth_service_defect().is_none() {
        ports.extend(store.auth_ports(&service.spec.name));
    }
    ports
}

/// Returns the container ports that the service's routes had before the update in progress.
pub(crate) fn pre_update_ports(service: &Service) -> BTreeSet<u16> {
    service.spec.routes.iter().filter_map(|route| pre_update_port(service, route)).collect()
}

/// Returns the current ports of the routes that reached a task of `revision` on one of the `open` ports.
pub(crate) fn moved_route_ports(service: &Service, revision: u64, open: &BTreeSet<u16>) -> BTreeSet<u16> {
    let revision = newest_equivalent_revision(service, revision);
    let worked = |route: &&Route| {
        let before = [port_in_revision(service, route, revision), pre_update_port(service, route)];
        before.iter().flatten().any(|port| open.contains(port))
    };
    service.spec.routes.iter().filter(worked).map(|route| route.port).collect()
}
