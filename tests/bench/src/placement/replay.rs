//! One run of the placement benchmark. It keeps its own account of the tasks on each node.

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use swarm_model::Resources;

use super::traces::{MEAN_TASK_BYTES, Traces};

const HOURS_TO_FILL: usize = 240;
const HOURS_BETWEEN_UPDATES: f64 = 48.0;
/// A stack has 2.5 services on average, and a service has 1.45 tasks.
const TASKS_PER_STACK: f64 = 2.5 * 1.45;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Case {
    Unreserved,
    Reserved,
    /// Like `Unreserved`, but half of the services reserve their mean use.
    HalfReserved,
}

/// A service. Services and nodes are identified by their positions.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    pub replicas: u32,
    pub is_stateless: bool,
    pub reservations: Resources,
}

/// The start or the stop of a task.
pub struct Step {
    pub service: usize,
    pub node: usize,
    pub is_start: bool,
}

pub trait Placer {
    fn create(&mut self, workload: Workload) -> anyhow::Result<Vec<Step>>;
    /// Replaces the service's tasks one by one, start-first.
    fn update(&mut self, service: usize) -> anyhow::Result<Vec<Step>>;
    /// Ends an hour in which one task of each service used these bytes.
    fn end_hour(&mut self, task_bytes: &[u64]) -> Vec<Step>;
}

#[derive(Debug, Default, Clone, Copy)]
pub struct Outcome {
    pub full_percent: f64,
    pub starts: u32,
    pub moves: u32,
}

struct Run<'a> {
    sizes: &'a [Resources],
    placer: &'a mut dyn Placer,
    rng: StdRng,
    services: Vec<Workload>,
    /// The current use of one task of each service.
    task_bytes: Vec<u64>,
    services_by_node: Vec<Vec<usize>>,
    outcome: Outcome,
    is_over: bool,
}

impl Case {
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreserved => "unreserved",
            Self::Reserved => "reserved",
            Self::HalfReserved => "half_reserved",
        }
    }

    pub fn standard_node(self) -> Resources {
        match self {
            Self::Reserved => Resources { cpu_nanos: 96_000_000_000, memory_bytes: 384 << 30 },
            Self::Unreserved | Self::HalfReserved => {
                Resources { cpu_nanos: 4_000_000_000, memory_bytes: 12 * MEAN_TASK_BYTES }
            }
        }
    }

    pub fn replay(
        self,
        traces: &Traces,
        sizes: &[Resources],
        seed: u64,
        placer: &mut dyn Placer,
    ) -> anyhow::Result<Outcome> {
        let (services, task_bytes, outcome, is_over) = Default::default();
        let (rng, services_by_node) = (StdRng::seed_from_u64(seed), vec![Vec::new(); sizes.len()]);
        let mut run = Run { sizes, placer, rng, services, task_bytes, services_by_node, outcome, is_over };
        match self {
            Self::Reserved => run.replay_requests(traces)?,
            Self::Unreserved => run.replay_use(traces, 0.0)?,
            Self::HalfReserved => run.replay_use(traces, 0.5)?,
        }
        Ok(run.outcome)
    }
}

fn sum(all: impl Iterator<Item = Resources>) -> Resources {
    all.fold(Resources::default(), Resources::saturating_add)
}

