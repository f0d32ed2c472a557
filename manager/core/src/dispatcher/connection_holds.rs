//! Makes new TCP connections wait, instead of being refused, between the stop of a task and its replacement's listener.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use swarm_model::{
    Availability, DesiredState, HostPort, NetworkId, NetworkService, PortMode, Protocol, Service, ServiceId,
    Task, TaskId, Timestamp,
};

use super::DrainGates;
use crate::observed::ObservedState;
use crate::store::Store;

/// A task that still listens this long after its stop signal ignores the signal, and gets connections again.
const LINGER_TIME: Duration = Duration::from_millis(2_500);
/// The connections of such a task are held again this long before it is killed.
const KILL_MARGIN: Duration = Duration::from_secs(1);
/// The clients of further tasks that stop at the same time are refused.
const MAX_STOPPED_TASKS: usize = 256;

pub(crate) type HeldPorts = BTreeMap<(NetworkId, ServiceId), BTreeSet<SocketAddrV4>>;

#[derive(Debug)]
struct StoppedTask {
    ports: BTreeSet<u16>,
    held_since: Timestamp,
    /// The time at which the agent got the order to stop the task.
    signalled_at: Timestamp,
}

#[derive(Debug, Default)]
pub(crate) struct ConnectionHolds(BTreeMap<TaskId, StoppedTask>);

impl ConnectionHolds {
    /// Tracks a task that served until it was ordered to stop.
    pub fn track(&mut self, task: &Task, observed: &ObservedState, now: Timestamp) {
        let mut ports = observed.usual_ports(task);
        ports.extend(
            observed
                .tasks
                .get(task.id)
                .and_then(|it| it.status.ports.as_ref())
                .into_iter()
                .flat_map(|it| &it.open_ports),
        );
        if !ports.is_empty() && self.0.len() < MAX_STOPPED_TASKS {
            self.0.insert(task.id, StoppedTask { ports, held_since: now, signalled_at: now });
        }
    }

    /// Returns the published ports to hold now. A stopped task never gets their connections again.
    pub fn published_ports(
        &self,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
    ) -> BTreeSet<HostPort> {
        let recent =
            self.0.iter().filter(|(_, it)| now.since(it.signalled_at) < NetworkService::MAX_HOLD_TIME);
        let services = recent.filter_map(|(id, stopped)| {
            let task = store.task(*id)?;
            let service = store.service(task.service).filter(|it| is_replaced(task, it, store))?;
            (observed.serving.running_count(service.id) == 0).then_some((service, stopped))
        });
        let ports = services.flat_map(|(service, stopped)| {
            service.ports.iter().filter(move |it| {
                (it.mode, it.protocol) == (PortMode::Ingress, Protocol::Tcp)
                    && stopped.ports.contains(&it.target)
                    && !do_replacements_listen(service, it.target, observed, store)
            })
        });
        ports.filter_map(|it| Some(HostPort { protocol: it.protocol, published: it.published? })).collect()
    }

    /// Returns the ports to hold now, and forgets the tasks that need no further hold.
    pub fn refresh(
        &mut self,
        gates: &DrainGates,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
    ) -> HeldPorts {
        let (mut held, mut unserved) = (HeldPorts::new(), BTreeMap::<_, BTreeSet<u16>>::new());
        self.0.retain(|id, stopped| {
            let Some(task) = store.task(*id) else { return false };
            let Some(service) = store.service(task.service).filter(|it| is_replaced(task, it, store)) else {
                return false;
            };
            if gates.is_held(*id) {
                stopped.signalled_at = now;
            }
            let is_served = observed.serving.running_count(service.id) > 0;
            let ports = stopped.closed_ports(task, service, observed, now);
            for key in task.networks.keys().map(|it| (*it, service.id)) {
                if is_served {
                    held.entry(key)
                        .or_default()
                        .extend(endpoints(cached_address(task, service, key.0), &ports));
                } else {
                    unserved.entry(key).or_default().extend(&ports);
                }
            }
            task.outcome.is_none()
                || !is_served && now.since(stopped.held_since) < NetworkService::MAX_HOLD_TIME
        });
        for ((network, id), mut ports) in unserved {
            let Some(service) = store.service(id) else { continue };
            ports.retain(|port| !do_replacements_listen(service, *port, observed, store));
            held.insert((network, id), endpoints(all_addresses(service, network, store), &ports).collect());
        }
        held.retain(|_, ports| !ports.is_empty());
        held
    }
}

impl StoppedTask {
    /// Returns the ports that the task has closed or is about to close, until the hold expires.
    fn closed_ports(
        &mut self,
        task: &Task,
        service: &Service,
        observed: &ObservedState,
        now: Timestamp,
    ) -> BTreeSet<u16> {
        let grace =
            service.task_spec(task.revision).map(|it| it.container.stop_grace_period).unwrap_or_default();
        let is_late =
            (LINGER_TIME..grace.saturating_sub(KILL_MARGIN)).contains(&now.since(self.signalled_at));
        let status = observed.tasks.get(task.id).filter(|_| is_late).map(|it| &it.status);
        if status.is_some_and(|it| self.ports.is_subset(&it.listening_ports().collect())) {
            self.held_since = now;
            return BTreeSet::new();
        }
        if now.since(self.held_since) < NetworkService::MAX_HOLD_TIME {
            self.ports.clone()
        } else {
            BTreeSet::new()
        }
    }
}

/// Whether another task will soon take the stopped task's connections.
fn is_replaced(task: &Task, service: &Service, store: &Store) -> bool {
    let node = store.data_node(service, task.revision, task.slot).and_then(|it| store.node(it));
    !service.lifecycle().stops_tasks()
        && (task.desired == DesiredState::Shutdown || service.replicas() > 0)
        && node.is_none_or(|it| it.spec.availability != Availability::Drain)
}

/// A task may need connections from its peers to pass its health check, so its listener is enough.
fn do_replacements_listen(service: &Service, port: u16, observed: &ObservedState, store: &Store) -> bool {
    let started = store.tasks_of_service(service.id).filter(|it| observed.serving.is_in_mesh(it.id));
    let mut statuses = started.filter_map(|it| observed.tasks.get(it.id)).peekable();
    statuses.peek().is_some()
        && statuses.all(|it| {
            it.status
                .ports
                .as_ref()
                .is_some_and(|it| it.listening_ports.contains(&port) || it.open_ports.contains(&port))
        })
}

/// Returns the task's address if clients know it as the service's. It becomes a virtual IP when the task has ended.
fn cached_address(task: &Task, service: &Service, network: NetworkId) -> Vec<Ipv4Addr> {
    let reserved = service.replica_addresses.get(&network).into_iter().flatten();
    reserved.filter(|it| task.outcome.is_none() && task.networks.get(&network) == Some(it)).copied().collect()
}

fn all_addresses(service: &Service, network: NetworkId, store: &Store) -> Vec<Ipv4Addr> {
    let tasks = store.tasks_of_service(service.id).filter(|it| it.outcome.is_none()).take(MAX_STOPPED_TASKS);
    let reserved = service.replica_addresses.get(&network).into_iter().flatten();
    let own = tasks.filter_map(|it| it.networks.get(&network));
    own.chain(reserved).chain(service.addresses.get(&network)).copied().collect()
}

fn endpoints(addresses: Vec<Ipv4Addr>, ports: &BTreeSet<u16>) -> impl Iterator<Item = SocketAddrV4> {
    addresses.into_iter().flat_map(|address| ports.iter().map(move |port| SocketAddrV4::new(address, *port)))
}
