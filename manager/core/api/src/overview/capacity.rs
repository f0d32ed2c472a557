//! Compares each service's use with its reservation and limit, and checks whether the cluster can do without a node.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{Availability, Node, NodeId, Resources, Service, Timestamp};

use super::node_loss::{NodeLoss, SiteOutage, sites};
use super::quorum::QuorumRisks;
use super::shortfalls::describe;
use super::sizing::{Sizing, compose_lines};
use crate::placement::{ShortfallCause, TrialPlacement};
use crate::store::stack_of;
use crate::views::LeaderView;
use crate::views::wording::{
    Precision, count_with_noun, duration_in_words, join_names, node_name, short_service_name,
};

/// A node can be spared only if the other nodes stay below this share of their memory.
const SPARE_FILL_PERCENT: u64 = 80;
/// Less history than this may lack a daily peak.
const SHORT_HISTORY: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CapacityReport {
    /// Sentences on whether the cluster can lose or spare a node, and on the history behind the figures.
    pub summary: Vec<String>,
    pub services: Vec<ServiceSize>,
    /// The nodes that run tasks. Empty if the cluster is too large for the trial.
    pub nodes: Vec<NodeCapacity>,
    /// The suggested sizes as Compose YAML, by stack. The empty name stands for services outside stacks.
    pub compose: BTreeMap<String, String>,
}

