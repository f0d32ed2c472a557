//! Simulates the nodes' HTTP proxies: each distributes requests by its own route table and reports them every second.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use swarm_model::{AgentMessage, CanaryWeight, RequestStats, RouteBackend, RouteTraffic};

use super::TestWorld;
use crate::specs::ejection;

/// The number of requests per second, proxy and route.
const REQUESTS_PER_SECOND: u64 = 100;
/// The latency bucket from 500 ms to 1 s.
const SLOW_BUCKET: usize = 7;

/// The load on every route, and how the tasks respond to it.
#[derive(Debug, Default)]
pub struct Clients {
    /// The number of requests in flight per proxy and route.
    pub in_flight: u64,
    /// The error rate of every revision except `failing_revision`.
    pub errors_per_mille: u64,
    /// The revision that fails 20% of its requests.
    pub failing_revision: Option<u64>,
    pub slow_revision: Option<u64>,
    /// The revision that fails all its requests, and the one that responds to none.
    pub broken_revision: Option<u64>,
    pub hung_revision: Option<u64>,
    pub fails_with_503: bool,
    /// Whether retries hide the failures from the clients.
    pub retries: bool,
    /// Whether each request comes with ten streams that stay open.
    pub opens_streams: bool,
    /// The backends that the proxies report as ejected.
    pub ejected: Vec<Ipv4Addr>,
    /// The revision that gets every request, as if the other revision were down.
    pub only_revision: Option<u64>,
    /// The index of an agent whose proxy sends no reports.
    pub unreporting_proxy: Option<usize>,
    pub sent: RequestStats,
}

impl Clients {
    pub fn run_for(&mut self, world: &mut TestWorld, seconds: u32) {
        for _ in 0..seconds {
            for agent in 0..world.agents.len() {
                if self.unreporting_proxy != Some(agent) && !world.agents[agent].routes.is_empty() {
                    let report = self.serve(world, agent);
                    world.send_from_agent(agent, AgentMessage::Traffic(report));
                }
            }
            world.run_for(Duration::from_secs(1));
        }
    }

    /// Generates load until `holds` returns true. Panics after five simulated minutes.
    pub fn run_until(
        &mut self,
        world: &mut TestWorld,
        description: &str,
        mut holds: impl FnMut(&mut TestWorld) -> bool,
    ) {
        for _ in 0..300 {
            if holds(world) {
                return;
            }
            self.run_for(world, 1);
        }
        panic!("seed {}: timed out waiting until {description}\n{}", world.seed(), world.history());
    }

    /// Simulates one second of one proxy's traffic and returns its report.
    fn serve(&mut self, world: &mut TestWorld, agent: usize) -> Vec<RouteTraffic> {
        let (table, mut report) = (world.agents[agent].routes.clone(), Vec::new());
        for (service, row) in table {
            for (route, backends) in &row.routes {
                let mut revisions: BTreeMap<u64, RequestStats> = BTreeMap::new();
                for _ in 0..REQUESTS_PER_SECOND {
                    let revision =
                        self.only_revision.unwrap_or_else(|| choose_revision(world, backends, row.canary));
                    let response = self.respond(world, revision);
                    revisions.entry(revision).or_default().add(&response);
                    self.sent.add(&response);
                }
                report.extend(revisions.into_iter().map(|(revision, requests)| {
                    RouteTraffic {
                        service,
                        host: route.host.clone(),
                        path: route.path.clone(),
                        revision,
                        requests,
                        ejections: backends
                            .iter()
                            .filter(|it| self.ejected.contains(it.address.ip()))
                            .map(ejection)
                            .collect(),
                        concurrency_millis: self.in_flight * 1_000 * requests.response_count()
                            / REQUESTS_PER_SECOND,
                    }
                }));
            }
        }
        report
    }

    fn respond(&self, world: &mut TestWorld, revision: u64) -> RequestStats {
        let per_mille = if self.failing_revision == Some(revision) { 200 } else { self.errors_per_mille };
        let fails =
            revision == 0 || self.broken_revision == Some(revision) || world.random(0..1_000) < per_mille;
        let mut response =
            RequestStats { answered: u64::from(self.opens_streams) * 10, ..RequestStats::default() };
        if self.hung_revision == Some(revision) {
            return RequestStats { late: 1, unanswered: 1, ..response };
        } else if fails && self.retries {
            return RequestStats { retried: 1, ..response };
        }

        response.responses[if fails { 4 } else { 1 }] = 1;
        response.unavailable = u64::from(fails && self.fails_with_503);
        response.latency[if self.slow_revision == Some(revision) { SLOW_BUCKET } else { 0 }] = 1;
        response
    }
}

/// Picks the revision for a request, or the other one if the first has no backend. Returns 0 if the route has no
/// backend.
fn choose_revision(world: &mut TestWorld, backends: &[RouteBackend], canary: Option<CanaryWeight>) -> u64 {
    let mut chosen = backends.to_vec();
    if let Some(canary) = canary {
        let wants_new = world.random(0..100) < u64::from(canary.percent);
        chosen.retain(|backend| (backend.revision == canary.revision) == wants_new);
    }
    let chosen = if chosen.is_empty() { backends } else { chosen.as_slice() };
    if chosen.is_empty() { 0 } else { chosen[world.random(0..chosen.len() as u64) as usize].revision }
}
