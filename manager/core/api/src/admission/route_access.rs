//! The access rules that an automatic rollback keeps, and the warnings for a change that opens a protected route.

use swarm_model::{Route, RouteRules, ServiceSpec};

use crate::orchestrator::produces_same_tasks;

/// The maximum number of opened routes that the status of an automatic rollback names.
const MAX_OPENED_IN_STATUS: usize = 4;

/// The services of one service revision or stack revision.
pub(super) type Revision<'a> = Vec<&'a ServiceSpec>;

fn routes_of<'a>(specs: &[&'a ServiceSpec]) -> impl Iterator<Item = &'a Route> {
    specs.iter().flat_map(|spec| &spec.routes)
}

/// Returns the access rules that the routes of `specs` apply at the address of `route`.
fn access_at(specs: &[&ServiceSpec], route: &Route) -> RouteRules {
    let selected = Route::select(routes_of(specs), &route.host, &route.path);
    selected.map(|it| it.rules.access()).unwrap_or_default()
}

/// Whether `after` protects an address with rules that `before` does not have there.
pub(super) fn adds_access_rules(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let is_new = |it: &Route| it.rules.restricts_access() && it.rules.access() != access_at(&[before], it);
    before.routes != after.routes && after.routes.iter().any(is_new)
}

/// Returns the `current` routes with only the access rules that an automatic rollback keeps: those that were added
/// separately from the undone change. `history` starts with the revision to restore. The undone change is the first
/// later revision that needs new tasks.
pub(super) fn separately_added_rules(history: &[Revision<'_>], current: &[&ServiceSpec]) -> Vec<Route> {
    let [target, next, ..] = history else { return Vec::new() };
    let is_known =
        |spec: &&ServiceSpec| target.iter().any(|it| it.name == spec.name && produces_same_tasks(it, spec));
    let change = history.windows(2).find(|pair| !pair[1].iter().all(is_known));
    let (before, undone) = change.map_or((target, next), |pair| (&pair[0], &pair[1]));
    let with_kept_rules = |route: &Route| {
        let mut rules = route.rules.access();
        if rules.restricts_access() {
            let [target, before, undone] = [target, before, undone].map(|specs| access_at(specs, route));
            // A list that only admits more clients than the target's list adds no protection.
            let is_wider = !target.allow.is_empty()
                && target.allow.iter().all(|old| rules.allow.iter().any(|new| new.contains(old)));
            if is_wider {
                rules.allow.clear();
            }
            keep_if_separate(&mut rules.allow, [target.allow, before.allow, undone.allow]);
            keep_if_separate(
                &mut rules.basic_auth,
                [target.basic_auth, before.basic_auth, undone.basic_auth],
            );
            let forward_auths = [target.forward_auth, before.forward_auth, undone.forward_auth];
            keep_if_separate(&mut rules.forward_auth, forward_auths);
        }
        Route { rules, ..route.clone() }
    };
    routes_of(current).map(with_kept_rules).collect()
}

/// Clears a rule that the target has anyway, or that the undone change itself has set.
fn keep_if_separate<T: Default + PartialEq>(rule: &mut T, [target, before, undone]: [T; 3]) {
    if *rule == target || *rule == undone && *rule != before {
        *rule = T::default();
    }
}

/// Applies the access rules of `protected` to the requests that `routes` get. `others` are the routes of all other
/// services.
pub(super) fn protect(routes: &mut Vec<Route>, protected: &[Route], others: &[&Route]) {
    for wanted in protected.iter().filter(|it| it.rules.restricts_access()) {
        let all = routes.iter().chain(others.iter().copied());
        let selected = Route::select(all, &wanted.host, &wanted.path);
        let wider =
            selected.filter(|it| it.has_backends() && !it.has_same_address(wanted) && routes.contains(it));
        let added = wider.map(|it| narrowed(it, wanted));
        routes.extend(added);
    }
    for route in routes {
        if let Some(wanted) = Route::select(protected, &route.host, &route.path) {
            route.rules.add_access(&wanted.rules);
        }
    }
}

/// Returns a route for the address of `part` that forwards its requests as `wider` does.
fn narrowed(wider: &Route, part: &Route) -> Route {
    let mut route = Route { host: part.host.clone(), path: part.path.clone(), ..wider.clone() };
    let rest = part.path.strip_prefix(wider.path.trim_end_matches('/')).unwrap_or_default();
    if wider.strip_path && part.path != wider.path {
        route.rules.add_prefix.get_or_insert_default().push_str(rest);
    }
    route.rules.redirect_paths.retain(|path, _| part.covers_path(path));
    if route.rules.redirect_paths.is_empty() {
        route.rules.redirect_status = None;
    }
    route.rules.share_with.clear();
    route.rules.trailing_slash &= part.path == wider.path;
    route
}

/// Returns the addresses of the protected routes of `before` whose requests an open route of `after` gets.
fn opened_addresses(before: &[&ServiceSpec], after: &[&ServiceSpec]) -> Vec<String> {
    let is_opened = |old: &&Route| {
        old.rules.restricts_access()
            && Route::select(routes_of(after), &old.host, &old.path)
                .is_some_and(|new| !new.rules.restricts_access())
    };
    routes_of(before).filter(is_opened).map(Route::address).collect()
}

pub(super) fn lost_protection_warnings(before: &[&ServiceSpec], after: &[&ServiceSpec]) -> Vec<String> {
    let warning = |address| {
        format!(
            "{address} is now open to all clients; to protect it again, repeat its access rules in --route-add or in \
             the Compose file"
        )
    };
    opened_addresses(before, after).into_iter().map(warning).collect()
}

/// Names the routes that an automatic rollback opens, as a suffix for its status message.
pub fn opened_routes_suffix(before: &[&ServiceSpec], after: &[&ServiceSpec]) -> String {
    let opened = opened_addresses(before, after);
    let describe = |address| format!("; {address} is open to all clients again");
    let named: String = opened.iter().take(MAX_OPENED_IN_STATUS).map(describe).collect();
    match opened.len().saturating_sub(MAX_OPENED_IN_STATUS) {
        0 => named,
        more => format!("{named} (and {more} more)"),
    }
}
