//! An open-loop client. Each request follows the tables that the nodes have programmed, and the proxy reports it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use swarm_model::{AgentMessage, Assignment, RequestStats, RouteTraffic, TaskId, Timestamp};

use super::shape::{APP, DATABASE_PORT, MEMBERS, Shape, SiteEvent};
use crate::host::Host;
use crate::rng::SimRng;
use crate::streams::ToManager;
use crate::world::World;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Visitors {
    shape: Shape,
    rng: SimRng,
    pub are_present: bool,
    /// The schema of the database.
    pub schema: u64,
    pub seconds_with_errors: BTreeSet<u64>,
    /// The time of the last error or fault.
    pub disturbed_at: Timestamp,
    /// The arrival of each request that waits for a backend or a connection.
    waiting: Vec<Timestamp>,
    /// The address that each task of the front end resolved at its first request, as nginx does at its start.
    upstreams: BTreeMap<TaskId, Ipv4Addr>,
    connections: BTreeMap<TaskId, TaskId>,
    first_requests: BTreeMap<TaskId, Timestamp>,
    unreported: BTreeMap<u64, RequestStats>,
    reported_at: Timestamp,
}

enum Attempt<'w> {
    Held,
    Refused,
    Unavailable,
    Reached(&'w Assignment),
}

impl Visitors {
    pub fn new(seed: u64, shape: Shape) -> Self {
        let (
            seconds_with_errors,
            disturbed_at,
            waiting,
            upstreams,
            connections,
            first_requests,
            unreported,
            reported_at,
        ) = Default::default();
        let rng = SimRng::new(seed, "visitors");
        Self {
            shape,
            rng,
            are_present: false,
            schema: 1,
            seconds_with_errors,
            disturbed_at,
            waiting,
            upstreams,
            connections,
            first_requests,
            unreported,
            reported_at,
        }
    }

    pub fn quiet_seconds(&self, world: &World) -> u64 {
        if self.waiting.is_empty() { world.now.since(self.disturbed_at).as_secs() } else { 0 }
    }

    /// Advances the world to the next request, and sends it with those that wait.
    pub fn step(&mut self, world: &mut World) {
        world.run_for(Duration::from_secs(1) / self.shape.requests_per_second);
        let mut reached = BTreeSet::new();
        for arrived_at in
            std::mem::take(&mut self.waiting).into_iter().chain(self.are_present.then_some(world.now))
        {
            let (revision, attempt) = self.send(world).unwrap_or((0, Attempt::Held));
            let is_page = matches!(attempt, Attempt::Unavailable)
                || self.shape.event == SiteEvent::MaintenancePage && matches!(attempt, Attempt::Reached(_));
            let succeeds = match attempt {
                Attempt::Held if world.now.since(arrived_at) < REQUEST_TIMEOUT => {
                    self.waiting.push(arrived_at);
                    continue;
                }
                Attempt::Held | Attempt::Refused | Attempt::Unavailable => false,
                Attempt::Reached(app) => {
                    reached.insert((app.task, u16::try_from(variable(app, "PORT=")).unwrap_or_default()));
                    let age = world.now.since(*self.first_requests.entry(app.task).or_insert(world.now));
                    variable(app, "SCHEMA=") == self.schema && age.as_secs() >= variable(app, "WARM_UP=")
                }
            };
            let stats = self.unreported.entry(revision).or_default();
            stats.responses[if succeeds { 1 } else { 4 }] += 1;
            stats.unavailable += u64::from(is_page && !succeeds);
            if !succeeds {
                self.seconds_with_errors.insert(world.now.since(world.start).as_secs());
                self.disturbed_at = world.now;
            }
        }
        world.hosts.iter_mut().for_each(|it| it.runtime.ports_with_clients.extend(&reached));
        if world.now.since(self.reported_at) >= Duration::from_secs(1) {
            self.report(world);
        }
    }

