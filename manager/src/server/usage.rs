//! Receives the agents' usage reports, and converts usage history to wire types.

use std::collections::BTreeSet;

use swarm_manager_core::api::{ListNodeServices, NodeView};
use swarm_manager_core::interface::{CpuUse, Event, MemoryReport, TaskMemory};
use swarm_model::{NodeState, Principal, TaskId};
use swarm_proto::v1;
use tonic::{Request, Response, Status};

use super::Reply;
use super::sessions::calling_node;
use crate::operations::Operations;
use crate::usage::{SAMPLE_INTERVAL, Usage, UsagePoint};

/// The limits of a node's report, which is sent on to every client that watches the cluster.
const MAX_DISKS: usize = 3;
const MAX_DISK_PARTS: usize = 32;
const MAX_PATH_BYTES: usize = 4_096;

impl v1::usage_server::Usage for Operations {
    async fn report_node(&self, request: Request<v1::NodeUsage>) -> Reply<v1::UsageReportResponse> {
        let node = calling_node(&request)?;
        let mut usage = request.into_inner();
        let is_too_large = |disk: &v1::FileSystemUsage| {
            disk.parts.len() > MAX_DISK_PARTS || disk.path.len() > MAX_PATH_BYTES
        };
        if usage.disks.len() > MAX_DISKS || usage.disks.iter().any(is_too_large) {
            return Err(Status::invalid_argument("invalid request: the node's usage report is too large"));
        }
        let mut report = MemoryReport {
            total_bytes: usage.memory_total_bytes,
            used_bytes: usage.memory_used_bytes,
            ..MemoryReport::default()
        };
        let killed = usage.task_memory.iter().flat_map(|it| &it.tasks).filter(|it| it.oom_kills > 0);
        report.oom_kills = killed.filter_map(|it| Some((it.id.parse().ok()?, it.oom_kills))).collect();
        let tasks = usage.task_memory.take().unwrap_or_default().tasks.into_iter();
        report.tasks.extend(tasks.filter_map(|task| {
            let memory = TaskMemory { bytes: task.bytes, has_anonymous_volumes: task.has_anonymous_volumes };
            Some((task.id.parse::<TaskId>().ok()?, memory))
        }));
        self.engine.report_use(Event::MemoryReported { node, report });
        self.usage.report_host(node, usage, self.engine.clock().now());
        Ok(Response::new(v1::UsageReportResponse {}))
    }

    async fn report(&self, request: Request<v1::UsageReport>) -> Reply<v1::UsageReportResponse> {
        let node = calling_node(&request)?;
        let reported = request.into_inner().services;
        // A node may report only the services that it runs, each once. This also bounds the stored report.
        let mut assigned = if reported.is_empty() {
            BTreeSet::new()
        } else {
            self.query(&Principal::Manager, ListNodeServices(node)).await?
        };
        let mut services = Vec::with_capacity(assigned.len());
        for v1::ServiceUsage { service_id, tasks, cpu_nanos, memory_bytes, connections } in reported {
            if let Some(service) = service_id.parse().ok().filter(|service| assigned.remove(service)) {
                services.push((service, Usage { tasks, cpu_nanos, memory_bytes, connections }));
            }
        }
        // Skips services with no measured task: an agent counts a task only once it has computed its CPU usage rate.
        let measured = services.iter().filter(|(_, usage)| usage.tasks > 0);
        let cpu =
            measured.map(|(id, usage)| (*id, CpuUse { task_count: usage.tasks, cpu_nanos: usage.cpu_nanos }));
        self.engine.report_use(Event::CpuReported { node, services: cpu.collect() });
        self.usage.report(node, services, self.engine.clock().now());
        Ok(Response::new(v1::UsageReportResponse {}))
    }
}

/// Returns a node's memory and disk use. Only a ready node has one, because the last report of another may be wrong.
pub fn node_usage(operations: &Operations, view: &NodeView) -> Option<v1::NodeUsage> {
    let is_ready = view.state == NodeState::Ready && view.away_since.is_none();
    operations.usage.host(view.node.id, operations.engine.clock().now()).filter(|_| is_ready)
}

pub fn wire_history(points: &[UsagePoint]) -> v1::UsageHistory {
    let wire = |point: &UsagePoint| v1::usage_history::Point {
        at: point.at().as_micros(),
        tasks: point.tasks,
        cpu_cores: point.cpu_cores,
        memory_bytes: point.memory_bytes,
    };
    v1::UsageHistory {
        step: SAMPLE_INTERVAL.as_secs() * 1_000_000,
        points: points.iter().map(wire).collect(),
    }
}
