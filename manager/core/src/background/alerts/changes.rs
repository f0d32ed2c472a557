//! Decides which problems to announce and which to resolve.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::api::{ClusterOverview, Problem};
use swarm_model::{AnnouncedProblem, NodeState};

use super::Alert;

/// A problem must be present, or absent, for this long before the change is sent.
const DEBOUNCE_TIME: Duration = Duration::from_secs(5);
/// The time that a new leader needs to detect existing problems again. Full memory takes longest, at 75 s.
const REDISCOVERY_TIME: Duration = Duration::from_secs(90);

pub struct AlertInputs<'a> {
    problems: &'a [Problem],
    /// Each rollback is announced like a warning, and resolved when the overview no longer lists it.
    rollbacks: &'a [Problem],
    announced_notices: &'a [Problem],
    all_nodes_known: bool,
    /// The problem IDs of services with missing replicas. Their alerts stay open even if the problem disappears.
    degraded_services: BTreeSet<String>,
}

impl<'a> AlertInputs<'a> {
    pub fn from_overview(overview: &'a ClusterOverview) -> Self {
        let services = overview.services.iter().map(|it| &it.summary);
        let degraded = services.filter(|it| it.job_status.is_empty() && it.running < it.desired);
        Self {
            problems: &overview.problems,
            rollbacks: &overview.rollbacks,
            announced_notices: &overview.announced_notices,
            all_nodes_known: overview.nodes.iter().all(|it| it.view.state != NodeState::Unknown),
            degraded_services: degraded.map(|it| Problem::id_for_service(&it.id)).collect(),
        }
    }
}

/// Records when this leader observed each current or announced problem. All times count from its election.
#[derive(Default)]
pub struct ProblemTracker(BTreeMap<String, SeenInterval>);

struct SeenInterval {
    first: Duration,
    last: Duration,
}

impl ProblemTracker {
    pub fn compute_changes(
        &mut self,
        status: &AlertInputs<'_>,
        announced: &BTreeMap<String, AnnouncedProblem>,
        now: Duration,
    ) -> Vec<Alert> {
        if !status.all_nodes_known && now < REDISCOVERY_TIME {
            self.0.clear();
            return Vec::new();
        }
        let problems = status
            .problems
            .iter()
            .chain(status.rollbacks)
            .chain(status.announced_notices)
            .filter(|it| it.id != Problem::WEBHOOK_ID);
        for problem in problems.clone() {
            self.0.entry(problem.id.clone()).or_insert(SeenInterval { first: now, last: now }).last = now;
        }
        self.0.retain(|id, seen| seen.last == now || announced.contains_key(id));
        let is_new = |it: &&Problem| match announced.get(&it.id) {
            Some(sent) => sent.is_warning && !it.is_warning,
            None => now >= self.0[&it.id].first + DEBOUNCE_TIME,
        };
        let is_resolved = |id: &str| {
            let due = self.0.get(id).map_or(REDISCOVERY_TIME, |seen| seen.last + DEBOUNCE_TIME);
            now >= due && status.all_nodes_known && !status.degraded_services.contains(id)
        };
        let resolved = announced.iter().filter(|(id, _)| is_resolved(id));
        let resolved = resolved.map(|(id, sent)| Alert::resolved(id, sent));
        problems.filter(is_new).map(Alert::firing).chain(resolved).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::api::Subject;
    use swarm_model::{ObjectKind, Timestamp};

    use super::*;

    fn problem(id: &str) -> Problem {
        Problem::new(
            id.to_owned(),
            Subject { kind: ObjectKind::Service, id: "1".to_owned(), name: "web".to_owned() },
            "0 of 1 run",
            Timestamp::ZERO,
            String::new(),
        )
    }

    fn announced_problem(is_warning: bool) -> AnnouncedProblem {
        AnnouncedProblem { title: "node n1: down".to_owned(), is_warning, labels: BTreeMap::new() }
    }

    /// Runs steps of the form (seconds since the election, cluster conditions, expected alert changes).
    #[track_caller]
    fn check(announced: &[&str], steps: &[(u64, &str, &str)]) {
        let announced = announced.iter().map(|id| ((*id).to_owned(), announced_problem(false))).collect();
        let mut tracker = ProblemTracker::default();
        for (seconds, facts, expected) in steps {
            let problems = Vec::from_iter(facts.contains("problem").then(|| problem("a")));
            let status = AlertInputs {
                problems: &problems,
                rollbacks: &[],
                announced_notices: &[],
                all_nodes_known: !facts.contains("unknown"),
                degraded_services: facts.contains("degraded").then(|| "a".to_owned()).into_iter().collect(),
            };
            let changes = tracker.compute_changes(&status, &announced, Duration::from_secs(*seconds));
            let name = |it: &Alert| if matches!(it, Alert::Firing(_)) { "firing" } else { "resolved" };
            let found: String = changes.iter().map(name).collect();
            assert_eq!(found, *expected, "after {seconds} s");
        }
    }

    #[test]
    fn a_warning_is_sent_again_only_when_it_becomes_critical() {
        for (was_warning, is_warning, expected) in [(true, false, 1), (true, true, 0), (false, true, 0)] {
            let announced = [("a".to_owned(), announced_problem(was_warning))].into();
            let problems = [Problem { is_warning, ..problem("a") }];
            let status = AlertInputs {
                problems: &problems,
                rollbacks: &[],
                announced_notices: &[],
                all_nodes_known: true,
                degraded_services: BTreeSet::new(),
            };
            assert_eq!(
                ProblemTracker::default().compute_changes(&status, &announced, DEBOUNCE_TIME).len(),
                expected
            );
        }
    }

    #[test]
    fn a_rollback_is_sent_once_even_if_the_leader_changes() {
        let rollbacks = [Problem { is_warning: true, ..problem("a") }];
        let status = AlertInputs {
            announced_notices: &[],
            problems: &[],
            rollbacks: &rollbacks,
            all_nodes_known: true,
            degraded_services: BTreeSet::new(),
        };
        let sent = [("a".to_owned(), announced_problem(true))].into();
        for (announced, expected) in [(BTreeMap::new(), 1), (sent, 0)] {
            let mut tracker = ProblemTracker::default();
            assert!(tracker.compute_changes(&status, &announced, Duration::ZERO).is_empty());
            let changes = tracker.compute_changes(&status, &announced, REDISCOVERY_TIME);
            assert_eq!(changes.len(), expected);
            assert!(changes.iter().all(|it| matches!(it, Alert::Firing(_))));
        }
    }

    #[test]
    fn only_lasting_changes_are_sent() {
        check(&[], &[(0, "problem", ""), (4, "", ""), (6, "problem", ""), (11, "problem", "firing")]);
        check(&["a"], &[(0, "problem", ""), (4, "", ""), (6, "problem", ""), (11, "", "resolved")]);
    }

    #[test]
    fn a_new_leader_resolves_nothing_without_evidence() {
        check(&["a"], &[(60, "", ""), (100, "unknown", ""), (110, "degraded", ""), (120, "", "resolved")]);
    }

    #[test]
    fn unknown_nodes_delay_new_problems_for_a_limited_time() {
        let facts = "problem, unknown";
        check(&[], &[(0, facts, ""), (60, facts, ""), (90, facts, ""), (95, facts, "firing")]);
    }
}
