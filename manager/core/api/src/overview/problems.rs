//! Merges findings into problems, one for each cause.
//!
//! A service that lacks tasks because a node is down, unresponsive or drained joins that node's problem. A service that
//! waits for another service joins that service's problem. Services whose nodes reject the same image share a problem,
//! and a failed stack joins the problem of its services.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{Availability, Lifecycle, NodeId, ObjectKind, ServiceId, Timestamp};

use super::recent_changes::RecentChanges;
use super::releases::Release;
use super::service::{ServiceDiagnosis, SlotProblem};
use super::slot::{SlotCause, SlotFinding};
use super::slot_causes::MAX_REMEDIES;
use super::view::{NodeOverview, Problem, Remedy, Subject};
use super::{autoscale, cluster, faults, identity, lifecycle, nodes, route_auth, routes};
use crate::store::stack_of;
use crate::views::LeaderView;

/// The maximum number of sentences in a problem's cause, and of further objects that the problem lists.
const MAX_CAUSE_SENTENCES: usize = 3;
const MAX_AFFECTED_OBJECTS: usize = 100;

/// The problems found so far, with each object's index into `list`.
#[derive(Default)]
pub(super) struct ProblemSet {
    pub list: Vec<Problem>,
    by_node: BTreeMap<NodeId, usize>,
    /// The problems of drained or paused nodes that hold data.
    by_inactive_node: BTreeMap<NodeId, usize>,
    by_service: BTreeMap<String, usize>,
    /// The problems of rejected tasks, by the node's error, so that one missing image is one problem.
    by_rejection_reason: BTreeMap<String, usize>,
    sentence_counts: BTreeMap<usize, usize>,
}

impl ProblemSet {
    pub fn collect_problems(
        view: &LeaderView<'_>,
        services: &BTreeMap<ServiceId, ServiceDiagnosis>,
        node_overviews: &[NodeOverview],
        changes: &RecentChanges<'_>,
        now: Timestamp,
    ) -> Self {
        let mut problems = Self::default();
        let with_data = LazyCell::new(|| {
            view.store.whole().data_by_node().map(|(node, _)| node).collect::<BTreeSet<_>>()
        });
        let slot_problems = services.values().flat_map(|diagnosis| &diagnosis.slot_problems);
        let awaited: BTreeSet<NodeId> =
            slot_problems.filter_map(|slot_problem| slot_problem.finding.lost_node).collect();
        for diagnosis in node_overviews {
            let node = diagnosis.view.node.id;
            let problem = nodes::node_problem(view, diagnosis, || with_data.contains(&node), now);
            if let Some(problem) =
                problem.or_else(|| nodes::shutdown_problem(view, diagnosis, awaited.contains(&node), now))
            {
                problems.by_node.insert(diagnosis.view.node.id, problems.list.len());
                problems.push(problem);
            }
            problems.list.extend(identity::duplicate_machine_problems(view, &diagnosis.view.node, now));
        }
        let affected = services.values().filter(|diagnosis| !diagnosis.slot_problems.is_empty());
        let affected: Vec<&ServiceDiagnosis> = affected.collect();
        for diagnosis in &affected {
            problems.add_service(diagnosis, view, changes);
        }
        for diagnosis in services.values().filter(|it| it.service.lifecycle() == Lifecycle::Asleep) {
            problems.add_blocked_wake(diagnosis, view, changes, now);
        }
        lifecycle::interrupted_holds(view)
            .chain(super::restores::missing_keys(view))
            .chain(super::adoptions::obstacles(view))
            .for_each(|problem| problems.push(problem));
        for problem in faults::fault_problems(view, node_overviews, now) {
            problems.push(problem);
        }
        // A service that waits for another service joins that service's problem, if there is one.
        problems.add_outages(
            services.values().filter(|it| it.slot_problems.iter().all(|it| it.awaited_service().is_none())),
            changes,
        );
        problems.add_waiting_services(&affected);
        problems.add_outages(affected.iter().copied(), changes);
        problems.add_waiting_services(&affected);
        for problem in route_auth::auth_problems(view, now) {
            problems.push(problem);
        }
        for problem in routes::route_problems(view, now) {
            if !problems.has_error_for_service(&problem.subject.name) {
                problems.push(problem);
            }
        }
        for stack in view.store.stacks() {
            let Some(problem) = cluster::stack_problem(stack) else { continue };
            let is_ours = |name: &&String| {
                let service = view.store.service_by_name(name);
                service.is_some_and(|it| stack_of(&it.spec.labels) == Some(stack.name.as_str()))
            };
            match problems.by_service.keys().find(is_ours).map(|name| problems.by_service[name]) {
                Some(index) => problems.add_affected(index, cluster::stack_subject(stack)),
                None => problems.list.push(problem),
            }
        }
        for problem in
            cluster::cluster_problems(view, now).into_iter().chain(autoscale::autoscale_warnings(view, now))
        {
            if problem.is_warning { problems.list.push(problem) } else { problems.push(problem) }
        }
        problems
    }

