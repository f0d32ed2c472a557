//! Times the scheduler on one cluster, and passes its decisions to the checker. The scheduler never blocks, so its
//! thread's CPU time equals its run time on a dedicated core.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use rustix::time::{ClockId, clock_gettime};
use swarm_manager_core::scheduler::{NodeStatus, Peak, PlacementRequest, Scheduler};
use swarm_model::{NodeId, NodeState, Placement, TaskId, Timestamp};

use super::check::{PlacementStep, check};
use super::workload::{ServiceKind, hosts, service_id, splitmix64, task_id};

const READY: NodeStatus<'_> = NodeStatus {
    state: NodeState::Ready,
    since: Timestamp::ZERO,
    pressure_reason: None,
    is_disk_full: false,
};

#[derive(Debug)]
pub struct Measurement {
    pub placements_per_s: f64,
    /// The rate at which tasks are removed and replaced, with one task per plan.
    pub replacements_per_s: f64,
    /// The longest time to plan a whole service. The first plans also build their placement class.
    pub slowest_plan: Duration,
    pub add_nodes_time: Duration,
    /// The number of placements that were compared with every node.
    pub fully_compared: usize,
}

struct SchedulerRun {
    scheduler: Scheduler,
    placements: Vec<Placement>,
    steps: Vec<PlacementStep>,
    slowest_plan: Duration,
}

/// Places `tasks` in services of `replicas` on `nodes` nodes, then replaces single tasks.
pub fn measure(nodes: u32, tasks: u32, replicas: u32, replacements: u32) -> anyhow::Result<Measurement> {
    let hosts = hosts(nodes, tasks);
    let model_nodes: Vec<_> = (0..).zip(&hosts).map(|(index, host)| host.node(index)).collect();
    let services = tasks.div_ceil(replicas);
    let mut run = SchedulerRun {
        scheduler: Scheduler::new(),
        placements: (0..services).map(|service| ServiceKind::for_service(service).placement()).collect(),
        steps: Vec::with_capacity(tasks as usize + 2 * replacements as usize),
        slowest_plan: Duration::ZERO,
    };
    let start = cpu_time();
    model_nodes.iter().for_each(|node| run.scheduler.upsert_node(node, READY));
    let add_nodes_time = cpu_time() - start;
    // Use reports make the ranks include memory, as in a real cluster.
    model_nodes.iter().for_each(|node| run.scheduler.set_outside_use(node.id, Some(0)));
    (0..services).for_each(|service| {
        run.scheduler.set_peak(service_id(service), Some(Peak { bytes: 1 << 20, is_settled: true }))
    });
    run.scheduler.set_typical_task(1 << 20);

    let mut placing = Duration::ZERO;
    for service in 0..services {
        let range = service * replicas..tasks.min((service + 1) * replicas);
        let ids: Vec<TaskId> = range.map(task_id).collect();
        placing += run.place(service, &ids)?;
    }
    let replacing = run.replace(tasks, replacements, replicas)?;
    let fully_compared = check(&hosts, services, &run.steps, tasks as usize)?;
    Ok(Measurement {
        placements_per_s: f64::from(tasks) / placing.as_secs_f64(),
        replacements_per_s: f64::from(replacements) / replacing.as_secs_f64(),
        slowest_plan: run.slowest_plan,
        add_nodes_time,
        fully_compared,
    })
}

impl SchedulerRun {
    fn place(&mut self, service: u32, ids: &[TaskId]) -> anyhow::Result<Duration> {
        let request = PlacementRequest {
            service: service_id(service),
            revision: 1,
            placement: &self.placements[service as usize],
            reservations: ServiceKind::for_service(service).reservations,
            host_ports: &[],
            required_node: None,
            is_global: false,
            starts_first: true,
            tasks: ids,
            generic_resources: &BTreeMap::new(),
        };
        let start = cpu_time();
        let plan = self.scheduler.place_tasks(Timestamp::ZERO, &request);
        // Mark all tasks as started, because a node accepts only a limited number of starting tasks.
        plan.placed.iter().for_each(|(task, _)| self.scheduler.task_started(*task));
        let took = cpu_time() - start;
        self.slowest_plan = self.slowest_plan.max(took);
        ensure!(plan.rejection.is_none(), "service {service} was refused: {:?}", plan.rejection);
        ensure!(
            plan.placed.iter().map(|(task, _)| task).eq(ids),
            "service {service}: other tasks were placed"
        );
        self.steps.extend(plan.placed.iter().map(|(_, node)| PlacementStep::Place { service, node: *node }));
        Ok(took)
    }

    /// Removes pseudo-random tasks one at a time, and places a replacement for each.
    fn replace(&mut self, tasks: u32, replacements: u32, replicas: u32) -> anyhow::Result<Duration> {
        let mut live: Vec<(TaskId, NodeId)> =
            (0..tasks).map(|task| (task_id(task), self.steps[task as usize].node())).collect();
        let mut replacing = Duration::ZERO;
        for n in 0..replacements {
            let victim = (splitmix64(n.into()) % u64::from(tasks)) as u32;
            let service = victim / replicas;
            let (old, node) = live[victim as usize];
            self.steps.push(PlacementStep::Remove { service, node });
            let new = task_id(tasks + n);
            let start = cpu_time();
            self.scheduler.remove_task(old);
            replacing += cpu_time() - start;
            replacing += self.place(service, &[new])?;
            let placed = self.steps.last().expect("it was just placed").node();
            live[victim as usize] = (new, placed);
        }
        Ok(replacing)
    }
}

fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).expect("less than a second"))
}
