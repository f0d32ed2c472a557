//! Models of two other placement rules. Both spread replicas first, measure nothing and move nothing.

use swarm_model::Resources;

use super::replay::{Placer, Step, Workload};

/// Kubernetes scores a pod without requests as if it had these.
const DEFAULT_REQUESTS: Resources = Resources { cpu_nanos: 100_000_000, memory_bytes: 200 << 20 };

#[derive(Debug, Clone, Copy)]
pub enum Rule {
    /// The node with the fewest tasks, as in Docker Swarm and in version 0.2.0.
    TaskCount,
    /// The sum of the default scores `LeastAllocated` and `BalancedAllocation`.
    Kubernetes,
}

pub struct Baseline<'a> {
    rule: Rule,
    sizes: &'a [Resources],
    services: Vec<Workload>,
    services_by_node: Vec<Vec<usize>>,
}

impl<'a> Baseline<'a> {
    pub fn new(rule: Rule, sizes: &'a [Resources]) -> Self {
        Self { rule, sizes, services: Vec::new(), services_by_node: vec![Vec::new(); sizes.len()] }
    }

    /// Returns the cost of adding a task, or `None` if it does not fit.
    fn cost(&self, service: usize, node: usize) -> Option<u64> {
        let (size, on_node) = (self.sizes[node], &self.services_by_node[node]);
        let requests = on_node.iter().chain([&service]).map(|it| self.services[*it].reservations);
        let reserved = requests.clone().reduce(Resources::saturating_add).filter(|it| it.fits_in(size))?;
        let or = |value, default| if value == 0 { default } else { value };
        let scored = requests.map(|it| Resources {
            cpu_nanos: or(it.cpu_nanos, DEFAULT_REQUESTS.cpu_nanos),
            memory_bytes: or(it.memory_bytes, DEFAULT_REQUESTS.memory_bytes),
        });
        let shares = |it: Resources| {
            (it.cpu_nanos * 10_000 / size.cpu_nanos, it.memory_bytes * 10_000 / size.memory_bytes)
        };
        let (scored, reserved) = (shares(scored.reduce(Resources::saturating_add)?), shares(reserved));
        Some(match self.rule {
            Rule::TaskCount => on_node.len() as u64,
            Rule::Kubernetes => scored.0 + scored.1 + reserved.0.abs_diff(reserved.1),
        })
    }

    fn start(&mut self, service: usize, replaced_on: Option<usize>) -> Option<Step> {
        let replicas = |node: usize| {
            self.services_by_node[node].iter().filter(|it| **it == service).count()
                - usize::from(replaced_on == Some(node))
        };
        let (.., node) = (0..self.sizes.len())
            .filter_map(|node| Some((replicas(node), self.cost(service, node)?, node)))
            .min()?;
        self.services_by_node[node].push(service);
        Some(Step { service, node, is_start: true })
    }

    fn stop(&mut self, service: usize, node: usize) -> Option<Step> {
        self.services_by_node[node].extract_if(.., |it| *it == service).next().map(|_| Step {
            service,
            node,
            is_start: false,
        })
    }
}

impl Placer for Baseline<'_> {
    fn create(&mut self, workload: Workload) -> anyhow::Result<Vec<Step>> {
        self.services.push(workload);
        Ok((0..workload.replicas).filter_map(|_| self.start(self.services.len() - 1, None)).collect())
    }

    fn update(&mut self, service: usize) -> anyhow::Result<Vec<Step>> {
        let nodes = self.services_by_node.iter().enumerate();
        let nodes: Vec<usize> = nodes
            .flat_map(|(node, all)| all.iter().filter(|it| **it == service).map(move |_| node))
            .collect();
        let replace = |node| match self.start(service, Some(node)) {
            None => [self.stop(service, node), self.start(service, None)],
            started => [started, self.stop(service, node)],
        };
        Ok(nodes.into_iter().flat_map(replace).flatten().collect())
    }

    fn end_hour(&mut self, _: &[u64]) -> Vec<Step> {
        Vec::new()
    }
}
