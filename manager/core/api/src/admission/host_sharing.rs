//! Decides which stacks may have routes for a host. Other applications could otherwise read the host's cookies.
//!
//! The stack whose route has `share_with` owns the host. All services outside stacks count as one stack, `None`.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{Route, Service, ServiceSpec};

use super::routes::{ServiceChanges, ServiceError};
use super::{PendingClaims, concurrent_change_error};
use crate::store::{Store, stack_of};
use crate::views::ApiError;

type StackName<'a> = Option<&'a str>;

const HOW_TO_SHARE: &str = "choose another host, or share it: add `share_with: [STACK]` (with --route: \
    share-with=STACK) to that service's route, deploy that service, and retry without share_with in this stack";
const HOW_TO_MOVE: &str = "choose another host or path, or move the route without a gap: add `share_with: [STACK]` \
    (with --route: share-with=STACK) to that service's route and deploy it, retry without share_with in this \
    stack, and then remove the old route";

#[derive(Clone, Copy)]
struct HostRoute<'a> {
    service: &'a str,
    stack: StackName<'a>,
    route: &'a Route,
}

/// The routes of one host.
struct Host<'a> {
    name: &'a str,
    routes: Vec<HostRoute<'a>>,
}

impl<'a> Host<'a> {
    fn new(name: &'a str, specs: impl Iterator<Item = &'a ServiceSpec>) -> Self {
        let of_service = |spec: &'a ServiceSpec| {
            let routes = spec.routes.iter().filter(move |route| route.host == name);
            routes.map(move |route| HostRoute { service: &spec.name, stack: stack_of(&spec.labels), route })
        };
        Self { name, routes: specs.flat_map(of_service).collect() }
    }

    fn stacks(&self) -> BTreeSet<StackName<'a>> {
        self.routes.iter().map(|it| it.stack).collect()
    }

    fn sharing_routes(&self) -> impl Iterator<Item = &HostRoute<'a>> {
        self.routes.iter().filter(|it| !it.route.rules.share_with.is_empty())
    }

    fn owner(&self) -> Option<StackName<'a>> {
        self.sharing_routes().next().map(|it| it.stack)
    }

    fn is_shared_with(&self, stack: StackName<'_>) -> bool {
        stack.is_some_and(|name| self.sharing_routes().any(|it| it.route.rules.share_with.contains(name)))
    }
}

pub(super) fn check<'a>(
    changes: &ServiceChanges<'a>,
    claims: &PendingClaims,
) -> Result<(), ServiceError<'a>> {
    let mut changed_by_host: BTreeMap<&str, BTreeMap<&str, &ServiceSpec>> = BTreeMap::new();
    for &spec in changes.specs.values().flatten() {
        for route in &spec.routes {
            changed_by_host.entry(&route.host).or_default().insert(&spec.name, spec);
        }
    }
    for (host, service) in changes.changed_hosts() {
        let stored = || changes.store.services_of_host(host).map(|service| &*service.spec);
        let kept = stored().filter(|spec| !changes.specs.contains_key(spec.name.as_str()));
        let changed = changed_by_host.remove(host).unwrap_or_default();
        let leaves = changed.is_empty();
        let (before, after) = (Host::new(host, stored()), Host::new(host, kept.chain(changed.into_values())));
        // Leaving a host that is not shared cannot conflict with another write.
        if claims.claims_host(host) && (!leaves || before.owner().is_some()) {
            return Err((service, concurrent_change_error(&format!("a route of {host}"))));
        }
        check_new_stacks(&before, &after)?;
        check_owner(&before, &after).map_err(|reason| (service, ApiError::FailedPrecondition(reason)))?;
        check_addresses(&before, &after)?;
    }
    Ok(())
}

/// A stack may join the stacks of a host only if the owner has already agreed.
fn check_new_stacks<'a>(before: &Host<'a>, after: &Host<'a>) -> Result<(), ServiceError<'a>> {
    let known = before.stacks();
    for new in after.routes.iter().filter(|it| !known.contains(&it.stack)) {
        if before.is_shared_with(new.stack) {
            continue;
        }
        let others = after.routes.iter().filter(|other| other.stack != new.stack);
        let rank = |it: &&HostRoute<'_>| (Some(it.stack) != before.owner(), it.route.path != new.route.path);
        let Some(other) = others.min_by_key(rank) else { continue };
        let (object, advice) = match other.route.has_same_address(new.route) {
            true => (format!("route {}", new.route.address()), HOW_TO_MOVE),
            false => (format!("host {}", after.name), HOW_TO_SHARE),
        };
        let advice = match new.stack {
            Some(_) => advice,
            None => "choose another host, or deploy this service in a stack: share_with can name only stacks",
        };
        let (holder, own) = (describe(other.stack), describe(new.stack));
        let holder =
            format!("service {:?} ({holder}), which does not share the host with {own}", other.service);
        return Err((new.service, ApiError::AlreadyExists { object, holder, advice }));
    }
    Ok(())
}

