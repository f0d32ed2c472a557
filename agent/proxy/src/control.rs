//! The proxy's connection to the agent: applies the routing tables that it sends, and sends it traffic reports.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_model::EjectionReason;
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{Notify, mpsc};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::balance::Balancer;
use crate::demand::Demands;
use crate::endpoint::{Endpoint, Transport};
use crate::protocol::{self, Report, Table, Traffic};
use crate::routing::{Route, RoutingTable};
use crate::rules::{RuleCompiler, Rules};
use crate::shared::ProxyState;
use crate::traffic::RouteMeter;

/// The connection is closed if the agent does not read a report for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for the response headers of forward authentication.
const AUTH_TIMEOUT_MS: u64 = 30_000;

/// The service, host and path of a route.
type RouteKey = (String, String, String);

pub struct AgentControl {
    shared: Arc<ProxyState>,
    routing_table_file: File,
    table_id: u64,
    /// The backends of the current routing table, and removed backends that still have requests in flight.
    endpoints: HashMap<SocketAddrV4, Arc<Endpoint>>,
    /// The request counters by service, host and path. A removed route stays until its last request is reported.
    route_meters: HashMap<RouteKey, Arc<RouteMeter>>,
    /// The balancers of the current routing table.
    balancers: HashMap<RouteKey, Arc<Mutex<Balancer>>>,
    rule_compiler: RuleCompiler,
    demands: Demands,
    /// Notified when a request to a removed backend has ended.
    backend_released: Arc<Notify>,
    reported_at: Instant,
}

impl AgentControl {
    /// Starts with the routing table stored in `table_file`, or without routes if the file is empty or invalid.
    pub fn restore(shared: Arc<ProxyState>, routing_table_file: File) -> Self {
        let stored = load_table(&routing_table_file);
        let mut control = Self {
            shared,
            routing_table_file,
            table_id: 0,
            endpoints: HashMap::new(),
            route_meters: HashMap::new(),
            balancers: HashMap::new(),
            rule_compiler: RuleCompiler::default(),
            demands: Demands::default(),
            backend_released: Arc::default(),
            reported_at: Instant::now(),
        };
        match stored {
            Ok(table) => control.apply(table),
            Err(error) => control.shared.log.warn(format_args!("cannot load the last table: {error}")),
        }
        control
    }

    /// Serves the agent's connections and never returns: without an agent, the proxy keeps serving its last table.
    pub async fn run(mut self, mut connections: mpsc::Receiver<UnixStream>) {
        let mut next = connections.recv().await;
        while let Some(stream) = next {
            next = tokio::select! {
                Some(stream) = connections.recv() => Some(stream),
                error = self.serve(stream) => {
                    if error.kind() != io::ErrorKind::UnexpectedEof {
                        self.shared.log.warn(format_args!("the connection to swarmd failed: {error}"));
                    }
                    None
                }
            };
            if next.is_none() {
                next = connections.recv().await;
            }
        }
        std::future::pending().await
    }

    async fn serve(&mut self, stream: UnixStream) -> io::Error {
        let (mut reader, writer) = stream.into_split();
        let (sender, tables) = mpsc::channel(1);
        // Reading is not cancel-safe, so it runs in a separate loop.
        let read = async {
            loop {
                match protocol::read(&mut reader).await {
                    Ok(table) => drop(sender.send(table).await),
                    Err(error) => return error,
                }
            }
        };
        tokio::select! {
            biased;
            error = self.respond(tables, writer) => error,
            error = read => error,
        }
    }

