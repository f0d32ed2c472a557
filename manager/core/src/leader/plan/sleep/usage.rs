//! Derives from the specs which services may sleep, and which services use them.
//!
//! A doubtful use keeps a service awake, but never lets it sleep: a database that sleeps under a worker is an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{DependencyCondition, Service, ServiceId, ServiceKind, ServiceSpec, SleepPolicy};

use super::mentions::{Mention, in_spec};
use crate::store::{Store, stack_of};

type Edges = BTreeMap<ServiceId, BTreeSet<ServiceId>>;
/// The services that a DNS name resolves to, by network and lowercase name.
type Names<'s> = BTreeMap<&'s str, BTreeMap<String, BTreeSet<ServiceId>>>;

#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The services that may sleep, each with its idle period.
    pub periods: BTreeMap<ServiceId, Duration>,
    /// The services that must be awake while a service is.
    pub uses: Edges,
    /// The services that stop only after a service has stopped, including indirect ones.
    pub needs: Edges,
    /// The services whose completion another service waits for.
    pub awaited: BTreeSet<ServiceId>,
}

impl Usage {
    /// `tracked` includes all services with a sleep policy.
    pub fn build<'s>(tracked: impl Iterator<Item = &'s Service>, store: &'s Store) -> Self {
        let policies: Vec<_> = tracked.filter_map(|it| Some((it, it.spec.sleep?))).collect();
        let mut usage = Self::default();
        if policies.is_empty() {
            return usage;
        }
        // A policy affects only its own stack. Services outside stacks count as one stack.
        let mut stacks: BTreeMap<Option<&str>, Vec<&Service>> =
            policies.iter().map(|(it, _)| (stack_of(&it.spec.labels), Vec::new())).collect();
        for service in store.services() {
            if let Some(members) = stacks.get_mut(&stack_of(&service.spec.labels)) {
                members.push(service);
            }
        }
        let names = dns_names(stacks.values().flatten().copied());
        let mut direct = Edges::new();
        for service in store.services() {
            usage.add_user(service, &names, &mut direct, store);
        }
        usage.needs = direct.keys().map(|id| (*id, reachable(*id, &direct))).collect();
        // Sidecars sleep and wake with their primary service.
        for service in stacks.values().flatten() {
            if let Some(primary) = service.spec.primary_service().and_then(|it| store.service_by_name(it)) {
                direct.entry(primary.id).or_default().insert(service.id);
                usage.uses.entry(primary.id).or_default().insert(service.id);
            }
        }
        for (service, policy) in policies {
            let members = &stacks[&stack_of(&service.spec.labels)];
            usage.add_policy(service, policy, members, &direct, store);
        }
        usage
    }

    /// Returns the services whose requests may reach `id`. One may occur twice.
    pub fn users_of(&self, id: ServiceId) -> impl Iterator<Item = ServiceId> {
        self.needs.iter().chain(&self.uses).filter(move |(_, used)| used.contains(&id)).map(|(user, _)| *user)
    }

    /// Records the uses of `service`. `direct` gets those that are certain.
    fn add_user(&mut self, service: &Service, names: &Names<'_>, direct: &mut Edges, store: &Store) {
        let (mut certain, mut doubtful) = (BTreeSet::new(), BTreeSet::new());
        let id_of = |name: &str| store.service_by_name(name).map(|it| it.id);
        certain.extend(service.forward_auths().filter_map(|auth| id_of(&auth.service)));
        for spec in service.active_specs() {
            let declared = spec.depends_on.keys().map(String::as_str).chain(spec.primary_service());
            certain.extend(declared.filter_map(id_of));
            let awaited =
                spec.depends_on.iter().filter(|it| it.1.condition == DependencyCondition::Completed);
            self.awaited.extend(awaited.filter_map(|(name, _)| id_of(name)));

            let primary = spec.primary_service().and_then(|name| store.service_by_name(name));
            let networks = primary.map_or(spec, |it| &it.spec).task.container.networks.keys();
            let networks: Vec<_> = networks.filter_map(|it| Some((it, names.get(it.as_str())?))).collect();
            if networks.is_empty() {
                continue;
            }
            if store.is_one_off(spec) {
                doubtful.extend(networks.iter().flat_map(|(_, names)| names.values().flatten()));
            }
            for Mention { name, is_address } in in_spec(spec, store) {
                for (network, names) in &networks {
                    let bare = name.strip_prefix("tasks.");
                    let unqualified = name.strip_suffix(&format!(".{}", network.to_ascii_lowercase()));
                    let spellings = [Some(name.as_str()), bare, unqualified].into_iter().flatten();
                    let found = spellings.filter_map(|name| names.get(name)).flatten();
                    if is_address { certain.extend(found) } else { doubtful.extend(found) }
                }
            }
        }
        certain.remove(&service.id);
        doubtful.extend(&certain);
        if !doubtful.is_empty() {
            self.uses.insert(service.id, doubtful);
        }
        if !certain.is_empty() {
            direct.insert(service.id, certain);
        }
    }

    /// Lets `owner` sleep, with its dependencies or with all `members` of its stack.
    fn add_policy(
        &mut self,
        owner: &Service,
        policy: SleepPolicy,
        members: &[&Service],
        direct: &Edges,
        store: &Store,
    ) {
        let is_whole = policy.whole_stack && stack_of(&owner.spec.labels).is_some();
        let dependencies = reachable(owner.id, direct);
        let is_included = |it: &&&Service| {
            // Clients of `run` and `docker run` take a stop for the container's exit, and `--rm` deletes its data.
            let is_container =
                matches!(store.kind_of(it), ServiceKind::Container { .. } | ServiceKind::OneOff);
            let is_dependency = dependencies.contains(&it.id) && !has_unseen_clients(&it.spec);
            it.id == owner.id || !is_container && (is_whole || is_dependency)
        };
        let included: Vec<&Service> =
            members.iter().filter(is_included).filter(|it| !it.spec.mode.is_job()).copied().collect();
        for service in &included {
            let own = service.spec.sleep.map(|it| it.after);
            let period = self.periods.entry(service.id).or_insert(policy.after);
            *period = own.unwrap_or(policy.after.min(*period));
        }
        if !is_whole {
            return;
        }
        // A request to any of the stack's routes wakes all of it.
        for routed in included.iter().filter(|it| it.spec.has_route_backends()) {
            self.uses.entry(routed.id).or_default().extend(included.iter().map(|it| it.id));
            // A last request may reach any of the other services, unless they depend on this one.
            let stops_later = |it: &&&Service| {
                !it.spec.has_route_backends()
                    && !self.needs.get(&it.id).is_some_and(|it| it.contains(&routed.id))
            };
            let later: Vec<ServiceId> = included.iter().filter(stops_later).map(|it| it.id).collect();
            self.needs.entry(routed.id).or_default().extend(later);
        }
    }
}

/// Whether the service may get connections from outside the cluster that could not wake it.
fn has_unseen_clients(spec: &ServiceSpec) -> bool {
    !spec.ports.is_empty()
        || spec.task.container.host_network
        || spec.has_route_backends() && spec.sleep.is_none()
}

fn dns_names<'s>(services: impl Iterator<Item = &'s Service>) -> Names<'s> {
    let mut names = Names::new();
    for service in services {
        for (network, aliases) in &service.spec.task.container.networks {
            let of_network = names.entry(network.as_str()).or_default();
            for name in aliases.iter().chain([&service.spec.name]) {
                of_network.entry(name.to_ascii_lowercase()).or_default().insert(service.id);
            }
        }
    }
    names
}

/// Returns the other services to which a path of edges leads from `start`.
fn reachable(start: ServiceId, edges: &Edges) -> BTreeSet<ServiceId> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(id) = pending.pop() {
        pending.extend(edges.get(&id).into_iter().flatten().filter(|it| **it != start && found.insert(**it)));
    }
    found
}