    /// Returns the revision of the route's backend, or `None` if the proxy finds no backend that listens.
    fn send<'w>(&mut self, world: &'w World) -> Option<(u64, Attempt<'w>)> {
        let (_, backends) = world.hosts[0].runtime.routes.services.values().next()?.routes.first()?;
        let backend = self.rng.pick(backends)?;
        let (host, task) = listener(world, backend.address.port(), |it| it.address == *backend.address.ip())?;
        if !self.shape.has_front {
            return Some((backend.revision, Attempt::Reached(task)));
        }
        Some((backend.revision, self.forward(world, host, task).unwrap_or(Attempt::Refused)))
    }

    fn forward<'w>(&mut self, world: &'w World, host: &Host, front: &Assignment) -> Option<Attempt<'w>> {
        if variable(front, "UNAVAILABLE=") == 1 {
            return Some(Attempt::Unavailable);
        }
        let port = u16::try_from(variable(front, "UPSTREAM=")).ok()?;
        if let Some((_, app)) =
            listener(world, port, |it| self.connections.get(&front.task) == Some(&it.task))
        {
            return Some(Attempt::Reached(app));
        }
        let row = host.runtime.networks.values().next()?.services.values().find(|it| it.name == APP)?;
        let mut address = *self.upstreams.entry(front.task).or_insert(row.replica_address.or(row.address)?);
        if row.virtual_ips().any(|it| it == address) {
            let is_preferred = |it: &&Ipv4Addr| !row.avoided_ports.contains(&SocketAddrV4::new(**it, port));
            let preferred = Vec::from_iter(row.backends.iter().filter(is_preferred));
            let backends = if preferred.is_empty() { Vec::from_iter(&row.backends) } else { preferred };
            address = self.rng.pick(&backends).map_or(address, |it| **it);
        }
        if row.held_ports.contains(&SocketAddrV4::new(address, port)) {
            return Some(Attempt::Held);
        }
        let (_, app) = listener(world, port, |it| it.networks.values().any(|it| it.address == address))?;
        self.connections.extend(self.shape.keeps_connections.then_some((front.task, app.task)));
        Some(Attempt::Reached(app))
    }

    fn report(&mut self, world: &mut World) {
        self.reported_at = world.now;
        let (counts, host) = (std::mem::take(&mut self.unreported), &world.hosts[0]);
        let is_up = host
            .agent
            .as_ref()
            .is_some_and(|it| matches!(it.core.connection().link, swarm_agent_core::LinkState::Up { .. }));
        let Some((&service, row)) = host.runtime.routes.services.first_key_value().filter(|_| is_up) else {
            return;
        };
        let entries =
            counts.into_iter().zip(row.routes.iter().cycle()).map(|((revision, requests), (route, _))| {
                let (host, path) = (route.host.clone(), route.path.clone());
                RouteTraffic {
                    service,
                    host,
                    path,
                    revision,
                    requests,
                    concurrency_millis: 0,
                    ejections: Vec::new(),
                }
            });
        world.send_to_manager(0, ToManager::Message(AgentMessage::Traffic(entries.collect())));
    }
}

/// Whether at most one member of the database does not listen.
pub fn has_quorum(world: &World) -> bool {
    let members = MEMBERS.iter().filter_map(|name| world.committed.service_named(name));
    members.filter(|member| listener(world, DATABASE_PORT, |it| it.service == member.id).is_none()).count()
        <= 1
}

/// Finds a task that listens on `port`. A task closes its listener when it gets the stop signal.
fn listener(
    world: &World,
    port: u16,
    is_wanted: impl Fn(&Assignment) -> bool,
) -> Option<(&Host, &Assignment)> {
    world.hosts.iter().find_map(|host| {
        let mut tasks =
            host.runtime.records().filter(|it| it.stopping_since.is_none()).map(|it| &*it.assignment);
        let task = tasks.find(|it| {
            is_wanted(it) && host.runtime.listeners(world.now, it.task).reachable_ports.contains(&port)
        })?;
        Some((host, task))
    })
}

fn variable(task: &Assignment, prefix: &str) -> u64 {
    task.spec.container.env.iter().find_map(|it| it.strip_prefix(prefix)?.parse().ok()).unwrap_or_default()
}
