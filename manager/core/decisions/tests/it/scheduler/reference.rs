//! A reference scheduler without indexes: the rules of `swarm_manager_decisions::scheduler`, written as plain scans.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_decisions::scheduler::{FailureSource, PlacementRequest};
use swarm_model::{
    Availability, GenericDemand, GenericSupply, HostPort, Node, NodeId, NodeState, Placement, Platform,
    Resources, ServiceId, SpreadBy, TaskId, Timestamp,
};

#[derive(Default)]
pub struct ReferenceScheduler {
    pub nodes: BTreeMap<NodeId, NodeEntry>,
    pub tasks: BTreeMap<TaskId, Held>,
    pub failures: Vec<(ServiceId, u64, NodeId, FailureSource, Timestamp)>,
}

pub struct NodeEntry {
    pub node: Arc<Node>,
    pub state: NodeState,
    pub returned_at: Option<Timestamp>,
}

#[derive(Clone)]
pub struct Held {
    pub service: ServiceId,
    pub node: NodeId,
    pub reservations: Resources,
    pub host_ports: Vec<HostPort>,
    pub generic_resources: BTreeMap<String, GenericDemand>,
    pub stays: bool,
    pub starting: bool,
}

impl Held {
    /// Whether the task counts when the request's service is spread.
    fn counts_for(&self, request: &PlacementRequest<'_>) -> bool {
        self.service == request.service && self.stays
    }
}

/// The largest cluster in which the scheduler checks every node, and so always breaks ties by the lowest load.
const MAX_FULL_SCAN_NODES: usize = 64;

type Score = (u32, bool, u32, NodeId);

impl ReferenceScheduler {
    /// Checks the real scheduler's placements against the reference rules, and records them.
    pub fn verify_placements(
        &mut self,
        now: Timestamp,
        request: &PlacementRequest<'_>,
        placed: &[(TaskId, NodeId)],
    ) {
        let mut placed = placed.iter();
        for task in request.tasks {
            if let Some(placed_task) = self.tasks.get(task) {
                assert_eq!(placed.next(), Some(&(*task, placed_task.node)));
                continue;
            }
            let Some(best) = self.best_node(now, request) else { break };
            let (placed, node) = *placed.next().expect("a node fits");
            assert_eq!(placed, *task);
            if self.nodes.len() <= MAX_FULL_SCAN_NODES {
                assert_eq!(node, best);
            }
            assert!(self.fits(&self.nodes[&node].node, request));
            assert_eq!(self.rank(now, request, node), self.rank(now, request, best), "{node} and {best}");
            let PlacementRequest { service, reservations, .. } = *request;
            let host_ports = request.host_ports.to_vec();
            let generic_resources = request.generic_resources.clone();
            let (stays, starting) = (true, true);
            let placed_task =
                Held { service, node, reservations, host_ports, generic_resources, stays, starting };
            self.tasks.insert(*task, placed_task);
        }
        assert_eq!(placed.next(), None);
    }

    /// Ranks a node without its load; lower is better. Compares whether the node is a last choice, then the service's
    /// tasks in the node's outermost spread group, then those on the node.
    fn rank(&self, now: Timestamp, request: &PlacementRequest<'_>, node: NodeId) -> (bool, u32, u32) {
        let node = &self.nodes[&node].node;
        let group: Vec<String> =
            request.placement.preferences.iter().take(1).map(|by| label_value(by, node)).collect();
        let (replicas, ..) = self.score(request, node);
        (self.is_last_choice(now, request, node.id), self.tasks_in_group(request, &group), replicas)
    }

    pub fn best_node(&self, now: Timestamp, request: &PlacementRequest<'_>) -> Option<NodeId> {
        let fitting: Vec<&Node> =
            self.nodes.values().map(|member| &*member.node).filter(|node| self.fits(node, request)).collect();
        let (failing, healthy): (Vec<&Node>, Vec<&Node>) =
            fitting.into_iter().partition(|node| self.is_last_choice(now, request, node.id));
        let choice = if healthy.is_empty() { failing } else { healthy };
        self.choose(request, &choice, &mut Vec::new()).map(|(.., node)| node)
    }

    fn choose(
        &self,
        request: &PlacementRequest<'_>,
        nodes: &[&Node],
        path: &mut Vec<String>,
    ) -> Option<Score> {
        let Some(by) = request.placement.preferences.get(path.len()) else {
            return nodes.iter().map(|node| self.score(request, node)).min();
        };
        let mut groups: BTreeMap<String, Vec<&Node>> = BTreeMap::new();
        for node in nodes {
            groups.entry(label_value(by, node)).or_default().push(node);
        }
        let mut best: Option<(u32, Score)> = None;
        for (value, members) in groups {
            path.push(value);
            if let Some(score) = self.choose(request, &members, path) {
                let runner = (self.tasks_in_group(request, path), score);
                best = Some(best.map_or(runner, |best| best.min(runner)));
            }
            path.pop();
        }
        best.map(|(_, score)| score)
    }