/// All figures are per task. `None` means not measured, or no limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceSize {
    pub name: String,
    /// The current use of the largest task.
    pub used_bytes: Option<u64>,
    pub peak_bytes: Option<u64>,
    pub used_cpu_nanos: Option<u64>,
    pub reserved: Resources,
    pub limit_bytes: Option<u64>,
    pub limit_cpu_nanos: Option<u64>,
    pub history: Duration,
    /// The suggested memory reservation and limit.
    pub suggested_bytes: Option<(u64, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCapacity {
    pub id: NodeId,
    pub name: String,
    pub total_bytes: u64,
    pub used_bytes: Option<u64>,
    pub reserved_bytes: u64,
    pub expected_bytes: u64,
    /// The tasks that would not fit without the node.
    pub shortfalls: Vec<String>,
    /// The services that would wait for the node's data.
    pub services_with_data: Vec<String>,
    /// Whether other nodes have the capacity for the tasks that may run there.
    pub can_lose: bool,
    /// Whether the node could be removed with a margin, and no task or data depends on it.
    pub can_spare: bool,
    pub outages: Vec<SiteOutage>,
    /// Set only in a report on one node.
    pub quorum_risks: QuorumRisks,
}

impl CapacityReport {
    pub(crate) fn for_node(view: &LeaderView<'_>, node: &Node, now: Timestamp) -> Self {
        let trial = TrialPlacement::new(view.store.whole(), view.observed, view.plan_state, now);
        let quorum_risks = QuorumRisks::without_node(view, node.id);
        Self {
            nodes: vec![NodeCapacity {
                quorum_risks,
                ..node_capacity(view, &trial, &sites(view), node, now)
            }],
            ..Self::default()
        }
    }

    pub fn new(view: &LeaderView<'_>, mut services: Vec<&Service>, now: Timestamp) -> Self {
        let (mut report, whole) = (Self::default(), view.store.whole());
        let sizing = Sizing::new(view);
        services.sort_by_key(|service| &service.spec.name);
        for service in services {
            let size = service_size(view, service, &sizing, now);
            if let Some(suggested) = size.suggested_bytes {
                let stack = stack_of(&service.spec.labels).unwrap_or_default().to_owned();
                *report.compose.entry(stack).or_insert_with(|| "services:\n".to_owned()) +=
                    &compose_lines(short_service_name(&service.spec), suggested);
            }
            report.services.push(size);
        }
        if TrialPlacement::is_affordable(whole, view.plan_state) {
            let trial = TrialPlacement::new(whole, view.observed, view.plan_state, now);
            let sites = sites(view);
            report.nodes =
                trial.working_nodes().map(|node| node_capacity(view, &trial, &sites, node, now)).collect();
            report.nodes.sort_by(|a, b| a.name.cmp(&b.name));
            report.summary = summarize_nodes(view, &report.nodes);
        } else {
            report.summary.push("The cluster is too large to try the loss of every node. To try one: swarmctl node drain --dry-run NODE".to_owned());
        }
        let short = report.services.iter().filter(|it| it.suggested_bytes.map(|it| it.0) < it.peak_bytes);
        let short: Vec<String> = short.map(|it| it.name.clone()).collect();
        if !short.is_empty() {
            report.summary.push(format!(
                "The nodes of {} are too small to reserve the peaks.",
                join_names(&short, short.len())
            ));
        }
        report.summary.push(summarize_history(&report.services));
        report
    }
}

fn service_size(
    view: &LeaderView<'_>,
    service: &Service,
    sizing: &Sizing<'_>,
    now: Timestamp,
) -> ServiceSize {
    let (memory, task) = (&view.observed.memory, &service.spec.task);
    let tasks = view.store.tasks_of_service(service.id).filter(|it| it.outcome.is_none());
    let (peaks, cpu) = (memory.services.get(&service.id), view.observed.traffic.cpu(service.id, now));
    let peak_bytes = peaks.map(|it| it.sizing_bytes());
    ServiceSize {
        name: service.spec.name.clone(),
        used_bytes: tasks.filter_map(|it| Some(memory.node(it.node?, now)?.tasks.get(&it.id)?.bytes)).max(),
        peak_bytes,
        used_cpu_nanos: cpu.cpu_nanos.checked_div(cpu.task_count.into()),
        reserved: task.reservations,
        limit_bytes: task.limits.memory_bytes,
        limit_cpu_nanos: task.limits.cpu_nanos,
        history: peaks.map(|it| it.history()).unwrap_or_default(),
        suggested_bytes: sizing.suggest(service),
    }
}

fn node_capacity(
    view: &LeaderView<'_>,
    trial: &TrialPlacement<'_>,
    sites: &[Vec<&Service>],
    node: &Node,
    now: Timestamp,
) -> NodeCapacity {
    let (scheduler, memory) = (&view.plan_state.scheduler, &view.observed.memory);
    let shortfalls = trial.without_node(node.id);
    let outages = NodeLoss { view, node: node.id, shortfalls: &shortfalls }.outages(sites);
    let (with_data, unplaced): (Vec<_>, Vec<_>) =
        shortfalls.into_iter().partition(|it| it.cause == ShortfallCause::Data);
    let others: Vec<&Node> = trial
        .working_nodes()
        .filter(|it| it.id != node.id && it.spec.availability == Availability::Active)
        .collect();
    let (report, expected_bytes) = (memory.node(node.id, now), scheduler.known_node_bytes(node.id));
    let moved_bytes = expected_bytes.saturating_sub(report.map_or(0, |it| it.outside_bytes));
    let needed =
        others.iter().map(|it| scheduler.known_node_bytes(it.id)).fold(moved_bytes, u64::saturating_add);
    let remaining = others.iter().map(|it| it.engine.capacity().memory_bytes).fold(0, u64::saturating_add);
    let can_lose = !others.is_empty() && !unplaced.iter().any(|it| it.is_about_capacity());
    NodeCapacity {
        id: node.id,
        name: node_name(node),
        total_bytes: node.engine.capacity().memory_bytes,
        used_bytes: report.map(|it| it.used_bytes),
        reserved_bytes: scheduler.reserved_on_node(node.id).0.memory_bytes,
        expected_bytes,
        shortfalls: unplaced.iter().filter_map(|it| describe(it, view.store)).collect(),
        services_with_data: with_data
            .iter()
            .filter_map(|it| Some(view.store.service(it.service)?.spec.name.clone()))
            .collect(),
        can_lose,
        outages,
        quorum_risks: QuorumRisks::default(),
        can_spare: can_lose
            && unplaced.is_empty()
            && with_data.is_empty()
            && view.plan_state.stuck_services.is_empty()
            && trial.working_nodes().all(|it| memory.node(it.id, now).is_some())
            && needed <= remaining / 100 * SPARE_FILL_PERCENT
            && view.store.whole().data_by_node().all(|(owner, _)| owner != node.id)
            && view.store.managers().any(|it| it.id != node.id),
    }
}

fn summarize_nodes(view: &LeaderView<'_>, nodes: &[NodeCapacity]) -> Vec<String> {
    if !TrialPlacement::is_reliable(view.store, view.observed) {
        return vec![
            "Some nodes are not responding, so it is unknown whether the cluster can lose or spare a node."
                .to_owned(),
        ];
    }
    if nodes.len() < 2 {
        return vec![
            "No second node runs tasks, so the cluster can neither lose nor spare a node.".to_owned(),
        ];
    }
    let names = |is_listed: fn(&NodeCapacity) -> bool| {
        let names: Vec<String> = nodes.iter().filter(|it| is_listed(it)).map(|it| it.name.clone()).collect();
        (!names.is_empty()).then(|| join_names(&names, names.len()))
    };
    let lose = names(|it| !it.can_lose).map_or_else(
        || "Without any one node, the others have enough memory and CPU.".to_owned(),
        |it| format!("The cluster lacks the capacity to lose: {it}."),
    );
    let spare = names(|it| it.can_spare).map_or_else(
        || "It cannot spare a node.".to_owned(),
        |it| format!("By memory and reservations, it could spare one of: {it}."),
    );
    let pinned = names(|it| it.can_lose && !it.shortfalls.is_empty() || !it.services_with_data.is_empty())
        .map(|it| format!("Data or placement rules tie some tasks to: {it}."));
    let unknown = names(|it| it.used_bytes.is_none())
        .map(|it| format!("These nodes have no current memory report: {it}."));
    let quorum = (view.store.managers().count() < 3)
        .then(|| "With fewer than three managers, no task is replaced while a manager is down.".to_owned());
    let stops = names(|it| it.outages.iter().any(|it| it.seconds.is_none()))
        .map(|it| format!("Some services stay down after the loss of: {it}."));
    let has_routes = view.store.services().any(|it| it.spec.has_route_backends());
    let address = (has_routes && view.store.proxy_settings().dns_names.is_empty()).then(|| {
        "Visitors avoid a lost node only with a load balancer, a floating address or `swarmctl cluster update --dns-names`.".to_owned()
    });
    stops.into_iter().chain([lose, spare]).chain(pinned).chain(unknown).chain(quorum).chain(address).collect()
}

fn summarize_history(services: &[ServiceSize]) -> String {
    let measured = services.iter().filter(|it| it.peak_bytes.is_some()).map(|it| it.history);
    let Some((shortest, longest)) = measured.clone().min().zip(measured.clone().max()) else {
        return "No service has been measured yet, so there is no history.".to_owned();
    };
    let [from, to] = [shortest, longest]
        .map(|it| duration_in_words(Duration::from_secs(it.as_secs()), Precision::Rounded));
    let mut text = format!(
        "The peaks rest on {} of history.",
        if from == to { from } else { format!("{from} to {to}") }
    );
    if shortest < SHORT_HISTORY {
        text += " Less than a day may miss the busiest hour, so treat the suggested limits with care.";
    }
    match services.len() - measured.count() {
        0 => text,
        count => format!("{text} Not measured yet: {}.", count_with_noun(count, "service")),
    }
}
