//! Converts the health reports of nodes.

use swarm_model::{FaultScope, HealthReport, NodeCheck, NodeFault, Timestamp};

use crate::convert::field::{named, read};
use crate::convert::{ConvertError, WireField};
use crate::v1 as wire;
use crate::v1::health_report::Fault;
use crate::v1::health_report::fault::Scope;

enums! {
    NodeCheck: "node check" { Runtime, Network, Tunnel, Disk, Mounts, Ports, Clock, Raft, Logs, Proxy, Data };
}

pub(super) fn decode_health_report(report: wire::HealthReport) -> Result<HealthReport, ConvertError> {
    let faults = report.faults.iter().take(HealthReport::MAX_FAULTS).map(decode_fault);
    Ok(HealthReport {
        faults: faults.collect::<Result<_, _>>()?,
        clock: Timestamp::from_micros(report.clock),
    })
}

fn decode_fault(fault: &Fault) -> Result<NodeFault, ConvertError> {
    // A newer agent may report an unknown check. Treat it as a runtime fault, so that the fault stays visible.
    let check = read(fault.check).unwrap_or(NodeCheck::Runtime);
    let (has_containers, has_volumes) = (fault.is_container_disk_dead, fault.is_volume_disk_dead);
    let scope = match &fault.scope {
        Some(Scope::Backends(true)) if has_containers || has_volumes => {
            FaultScope::DeadDisk { has_containers, has_volumes }
        }
        Some(Scope::NewTasks(true)) => FaultScope::NewTasks,
        Some(Scope::Backends(true)) => FaultScope::Backends,
        Some(Scope::NewTasks(false) | Scope::Backends(false)) | None => FaultScope::Node,
        Some(Scope::PeerIndex(index)) => FaultScope::Peer(named(*index, "internal node number")?),
        Some(Scope::TaskId(task)) => FaultScope::Task(read(task.clone())?),
    };
    // Replace control characters, because containers can influence this text and it is printed on terminals.
    let detail = truncate_detail(&fault.detail).replace(char::is_control, " ");
    Ok(NodeFault { check, scope, detail })
}

pub(super) fn encode_health_report(report: &HealthReport) -> wire::HealthReport {
    let fault = |fault: &NodeFault| Fault {
        check: fault.check.to_wire(),
        detail: truncate_detail(&fault.detail).to_owned(),
        is_container_disk_dead: matches!(fault.scope, FaultScope::DeadDisk { has_containers: true, .. }),
        is_volume_disk_dead: matches!(fault.scope, FaultScope::DeadDisk { has_volumes: true, .. }),
        scope: match fault.scope {
            FaultScope::NewTasks => Some(Scope::NewTasks(true)),
            FaultScope::Node => None,
            FaultScope::Backends | FaultScope::DeadDisk { .. } => Some(Scope::Backends(true)),
            FaultScope::Peer(index) => Some(Scope::PeerIndex(index.into())),
            FaultScope::Task(task) => Some(Scope::TaskId(task.to_string())),
        },
    };
    let faults = report.faults.iter().take(HealthReport::MAX_FAULTS).map(fault).collect();
    wire::HealthReport { faults, clock: report.clock.as_micros() }
}

fn truncate_detail(detail: &str) -> &str {
    &detail[..detail.floor_char_boundary(HealthReport::MAX_DETAIL_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_bounded_and_keeps_unknown_checks() {
        let fault = Fault {
            check: 99,
            detail: "\u{1b}é".repeat(1_000),
            scope: Some(Scope::PeerIndex(7)),
            ..Fault::default()
        };
        let report = decode_health_report(wire::HealthReport { faults: vec![fault; 300], clock: 5 }).unwrap();
        assert_eq!(report.faults.len(), HealthReport::MAX_FAULTS);
        let first = &report.faults[0];
        assert_eq!((first.check, first.scope), (NodeCheck::Runtime, FaultScope::Peer(7)));
        assert!(first.detail.starts_with(" é é") && first.detail.len() <= HealthReport::MAX_DETAIL_BYTES);
        assert_eq!(decode_health_report(encode_health_report(&report)).unwrap(), report);
    }
}
