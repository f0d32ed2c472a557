//! The series of one scrape. Labels name nodes, services and volumes, never tasks. Nothing is kept between scrapes.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use swarm_manager_core::api::{
    BackupAge, ClusterMetrics, LocalManagerState, ManagerStatus, NodeView, ReportFreshness, ServiceSummary,
};
use swarm_model::{Availability, NodeCheck, NodeState, ServiceId};

use super::routes::RouteMetrics;
use crate::usage::{Usage, UsageTotals};

/// A gauge's name, its help text, and its value for an object. An object without a value has no series.
type Gauge<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const RAFT_GAUGES: &[Gauge<Scrape>] = &[
    ("is_leader", "1 if this manager is the leader.", |it| Some(it.is_leader.into())),
    ("has_leader", "1 if this manager knows which manager is the leader.", |it| {
        Some(it.raft.leader.is_some().into())
    }),
    ("term", "Current Raft term.", |it| Some(it.raft.term as f64)),
    ("applied_index", "Index of the last applied Raft log entry.", |it| Some(it.raft.capture.index() as f64)),
    ("uncommitted_entries", "Raft log entries not known to be committed.", |it| {
        Some(it.raft.uncommitted_entries as f64)
    }),
    ("voters", "Number of voting managers in Raft.", |it| Some(it.raft.voters.len() as f64)),
];

const NODE_GAUGES: &[Gauge<NodeView>] = &[
    ("ready", "1 if the node is ready, 0 if it is down.", |it| {
        (it.state != NodeState::Unknown).then(|| (it.state == NodeState::Ready).into())
    }),
    ("active", "1 if the node is neither paused nor drained.", |it| {
        Some((it.node.spec.availability == Availability::Active).into())
    }),
    ("manager_reachable", "1 if the manager is a Raft voter and responds to the leader.", |it| {
        Some(matches!(it.manager_status?, ManagerStatus::Leader | ManagerStatus::Reachable).into())
    }),
    ("tasks", "Tasks assigned to the node.", |it| Some(it.tasks.into())),
    ("cpu_capacity_cores", "CPUs of the node.", |it| Some(it.node.engine.capacity().cpu_nanos as f64 / 1e9)),
    ("cpu_reserved_cores", "CPUs that tasks reserve.", |it| {
        Some(it.reserved_resources.cpu_nanos as f64 / 1e9)
    }),
    ("memory_capacity_bytes", "Memory of the node.", |it| {
        Some(it.node.engine.capacity().memory_bytes as f64)
    }),
    ("memory_reserved_bytes", "Memory that tasks reserve.", |it| {
        Some(it.reserved_resources.memory_bytes as f64)
    }),
];

const SERVICE_GAUGES: &[Gauge<ServiceSummary>] = &[
    ("desired_replicas", "Desired replicas. Not reported for jobs.", |it| {
        it.job_status.is_empty().then(|| it.desired.into())
    }),
    ("running_replicas", "Replicas that are running.", |it| Some(it.running.into())),
    ("asleep", "1 if the service is idle and runs no tasks until a request wakes it.", |it| {
        Some((it.lifecycle == swarm_model::Lifecycle::Asleep).into())
    }),
];

const USAGE_GAUGES: &[Gauge<Usage>] = &[
    ("measured_tasks", "Tasks counted in the CPU, memory and connection metrics.", |it| {
        Some(it.tasks.into())
    }),
    ("cpu_usage_cores", "CPUs that the tasks use, averaged over 15 s.", |it| Some(it.cpu_cores())),
    ("memory_usage_bytes", "Memory that the tasks use.", |it| Some(it.memory_bytes as f64)),
    ("tcp_connections", "Open TCP connections of the tasks.", |it| Some(it.connections? as f64)),
];

const BACKUP_GAUGES: &[Gauge<BackupAge>] = &[
    ("age_seconds", "Time since the last complete backup.", |it| Some(it.age.as_secs_f64())),
    ("interval_seconds", "Scheduled time between backups.", |it| Some(it.interval.as_secs_f64())),
];

#[derive(Debug)]
pub struct Scrape {
    pub raft: LocalManagerState,
    pub is_leader: bool,
    /// The cluster-wide metrics. Present only on a leader with a quorum.
    pub cluster: Option<ClusterMetrics>,
    /// The metrics of routes. Present only on a leader with a quorum.
    pub routes: Option<RouteMetrics>,
    pub usage: UsageTotals,
}

