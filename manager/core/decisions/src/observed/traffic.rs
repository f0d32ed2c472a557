//! The load that nodes report: requests per route and revision, requests in flight, and CPU use.
//!
//! Counts start at zero with each leader. A value whose report is too old is missing, never zero.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{NodeId, RequestStats, Route, RouteTraffic, Service, ServiceId, Timestamp, UpdateState};

use super::responses::ServiceResponses;
use super::route_errors::{self, RouteErrors};
use crate::store::Store;

/// The age at which a proxy's report expires. Proxies report every second.
const TRAFFIC_REPORT_TTL: Duration = Duration::from_secs(5);
/// The age at which a CPU report expires. Agents report every 15 s, so one report may be lost.
const CPU_REPORT_TTL: Duration = Duration::from_secs(40);
/// How many recent revisions of a service are counted, in addition to the revision that its update started from.
const COUNTED_REVISIONS: u64 = 3;

/// An HTTP route's host name and path prefix, and the service revision that served the requests.
pub type RouteKey = (String, String, u64);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CpuUse {
    pub task_count: u32,
    /// Nanoseconds of CPU time per second.
    pub cpu_nanos: u64,
}

/// Request statistics of the old and new service version in a canary step, since the new one's first request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CanarySample {
    pub revision: u64,
    pub percent: u32,
    pub since: Timestamp,
    /// The time of the last report with a request to each version, or `since` if there was none.
    pub last_new_request_at: Timestamp,
    pub last_old_request_at: Timestamp,
    pub new_stats: RequestStats,
    pub old_stats: RequestStats,
}

#[derive(Debug)]
struct NodeReport<T> {
    at: Timestamp,
    services: BTreeMap<ServiceId, T>,
}

#[derive(Debug, Default)]
pub struct Traffic {
    pub request_totals: BTreeMap<ServiceId, BTreeMap<RouteKey, RequestStats>>,
    pub responses: BTreeMap<ServiceId, ServiceResponses>,
    canary_samples: BTreeMap<ServiceId, CanarySample>,
    /// The recent proxy errors of each service, by host and path.
    errors: BTreeMap<ServiceId, BTreeMap<(String, String), RouteErrors>>,
    last_failure_at: BTreeMap<ServiceId, Timestamp>,
    /// Each node's last report of the requests in flight per service, in thousandths of a request.
    concurrency: BTreeMap<NodeId, NodeReport<u64>>,
    cpu: BTreeMap<NodeId, NodeReport<CpuUse>>,
}

