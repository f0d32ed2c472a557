//! Checks that the overview, which `swarmctl status` prints, neither misses an outage nor raises a false alarm.
//!
//! `status` exits with 1 if the overview has a problem, or if no leader responds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_agent_core::FoundContainer;
use swarm_manager_core::api::{AnyResponse, ApiError, ClusterOverview, GetOverview, Problem, Request};
use swarm_manager_core::interface::{Event, RequestId};
use swarm_model::{
    Availability, Node, NodeId, ObjectKind, Principal, Service, ServiceId, StackState, Task, Timestamp,
    UpdateState,
};

use crate::mutation::Mutation;
use crate::world::World;

/// The overview must report a shortage within this time, and must stop reporting it within this time after its end.
pub const REPORT_LIMIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct OverviewPoll {
    request: Option<RequestId>,
    response: Option<Arc<ClusterOverview>>,
    /// The earlier overview that a mutation returns instead of the current one.
    stale_overview: Option<Arc<ClusterOverview>>,
}

/// A real loss of containers or of a node, which the overview must report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shortage {
    /// The service has fewer running containers than before the outage.
    Containers(ServiceId),
    /// The node's daemon is not running, or its manager and the leader cannot exchange Raft messages.
    Node(NodeId),
}

impl World {
    /// Compares the overview with the hosts each second. `before` is [`Self::containers_by_service`] before the outage.
    pub fn check_shortages_reported(&mut self, before: &BTreeMap<ServiceId, usize>, time: Duration) {
        let end = self.now + time;
        let mut since: BTreeMap<Shortage, Timestamp> = BTreeMap::new();
        while self.now < end && self.violation.is_none() {
            let overview = self.query_overview();
            let first_seen = |shortage| (shortage, since.get(&shortage).copied().unwrap_or(self.now));
            since = self.shortages(before).into_iter().map(first_seen).collect();
            let old = since.iter().filter(|(_, at)| self.now.since(**at) >= REPORT_LIMIT);
            let mut old = old.map(|(shortage, _)| *shortage);
            let text = match overview {
                Some(overview) => old
                    .find(|shortage| !overview.problems.iter().any(|it| self.reports_shortage(it, *shortage)))
                    .map(|shortage| format!("no problem names {shortage:?}: {:?}", overview.problems)),
                None => old.next().filter(|_| self.has_quorum()).map(|_| "no leader responds".to_owned()),
            };
            if let Some(text) = text {
                return self.fail_check("status", text);
            }
            self.run_for(POLL_INTERVAL);
        }
    }

    /// Checks that the specs or the hosts confirm every problem in the overview. The cluster must have no faults.
    pub fn check_no_false_alarm(&mut self) {
        let Some(overview) = self.query_overview() else {
            return self.fail_check("status", "no leader responds".to_owned());
        };
        if let Some(problem) = overview.problems.iter().find(|problem| !self.is_real_problem(problem)) {
            self.fail_check("status", format!("false alarm: {problem:?}"));
        }
    }

    /// Counts the containers of each service that are running and not frozen.
    pub fn containers_by_service(&self) -> BTreeMap<ServiceId, usize> {
        let mut counts = BTreeMap::new();
        for container in self.hosts.iter().flat_map(|host| host.runtime.running()) {
            *counts.entry(container.assignment.service).or_default() += usize::from(!container.is_frozen);
        }
        counts
    }

    fn shortages(&self, before: &BTreeMap<ServiceId, usize>) -> BTreeSet<Shortage> {
        let now = self.containers_by_service();
        let services = before.iter().filter(|(service, count)| now.get(service).unwrap_or(&0) < count);
        let is_cut_off = |host: usize| {
            self.leader().is_none_or(|leader| {
                !self.network.delivers_raft(host, leader) || !self.network.delivers_raft(leader, host)
            })
        };
        let is_lost = |host: &usize| {
            let manager = &self.managers[*host];
            self.hosts[*host].agent.is_none()
                || manager.is_member && (manager.process.is_none() || is_cut_off(*host))
        };
        let nodes = (0..self.hosts.len()).filter(is_lost).map(|host| Shortage::Node(self.hosts[host].node));
        services.map(|(service, _)| Shortage::Containers(*service)).chain(nodes).collect()
    }

    fn reports_shortage(&self, problem: &Problem, shortage: Shortage) -> bool {
        let (kind, id) = match shortage {
            Shortage::Containers(service) => (ObjectKind::Service, service.to_string()),
            Shortage::Node(node) => (ObjectKind::Node, node.to_string()),
        };
        // A new leader lists all nodes that have not reported in one problem, as it has no data on their containers.
        let names_host = |node: &Node| {
            let is_killed = self.hosts.iter().any(|host| host.node == node.id && host.agent.is_none());
            let is_cause = match shortage {
                Shortage::Containers(service) => self
                    .committed
                    .unfinished_tasks()
                    .any(|task| (task.service, task.node) == (service, Some(node.id))),
                Shortage::Node(lost) => lost == node.id,
            };
            is_killed && is_cause && problem.cause.contains(&node.engine.hostname)
        };
        problem.affected.iter().chain([&problem.subject]).any(|it| it.kind == kind && it.id == id)
            || problem.subject.kind == ObjectKind::Cluster
                && self.committed.nodes.values().any(|it| names_host(it))
    }

