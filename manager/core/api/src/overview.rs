//! The cluster overview: problems, their causes, and the commands that fix them. It reads the replicated and observed
//! state, and makes no decisions.
//!
//! - `service` and `slot` find the slots without a working task, and `slot_causes` describes the causes and remedies;
//! - `nodes` and `cluster` find the problems of all other objects;
//! - `problems` merges findings with a common cause, and `recent_changes` names the change that preceded them;
//! - `headline` summarizes the cluster in one line, and `explain` describes one object in detail.
//!
//! The overview is cached only while clients query it. A service is checked again only when it changes or a deadline
//! passes, so an open view costs almost nothing, regardless of the number of tasks.

mod adoptions;
mod autoscale;
mod capacity;
mod certificates;
mod cluster;
mod docker_binds;
mod ejections;
mod explain;
mod failovers;
mod faults;
mod headline;
mod identity;
mod lifecycle;
mod node_choice;
mod node_loss;
mod nodes;
mod notices;
mod outage;
mod platforms;
mod problems;
mod quorum;
mod recent_changes;
mod recovery;
mod releases;
mod restores;
mod rollbacks;
mod route_auth;
mod routes;
mod service;
mod shortfalls;
mod sizing;
mod slot;
mod slot_causes;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{NodeId, Resources, ServiceId, Timestamp};

use crate::store::Store;
use crate::views::{Change, LeaderView, ObjectId};
pub use capacity::{CapacityReport, NodeCapacity, ServiceSize};
pub(crate) use certificates::FOREIGN_SECRET_FAILURE;
pub use node_loss::SiteOutage;
use problems::ProblemSet;
use recent_changes::RecentChanges;
pub(crate) use route_auth::auth_failure;
use service::ServiceDiagnosis;
pub use shortfalls::deployment_warnings;
pub use view::{
    Activity, ClusterOverview, ExcludedNodes, Explanation, Fact, NodeOverview, OverviewView, Problem, Remedy,
    ServiceOverview, ServiceSummary, ServiceUsage, SlotState, Subject,
};

/// The cache is dropped after this long without a query.
const CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to check for problems that no event signals: old volume copies, overdue backups, failing services.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The shorter refresh interval that applies while an HTTP proxy reports failed requests.
const FAST_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct OverviewCache {
    services: BTreeMap<ServiceId, ServiceDiagnosis>,
    /// The services that must be checked again.
    dirty_services: BTreeSet<ServiceId>,
    /// Whether an object other than a service has changed.
    is_stale: bool,
    /// The holds at the last refresh. Watchers get no change for them.
    holds: Vec<Arc<swarm_model::VolumeHold>>,
    restores: Vec<Arc<swarm_model::RestoreRun>>,
    /// When each current problem was first seen, by problem ID, because some problems have no timestamp of origin.
    problem_start_times: BTreeMap<String, Timestamp>,
    latest: Option<CachedOverview>,
    node_loss: notices::NodeLossNotice,
    queried_at: Timestamp,
    /// The term of the leader whose observations are cached.
    term: u64,
}

struct CachedOverview {
    changed_at: Timestamp,
    checked_at: Timestamp,
    overview: Arc<ClusterOverview>,
}

impl OverviewCache {
    pub fn is_expired(&self, now: Timestamp) -> bool {
        now.since(self.queried_at) >= CACHE_IDLE_TIMEOUT
    }

    /// Marks the parts of the overview that are affected by the changes sent to watchers.
    pub fn invalidate(&mut self, changed: &BTreeSet<ObjectId>, removed: &[Change], store: &Store) {
        for object in changed {
            match object {
                ObjectId::Service(service) => drop(self.dirty_services.insert(*service)),
                ObjectId::Task(task) => {
                    self.dirty_services.extend(store.task(*task).map(|task| task.service))
                }
                ObjectId::Node(node) => {
                    self.is_stale = true;
                    self.dirty_services.extend(store.tasks_on_node(*node).map(|task| task.service));
                }
                ObjectId::Image(_) => {}
            }
        }
        for object in removed.iter().map(Change::object) {
            self.is_stale |= matches!(object, ObjectId::Node(_) | ObjectId::Service(_));
        }
        let of_task = |change: &Change| match change {
            Change::TaskRemoved { service, .. } | Change::ServiceRemoved(service) => Some(*service),
            _ => None,
        };
        self.dirty_services.extend(removed.iter().filter_map(of_task));
    }

