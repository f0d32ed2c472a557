//! Problems from the health checks of nodes. Faults with a common cause become one problem.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    ClusterEncryption, FaultScope, Node, NodeCheck, NodeFault, NodeId, ServiceId, Task, Timestamp,
};

use super::nodes;
use super::view::{NodeOverview, Problem, Remedy, Subject};
use crate::observed::node_health::ReportFreshness;
use crate::views::{LeaderView, wording};

/// The maximum number of broken tunnels that are reported. Others appear once these are fixed.
const MAX_TUNNEL_PROBLEMS: usize = 10;
const MAX_AFFECTED_OBJECTS: usize = 100;

type LocatedFault<'a> = (&'a Node, &'a NodeFault, &'a str);

pub(super) fn fault_problems(
    view: &LeaderView<'_>,
    overviews: &[NodeOverview],
    now: Timestamp,
) -> Vec<Problem> {
    let faults = overviews.iter().flat_map(|overview| {
        let faults = overview.view.health.faults.iter();
        faults.map(|(fault, message)| (&*overview.view.node, fault, message.as_str()))
    });
    let faults: Vec<LocatedFault<'_>> = faults.collect();
    let mut problems: Vec<Problem> = overviews.iter().filter_map(stale_health_problem).collect();
    problems.extend(node_problems(&faults, now));
    problems.extend(backend_problems(view, &faults, now));
    problems.extend(tunnel_problems(view, &tunnel_faults(view, &faults, now), now));
    problems.extend(task_problems(view, &faults, now));
    problems
}

fn add_affected(problem: &mut Problem, subject: Subject) {
    if problem.subject != subject
        && problem.affected.len() < MAX_AFFECTED_OBJECTS
        && !problem.affected.contains(&subject)
    {
        problem.affected.push(subject);
    }
}

fn stale_health_problem(overview: &NodeOverview) -> Option<Problem> {
    let ReportFreshness::Stale(since) = overview.view.health.freshness else { return None };
    let node = &overview.view.node;
    let cause =
        "the node is connected, but its health checks do not finish; a disk may be unresponsive".to_owned();
    let id = format!("checks {}", node.id);
    Some(Problem {
        remedies: vec![Remedy::on_host(&wording::node_name(node), "journalctl -u swarmd")],
        ..Problem::new(id, nodes::node_subject(node), "health unknown", since, cause)
    })
}

