//! The resources that services and nodes use: each node's latest reports, and one hour of history per service.
//!
//! The data is neither replicated nor written to disk. A service or node without a current report has no value, not zero.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_model::{NodeId, ServiceId, Timestamp};
use swarm_proto::v1::NodeUsage;

use crate::engine::Clock;

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
pub const HISTORY_DURATION: Duration = Duration::from_hours(1);
/// How long a report stays valid. Agents report every 15 s, so one lost report is tolerated.
const REPORT_TTL: Duration = Duration::from_secs(40);
/// The maximum number of services with a history. At 2 KiB each, all histories take at most 20 MiB.
const MAX_HISTORIES: usize = 10_000;

/// The summed resource usage of a set of tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub tasks: u32,
    /// Nanoseconds of CPU time per second.
    pub cpu_nanos: u64,
    pub memory_bytes: u64,
    pub connections: Option<u64>,
}

impl Usage {
    pub fn cpu_cores(&self) -> f64 {
        self.cpu_nanos as f64 / 1e9
    }

    fn add(&mut self, other: &Self) {
        self.tasks = self.tasks.saturating_add(other.tasks);
        self.cpu_nanos = self.cpu_nanos.saturating_add(other.cpu_nanos);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.connections = self.connections.into_iter().chain(other.connections).reduce(u64::saturating_add);
    }
}

/// A service's usage at one time, in 16 bytes.
#[derive(Debug, Clone, Copy)]
pub struct UsagePoint {
    unix_seconds: u32,
    pub tasks: u32,
    pub cpu_cores: f32,
    pub memory_bytes: f32,
}

impl UsagePoint {
    fn new(usage: &Usage, at: Timestamp) -> Self {
        Self {
            unix_seconds: u32::try_from(at.since(Timestamp::ZERO).as_secs()).unwrap_or(u32::MAX),
            tasks: usage.tasks,
            cpu_cores: usage.cpu_cores() as f32,
            memory_bytes: usage.memory_bytes as f32,
        }
    }

    pub fn at(&self) -> Timestamp {
        Timestamp::ZERO + Duration::from_secs(self.unix_seconds.into())
    }
}

#[derive(Debug, Default)]
pub struct UsageTotals {
    pub services: BTreeMap<ServiceId, Usage>,
    pub nodes: BTreeMap<NodeId, Usage>,
}

/// A cloneable handle to the usage reports and histories.
#[derive(Clone, Default)]
pub struct UsageStore(Arc<Mutex<UsageTables>>);

#[derive(Default)]
struct UsageTables {
    reports: BTreeMap<NodeId, UsageReport>,
    hosts: BTreeMap<NodeId, (Timestamp, NodeUsage)>,
    histories: BTreeMap<ServiceId, VecDeque<UsagePoint>>,
}

struct UsageReport {
    at: Timestamp,
    services: Vec<(ServiceId, Usage)>,
}

impl UsageStore {
    pub fn report(&self, node: NodeId, services: Vec<(ServiceId, Usage)>, at: Timestamp) {
        self.0.lock().reports.insert(node, UsageReport { at, services });
    }

    pub fn report_host(&self, node: NodeId, usage: NodeUsage, at: Timestamp) {
        self.0.lock().hosts.insert(node, (at, usage));
    }

    /// Returns a node's memory and disk use, unless its last report has expired.
    pub fn host(&self, node: NodeId, now: Timestamp) -> Option<NodeUsage> {
        let tables = self.0.lock();
        tables.hosts.get(&node).filter(|(at, _)| now.since(*at) < REPORT_TTL).map(|(_, usage)| usage.clone())
    }

    /// Returns the use of each service in the node's current report.
    pub fn services_on(&self, node: NodeId, now: Timestamp) -> BTreeMap<ServiceId, Usage> {
        let tables = self.0.lock();
        let report = tables.reports.get(&node).filter(|it| now.since(it.at) < REPORT_TTL);
        report.iter().flat_map(|it| &it.services).copied().collect()
    }

    pub fn totals(&self, now: Timestamp) -> UsageTotals {
        let reports = &mut self.0.lock().reports;
        reports.retain(|_, report| now.since(report.at) < REPORT_TTL);
        let mut totals = UsageTotals::default();
        for (node, report) in reports.iter() {
            for (service, usage) in &report.services {
                totals.services.entry(*service).or_default().add(usage);
                totals.nodes.entry(*node).or_default().add(usage);
            }
        }
        totals
    }

    /// Returns a service's history, oldest point first.
    pub fn history(&self, service: ServiceId) -> Vec<UsagePoint> {
        self.0.lock().histories.get(&service).into_iter().flatten().copied().collect()
    }

    /// Samples usage until the manager stops. A follower receives no reports, so its histories expire.
    pub async fn record_history(self, clock: Clock) {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.record(clock.now());
        }
    }

    fn record(&self, now: Timestamp) {
        let totals = self.totals(now);
        self.0.lock().hosts.retain(|_, (at, _)| now.since(*at) < REPORT_TTL);
        let histories = &mut self.0.lock().histories;
        histories.retain(|_, points| {
            points.retain(|point| now.since(point.at()) < HISTORY_DURATION);
            !points.is_empty()
        });
        for (service, usage) in &totals.services {
            if histories.len() < MAX_HISTORIES || histories.contains_key(service) {
                histories.entry(*service).or_default().push_back(UsagePoint::new(usage, now));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Usage = Usage { tasks: 1, cpu_nanos: 5, memory_bytes: 7, connections: None };

    fn at(steps: u32) -> Timestamp {
        Timestamp::ZERO + SAMPLE_INTERVAL * steps
    }

    #[test]
    fn totals_sum_the_reports_that_have_not_expired() {
        let (store, web) = (UsageStore::default(), ServiceId::from_u128(1));
        store.report(NodeId::from_u128(1), vec![(web, Usage { connections: Some(3), ..ONE })], at(0));
        store.report(NodeId::from_u128(2), vec![(web, ONE)], at(1));
        let both = Usage { tasks: 2, cpu_nanos: 10, memory_bytes: 14, connections: Some(3) };
        assert_eq!(store.totals(at(1)).services[&web], both);
        assert_eq!(store.totals(at(2)).services[&web], ONE);
        assert!(store.totals(at(3)).services.is_empty());
    }

    #[test]
    fn a_node_without_a_current_report_has_no_usage() {
        let (store, node) = (UsageStore::default(), NodeId::from_u128(1));
        assert_eq!(store.host(node, at(0)), None);
        let usage = NodeUsage { memory_total_bytes: 8, ..NodeUsage::default() };
        store.report_host(node, usage.clone(), at(0));
        assert_eq!([1, 2].map(|steps| store.host(node, at(steps))), [Some(usage), None]);
    }

    #[test]
    fn history_covers_one_hour_and_has_no_points_without_reports() {
        let (store, web) = (UsageStore::default(), ServiceId::from_u128(1));
        for step in 0..200 {
            store.report(NodeId::from_u128(1), vec![(web, ONE)], at(step));
            store.record(at(step));
        }
        assert_eq!(store.history(web).len(), 120);
        store.record(at(210));
        assert_eq!(store.history(web).last().map(UsagePoint::at), Some(at(199)));
        store.record(at(400));
        assert!(store.0.lock().histories.is_empty());
    }
}