    /// Adds a problem, and records it in `by_service` for each service that it affects.
    fn push(&mut self, problem: Problem) {
        let subjects = problem.affected.iter().chain([&problem.subject]);
        let services = subjects.filter(|subject| subject.kind == ObjectKind::Service);
        let names: Vec<String> = services.map(|service| service.name.clone()).collect();
        self.list.push(problem);
        for name in names {
            if !self.has_error_for_service(&name) {
                self.by_service.insert(name, self.list.len() - 1);
            }
        }
    }

    /// Whether a problem other than a warning lists the service.
    fn has_error_for_service(&self, name: &str) -> bool {
        self.by_service.get(name).is_some_and(|index| !self.list[*index].is_warning)
    }

    /// Reports the services without a ready task that no specific cause covers.
    fn add_outages<'a>(
        &mut self,
        services: impl Iterator<Item = &'a ServiceDiagnosis>,
        changes: &RecentChanges<'_>,
    ) {
        for diagnosis in services {
            let Some(outage) = diagnosis
                .outage
                .as_ref()
                .filter(|_| !self.has_error_for_service(&diagnosis.summarize_service.name))
            else {
                continue;
            };
            let awaits = diagnosis.slot_problems.iter().find(|it| it.awaited_service().is_some());
            let own: Vec<_> = [outage].into_iter().chain(awaits).collect();
            self.push_service_problem(diagnosis, &own, changes);
        }
    }

    pub fn has_service(&self, name: &str) -> bool {
        self.by_service.contains_key(name)
    }

    fn add_affected(&mut self, index: usize, subject: Subject) {
        let others = &mut self.list[index].affected;
        if others.len() < MAX_AFFECTED_OBJECTS && !others.contains(&subject) {
            others.push(subject);
        }
    }

    fn add_service(
        &mut self,
        diagnosis: &ServiceDiagnosis,
        view: &LeaderView<'_>,
        changes: &RecentChanges<'_>,
    ) {
        let mut own: Vec<&SlotProblem> = Vec::new();
        for slot_problem in &diagnosis.slot_problems {
            let lost = slot_problem.finding.lost_node.and_then(|node| self.by_node.get(&node).copied());
            match lost {
                Some(index) => self.add_to_lost_node(index, diagnosis, slot_problem),
                // The node announced its downtime and is expected back.
                None if slot_problem
                    .finding
                    .lost_node
                    .is_some_and(|it| view.observed.fleet.away_since(it).is_some()) => {}
                None if self.add_to_inactive_node(diagnosis, slot_problem, view, changes) => {}
                None if self.needs_own_problem(slot_problem, view) => own.push(slot_problem),
                None => {}
            }
        }
        if let [SlotProblem { finding: SlotFinding { cause: SlotCause::Rejected { reason, .. }, .. }, .. }] =
            own[..]
        {
            let index = *self.by_rejection_reason.entry(reason.clone()).or_insert(self.list.len());
            if index < self.list.len() {
                self.by_service.insert(diagnosis.summarize_service.name.clone(), index);
                return self.add_affected(index, diagnosis.subject());
            }
        }
        self.push_service_problem(diagnosis, &own, changes);
    }

    /// Adds a problem for the service from `own`, its failures that no other problem explains, if there are any.
    fn push_service_problem(
        &mut self,
        diagnosis: &ServiceDiagnosis,
        own: &[&SlotProblem],
        changes: &RecentChanges<'_>,
    ) {
        let Some(since) = own.iter().map(|slot_problem| slot_problem.finding.since).min() else { return };
        let (service, summary) = (&diagnosis.service, &diagnosis.summarize_service);
        let mut remedies = Vec::new();
        own.iter().for_each(|it| merge_remedies(&mut remedies, it.remedies(service, summary.running)));
        let sentences =
            own.iter().take(MAX_CAUSE_SENTENCES).map(|slot_problem| slot_problem.describe_cause(service));
        let keeps_crashing = own.iter().any(|it| {
            it.finding.is_repeated
                && matches!(it.finding.cause, SlotCause::Failed(_) | SlotCause::OutOfMemory { .. })
        });
        let release = Release::before_crashes(service, since).filter(|_| keeps_crashing);
        let sentences =
            sentences.chain(release.map(|it| format!("this began after {}", it.describe(changes.store))));
        self.by_service.insert(summary.name.clone(), self.list.len());
        self.list.push(Problem {
            id: Problem::id_for_service(&summary.id),
            subject: diagnosis.subject(),
            affected: Vec::new(),
            is_warning: false,
            state: short_state(diagnosis, own),
            since,
            cause: sentences.collect::<Vec<_>>().join("; "),
            preceding_change: changes.describe_service_change(service, since),
            can_rejoin: false,
            remedies,
        });
    }

    /// Whether the finding needs its own problem. A wait for another service needs one only if that service is missing.
    fn needs_own_problem(&self, slot_problem: &SlotProblem, view: &LeaderView<'_>) -> bool {
        match &slot_problem.finding.cause {
            SlotCause::WaitsForService { service, .. } => view.store.service_by_name(service).is_none(),
            SlotCause::OutOfMemory { .. }
            | SlotCause::Failed(_)
            | SlotCause::Unhealthy(_)
            | SlotCause::ContainerPaused
            | SlotCause::Rejected { .. }
            | SlotCause::Unschedulable(_)
            | SlotCause::NodeDown
            | SlotCause::Unknown
            | SlotCause::Exited
            | SlotCause::NoReadyTask { .. }
            | SlotCause::StartTimedOut(_)
            | SlotCause::Paused(_) => true,
        }
    }

    /// Adds slots that wait for data on a drained or paused node to that node's problem. Returns `false` if the slots
    /// have another cause.
    fn add_to_inactive_node(
        &mut self,
        diagnosis: &ServiceDiagnosis,
        slot_problem: &SlotProblem,
        view: &LeaderView<'_>,
        changes: &RecentChanges<'_>,
    ) -> bool {
        let SlotCause::Unschedulable(reason) = &slot_problem.finding.cause else { return false };
        let Some(node) = reason.inactive_node.and_then(|node| view.store.node(node)) else { return false };
        let index = *self.by_inactive_node.entry(node.id).or_insert(self.list.len());
        if index == self.list.len() {
            self.list.push(nodes::availability_problem(view, node, changes, slot_problem.finding.since));
        }
        self.add_symptom(index, diagnosis, slot_problem);
        merge_remedies(
            &mut self.list[index].remedies,
            slot_problem.remedies(&diagnosis.service, diagnosis.summarize_service.running),
        );
        true
    }

    /// Reports an asleep service that could not start. If its data is on an unavailable node, it joins the problem of that node.
    fn add_blocked_wake(
        &mut self,
        diagnosis: &ServiceDiagnosis,
        view: &LeaderView<'_>,
        changes: &RecentChanges<'_>,
        now: Timestamp,
    ) {
        let service = &diagnosis.service;
        let nodes = || {
            (1..=service.replicas())
                .filter_map(|slot| view.store.node(view.store.data_node(service, service.revision, slot)?))
        };
        let cause = format!("{} is asleep and cannot wake: its data is on this node", service.spec.name);
        if let Some(node) =
            nodes().find(|node| matches!(node.spec.availability, Availability::Drain | Availability::Pause))
        {
            let index = *self.by_inactive_node.entry(node.id).or_insert(self.list.len());
            if index == self.list.len() {
                self.list.push(nodes::availability_problem(view, node, changes, node.updated_at));
            }
            self.add_cause(index, diagnosis, &cause);
        } else if let Some(problem) = lifecycle::blocked_wake(view, service, now) {
            match nodes()
                .find_map(|node| self.by_node.get(&node.id))
                .filter(|index| !self.list[**index].is_warning)
            {
                Some(index) => self.add_cause(*index, diagnosis, &cause),
                None => self.push(problem),
            }
        }
    }

    fn add_symptom(&mut self, index: usize, diagnosis: &ServiceDiagnosis, slot_problem: &SlotProblem) {
        self.add_cause(index, diagnosis, &slot_problem.describe_cause(&diagnosis.service));
    }

    fn add_cause(&mut self, index: usize, diagnosis: &ServiceDiagnosis, cause: &str) {
        self.add_affected(index, diagnosis.subject());
        self.by_service.entry(diagnosis.summarize_service.name.clone()).or_insert(index);
        let count = self.sentence_counts.entry(index).or_default();
        *count += 1;
        let problem = &mut self.list[index];
        if *count <= MAX_CAUSE_SENTENCES {
            if !problem.cause.is_empty() {
                problem.cause.push_str("; ");
            }
            problem.cause.push_str(cause);
        }
    }

    /// Adds a service to the problem of the down or unresponsive node that affects it.
    fn add_to_lost_node(&mut self, index: usize, diagnosis: &ServiceDiagnosis, slot_problem: &SlotProblem) {
        self.add_symptom(index, diagnosis, slot_problem);
        let problem = &mut self.list[index];
        // A node with an expired certificate can rejoin with its data, so suggest no remedies that abandon data.
        if problem.can_rejoin {
            return;
        }
        // Removing the node stays the last remedy.
        let last = problem.remedies.pop();
        let remedies = slot_problem.remedies(&diagnosis.service, diagnosis.summarize_service.running);
        // Keep only the service's best remedy and those that carry a data-loss warning.
        let remedies =
            remedies.into_iter().enumerate().filter(|(index, it)| *index == 0 || !it.caution.is_empty());
        merge_remedies(&mut problem.remedies, remedies.map(|(_, remedy)| remedy).collect());
        problem.remedies.extend(last);
    }

    fn add_waiting_services(&mut self, services: &[&ServiceDiagnosis]) {
        let waiting = services.iter().flat_map(|diagnosis| {
            diagnosis.slot_problems.iter().filter_map(move |slot_problem| match &slot_problem.finding.cause {
                SlotCause::WaitsForService { service, .. } => Some((*diagnosis, service)),
                _ => None,
            })
        });
        let mut waiting: Vec<(&ServiceDiagnosis, &String)> = waiting.collect();
        // Repeat until nothing changes, because a dependency may itself be waiting for another service.
        loop {
            let before = waiting.len();
            waiting.retain(|(diagnosis, service)| {
                let Some(index) = self.by_service.get(*service).copied() else { return true };
                let name = &diagnosis.summarize_service.name;
                if !self.by_service.contains_key(name) {
                    self.by_service.insert(name.clone(), index);
                    self.add_affected(index, diagnosis.subject());
                }
                false
            });
            if waiting.len() == before {
                return;
            }
        }
    }
}

/// Adds suggested commands without duplicates, up to [`MAX_REMEDIES`]. Those without a warning come first.
fn merge_remedies(remedies: &mut Vec<Remedy>, more: Vec<Remedy>) {
    for remedy in more {
        if !remedies.contains(&remedy) {
            remedies.push(remedy);
        }
    }
    remedies.sort_by_key(|remedy| !remedy.caution.is_empty());
    remedies.truncate(MAX_REMEDIES);
}

/// Returns a service's state in a few words, e.g. `update paused`.
fn short_state(diagnosis: &ServiceDiagnosis, own: &[&SlotProblem]) -> String {
    let (running, desired) = (diagnosis.summarize_service.running, diagnosis.summarize_service.desired);
    let is_paused = own.iter().any(|slot_problem| matches!(slot_problem.finding.cause, SlotCause::Paused(_)));
    match (diagnosis.service.spec.mode.is_job(), running < desired, is_paused) {
        (true, _, true) => "job failed".to_owned(),
        (true, _, false) => "job fails".to_owned(),
        (false, true, _) => format!("{running} of {desired} run"),
        (false, false, true) => "update paused".to_owned(),
        (false, false, false) => "not stable".to_owned(),
    }
}