    pub fn refresh(&mut self, view: &LeaderView<'_>, now: Timestamp) {
        if self.term != view.observed.term {
            *self = Self { term: view.observed.term, ..Self::default() };
        }
        self.queried_at = now;
        let holds = std::mem::replace(&mut self.holds, view.store.holds().cloned().collect());
        let restores = std::mem::replace(&mut self.restores, view.store.restore_runs().cloned().collect());
        self.is_stale |= holds != self.holds || restores != self.restores;
        if self.latest.is_none() {
            self.dirty_services.extend(view.store.services().map(|service| service.id));
        }
        let is_due = |diagnosis: &ServiceDiagnosis| diagnosis.recheck_at.is_some_and(|due| due <= now);
        let due =
            self.services.iter().filter(|(_, diagnosis)| is_due(diagnosis)).map(|(service, _)| *service);
        self.dirty_services.extend(due.collect::<Vec<_>>());
        let has_errors = view.observed.traffic.services_with_errors(now).next().is_some();
        let interval = if has_errors { FAST_REFRESH_INTERVAL } else { REFRESH_INTERVAL };
        let is_fresh = |latest: &CachedOverview| now.since(latest.checked_at) < interval;
        if !take(&mut self.is_stale)
            && self.dirty_services.is_empty()
            && self.latest.as_ref().is_some_and(is_fresh)
        {
            return;
        }
        for id in take(&mut self.dirty_services) {
            match view.store.service(id) {
                Some(service) => {
                    drop(self.services.insert(id, ServiceDiagnosis::compute(view, service, now)))
                }
                None => drop(self.services.remove(&id)),
            }
        }
        let overview = self.build_overview(view, now);
        let same = self.latest.take().filter(|latest| *latest.overview == overview);
        self.latest = Some(match same {
            Some(latest) => CachedOverview { checked_at: now, ..latest },
            None => CachedOverview { changed_at: now, checked_at: now, overview: Arc::new(overview) },
        });
    }

    fn build_overview(&mut self, view: &LeaderView<'_>, now: Timestamp) -> ClusterOverview {
        let changes = RecentChanges::new(view.store);
        let mut nodes: Vec<NodeOverview> =
            view.store.nodes().map(|node| self.node_overview(view, node)).collect();
        let mut problems = ProblemSet::collect_problems(view, &self.services, &nodes, &changes, now);
        problems.list.retain(|problem| !recovery::affects_only_copy(view.store, problem));
        let mut notices = self.collect_notices(view, now);
        self.keep_start_times(problems.list.iter_mut().chain(&mut notices));
        problems.list.sort_by(|a, b| (a.since, &a.id).cmp(&(b.since, &b.id)));
        let diagnosis = |diagnosis: &ServiceDiagnosis| ServiceOverview {
            has_problem: problems.has_service(&diagnosis.summarize_service.name),
            summary: Arc::clone(&diagnosis.summarize_service),
        };
        let mut services: Vec<ServiceOverview> = self.services.values().map(diagnosis).collect();
        services.sort_by(|a, b| a.summary.name.cmp(&b.summary.name));
        let subjects = problems.list.iter().flat_map(|it| it.affected.iter().chain([&it.subject]));
        let with_problem: BTreeSet<&str> = subjects.map(|it| &*it.id).collect();
        for node in &mut nodes {
            node.has_problem = with_problem.contains(node.view.node.id.to_string().as_str());
        }
        let of_services = self.services.values().filter_map(|diagnosis| diagnosis.activity.clone());
        let of_nodes = nodes.iter().filter_map(|node| nodes::node_activity(view, node, &changes, now));
        let activities = of_services
            .chain(of_nodes)
            .chain(cluster::volume_move_activities(view, now))
            .chain(lifecycle::hold_activities(view))
            .chain(restores::activities(view))
            .chain(adoptions::activities(view))
            .collect();
        nodes.sort_by(|a, b| {
            let key = |node: &NodeOverview| (node.view.node.engine.hostname.clone(), node.view.node.id);
            key(a).cmp(&key(b))
        });
        let mut overview = ClusterOverview {
            headline: headline::summarize_problems(&problems.list)
                + if problems.list.is_empty() && view.store.is_limited() { " in your stacks" } else { "" },
            detail: String::new(),
            largest_free_resources: largest_free_resources(&nodes),
            problems: problems.list,
            notices,
            announced_notices: view
                .store
                .nodes()
                .filter_map(|node| notices::nearly_full_notice(view, node, now))
                .chain(ejections::ejection_notices(view))
                .chain(failovers::failover_notices(view, now))
                .collect(),
            rollbacks: rollbacks::recent_rollbacks(view.store, now),
            activities,
            services,
            nodes,
        };
        let is_unresponsive = |node: &&NodeOverview| {
            let is_stale = view.observed.fleet.report_stale_at(node.view.node.id).is_some_and(|at| at <= now)
                || nodes::late_heartbeat_cause(view, &node.view.node, now).is_some();
            is_stale && node.view.state == swarm_model::NodeState::Ready
        };
        let unresponsive = overview.nodes.iter().filter(is_unresponsive).count();
        overview.detail = headline::describe_healthy_parts(&overview, unresponsive)
            + headline::describe_rollbacks(view.store, now).as_str();
        overview
    }