impl Run<'_> {
    /// Requests that exceed a standard node are left out, because they would end the run whatever the rule is.
    fn replay_requests(&mut self, traces: &Traces) -> anyhow::Result<()> {
        let is_possible =
            |it: &Resources| *it != Resources::default() && it.fits_in(Case::Reserved.standard_node());
        let requests: Vec<Resources> = traces.requests.iter().copied().filter(is_possible).collect();
        ensure!(!requests.is_empty(), "requests.csv has no request that fits on a node");
        while !self.is_over {
            let request = requests[self.rng.random_range(0..requests.len())];
            self.create(request, 0)?;
        }
        let (reserved, total) =
            (sum((0..self.sizes.len()).map(|node| self.reserved_on(node))), sum(self.sizes.iter().copied()));
        let shares = (
            reserved.cpu_nanos as f64 / total.cpu_nanos as f64,
            reserved.memory_bytes as f64 / total.memory_bytes as f64,
        );
        self.outcome.full_percent = 100.0 * shares.0.max(shares.1);
        Ok(())
    }

    /// A placer learns an hour's use only when the hour has ended.
    fn replay_use(&mut self, traces: &Traces, reserving_share: f64) -> anyhow::Result<()> {
        let tasks = sum(self.sizes.iter().copied()).memory_bytes as f64 / MEAN_TASK_BYTES as f64;
        let hours_per_stack = HOURS_TO_FILL as f64 * TASKS_PER_STACK / tasks;
        let (mut jobs, mut next_arrival): (Vec<(&[u64], usize)>, f64) = Default::default();
        for hour in 0..10 * HOURS_TO_FILL {
            let use_of = |(job, start): &(&[u64], usize)| job[(start + hour) % job.len()];
            self.task_bytes = jobs.iter().map(use_of).collect();
            self.measure();
            for service in 0..self.services.len() {
                if self.services[service].is_stateless
                    && self.rng.random_bool(1.0 / HOURS_BETWEEN_UPDATES)
                    && !self.is_over
                {
                    let steps = self.placer.update(service)?;
                    ensure!(
                        steps.iter().filter(|it| it.service == service).count()
                            >= 2 * self.services[service].replicas as usize,
                        "an update did not finish"
                    );
                    self.apply(steps, Some(service))?;
                }
            }
            while next_arrival < (hour + 1) as f64 {
                next_arrival -= (1.0 - self.rng.random::<f64>()).ln() * hours_per_stack;
                for _ in 0..self.rng.random_range(1..=4) {
                    let job = &traces.jobs[self.rng.random_range(0..traces.jobs.len())][..];
                    let replayed = (job, self.rng.random_range(0..job.len()));
                    let memory_bytes = if self.rng.random_bool(reserving_share) {
                        job.iter().sum::<u64>() / job.len() as u64
                    } else {
                        0
                    };
                    self.create(Resources { cpu_nanos: 0, memory_bytes }, use_of(&replayed))?;
                    jobs.push(replayed);
                    self.measure();
                }
            }
            if self.is_over {
                break;
            }
            let steps = self.placer.end_hour(&self.task_bytes);
            self.apply(steps, None)?;
        }
        Ok(())
    }

    fn create(&mut self, reservations: Resources, bytes: u64) -> anyhow::Result<()> {
        let (service, is_stateless) = (self.services.len(), self.rng.random_bool(0.6));
        let replicas = if is_stateless { [1, 1, 2, 3][self.rng.random_range(0..4)] } else { 1 };
        let workload = Workload { replicas, is_stateless, reservations };
        self.services.push(workload);
        self.task_bytes.push(bytes);
        let steps = self.placer.create(workload)?;
        self.apply(steps, Some(service))?;
        let is_rejected =
            self.services_by_node.iter().flatten().filter(|it| **it == service).count() < replicas as usize;
        ensure!(
            !is_rejected || reservations != Resources::default(),
            "a task without a reservation has no node"
        );
        self.is_over |= is_rejected;
        Ok(())
    }

    /// Every start outside the `requested` service is a move.
    fn apply(&mut self, steps: Vec<Step>, requested: Option<usize>) -> anyhow::Result<()> {
        for Step { service, node, is_start } in steps {
            let on_node = &mut self.services_by_node[node];
            if !is_start {
                ensure!(self.services[service].is_stateless, "a task with data was stopped");
                on_node.swap_remove(
                    on_node.iter().position(|it| *it == service).context("an unknown task was stopped")?,
                );
                continue;
            }
            on_node.push(service);
            *if requested == Some(service) { &mut self.outcome.starts } else { &mut self.outcome.moves } += 1;
            ensure!(self.reserved_on(node).fits_in(self.sizes[node]), "the reservations exceed a node");
            self.is_over |= self.used_on(node) > self.sizes[node].memory_bytes;
        }
        Ok(())
    }

    fn measure(&mut self) {
        let nodes = 0..self.sizes.len();
        self.is_over |= nodes.clone().any(|node| self.used_on(node) > self.sizes[node].memory_bytes);
        if !self.is_over {
            let share = nodes.map(|node| self.used_on(node)).sum::<u64>() as f64
                / sum(self.sizes.iter().copied()).memory_bytes as f64;
            self.outcome.full_percent = self.outcome.full_percent.max(100.0 * share);
        }
    }

    fn used_on(&self, node: usize) -> u64 {
        self.services_by_node[node].iter().map(|it| self.task_bytes[*it]).sum()
    }

    fn reserved_on(&self, node: usize) -> Resources {
        sum(self.services_by_node[node].iter().map(|it| self.services[*it].reservations))
    }
}