/// Reports node-wide faults, except faults that stop new tasks, which `node_problem` reports. All wrong clocks form
/// one problem, because the leader's clock may be the wrong one.
fn node_problems(faults: &[LocatedFault<'_>], now: Timestamp) -> Vec<Problem> {
    let mut problems: BTreeMap<String, Problem> = BTreeMap::new();
    for (node, fault, message) in faults.iter().filter(|(_, fault, _)| fault.scope == FaultScope::Node) {
        let name = wording::node_name(node);
        let (state, command) = match fault.check {
            NodeCheck::Clock => ("clock is wrong", "timedatectl set-ntp true"),
            NodeCheck::Raft => ("cut off from a manager", "swarmctl cluster doctor"),
            NodeCheck::Logs => ("logs are not forwarded", "journalctl -u swarmd"),
            NodeCheck::Disk => ("disk is nearly full", "df -h"),
            NodeCheck::Network | NodeCheck::Tunnel => ("network is broken", "swarmctl cluster doctor"),
            NodeCheck::Runtime
            | NodeCheck::Mounts
            | NodeCheck::Ports
            | NodeCheck::Proxy
            | NodeCheck::Data => ("check fails", "swarmctl cluster doctor"),
        };
        let is_clock = fault.check == NodeCheck::Clock;
        let id = if is_clock { "clocks".to_owned() } else { format!("{state} {}", node.id) };
        let mut remedies =
            if fault.check == NodeCheck::Disk { nodes::full_disk_remedies() } else { Vec::new() };
        remedies.push(Remedy::on_host(&name, command));
        let problem = problems.entry(id.clone()).or_insert_with(|| Problem {
            is_warning: is_clock || fault.check == NodeCheck::Logs,
            remedies,
            ..Problem::new(id, nodes::node_subject(node), state, now, (*message).to_owned())
        });
        add_affected(problem, nodes::node_subject(node));
    }
    problems.into_values().collect()
}

/// Reports faults that take a node's tasks out of load balancing. Disk faults list services left without a task.
fn backend_problems(view: &LeaderView<'_>, faults: &[LocatedFault<'_>], now: Timestamp) -> Vec<Problem> {
    let faults = faults.iter().filter(|(_, fault, _)| fault.scope.affects_backends());
    let failing_disks: BTreeSet<NodeId> = faults
        .clone()
        .filter(|(_, fault, _)| fault.check == NodeCheck::Disk)
        .map(|(node, ..)| node.id)
        .collect();
    let serves = |task: &&Arc<Task>| view.observed.serving.is_running(task.id);
    let is_stranded = |service: &ServiceId| {
        let mut nodes = view.store.tasks_of_service(*service).filter(serves).filter_map(|task| task.node);
        nodes.all(|node| failing_disks.contains(&node))
    };
    let describe = |(node, fault, message): &LocatedFault<'_>| {
        let is_disk = fault.check == NodeCheck::Disk;
        let (state, command) = match fault.check {
            NodeCheck::Disk => ("disk fails writes", "journalctl -k -n 20"),
            NodeCheck::Proxy => ("proxy is not responding", "journalctl -u swarmd"),
            _ => ("check fails", "swarmctl cluster doctor"),
        };
        let id = format!("{state} {}", node.id);
        let mut problem = Problem::new(id, nodes::node_subject(node), state, now, (*message).to_owned());
        problem.remedies.push(Remedy::on_host(&wording::node_name(node), command));
        if is_disk && fault.scope == FaultScope::Backends {
            // A completely full disk fails writes too.
            problem.remedies.extend(nodes::full_disk_remedies());
        }
        let tasks = view.store.tasks_on_node(node.id).filter(|task| is_disk && serves(task));
        let services: BTreeSet<ServiceId> = tasks.map(|task| task.service).collect();
        for service in services.into_iter().filter(is_stranded).filter_map(|id| view.store.service(id)) {
            add_affected(&mut problem, Subject::service(service.id, &service.spec.name));
        }
        problem
    };
    faults.map(describe).collect()
}

/// Returns the faults of tunnels, except those with an unreachable end, which `node_problem` reports.
fn tunnel_faults<'a>(
    view: &LeaderView<'_>,
    faults: &[LocatedFault<'a>],
    now: Timestamp,
) -> Vec<LocatedFault<'a>> {
    let unreachable = view.store.nodes().filter(|node| view.observed.is_unreachable(node, view.store, now));
    let unreachable: BTreeSet<u16> = unreachable.map(|node| node.index).collect();
    let is_shown = |(node, fault, _): &LocatedFault<'_>| {
        let FaultScope::Peer(peer) = fault.scope else { return false };
        !unreachable.contains(&peer) && !unreachable.contains(&node.index)
    };
    faults.iter().copied().filter(is_shown).collect()
}

/// Groups broken tunnels by the node that has the most of them, which is their likely cause.
fn tunnel_problems(view: &LeaderView<'_>, faults: &[LocatedFault<'_>], now: Timestamp) -> Vec<Problem> {
    let mut broken: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, fault, _) in faults {
        if let FaultScope::Peer(index) = fault.scope
            && let Some(peer) = view.store.node_by_index(index)
        {
            broken.entry(node.id).or_default().insert(peer);
            broken.entry(peer).or_default().insert(node.id);
        }
    }
    let mut problems = Vec::new();
    while problems.len() < MAX_TUNNEL_PROBLEMS
        && let Some(worst) = broken.iter().max_by_key(|(_, peers)| peers.len()).map(|(node, _)| *node)
        && let Some(peers) = broken.remove(&worst)
    {
        broken.retain(|_, others| !(others.remove(&worst) && others.is_empty()));
        let is_involved =
            |node: &Node, index| node.id == worst || view.store.node_by_index(index) == Some(worst);
        let own = faults.iter().filter(
            |(node, fault, _)| matches!(fault.scope, FaultScope::Peer(index) if is_involved(node, index)),
        );
        // Only the node behind NAT or a slow link knows the cause, so the most detailed report is shown.
        let dropped =
            own.map(|(_, fault, _)| fault.detail.as_str()).max_by_key(|it| it.len()).unwrap_or_default();
        problems.extend(tunnel_problem(view, worst, &peers, dropped, now));
    }
    problems
}