    async fn respond(&mut self, mut tables: mpsc::Receiver<Table>, mut writer: OwnedWriteHalf) -> io::Error {
        let mut ticks = interval(self.shared.limits.tick_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        let (released, demanded) = (self.backend_released.clone(), self.demands.is_urgent.clone());
        // A new agent must learn at once of the requests that are held.
        demanded.notify_one();
        let mut reported = None;
        loop {
            // Demand comes first: the leader stops an idle service once the table without its backends is applied.
            let (demand, report) = tokio::select! {
                () = demanded.notified() => (self.demands.report(), None),
                Some(table) = tables.recv() => {
                    if let Err(error) = store_table(&self.routing_table_file, &table) {
                        self.shared.log.warn(format_args!("cannot store table {}: {error}", table.id));
                    }
                    self.apply(table);
                    let applied = reported.insert(self.applied_report()).clone();
                    (self.demands.report(), Some(applied))
                }
                () = released.notified(), if reported.is_some() => {
                    let applied = self.applied_report();
                    if reported.as_ref() == Some(&applied) {
                        continue;
                    }
                    (self.demands.report(), Some(reported.insert(applied).clone()))
                }
                _ = ticks.tick() => {
                    let traffic = self.take_traffic();
                    let in_flight = traffic.iter().filter(|it| it.concurrency_millis > 0);
                    in_flight.for_each(|it| self.demands.mark_used(&it.service));
                    (self.demands.report_tick(), Some(Report::Traffic(traffic)))
                }
            };
            for report in demand.into_iter().chain(report) {
                match timeout(WRITE_TIMEOUT, protocol::write(&mut writer, &report)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => return error,
                    Err(elapsed) => return elapsed.into(),
                }
            }
        }
    }

    fn apply(&mut self, mut table: Table) {
        let threads = self.shared.threads;
        table.routes.iter_mut().for_each(|it| it.backends.append(&mut it.protected_backends));
        let backends = table.routes.iter().map(|it| &it.backends).chain(table.auth_backends.values());
        let addresses: HashSet<_> = backends.flatten().map(|it| it.address).collect();
        let rules = self.rule_compiler.compile(&table, &self.shared.log);
        let mut routing = RoutingTable::default();
        let previous = std::mem::take(&mut self.balancers);
        (routing.acme_challenges, routing.options) = (table.challenges, table.options);
        for &address in &addresses {
            let create = || Arc::new(Endpoint::new(address, threads, self.backend_released.clone()));
            let endpoint = self.endpoints.entry(address).or_insert_with(create);
            endpoint.restore();
            routing.endpoints.push(endpoint.clone());
        }
        for (spec, rules) in table.routes.into_iter().zip(rules) {
            let key = route_key(&spec);
            let meter =
                self.route_meters.entry(key).or_insert_with(|| Arc::new(RouteMeter::new(threads))).clone();
            routing.insert(self.build_route(spec, rules, meter, &previous));
        }
        for (target, backends) in table.auth_backends {
            let service = table.auth_services_that_sleep.remove(&target);
            let spec = protocol::Route {
                can_sleep: service.is_some(),
                service: service.unwrap_or_default(),
                host: target.clone(),
                timeout_ms: AUTH_TIMEOUT_MS,
                backends,
                ..protocol::Route::default()
            };
            // The meter is not reported, because each request also counts for its own route.
            let route =
                self.build_route(spec, Rules::default(), Arc::new(RouteMeter::new(threads)), &previous);
            routing.auth_services.insert(target, Arc::new(route));
        }
        self.shared.certificates.replace(table.certificates, table.challenged_hosts, &self.shared.log);
        // Publish the routing table first, so that a request that finds its backend removed also finds the new table.
        self.shared.routing.store(Arc::new(routing));
        for endpoint in self.endpoints.values().filter(|it| !addresses.contains(&it.address)) {
            endpoint.remove();
        }
        self.shared.table_changed.notify_waiters();
        self.table_id = table.id;
    }

    fn build_route(
        &mut self,
        spec: protocol::Route,
        rules: Rules,
        meter: Arc<RouteMeter>,
        previous_balancers: &HashMap<RouteKey, Arc<Mutex<Balancer>>>,
    ) -> Route {
        let (key, canary) = (route_key(&spec), spec.canary.map(|it| it.revision));
        let mut balancer = previous_balancers.get(&key).cloned().unwrap_or_default();
        if !balancer.lock().has_backends(&spec.backends, canary) {
            // Requests in flight keep the previous balancer, whose indexes they hold.
            let successor = balancer.lock().successor(&spec.backends, canary, Instant::now());
            balancer = Arc::new(Mutex::new(successor));
        }
        self.balancers.insert(key, balancer.clone());

        let endpoints = spec.backends.iter().map(|it| self.endpoints[&it.address].clone()).collect();
        let tls_name = rules.spec.backend_tls.then(|| {
            let host =
                rules.host.as_ref().and_then(|it| it.to_str().ok()?.split(':').next()).unwrap_or(&spec.host);
            // An IP address makes rustls omit SNI.
            host.trim_start_matches("*.")
                .to_owned()
                .try_into()
                .unwrap_or(IpAddr::from(Ipv4Addr::UNSPECIFIED).into())
        });
        let transport = Arc::new(Transport { http2: spec.h2c, tls_name });
        let demand = spec.can_sleep.then(|| self.demands.of_service(spec.service.clone()));
        Route { spec, endpoints, balancer, meter, rules, transport, demand }
    }

    fn applied_report(&mut self) -> Report {
        self.endpoints.retain(|_, it| !it.is_removed() || it.is_busy());
        let (removed, current): (Vec<_>, Vec<_>) = self.endpoints.values().partition(|it| it.is_removed());
        let mut draining: BTreeSet<Ipv4Addr> = removed.iter().map(|it| *it.address.ip()).collect();
        for endpoint in current {
            draining.remove(endpoint.address.ip());
        }
        Report::Applied { table: self.table_id, draining }
    }

    fn take_traffic(&mut self) -> Vec<Traffic> {
        let now = Instant::now();
        let period = now - std::mem::replace(&mut self.reported_at, now);
        let mut report = Vec::new();
        self.route_meters.retain(|key @ (service, host, path), meter| {
            let in_use = Arc::strong_count(meter) > 1;
            let mut revisions = meter.take_traffic(now, period);
            if let Some(balancer) = self.balancers.get(key) {
                for (revision, ejection) in balancer.lock().ejections(now) {
                    let traffic = revisions
                        .entry(revision)
                        .or_insert_with(|| Traffic { revision, ..Traffic::default() });
                    traffic.ejections.push(ejection);
                    // The requests that are stuck on a hung replica are no demand for the autoscaler.
                    let hung = self
                        .endpoints
                        .get(&ejection.address)
                        .filter(|_| ejection.reason == EjectionReason::Hung);
                    let stuck: usize = hung
                        .map_or(0, |it| (0..self.shared.threads).map(|thread| it.in_flight(thread)).sum());
                    traffic.concurrency_millis =
                        traffic.concurrency_millis.saturating_sub(stuck as u64 * 1_000);
                }
            }

            report.extend(revisions.into_values().map(|counts| Traffic {
                service: service.clone(),
                host: host.clone(),
                path: path.clone(),
                ..counts
            }));
            in_use
        });
        report
    }
}

fn route_key(route: &protocol::Route) -> RouteKey {
    (route.service.clone(), route.host.clone(), route.path.clone())
}

/// Overwrites the stored table. A torn write leaves an empty file or incomplete JSON, never a mix of two tables.
fn store_table(file: &File, table: &Table) -> io::Result<()> {
    let json = serde_json::to_vec(table)?;
    file.set_len(0)?;
    file.write_all_at(&json, 0)
}

fn load_table(file: &File) -> io::Result<Table> {
    let mut json = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    file.read_exact_at(&mut json, 0)?;
    Ok(if json.is_empty() { Table::default() } else { serde_json::from_slice(&json)? })
}
