//! Generates the nodes' memory reports. During faults they are noisy, late or lost, and afterwards they are steady.
//! Some hosts never report, and on some all tasks have anonymous volumes.

use std::time::Duration;

use swarm_manager_core::interface::{Event, MemoryReport, TaskMemory};
use swarm_model::{Node, Service, ServiceId};

use crate::rng::SimRng;
use crate::world::{SimEvent, World};

const MAX_OUTSIDE_BYTES: u64 = 512 << 20;

#[derive(Debug)]
pub struct MemoryReports {
    rng: SimRng,
    /// The use of the largest task. With 0, no node reports.
    max_task_bytes: u64,
    host_without_reports: usize,
    host_with_anonymous_volumes: usize,
}

impl MemoryReports {
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "memory reports");
        let max_task_bytes = [0, 128, 128, 128, 256, 256, 1_024, 1_024][rng.below(8)] << 20;
        Self {
            max_task_bytes,
            host_without_reports: rng.below(12),
            host_with_anonymous_volumes: rng.below(12),
            rng,
        }
    }
}

fn steady_bytes(max_task_bytes: u64, service: ServiceId) -> u64 {
    max_task_bytes >> (service.to_string().bytes().last().unwrap_or(0) % 4)
}

impl World {
    pub fn report_memory(&mut self) {
        if self.memory.max_task_bytes == 0 {
            return;
        }
        self.schedule(Duration::from_secs(if self.faults_enabled { 1 } else { 15 }), SimEvent::ReportMemory);
        let Some(manager) = self.leader() else { return };
        for host in 0..self.hosts.len() {
            let [is_lost, is_late] =
                [300, 100].map(|chance| self.faults_enabled && self.memory.rng.per_mille(chance));
            if is_lost || self.hosts[host].agent.is_none() || host == self.memory.host_without_reports {
                continue;
            }
            let delay = if is_late { self.memory.rng.millis(0..20_000) } else { Duration::ZERO };
            let event =
                Event::MemoryReported { node: self.hosts[host].node, report: self.measure_memory(host) };
            self.schedule(
                delay,
                SimEvent::ManagerEvent { manager, incarnation: self.managers[manager].incarnation, event },
            );
        }
    }

    fn measure_memory(&mut self, host: usize) -> MemoryReport {
        let MemoryReports { rng, max_task_bytes, host_with_anonymous_volumes, .. } = &mut self.memory;
        let mut vary = |bytes: u64| if self.faults_enabled { rng.in_range(0..bytes) } else { bytes };
        let total_bytes = self.hosts[host].engine.resources.memory_bytes;
        let mut report =
            MemoryReport { total_bytes, used_bytes: vary(MAX_OUTSIDE_BYTES), ..MemoryReport::default() };
        for assignment in self.hosts[host].runtime.running().map(|it| &it.assignment) {
            let bytes = vary(steady_bytes(*max_task_bytes, assignment.service));
            report.used_bytes += bytes;
            let has_anonymous_volumes = host == *host_with_anonymous_volumes;
            report.tasks.insert(assignment.task, TaskMemory { bytes, has_anonymous_volumes });
        }
        report
    }

    /// Whether the leader learns that the node's tasks have no anonymous volumes, without which it moves none.
    pub fn reports_volumes(&self, node: &Node) -> bool {
        let MemoryReports { max_task_bytes, host_without_reports, host_with_anonymous_volumes, .. } =
            self.memory;
        max_task_bytes > 0
            && [host_without_reports, host_with_anonymous_volumes]
                .iter()
                .all(|host| self.hosts.get(*host).is_none_or(|it| it.node != node.id))
    }

    /// Whether the leader may remember a peak that the reports no longer show: that of a task on a host without
    /// reports, or on a host so full that its tasks use less.
    pub fn may_have_outdated_peaks(&self) -> bool {
        let MemoryReports { max_task_bytes, host_without_reports, .. } = self.memory;
        self.hosts.iter().enumerate().any(|(index, host)| {
            let tasks = host.runtime.running().map(|it| steady_bytes(max_task_bytes, it.assignment.service));
            let measurable =
                if index == host_without_reports { 0 } else { host.engine.resources.memory_bytes };
            tasks.sum::<u64>() > measurable
        })
    }

    /// Whether the reports may have led the leader to expect that another task of the service overloads the node.
    pub fn may_lack_memory(&self, service: &Service, node: &Node) -> bool {
        let tasks = self.committed.unfinished_tasks().filter(|task| task.node == Some(node.id));
        let specs = tasks.filter_map(|task| self.committed.spec_of(task)).chain([&service.spec]);
        let bytes: u64 =
            specs.map(|spec| spec.task.reservations.memory_bytes.max(self.memory.max_task_bytes)).sum();
        bytes + MAX_OUTSIDE_BYTES > node.engine.resources.memory_bytes / 100 * 95
    }
}