fn tunnel_problem(
    view: &LeaderView<'_>,
    node: NodeId,
    peers: &BTreeSet<NodeId>,
    dropped: &str,
    now: Timestamp,
) -> Option<Problem> {
    let (node, cluster) = (view.store.node(node)?, view.store.cluster()?);
    let peers = peers.iter().filter_map(|peer| view.store.node(*peer));
    let mut names: Vec<String> = peers.clone().map(|peer| wording::node_name(peer)).collect();
    names.sort();
    let port = cluster.data_port.0;
    let ports = match cluster.encryption {
        ClusterEncryption::Off => format!("port {port}"),
        ClusterEncryption::Starting | ClusterEncryption::On => format!("ports {port} to {}", port + 2),
    };
    let (from, to) = (wording::node_name(node), wording::join_names(&names, names.len()));
    let tunnel = format!("the tunnel from {from} to {to}");
    let cause = match dropped {
        "" => {
            format!("no traffic passes through {tunnel}; allow UDP {ports} between them in both directions")
        }
        dropped => format!("{tunnel} drops {dropped}"),
    };
    let id = format!("tunnel {}", node.id);
    let mut problem = Problem::new(id, nodes::node_subject(node), "tunnel is broken", now, cause);
    problem.remedies.push(Remedy::on_any_host("swarmctl network doctor"));
    peers.for_each(|peer| add_affected(&mut problem, nodes::node_subject(peer)));
    Some(problem)
}

/// Reports one problem per service with closed ports, and one per file system that hangs or directory that is missing.
fn task_problems(view: &LeaderView<'_>, faults: &[LocatedFault<'_>], now: Timestamp) -> Vec<Problem> {
    let mut problems: BTreeMap<String, (Problem, usize)> = BTreeMap::new();
    for (node, fault, message) in faults {
        let FaultScope::Task(task) = fault.scope else { continue };
        let Some(service) = view.store.task(task).and_then(|task| view.store.service(task.service)) else {
            continue;
        };
        let (name, host) = (&service.spec.name, wording::node_name(node));
        let (id, state, remedy) = if fault.check == NodeCheck::Ports {
            let logs = Remedy::on_any_host(format!("swarmctl service logs --tail 20 {name}"));
            (format!("ports {}", service.id), "port is closed", logs)
        } else if fault.check == NodeCheck::Data {
            // A restart is not offered, because it would cut the service off from data that was only moved.
            let backups = Remedy::on_any_host("swarmctl volume ls");
            (format!("data {} {}", node.id, fault.detail), "data is missing", backups)
        } else {
            let logs = Remedy::on_host(&host, "journalctl -k -n 20");
            (format!("mount {}", fault.detail), "mount is broken", logs)
        };
        let subject = Subject::service(service.id, name);
        let (problem, tasks) = problems.entry(id.clone()).or_insert_with(|| {
            let first = Problem::new(id, subject.clone(), state, now, format!("on {host}, {message}"));
            (Problem { remedies: vec![remedy], ..first }, 0)
        });
        *tasks += 1;
        add_affected(problem, subject);
    }
    let finish = |(problem, tasks): (Problem, usize)| match tasks {
        1 => problem,
        _ => Problem { cause: format!("{} ({tasks} tasks are affected)", problem.cause), ..problem },
    };
    problems.into_values().map(finish).collect()
}
