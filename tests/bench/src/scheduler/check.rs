//! A slow reference checker for the scheduler's decisions. It follows the documented rules and shares no code.

use std::collections::HashMap;

use anyhow::{bail, ensure};
use swarm_model::{NodeId, Resources};

use super::workload::{Host, ServiceKind, ZONES};

/// This many placements are compared with every node. The rest are only checked for validity and overall evenness.
const MAX_FULL_COMPARISONS: usize = 1_000;

#[derive(Debug, Clone, Copy)]
pub enum PlacementStep {
    Place { service: u32, node: NodeId },
    Remove { service: u32, node: NodeId },
}

impl PlacementStep {
    pub fn node(self) -> NodeId {
        match self {
            Self::Place { node, .. } | Self::Remove { node, .. } => node,
        }
    }
}

struct ClusterModel<'a> {
    hosts: &'a [Host],
    reserved: Vec<Resources>,
    tasks: Vec<u32>,
    /// Task counts, indexed by service and then by node.
    replicas: Vec<HashMap<usize, u32>>,
    /// Task counts, indexed by service and then by zone.
    zone_counts: Vec<[u32; ZONES]>,
}

/// Replays `steps`, the first `initial_placements` of which contain no removals. Returns the number of placements that
/// were compared with every node. Fails at the first placement that breaks a rule.
pub fn check(
    hosts: &[Host],
    services: u32,
    steps: &[PlacementStep],
    initial_placements: usize,
) -> anyhow::Result<usize> {
    let by_id: HashMap<NodeId, usize> = hosts.iter().enumerate().map(|(at, host)| (host.id, at)).collect();
    let mut model = ClusterModel {
        hosts,
        reserved: vec![Resources::default(); hosts.len()],
        tasks: vec![0; hosts.len()],
        replicas: vec![HashMap::new(); services as usize],
        zone_counts: vec![[0; ZONES]; services as usize],
    };
    let every = steps.len().div_ceil(MAX_FULL_COMPARISONS).max(1);
    let mut compared = 0;
    // Removals and placements alternate in the later steps, so compare the first placement at or after `due`.
    let mut due = 0;
    for (index, step) in steps.iter().enumerate() {
        let Some(at) = by_id.get(&step.node()).copied() else {
            bail!("step {index}: unknown node in {step:?}")
        };
        match *step {
            PlacementStep::Remove { service, .. } => model.remove_task(service, at)?,
            PlacementStep::Place { service, .. } => {
                ensure!(model.fits(service, at), "step {index}: {step:?} does not fit on node {at}");
                if index >= due {
                    due += every;
                    compared += 1;
                    model.check_best(service, at).map_err(|error| error.context(format!("step {index}")))?;
                }
                model.place(service, at);
            }
        }
        if index + 1 == initial_placements {
            (0..services).try_for_each(|service| model.check_even(service))?;
        }
    }
    Ok(compared)
}

impl ClusterModel<'_> {
    fn fits(&self, service: u32, at: usize) -> bool {
        let (kind, host, reserved) = (ServiceKind::for_service(service), &self.hosts[at], self.reserved[at]);
        reserved.cpu_nanos + kind.reservations.cpu_nanos <= host.capacity.cpu_nanos
            && reserved.memory_bytes + kind.reservations.memory_bytes <= host.capacity.memory_bytes
            && (host.ssd || !kind.needs_ssd)
    }

    fn replicas(&self, service: u32, at: usize) -> u32 {
        self.replicas[service as usize].get(&at).copied().unwrap_or(0)
    }

    fn place(&mut self, service: u32, at: usize) {
        self.reserved[at] = self.reserved[at].saturating_add(ServiceKind::for_service(service).reservations);
        self.tasks[at] += 1;
        *self.replicas[service as usize].entry(at).or_default() += 1;
        self.zone_counts[service as usize][self.hosts[at].zone] += 1;
    }

    fn remove_task(&mut self, service: u32, at: usize) -> anyhow::Result<()> {
        ensure!(
            self.replicas(service, at) > 0,
            "a task of service {service} ended on node {at}, which had none"
        );
        self.reserved[at] = self.reserved[at].saturating_sub(ServiceKind::for_service(service).reservations);
        self.tasks[at] -= 1;
        self.replicas[service as usize].entry(at).and_modify(|count| *count -= 1);
        self.zone_counts[service as usize][self.hosts[at].zone] -= 1;
        Ok(())
    }

    /// Checks that no eligible node has fewer tasks of the service than `chosen`. Ties are not checked: the scheduler
    /// breaks them by load, without examining every node.
    fn check_best(&self, service: u32, chosen: usize) -> anyhow::Result<()> {
        let by_zone = ServiceKind::for_service(service).by_zone;
        let score = |at: usize| {
            let zone_count =
                if by_zone { self.zone_counts[service as usize][self.hosts[at].zone] } else { 0 };
            (zone_count, self.replicas(service, at))
        };
        let ours = score(chosen);
        for at in 0..self.hosts.len() {
            let theirs = score(at);
            ensure!(
                theirs >= ours || !self.fits(service, at),
                "service {service} went to node {chosen} {ours:?}, but {at} was better: {theirs:?}"
            );
        }
        Ok(())
    }

    /// Checks that no node or zone with capacity was skipped for a fuller one. Call this only before the first removal.
    fn check_even(&self, service: u32) -> anyhow::Result<()> {
        let by_zone = ServiceKind::for_service(service).by_zone;
        let (mut most, mut least) = ([0; ZONES], [u32::MAX; ZONES]);
        for at in 0..self.hosts.len() {
            let zone = if by_zone { self.hosts[at].zone } else { 0 };
            let replicas = self.replicas(service, at);
            most[zone] = replicas.max(most[zone]);
            if self.fits(service, at) {
                least[zone] = replicas.min(least[zone]);
            }
        }
        for (most, least) in most.iter().zip(least) {
            ensure!(
                *most <= least.saturating_add(1),
                "service {service}: {most} on one node, {least} on another"
            );
        }
        if by_zone {
            let zone_counts = self.zone_counts[service as usize];
            let (most, least) = (
                zone_counts.iter().max(),
                zone_counts.iter().zip(least).filter(|(_, min_count)| *min_count < u32::MAX),
            );
            let least = least.map(|(zone_count, _)| *zone_count).min().unwrap_or(u32::MAX);
            ensure!(
                most.is_none_or(|most| *most <= least.saturating_add(1)),
                "service {service}: zones {zone_counts:?}"
            );
        }
        Ok(())
    }
}