    /// Counts the service's tasks on eligible nodes (not down or drained) whose spread labels start with `path`.
    fn tasks_in_group(&self, request: &PlacementRequest<'_>, path: &[String]) -> u32 {
        let counts = |node: NodeId| {
            self.nodes.get(&node).is_some_and(|NodeEntry { node, state, .. }| {
                let labels = request.placement.preferences.iter().map(|by| label_value(by, node));
                *state != NodeState::Down
                    && node.spec.availability != Availability::Drain
                    && matches(request.placement, node)
                    && labels.zip(path).all(|(value, wanted)| value == *wanted)
            })
        };
        let tasks = self.tasks.values();
        tasks.filter(|placed_task| placed_task.counts_for(request) && counts(placed_task.node)).count() as u32
    }

    fn score(&self, request: &PlacementRequest<'_>, node: &Node) -> Score {
        let replicas = self.tasks_on(node.id).filter(|placed_task| placed_task.counts_for(request)).count();
        let replaced = self.tasks_on(node.id).filter(|it| it.service == request.service && !it.stays).count();
        let is_tight = |of: fn(Resources) -> u64| {
            let (each, reserved) =
                (of(request.reservations), self.tasks_on(node.id).map(|it| of(it.reservations)).sum::<u64>());
            each > 0
                && (reserved + each).saturating_sub(each * replaced as u64)
                    > of(node.engine.resources) / 100 * 70
        };
        (
            replicas as u32,
            is_tight(|it| it.cpu_nanos) || is_tight(|it| it.memory_bytes),
            (self.tasks_on(node.id).count() - replaced) as u32,
            node.id,
        )
    }

    fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Held> {
        self.tasks.values().filter(move |placed_task| placed_task.node == node)
    }

    pub fn fits(&self, node: &Node, request: &PlacementRequest<'_>) -> bool {
        let state = self.nodes[&node.id].state;
        let reserved = self
            .tasks_on(node.id)
            .fold(Resources::default(), |sum, placed_task| sum.saturating_add(placed_task.reservations));
        let taken =
            |port: &HostPort| self.tasks_on(node.id).any(|placed_task| placed_task.host_ports.contains(port));
        let has_left = |(kind, need): (&String, &GenericDemand)| {
            let supply = node.engine.generic_resources.get(kind).map_or(0, GenericSupply::amount);
            let taken =
                self.tasks_on(node.id).filter_map(|placed_task| placed_task.generic_resources.get(kind));
            taken.map(|demand| demand.units_for(supply)).sum::<u64>() + need.units_for(supply) <= supply
        };
        let replicas =
            self.tasks_on(node.id).filter(|placed_task| placed_task.service == request.service).count();
        let starting = |placed_task: &&Held| placed_task.starting;
        let own = self
            .tasks_on(node.id)
            .filter(starting)
            .filter(|placed_task| placed_task.service == request.service)
            .count();
        own < 64usize.saturating_sub(self.tasks_on(node.id).filter(starting).count()).max(1)
            && request.required_node.is_none_or(|only| only == node.id)
            && state == NodeState::Ready
            && node.spec.availability == Availability::Active
            && request.reservations.fits_in(node.engine.resources.saturating_sub(reserved))
            && matches(request.placement, node)
            && !request.host_ports.iter().any(taken)
            && request.generic_resources.iter().all(has_left)
            && request.placement.max_replicas_per_node.is_none_or(|limit| replicas < limit as usize)
    }

    fn is_last_choice(&self, now: Timestamp, request: &PlacementRequest<'_>, node: NodeId) -> bool {
        let recent = self.failures.iter().filter(|(service, _, on, _, at)| {
            (*service, *on) == (request.service, node) && now.since(*at) < Duration::from_secs(300)
        });
        let of_this = recent.clone().filter(|(_, revision, ..)| *revision == request.revision).count();
        let refused = recent.filter(|(.., fault, _)| *fault == FailureSource::Node);
        let revisions: Vec<u64> = refused.map(|(_, revision, ..)| *revision).collect();
        let returned = self.nodes[&node].returned_at;
        of_this >= 5
            || revisions.iter().any(|revision| *revision != revisions[0])
            || returned.is_some_and(|at| now.since(at) < Duration::from_secs(30))
    }
}

pub fn matches(placement: &Placement, node: &Node) -> bool {
    let platform = |p: &Platform| {
        p.os == node.engine.platform.os
            && Platform::canonical_arch(&p.arch) == Platform::canonical_arch(&node.engine.platform.arch)
    };
    placement.constraints.iter().all(|constraint| constraint.matches(node))
        && placement.devices.iter().all(|device| node.engine.devices.contains(device))
        && (placement.platforms.is_empty() || placement.platforms.iter().any(platform))
}

fn label_value(by: &SpreadBy, node: &Node) -> String {
    match by {
        SpreadBy::NodeLabel(key) => node.spec.labels.get(key),
        SpreadBy::EngineLabel(key) => node.engine.labels.get(key),
        SpreadBy::Other(_) => None,
    }
    .cloned()
    .unwrap_or_default()
}
