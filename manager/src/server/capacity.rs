//! Converts capacity reports to wire types.

use swarm_manager_core::api::{CapacityReport, NodeCapacity, ServiceSize, SiteOutage};
use swarm_proto::v1;

pub fn wire_report(
    CapacityReport { summary, services, nodes, compose }: CapacityReport,
) -> v1::CapacityReport {
    v1::CapacityReport {
        summary,
        services: services.into_iter().map(wire_service).collect(),
        nodes: nodes.into_iter().map(wire_node).collect(),
        compose,
    }
}

fn wire_service(size: ServiceSize) -> v1::ServiceSize {
    let (suggested_reservation_bytes, suggested_limit_bytes) = size.suggested_bytes.unzip();
    v1::ServiceSize {
        name: size.name,
        used_bytes: size.used_bytes,
        peak_bytes: size.peak_bytes,
        reserved_bytes: size.reserved.memory_bytes,
        limit_bytes: size.limit_bytes,
        used_cpu_nanos: size.used_cpu_nanos,
        reserved_cpu_nanos: size.reserved.cpu_nanos,
        limit_cpu_nanos: size.limit_cpu_nanos,
        history_seconds: size.history.as_secs(),
        suggested_reservation_bytes,
        suggested_limit_bytes,
    }
}

fn wire_node(node: NodeCapacity) -> v1::NodeCapacity {
    let outage = |SiteOutage { service, hosts, seconds, cause, loss, fix }| v1::SiteOutage {
        service,
        hosts,
        seconds,
        cause,
        loss,
        fix,
    };
    v1::NodeCapacity {
        outages: node.outages.into_iter().map(outage).collect(),
        id: node.id.to_string(),
        name: node.name,
        total_bytes: node.total_bytes,
        used_bytes: node.used_bytes,
        reserved_bytes: node.reserved_bytes,
        expected_bytes: node.expected_bytes,
        shortfalls: node.shortfalls,
        services_with_data: node.services_with_data,
        can_lose: node.can_lose,
        can_spare: node.can_spare,
        has_member_down: node.quorum_risks.has_member_down,
        quorum_risks: node.quorum_risks.sentences.into_iter().collect(),
    }
}
