//! Reports nodes that are down or about to become unavailable, and nodes that are being drained.

use std::time::Duration;

use swarm_model::{
    Availability, DowntimeCause, Node, NodeCheck, NodeFault, NodeState, ObjectKind, Timestamp,
};

use super::identity;
use super::recent_changes::RecentChanges;
use super::view::{Activity, NodeOverview, Problem, Remedy, Subject};
use crate::observed::fleet::Liveness;
use crate::observed::raft_membership::ManagerStatus;
use crate::placement::{DrainOutcome, MovePlanner};
use crate::views::{LeaderView, NodeView, wording};

/// A reboot that is faster than this is not reported.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

pub(super) fn node_subject(node: &Node) -> Subject {
    Subject { kind: ObjectKind::Node, id: node.id.to_string(), name: wording::node_name(node) }
}

pub(super) fn node_problem(
    view: &LeaderView<'_>,
    overview: &NodeOverview,
    has_data: impl Fn() -> bool,
    now: Timestamp,
) -> Option<Problem> {
    let node = &overview.view.node;
    let name = wording::command_host(view.store, node);
    let fleet = &view.observed.fleet;
    let (is_manager, message) = (overview.view.manager_status.is_some(), overview.view.message.clone());
    let start = || Remedy::on_host(&name, "systemctl restart swarmd");
    let upgrade = || Remedy::on_any_host("swarmctl cluster upgrade");
    let new = |state: &str, since, cause: String, remedies| Problem {
        remedies,
        ..Problem::new(format!("node {}", node.id), node_subject(node), state, since, cause)
    };
    let new_now = |state: &str, cause, remedies| new(state, now, cause, remedies);
    if let Some(problem) = identity::rejoin_blocker(view, overview, &has_data, new_now) {
        return Some(problem);
    }
    if let Some(away) = overview.view.away_since {
        // Announced downtime is a problem only if a restart takes too long.
        fleet.report_stale_at(node.id).filter(|at| *at <= now)?;
        let cause = "swarmd stopped and has not started again".to_owned();
        return Some(new("silent", away, cause, vec![start()]));
    }
    let late = late_heartbeat_cause(view, node, now);
    match overview.view.state {
        // Skip the node, because a single cluster-wide problem lists all nodes that have not reported.
        NodeState::Unknown => None,
        NodeState::Down => {
            let has_left = fleet.downtime_cause(node.id) == Some(Some(DowntimeCause::Left));
            let remove = identity::removal_remedy(view, overview, has_data());
            let cause = match (has_left, is_manager) {
                (true, _) => "the node left the cluster".to_owned(),
                (false, true) => format!("{message}; the node is a manager"),
                (false, false) => message,
            };
            let remedies = (!has_left).then(start).into_iter().chain([remove]).collect();
            Some(new("down", overview.view.state_since, cause, remedies))
        }
        NodeState::Ready if fleet.liveness(node.id) != Liveness::Responsive => {
            Some(new("silent", now, message, vec![start()]))
        }
        NodeState::Ready if late.is_some() => Some(new("silent", now, late?.to_owned(), vec![start()])),
        NodeState::Ready if overview.view.manager_status == Some(ManagerStatus::Unreachable) => {
            let cause = format!(
                "this manager is not responding to the leader, so it does not count towards the \
                 quorum; check that the other managers can connect to {}",
                node.manager_address.as_deref().unwrap_or("it")
            );
            Some(new("manager lost", now, cause, vec![start()]))
        }
        NodeState::Ready if !fleet.is_supported(node.id) => {
            Some(new("too old", now, message, vec![upgrade()]))
        }
        NodeState::Ready
            if view.observed.is_outdated(node.id, view.store) || !fleet.accepts_new_tasks(node.id) =>
        {
            // An agent without a session may reconnect in a moment, so it is not reported yet.
            fleet.session(node.id)?;
            let mut remedies = fleet.disk_shortage(node.id).map(|_| full_disk_remedies()).unwrap_or_default();
            remedies.push(Remedy::on_host(&name, "swarmctl cluster doctor"));
            let is_warning = !fleet.has_start_error(node.id);
            // A failing disk is reported as a separate problem.
            if (is_warning || view.observed.failovers.dead_disks.contains_key(&node.id))
                && view.observed.reported_faults(node.id).iter().any(is_failing_disk)
            {
                return None;
            }
            Some(Problem { is_warning, ..new("gets no new tasks", now, message, remedies) })
        }
        NodeState::Ready => expiring_certificate(view, node, &name, now),
    }
}

fn expiring_certificate(view: &LeaderView<'_>, node: &Node, host: &str, now: Timestamp) -> Option<Problem> {
    let left = view.observed.certificate_expires_in(node.id, now)?;
    let cause = format!(
        "the node's certificate expires in {} and has not been renewed",
        wording::duration_in_words(left, wording::Precision::Rounded)
    );
    let problem =
        Problem::new(format!("node {}", node.id), node_subject(node), "certificate ends", now, cause);
    Some(Problem {
        is_warning: true,
        remedies: vec![Remedy::on_host(host, "swarmctl cluster renew")],
        ..problem
    })
}