    fn has_quorum(&self) -> bool {
        let members = || self.managers.iter().filter(|it| it.is_member);
        members().filter(|it| it.process.is_some()).count() * 2 > members().count()
    }

    fn is_real_problem(&self, problem: &Problem) -> bool {
        let (committed, id) = (&self.committed, &problem.subject.id);
        let is_degraded = |id: &String| {
            committed.services.values().any(|it| it.id.to_string() == *id && self.is_degraded(it))
        };
        match problem.subject.kind {
            ObjectKind::Service => {
                is_degraded(id) || problem.id == format!("constraint {id}") && self.is_on_excluded_node(id)
            }
            ObjectKind::Node => {
                let mut closed =
                    committed.nodes.values().filter(|it| it.spec.availability != Availability::Active);
                let cannot_wake = |service: &String| {
                    let mut asleep = committed.services.values().filter(|it| it.is_asleep());
                    asleep.any(|it| {
                        it.id.to_string() == *service
                            && (it.spec.keeps_data()
                                || it.spec.task.container.mounts.iter().any(|it| it.holds_data()))
                    })
                };
                closed.any(|it| it.id.to_string() == *id)
                    && problem.affected.iter().any(|it| is_degraded(&it.id) || cannot_wake(&it.id))
            }
            ObjectKind::Cluster => {
                problem.is_warning && self.managers.iter().filter(|it| it.is_member).count() == 2
            }
            ObjectKind::Stack => {
                committed.stacks.get(id).is_some_and(|it| it.status.state == StackState::Failed)
            }
            ObjectKind::Volume => committed.volumes.get(id).is_some_and(|volume| {
                // No volume fails over to a node that is paused or drained.
                let nodes = volume.copies.keys().filter_map(|it| committed.nodes.get(it));
                nodes.filter(|it| it.spec.availability == Availability::Active).count()
                    < volume.warm_copies as usize
            }),
            ObjectKind::Operator
            | ObjectKind::Image
            | ObjectKind::Task
            | ObjectKind::Secret
            | ObjectKind::Config
            | ObjectKind::Registry
            | ObjectKind::Network => false,
        }
    }

    /// Whether a task runs on a node that its constraints now exclude. A task with data stays, e.g. after a promotion.
    fn is_on_excluded_node(&self, service: &str) -> bool {
        let Some(service) = self.committed.services.values().find(|it| it.id.to_string() == service) else {
            return false;
        };
        let tasks = self.committed.tasks.values().filter(|task| task.service == service.id && task.is_live());
        let mut nodes = tasks.filter_map(|task| self.committed.nodes.get(&task.node?));
        nodes.any(|node| !service.spec.task.placement.constraints.iter().all(|it| it.matches(node)))
    }

    /// Whether the service's update is paused, or one of its live tasks is not running or has only just started.
    fn is_degraded(&self, service: &Service) -> bool {
        let state = service.update.as_ref().map(|update| update.state);
        let is_new = |task: &Task| {
            let mut containers = self.hosts.iter().filter_map(|host| host.runtime.containers.get(&task.id));
            containers.any(
                |it| matches!(it.state, FoundContainer::Running { since, .. } if self.now.since(since) < REPORT_LIMIT),
            )
        };
        let mut tasks =
            self.committed.tasks.values().filter(|task| task.service == service.id && task.is_live());
        matches!(state, Some(UpdateState::Paused | UpdateState::RollbackPaused))
            || tasks.any(|task| !self.is_task_running(task) || is_new(task))
    }

    /// Queries the leader for the overview. Returns `None` if no leader responds.
    pub fn query_overview(&mut self) -> Option<Arc<ClusterOverview>> {
        let (leader, id) = (self.leader()?, self.operator.next_request_id());
        self.checks.status.request = Some(id);
        let (incarnation, request) =
            (self.managers[leader].incarnation, Request::query(GetOverview::default()));
        self.checks.status.response = None;
        self.notify_manager(leader, incarnation, Event::Request { id, caller: Principal::Manager, request });
        self.run_until(POLL_INTERVAL, |world| world.checks.status.request.is_none());
        let overview = self.checks.status.response.take()?;
        Some(self.tamper_overview(overview))
    }

    /// Stores the response to the overview query. Returns `false` if the response belongs to another request.
    pub fn handle_overview_response(
        &mut self,
        id: RequestId,
        result: &Result<AnyResponse, ApiError>,
    ) -> bool {
        if self.checks.status.request.take_if(|request| *request == id).is_none() {
            return false;
        }
        if let Ok(AnyResponse::Overview(Some(view))) = result {
            self.checks.status.response = Some(Arc::clone(&view.overview));
        }
        true
    }

    fn tamper_overview(&mut self, overview: Arc<ClusterOverview>) -> Arc<ClusterOverview> {
        let stale = &mut self.checks.status.stale_overview;
        if self.mutator.is_active(Mutation::FreezeOverview) {
            return Arc::clone(stale.get_or_insert(overview));
        }
        if self.mutator.is_active(Mutation::KeepProblems) && overview.problems.is_empty() {
            return stale.clone().unwrap_or(overview);
        }
        *stale = Some(Arc::clone(&overview));
        overview
    }
}