    fn collect_notices(&mut self, view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
        self.node_loss.refresh(view, now);
        let of_nodes = view.store.nodes().flat_map(|node| {
            notices::oom_notice(view, node, now)
                .into_iter()
                .chain(notices::reservation_notice(view, node, now))
                .chain(nodes::ipv6_notice(view, node, now))
        });
        of_nodes
            .chain(self.node_loss.notice.clone())
            .chain(routes::error_notices(view, now))
            .chain(routes::plaintext_notice(view, now))
            .chain(platforms::missing_platform_notices(view, now))
            .chain(recovery::recovery_notices(view))
            .chain(adoptions::notices(view, now))
            .chain(identity::token_notices(view, now))
            .chain(failovers::pinned_file_notices(view, now))
            .collect()
    }

    fn keep_start_times<'a>(&mut self, problems: impl Iterator<Item = &'a mut Problem>) {
        let known = take(&mut self.problem_start_times);
        for problem in problems {
            problem.since =
                known.get(&problem.id).map_or(problem.since, |started_at| problem.since.min(*started_at));
            self.problem_start_times.insert(problem.id.clone(), problem.since);
        }
    }

    fn node_overview(&self, view: &LeaderView<'_>, node: &Arc<swarm_model::Node>) -> NodeOverview {
        let mut usage = Vec::new();
        if view.store.nodes().len() <= NodeOverview::MAX_DETAILED_NODES {
            usage.extend(self.services.values().filter_map(|diagnosis| {
                let on_node = *diagnosis.tasks_by_node.get(&node.id)?;
                let (service, reserved) =
                    (diagnosis.summarize_service.name.clone(), diagnosis.reserved_resources(on_node));
                let (task_count, has_failure) = (on_node.task_count, on_node.has_failure);
                Some(ServiceUsage { service, task_count, reserved, has_failure })
            }));
            usage.sort_by_key(|share| std::cmp::Reverse((share.reserved.memory_bytes, share.task_count)));
        }
        NodeOverview { view: view.node(node), usage, has_problem: false }
    }

    /// Returns the overview, or `None` if it has not changed since `known`.
    pub fn view_if_changed(
        &self,
        known: Option<Timestamp>,
        tasks_by_node: Option<ServiceId>,
    ) -> Option<OverviewView> {
        let latest = self.latest.as_ref().filter(|latest| known != Some(latest.changed_at))?;
        let places = tasks_by_node
            .and_then(|service| self.services.get(&service))
            .map(|diagnosis| &diagnosis.tasks_by_node);
        let tasks_by_node: BTreeMap<NodeId, u32> =
            places.into_iter().flatten().map(|(node, on_node)| (*node, on_node.task_count)).collect();
        let (at, changed_at) = (latest.checked_at.max(self.queried_at), latest.changed_at);
        Some(OverviewView { at, changed_at, overview: Arc::clone(&latest.overview), tasks_by_node })
    }
}

fn largest_free_resources(nodes: &[NodeOverview]) -> Resources {
    use swarm_model::{Availability, NodeState};
    let open = nodes
        .iter()
        .map(|node| &node.view)
        .filter(|view| view.state == NodeState::Ready && view.node.spec.availability == Availability::Active);
    let free = open.map(|view| view.node.engine.capacity().saturating_sub(view.reserved_resources));
    free.max_by_key(|free| (free.memory_bytes, free.cpu_nanos)).unwrap_or_default()
}
