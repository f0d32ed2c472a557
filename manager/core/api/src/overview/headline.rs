//! The overview's headline and the detail line below it.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{Availability, Lifecycle, NodeState, ObjectKind, StackState, StackStatus, Timestamp};

use super::view::{ClusterOverview, Problem, ServiceOverview};
use crate::observed::raft_membership::ManagerStatus;
use crate::store::Store;
use crate::views::wording::{capitalize, count_with_noun};

/// The maximum number of stopped services, and of rolled-back stacks, that are listed by name.
const MAX_LISTED_NAMES: usize = 5;
const ROLLBACK_DISPLAY_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) fn summarize_problems(problems: &[Problem]) -> String {
    let only_warnings = problems.iter().all(|problem| problem.is_warning);
    let counted = problems.iter().filter(|problem| problem.is_warning == only_warnings);
    let distinct: BTreeSet<_> = counted.map(|problem| &problem.subject).collect();
    let kinds: Vec<ObjectKind> = distinct.iter().map(|subject| subject.kind).collect();
    if kinds.is_empty() {
        return "All is well".to_owned();
    }
    let of = |kind: ObjectKind| match (kinds.iter().filter(|it| **it == kind).count(), kind) {
        (0, _) => None,
        (_, ObjectKind::Cluster) => Some("the cluster".to_owned()),
        (number, kind) => Some(count_with_noun(number, kind.name())),
    };
    let order =
        [ObjectKind::Service, ObjectKind::Node, ObjectKind::Stack, ObjectKind::Volume, ObjectKind::Cluster];
    let subjects: Vec<String> = order.into_iter().filter_map(of).collect();
    let all = match &subjects[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        all => all.concat(),
    };
    let is_one = subjects.len() == 1 && (kinds.len() == 1 || kinds[0] == ObjectKind::Cluster);
    capitalize(&match (only_warnings, is_one) {
        (false, true) => format!("{all} needs attention"),
        (false, false) => format!("{all} need attention"),
        (true, _) => format!("{all} will soon need attention"),
    })
}

/// Summarizes the healthy parts. `unresponsive` counts the nodes with a stale report that are not marked down yet.
pub(super) fn describe_healthy_parts(overview: &ClusterOverview, unresponsive: usize) -> String {
    let services = describe_services(overview)
        + &list_services(overview, "asleep", |it| it.lifecycle == Lifecycle::Asleep)
        + &list_services(overview, "stopped", |it| it.lifecycle == Lifecycle::Stopped)
        + &list_services(overview, "expired", |it| it.lifecycle == Lifecycle::Expired);
    let nodes = &overview.nodes;
    let ready = nodes.iter().filter(|node| node.view.state == NodeState::Ready).count() - unresponsive;
    let managers = nodes.iter().filter_map(|node| node.view.manager_status);
    let managers: Vec<ManagerStatus> = managers.collect();
    let reachable =
        |status: &&ManagerStatus| matches!(status, ManagerStatus::Leader | ManagerStatus::Reachable);
    let reachable = managers.iter().filter(reachable).count();
    let of = |some: usize, all: usize, what: &str| match (some, all) {
        (1, 1) => format!("the {what}"),
        (some, all) if some == all => format!("all {all} {what}s"),
        (some, all) => format!("{some} of {all} {what}s"),
    };
    let verb = if nodes.len() == 1 { "is" } else { "are" };
    let ready =
        format!("{} {verb} ready{}", of(ready, nodes.len(), "node"), describe_inactive_nodes(overview));
    let reachable =
        (managers.len() > 1).then(|| format!(", {} are reachable", of(reachable, managers.len(), "manager")));
    format!("{services} {}{}.", capitalize(&ready), reachable.unwrap_or_default()).trim_start().to_owned()
}