impl Scrape {
    pub fn into_text(mut self) -> String {
        let (mut registry, mut body) = (Registry::default(), String::new());
        let routes = self.routes.take();
        registry.register_collector(Box::new(self));
        if let Some(routes) = routes {
            registry.register_collector(Box::new(routes));
        }
        text::encode(&mut body, &registry).expect("writing to a string cannot fail");
        body
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let out = &mut encoder;
        let no_labels: [(&str, &str); 0] = [];
        encode_gauges(out, "raft", RAFT_GAUGES, [(no_labels, self)])?;
        let Some(cluster) = &self.cluster else { return Ok(()) };
        encode_problems(out, cluster)?;
        encode_nodes(out, cluster, &self.usage)?;
        encode_services(out, cluster, &self.usage)?;
        encode_gauges(
            out,
            "volume_backup",
            BACKUP_GAUGES,
            cluster.backups.iter().map(|it| ([("volume", &it.volume)], it)),
        )
    }
}

fn encode_problems(out: &mut DescriptorEncoder, cluster: &ClusterMetrics) -> fmt::Result {
    let help = "Number of problems that swarmctl status shows.";
    let mut family = out.encode_descriptor("swarm_problems", help, None, MetricType::Gauge)?;
    for (severity, is_warning) in [("critical", false), ("warning", true)] {
        let count = cluster.overview.problems.iter().filter(|it| it.is_warning == is_warning).count();
        family.encode_family(&[("severity", severity)])?.encode_gauge(&count)?;
    }
    Ok(())
}

fn encode_nodes(out: &mut DescriptorEncoder, cluster: &ClusterMetrics, usage: &UsageTotals) -> fmt::Result {
    let views: Vec<_> =
        cluster.overview.nodes.iter().map(|it| (it.view.node.id.to_string(), &it.view)).collect();
    // The node ID is a label too, because host names need not be unique.
    let rows =
        || views.iter().map(|(id, view)| ([("node", &view.node.engine.hostname), ("node_id", id)], *view));
    encode_gauges(out, "node", NODE_GAUGES, rows())?;
    encode_gauges(
        out,
        "node",
        USAGE_GAUGES,
        rows().filter_map(|(labels, view)| Some((labels, usage.nodes.get(&view.node.id)?))),
    )?;
    let help = "1 if the node's health check fails. Omitted if the node has not reported recently.";
    let mut family = out.encode_descriptor("swarm_node_check_failing", help, None, MetricType::Gauge)?;
    for (labels, view) in rows().filter(|(_, view)| view.health.freshness == ReportFreshness::Current) {
        for check in NodeCheck::ALL {
            let fails = view.health.faults.iter().any(|(fault, _)| fault.check == check);
            family
                .encode_family(&(labels, [("check", check_label(check))]))?
                .encode_gauge(&u32::from(fails))?;
        }
    }
    Ok(())
}

fn encode_services(
    out: &mut DescriptorEncoder,
    cluster: &ClusterMetrics,
    usage: &UsageTotals,
) -> fmt::Result {
    let summaries = || cluster.overview.services.iter().map(|it| &*it.summary);
    let rows = || summaries().map(|it| ([("service", &it.name), ("stack", &it.stack)], it));
    let ids = || rows().filter_map(|(labels, it)| Some((labels, it.id.parse::<ServiceId>().ok()?)));
    encode_gauges(out, "service", SERVICE_GAUGES, rows())?;
    let usage_rows = ids().filter_map(|(labels, id)| Some((labels, usage.services.get(&id)?)));
    encode_gauges(out, "service", USAGE_GAUGES, usage_rows)?;
    let help = "Restarts after a container exited, since this leader was elected.";
    let mut family = out.encode_descriptor("swarm_service_restarts", help, None, MetricType::Counter)?;
    for (labels, id) in ids() {
        let restarts = cluster.restarts.get(&id).copied().unwrap_or_default();
        ConstCounter::new(restarts).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

fn encode_gauges<'a, T: 'a, L: EncodeLabelSet>(
    out: &mut DescriptorEncoder,
    prefix: &str,
    table: &[Gauge<T>],
    rows: impl IntoIterator<Item = (L, &'a T)>,
) -> fmt::Result {
    let rows: Vec<_> = rows.into_iter().collect();
    for (name, help, value) in table {
        let name = format!("swarm_{prefix}_{name}");
        let mut family = out.encode_descriptor(&name, help, None, MetricType::Gauge)?;
        for (labels, object) in &rows {
            if let Some(value) = value(object) {
                family.encode_family(labels)?.encode_gauge(&value)?;
            }
        }
    }
    Ok(())
}

fn check_label(check: NodeCheck) -> &'static str {
    match check {
        NodeCheck::Logs => "logs",
        NodeCheck::Runtime => "runtime",
        NodeCheck::Network => "network",
        NodeCheck::Tunnel => "tunnel",
        NodeCheck::Disk => "disk",
        NodeCheck::Mounts => "mounts",
        NodeCheck::Data => "data",
        NodeCheck::Ports => "ports",
        NodeCheck::Clock => "clock",
        NodeCheck::Raft => "raft",
        NodeCheck::Proxy => "proxy",
    }
}