/// A host has at most one owner, which shares it with all other stacks that have routes there.
fn check_owner(before: &Host<'_>, after: &Host<'_>) -> Result<(), String> {
    let (host, stacks) = (after.name, after.stacks());
    let owners: BTreeSet<StackName<'_>> = after.sharing_routes().map(|it| it.stack).collect();
    if owners.len() > 1 {
        let owner = describe(before.owner().flatten());
        return Err(format!(
            "only the owner of host {host} ({owner}) can set share_with; remove share_with from the other routes"
        ));
    }
    let Some(owner) = after.owner().or(before.owner()).filter(|it| stacks.contains(it)) else {
        return Ok(());
    };
    let excluded = stacks.into_iter().filter(|it| *it != owner && !after.is_shared_with(*it));
    let excluded: Vec<String> = excluded.map(describe).collect();
    if excluded.is_empty() {
        return Ok(());
    }
    Err(format!(
        "host {host} still has routes of {}, so a route of {} must name them in share_with; remove those routes \
         first, or remove all of the owner's routes for this host",
        excluded.join(", "),
        describe(owner)
    ))
}

/// An address has one route. Only the owner's route can have a second one, of another stack, on standby.
fn check_addresses<'a>(before: &Host<'a>, after: &Host<'a>) -> Result<(), ServiceError<'a>> {
    let key = |it: &HostRoute<'a>| (it.service, it.stack, &it.route.path);
    let known: BTreeSet<_> = before.routes.iter().map(key).collect();
    let (old, new): (Vec<_>, Vec<_>) = after.routes.iter().partition(|it| known.contains(&key(it)));
    let owner = after.owner();
    let address = |it: &HostRoute<'a>| (&it.route.path, Some(it.stack) == owner);
    let mut taken: BTreeMap<_, &HostRoute<'a>> = old.into_iter().map(|it| (address(it), it)).collect();
    for route in new {
        let Some(other) = taken.insert(address(route), route) else { continue };
        let advice = match other.stack == route.stack {
            true => "choose another host or path, or remove that route first",
            false => {
                "choose another path, or remove that route first: only a route of the stack that sets share_with can \
                 have a standby, and only one"
            }
        };
        let (object, holder) =
            (format!("route {}", route.route.address()), format!("service {:?}", other.service));
        return Err((route.service, ApiError::AlreadyExists { object, holder, advice }));
    }
    Ok(())
}

/// Describes the routes of `service` that are on standby, and the routes that it puts on standby. `store` is the state
/// after the write.
pub(super) fn standby_warnings(before: &Store, store: &Store, service: &Service) -> Vec<String> {
    let mut warnings = Vec::new();
    for route in &service.spec.routes {
        for holder in store.services_at_address(route) {
            let Some(active) = store.standby_for(holder, route) else { continue };
            if holder.id == service.id || before.standby_for(holder, route).is_none() {
                warnings.push(format!(
                    "route {} of service {} is on standby: it gets no requests until service {} removes its route",
                    route.address(),
                    holder.spec.name,
                    active.spec.name
                ));
            }
        }
    }
    warnings
}

/// Describes the open routes of `service` for paths that another stack of the host protects.
pub(super) fn unprotected_path_warnings(store: &Store, service: &Service) -> Vec<String> {
    let warning = |route: &Route| {
        let others = store.services_of_host(&route.host);
        let others = others.filter(|it| stack_of(&it.spec.labels) != stack_of(&service.spec.labels));
        let theirs = Route::select(others.flat_map(|it| &it.spec.routes), &route.host, &route.path)?;
        theirs.rules.restricts_access().then(|| {
            format!(
                "route {} of service {} is open to all clients, although another stack protects {}; to protect it \
                 too, repeat the access rules",
                route.address(),
                service.spec.name,
                theirs.address()
            )
        })
    };
    let open = service.spec.routes.iter().filter(|it| it.has_backends() && !it.rules.restricts_access());
    open.filter_map(warning).collect()
}

fn describe(stack: StackName<'_>) -> String {
    stack.map_or_else(|| "services outside stacks".to_owned(), |name| format!("stack {name}"))
}