/// Describes the nodes that are ready but accept no tasks, e.g. ` (1 drained, 2 paused)`.
fn describe_inactive_nodes(overview: &ClusterOverview) -> String {
    let ready = overview.nodes.iter().filter(|node| node.view.state == NodeState::Ready);
    let part = |word: &str, which: &[Availability]| {
        let count = ready.clone().filter(|node| which.contains(&node.view.node.spec.availability)).count();
        (count > 0).then(|| format!("{count} {word}"))
    };
    let drained = part("drained", &[Availability::Drain, Availability::DrainWithData]);
    let parts: Vec<String> = drained.into_iter().chain(part("paused", &[Availability::Pause])).collect();
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) }
}

fn describe_services(overview: &ClusterOverview) -> String {
    let total = overview.services.len();
    let bad = overview.services.iter().filter(|service| service.has_problem).count();
    let is_healthy = |service: &&ServiceOverview| !service.has_problem;
    let well: BTreeSet<&str> =
        overview.services.iter().filter(is_healthy).map(|it| &*it.summary.id).collect();
    let moving = overview.activities.iter().filter(|it| it.subject.kind == ObjectKind::Service);
    let moving = moving.filter(|it| well.contains(&*it.subject.id)).count();
    let well = overview
        .services
        .iter()
        .filter(|it| is_healthy(it) && !it.summary.lifecycle.stops_tasks())
        .filter(|it| !it.summary.has_completed())
        .count()
        .saturating_sub(moving);
    let changing = match moving {
        0 => String::new(),
        1 => ", one is starting or updating".to_owned(),
        moving => format!(", {moving} are starting or updating"),
    };
    match (total, bad, well) {
        (0, _, _) => "No services yet.".to_owned(),
        (_, _, 0) if moving > 0 => {
            format!("{} starting or updating.", capitalize(&count_with_noun(moving, "service")))
        }
        (_, _, 0) => String::new(),
        (_, 0, 1) => format!("One service is running normally{changing}."),
        (_, 0, well) if well == total => format!("All {well} services are running normally."),
        (_, 0, well) => format!("{well} services are running normally{changing}."),
        (_, _, 1) => format!("One other service is running normally{changing}."),
        (_, _, well) => format!("The other {well} services are running normally{changing}."),
    }
}

/// Lists the services that are in `state`, e.g. ` Stopped: db, web.`
fn list_services(
    overview: &ClusterOverview,
    state: &str,
    has_state: fn(&super::ServiceSummary) -> bool,
) -> String {
    let listed = overview.services.iter().filter(|service| has_state(&service.summary));
    let names: Vec<&str> = listed.map(|service| service.summary.name.as_str()).collect();
    match names.len() {
        0 => String::new(),
        1..=MAX_LISTED_NAMES => format!(" {}: {}.", capitalize(state), names.join(", ")),
        more => format!(" {more} services are {state}."),
    }
}

/// Lists the stacks that were recently rolled back, which operators may miss if `up` had already returned.
pub(super) fn describe_rollbacks(store: &Store, now: Timestamp) -> String {
    let is_recent = |status: &StackStatus| {
        status.state == StackState::RolledBack && now.since(status.since) < ROLLBACK_DISPLAY_PERIOD
    };
    let stacks = store.stacks().filter(|stack| is_recent(&stack.status)).take(MAX_LISTED_NAMES);
    let notes =
        stacks.map(|stack| format!(" Stack {} was rolled back: {}.", stack.name, stack.status.message));
    notes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::view::Subject;

    #[test]
    fn a_node_with_two_problems_is_counted_once() {
        let problem = |node: &str, state: &str| {
            Problem::new(
                format!("{state} {node}"),
                Subject { kind: ObjectKind::Node, id: node.to_owned(), name: node.to_owned() },
                state,
                Timestamp::from_micros(0),
                String::new(),
            )
        };
        assert_eq!(
            summarize_problems(&[problem("a", "clock"), problem("a", "disk")]),
            "One node needs attention"
        );
        assert_eq!(
            summarize_problems(&[problem("a", "clock"), problem("b", "disk")]),
            "Two nodes need attention"
        );
    }
}