impl Traffic {
    /// Adds a proxy's report, except for unknown routes. Returns the services whose update has new statistics.
    pub fn record_requests(
        &mut self,
        node: NodeId,
        mut entries: Vec<RouteTraffic>,
        store: &Store,
        now: Timestamp,
    ) -> Vec<ServiceId> {
        // Newest revision first: its first request starts the canary sample, to which older revisions are then added.
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.revision));
        let (mut services, mut sampled) = (BTreeMap::<ServiceId, u64>::new(), Vec::new());
        for RouteTraffic { service, host, path, revision, requests, concurrency_millis, .. } in entries {
            let Some(service) = store.service(service) else { continue };
            let in_flight = services.entry(service.id).or_default();
            *in_flight = in_flight.saturating_add(concurrency_millis);
            self.responses.entry(service.id).or_default().record(revision, &requests, now);
            let is_judged = service.update.as_ref().is_some_and(|it| {
                it.state == UpdateState::Updating
                    || it.state == UpdateState::Paused && it.failed_revision.is_some()
            });
            sampled.extend(
                (self.add_canary_sample(service, revision, &requests, now) || is_judged)
                    .then_some(service.id),
            );
            if has_route(service, &host, &path) {
                let errors = self.errors.entry(service.id).or_default().entry((host.clone(), path.clone()));
                if errors.or_default().record(revision, &requests, now)
                    || requests.unanswered > 0
                    || requests.server_errors() > requests.response_count() / 2
                {
                    self.last_failure_at.insert(service.id, now);
                }
            }
            let key = (host, path, revision);
            if is_counted(service, &key) {
                self.request_totals.entry(service.id).or_default().entry(key).or_default().add(&requests);
            }
        }
        self.concurrency.insert(node, NodeReport { at: now, services });
        sampled
    }

    fn add_canary_sample(
        &mut self,
        service: &Service,
        revision: u64,
        requests: &RequestStats,
        now: Timestamp,
    ) -> bool {
        let Some(step) = service.canary_step().filter(|_| revision != 0 && requests.attempt_count() > 0)
        else {
            return false;
        };
        if revision == service.revision {
            let (new_stats, old_stats) = Default::default();
            let empty = CanarySample {
                revision,
                percent: step.percent,
                since: now,
                last_new_request_at: now,
                last_old_request_at: now,
                new_stats,
                old_stats,
            };
            let sample = self.canary_samples.entry(service.id).or_insert(empty);
            sample.new_stats.add(requests);
            sample.last_new_request_at = now;
        } else if let Some(sample) = self.canary_samples.get_mut(&service.id) {
            sample.old_stats.add(requests);
            sample.last_old_request_at = now;
        }
        self.canary_samples.contains_key(&service.id)
    }

    pub fn record_cpu(&mut self, node: NodeId, services: BTreeMap<ServiceId, CpuUse>, now: Timestamp) {
        self.cpu.insert(node, NodeReport { at: now, services });
    }

    /// Drops the request counts of removed routes and old revisions, and the statistics of a finished canary step.
    pub fn service_changed(&mut self, service: &Service) {
        if let Some(totals) = self.request_totals.get_mut(&service.id) {
            totals.retain(|key, _| is_counted(service, key));
        }
        if let Some(errors) = self.errors.get_mut(&service.id) {
            errors.retain(|(host, path), _| has_route(service, host, path));
        }
        let step = service.canary_step().map(|step| (service.revision, step.percent));
        if self.canary_samples.get(&service.id).is_some_and(|it| Some((it.revision, it.percent)) != step) {
            self.canary_samples.remove(&service.id);
        }
    }

    pub fn forget_service(&mut self, service: ServiceId) {
        self.request_totals.remove(&service);
        self.responses.remove(&service);
        self.errors.remove(&service);
        self.last_failure_at.remove(&service);
        self.canary_samples.remove(&service);
    }

    pub fn forget_node(&mut self, node: NodeId) {
        self.concurrency.remove(&node);
        self.cpu.remove(&node);
    }

    pub fn canary_sample(&self, service: ServiceId) -> Option<&CanarySample> {
        self.canary_samples.get(&service)
    }

    /// Returns the services whose routes may be failing.
    pub fn services_with_errors(&self, now: Timestamp) -> impl Iterator<Item = ServiceId> {
        self.last_failure_at
            .iter()
            .filter(move |(_, at)| now.since(**at) < route_errors::FAILURE_EXPIRY)
            .map(|(id, _)| *id)
    }

    pub fn route_errors(&self, service: ServiceId, route: &Route) -> Option<&RouteErrors> {
        self.errors.get(&service)?.get(&(route.host.clone(), route.path.clone()))
    }

    pub fn has_current_report(&self, node: NodeId, now: Timestamp) -> bool {
        self.current_report_time(node, now).is_some()
    }

    /// Returns when the node's proxy last reported, unless that report has expired.
    pub fn current_report_time(&self, node: NodeId, now: Timestamp) -> Option<Timestamp> {
        self.concurrency.get(&node).map(|report| report.at).filter(|at| now.since(*at) < TRAFFIC_REPORT_TTL)
    }

    /// The service's requests in flight on all nodes with a current report, in thousandths.
    pub fn concurrency(&self, service: ServiceId, now: Timestamp) -> u64 {
        unexpired_values(&self.concurrency, TRAFFIC_REPORT_TTL, service, now).fold(0, u64::saturating_add)
    }

    pub fn cpu(&self, service: ServiceId, now: Timestamp) -> CpuUse {
        unexpired_values(&self.cpu, CPU_REPORT_TTL, service, now).fold(CpuUse::default(), |sum, it| CpuUse {
            task_count: sum.task_count.saturating_add(it.task_count),
            cpu_nanos: sum.cpu_nanos.saturating_add(it.cpu_nanos),
        })
    }
}

fn unexpired_values<T: Copy>(
    reports: &BTreeMap<NodeId, NodeReport<T>>,
    ttl: Duration,
    service: ServiceId,
    now: Timestamp,
) -> impl Iterator<Item = T> {
    reports
        .values()
        .filter(move |it| now.since(it.at) < ttl)
        .filter_map(move |it| it.services.get(&service).copied())
}

fn is_counted(service: &Service, (host, path, revision): &RouteKey) -> bool {
    let is_recent = service.revision.checked_sub(*revision).is_some_and(|age| age < COUNTED_REVISIONS);
    let is_previous = service.update.as_ref().is_some_and(|update| update.from_revision == *revision);
    (*revision == 0 || is_recent || is_previous) && has_route(service, host, path)
}

fn has_route(service: &Service, host: &str, path: &str) -> bool {
    service.spec.routes.iter().any(|it| it.host == host && it.path == path)
}