/// Describes a node whose heartbeats have stopped, but whose timeout is too long for it to count as unresponsive yet.
pub(super) fn late_heartbeat_cause(
    view: &LeaderView<'_>,
    node: &Node,
    now: Timestamp,
) -> Option<&'static str> {
    if view.observed.fleet.is_late_on_slow_link(node.id, now) {
        return Some("the node is not sending heartbeats; its link was slow, so it is not marked down yet");
    }
    let cause =
        "the node is not sending heartbeats, and probes from other nodes fail; it is not marked down yet";
    view.observed.is_unreachable(node, view.store, now).then_some(cause)
}

pub(super) fn full_disk_remedies() -> Vec<Remedy> {
    let prune = Remedy::on_any_host("swarmctl system prune --force");
    vec![
        Remedy::on_any_host("swarmctl system df"),
        prune.with_caution("deletes the build cache and unused cached images on all nodes"),
    ]
}

fn is_failing_disk(fault: &NodeFault) -> bool {
    fault.check == NodeCheck::Disk && fault.scope.affects_backends()
}

/// Reports a host that announced its shutdown, if it is a manager or if tasks wait for it.
pub(super) fn shutdown_problem(
    view: &LeaderView<'_>,
    overview: &NodeOverview,
    is_awaited: bool,
    now: Timestamp,
) -> Option<Problem> {
    let NodeView { node, state, state_since, away_since, manager_status, .. } = &overview.view;
    let is_off =
        away_since.is_some() && *state == NodeState::Down && now.since(*state_since) >= SHUTDOWN_GRACE;
    let role = if manager_status.is_some() { "; the node is a manager" } else { "" };
    (is_off && (is_awaited || manager_status.is_some())).then(|| Problem {
        remedies: vec![Remedy::on_host(&wording::command_host(view.store, node), "systemctl start swarmd")],
        ..Problem::new(
            format!("node {}", node.id),
            node_subject(node),
            "shut down",
            *state_since,
            format!("the host was shut down and is still offline{role}"),
        )
    })
}

/// Reports a drained or paused node that holds data for which tasks wait. The caller adds the affected services.
pub(super) fn availability_problem(
    view: &LeaderView<'_>,
    node: &Node,
    changes: &RecentChanges<'_>,
    since: Timestamp,
) -> Problem {
    let name = view.store.node_argument(node);
    let is_drained = node.spec.availability == Availability::Drain;
    let node_state = &|node| view.observed.fleet.state(node);
    let destinations = MovePlanner { store: view.store, node_state, volumes: &view.observed.volumes };
    let mut remedies =
        vec![Remedy::on_any_host(format!("swarmctl node update --availability active {name}"))];
    if is_drained
        && destinations
            .data_to_drain(node)
            .any(|data| matches!(data.drain_outcome, DrainOutcome::WillMoveTo(_)))
    {
        remedies.push(Remedy::on_any_host(format!(
            "swarmctl node update --availability drain --move-data {name}"
        )));
    }
    Problem {
        preceding_change: changes.describe_node_change(node, since),
        remedies,
        ..Problem::new(
            format!("availability {}", node.id),
            node_subject(node),
            if is_drained { "drained" } else { "paused" },
            since,
            String::new(),
        )
    }
}

pub(super) fn node_activity(
    view: &LeaderView<'_>,
    overview: &NodeOverview,
    changes: &RecentChanges<'_>,
    now: Timestamp,
) -> Option<Activity> {
    let node = &overview.view.node;
    let new = |description: String, since, progress: String, undo| Activity {
        subject: node_subject(node),
        description,
        since,
        progress: vec![progress],
        expected_end: None,
        undo,
    };
    if let Some(away) = overview.view.away_since {
        return (!overview.has_problem)
            .then(|| new("is temporarily offline".to_owned(), away, overview.view.message.clone(), None));
    }
    match node.spec.availability {
        Availability::Drain | Availability::DrainWithData if overview.view.tasks > 0 => {
            let by = changes.last_changed_by(ObjectKind::Node, &node.id.to_string(), now);
            let by = by.map_or_else(String::new, |who| format!(" by {who}"));
            let left = wording::count_with_noun(overview.view.tasks as usize, "task");
            let undo =
                format!("swarmctl node update --availability active {}", view.store.node_argument(node));
            let undo = Some(Remedy::on_any_host(undo));
            Some(new(format!("is being drained{by}"), node.updated_at, format!("{left} left"), undo))
        }
        Availability::Active | Availability::Pause | Availability::Drain | Availability::DrainWithData => {
            None
        }
    }
}

pub(super) fn ipv6_notice(view: &LeaderView<'_>, node: &Node, now: Timestamp) -> Option<Problem> {
    let has_visitors = || view.store.services().any(|it| !it.ports.is_empty() || !it.spec.routes.is_empty());
    (node.engine.lacks_ipv6_mtu && has_visitors()).then(|| {
let cause = format!("routes and published ports do not respond at this node's IPv6 address, because the interface with {} has an MTU below 1330. Raise the MTU and restart swarmd, or publish no AAAA record for the node", node.engine.data_address);
Problem { is_warning: true, ..Problem::new(format!("ipv6 {}", node.id), node_subject(node), "serves only IPv4", now, cause) } })
}
