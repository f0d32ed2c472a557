//! Problems with a node's identity: a second machine has it, its host was reinstalled, or its certificate has expired.
//! Also notices about tokens that expire soon.

use std::collections::BTreeSet;

use swarm_model::{DowntimeCause, Node, NodeRole, NodeState, ObjectKind, Timestamp};

use super::view::{NodeOverview, Problem, Remedy, Subject};
use crate::observed::raft_membership::ManagerStatus;
use crate::views::{LeaderView, wording};

pub(super) fn duplicate_machine_problems(view: &LeaderView<'_>, node: &Node, now: Timestamp) -> Vec<Problem> {
    let Some(facts) = view.observed.node_facts.get(&node.id) else { return Vec::new() };
    let addresses: BTreeSet<_> = facts.machines.duplicate_addresses(now).collect();
    let problem = |address: std::net::Ipv4Addr| {
        let (name, original) = (wording::node_name(node), node.engine.data_address);
        let is_shared = address == original;
        let host = if is_shared { format!("the second machine at {address}") } else { address.to_string() };
        let mut remedies = vec![Remedy::on_host(&host, "swarmctl cluster leave --force")];
        if view.observed.fleet.state(node.id) == NodeState::Down
            && view.observed.fleet.is_host_gone(node.id, now)
        {
            let take_over =
                Remedy::on_host(&host, &format!("swarmctl cluster reconnect --advertise-addr {address}"));
            remedies.push(
                take_over.with_caution("replaces the node and loses all writes since the disk was copied"),
            );
        }
        Problem {
            remedies,
            ..Problem::new(
                format!("duplicate {} {address}", node.id),
                Subject { kind: ObjectKind::Node, id: node.id.to_string(), name: name.clone() },
                "has a duplicate",
                now,
                format!(
                    "a second machine at {address} has the same identity as {name} ({original}), e.g. from a \
                     cloned disk; the second machine runs no tasks, and can join as a new node after it has left"
                ),
            )
        }
    };
    addresses.into_iter().map(problem).collect()
}

/// Returns the problem of a disconnected node that a restart cannot bring back.
pub(super) fn rejoin_blocker(
    view: &LeaderView<'_>,
    overview: &NodeOverview,
    has_data: impl Fn() -> bool,
    new_problem: impl Fn(&str, String, Vec<Remedy>) -> Problem,
) -> Option<Problem> {
    let node = &overview.view.node;
    let fleet = &view.observed.fleet;
    if fleet.session(node.id).is_some() && fleet.accepts_tasks_with_data(node.id) {
        return None;
    }
    let is_replacement = |other: &Node| {
        other.created_at > node.created_at
            && other.engine.data_address == node.engine.data_address
            && fleet.session(other.id).is_some()
    };
    if fleet.state(node.id) == NodeState::Down || fleet.report_stale_at(node.id).is_some() {
        let mut same_hostname = view.store.nodes_by_hostname(&node.engine.hostname);
        if let Some(replacement) = same_hostname.find(|other| is_replacement(other)) {
            let cause = format!(
                "the host joined again as node {}, e.g. after it was reinstalled; remove its old entry",
                replacement.id
            );
            return Some(new_problem("replaced", cause, vec![removal_remedy(view, overview, has_data())]));
        }
    }
    // Report only workers, because a manager with an expired certificate issues a new one to itself.
    let is_expired =
        view.observed.node_facts.get(&node.id).is_some_and(|facts| facts.has_expired_certificate);
    (is_expired && node.acting_role() == NodeRole::Worker).then(|| {
        let cause = format!(
            "the node's certificate has expired, so the managers reject the node; get a \
             join command with `swarmctl cluster join-token` and run it on {}, which keeps its identity and data",
            wording::command_host(view.store, node)
        );
        let role = match node.spec.role {
            NodeRole::Worker => "worker",
            NodeRole::Manager => "manager",
        };
        let remedies = vec![Remedy::on_any_host(format!("swarmctl cluster join-token {role}"))];
Problem { can_rejoin: true, ..new_problem("certificate expired", cause, remedies) }
    })
}

/// Returns the command that removes a disconnected node. A manager that is still in the quorum cannot be removed.
pub(super) fn removal_remedy(view: &LeaderView<'_>, overview: &NodeOverview, has_data: bool) -> Remedy {
    let node = &overview.view.node;
    let name = view.store.node_argument(node);
    if matches!(overview.view.manager_status, Some(ManagerStatus::Reachable | ManagerStatus::Leader)) {
        return Remedy::on_host(&wording::command_host(view.store, node), "swarmctl cluster doctor");
    }
    let has_left = view.observed.fleet.downtime_cause(node.id) == Some(Some(DowntimeCause::Left));
    let needs_force = overview.view.manager_status.is_some()
        || overview.view.state != NodeState::Down
        || !has_left && has_data;
    let force = if needs_force { "--force " } else { "" };
    let caution = match (has_data, view.observed.failovers.recovering_services.is_empty()) {
        (true, true) => "abandons the data on that node",
        (true, false) => "abandons the data on that node; first wait for the failover in progress",
        (false, _) => "",
    };
    Remedy::on_any_host(format!("swarmctl node rm {force}{name}")).with_caution(caution)
}

pub(super) fn token_notices(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let notice = |account: &swarm_model::OperatorAccount| {
        let subject = Subject {
            kind: ObjectKind::Cluster,
            id: view.store.cluster()?.id.to_string(),
            name: "cluster".to_owned(),
        };
        let problem = Problem::new(
            format!("token {}", account.id),
            subject,
            "token expires soon",
            now,
            account.expiry_warning(now)?,
        );
        Some(Problem {
            is_warning: true,
            remedies: vec![Remedy::on_any_host("swarmctl token ls")],
            ..problem
        })
    };
    view.store.operators().accounts().filter_map(|it| notice(it)).collect()
}
