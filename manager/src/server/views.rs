//! Converts query results of the manager's state machine to protobuf messages.

use std::sync::Arc;

use swarm_manager_core::api::{
    Change, ClusterView, DrainData, DrainOutcome, ManagerStatus, NetworkAddress, NodeView, PendingNode,
    ServiceView, TaskView, VolumeCopy, VolumeView, WarmCopyView,
};
use swarm_manager_core::api::{NodeHealth, ReportFreshness};
use swarm_manager_core::orchestrator::StatusReason;
use swarm_model::{DataOwner, Image, NodeCheck, TrashTerms};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;

use crate::alerts::webhook;

pub fn wire_cluster(view: &ClusterView) -> v1::Cluster {
    let cluster = &view.cluster;
    v1::Cluster {
        id: cluster.id.to_string(),
        state_format: Some(cluster.format),
        meta: Some(v1::Meta::new(cluster.version, cluster.created_at, cluster.updated_at)),
        root_certificate: cluster.root_certificate.clone(),
        gateway_pool: cluster.gateway_pool.to_string(),
        heartbeat_ms: cluster.heartbeat_ms,
        managers: view.managers,
        nodes: view.nodes,
        services: view.services,
        tasks: view.tasks,
        leader_id: view.leader.to_wire(),
        raft_term: view.term,
        raft_applied: view.applied_index,
        autolock: cluster.autolock.unlock_key.is_some(),
        certificate_life: cluster.certificate_life.to_wire(),
        node_loss: Some(v1::NodeLoss {
            host: cluster.node_loss.host.to_wire(),
            agent: cluster.node_loss.agent.to_wire(),
            many: cluster.node_loss.mass_outage.to_wire(),
        }),
        bind_paths: cluster.bind_paths.clone(),
        docker_settings: Some((&cluster.docker_settings).into()),
        health_port: cluster.health_port.into(),
        image_retention: cluster.image_retention,
        trash_retention_ms: u64::try_from(
            cluster.trash_retention.unwrap_or(TrashTerms::DEFAULT_RETENTION).as_millis(),
        )
        .unwrap_or(u64::MAX),
        alert_webhook_origin: cluster.alert_webhook.as_ref().map(webhook::origin).unwrap_or_default(),
        proxy_options: Some((&cluster.proxy.options).into()),
        dns_names: cluster.proxy.dns_names.iter().cloned().collect(),
        proxy_constraints: cluster.proxy.constraints.iter().map(ToString::to_string).collect(),
        privileges: cluster.privileges.to_wire(),
        data_port: cluster.data_port.0.into(),
        encryption: cluster.encryption.to_wire(),
        unencrypted: view.unencrypted_nodes.iter().map(wire_pending_node).collect(),
        rotation: cluster.rotation.as_ref().zip(view.rotation.as_ref()).map(|(rotation, progress)| {
            v1::RootRotation {
                started_at: rotation.started_at.as_micros(),
                root_certificate: rotation.root_certificate.clone(),
                done: progress.renewed_nodes,
                nodes: progress.total_nodes,
                waiting: progress.pending_nodes.iter().map(wire_pending_node).collect(),
            }
        }),
    }
}

fn wire_pending_node(waiting: &PendingNode) -> v1::root_rotation::Waiting {
    v1::root_rotation::Waiting {
        node_id: waiting.node.to_string(),
        hostname: waiting.hostname.clone(),
        reason: waiting.reason.clone(),
    }
}

pub fn wire_service(view: &ServiceView) -> v1::Service {
    v1::Service {
        running_tasks: view.running_tasks,
        desired_tasks: view.desired,
        lifecycle: v1::Lifecycle::from(view.lifecycle).into(),
        completed_tasks: view.completed_slots,
        smaller_run_tasks: view.smaller_run_slots,
        remarks: view.status_reasons.iter().map(ToString::to_string).collect(),
        remark_kinds: view.status_reasons.iter().map(|reason| status_reason_kind(reason) as i32).collect(),
        data: view.data_owners.iter().map(wire_data_owner).collect(),
        addresses: view.addresses.iter().map(wire_address).collect(),
        ..view.service.as_ref().into()
    }
}

fn status_reason_kind(reason: &StatusReason) -> v1::RemarkKind {
    match reason {
        StatusReason::WaitsForDependency { .. } | StatusReason::UpdateWaitsForDependency { .. } => {
            v1::RemarkKind::Dependency
        }
        StatusReason::RestartDelayed { .. } => v1::RemarkKind::RestartDelay,
        StatusReason::RestartsExhausted { .. }
        | StatusReason::Exited { .. }
        | StatusReason::Stopped { .. }
        | StatusReason::RetryDelayed { .. }
        | StatusReason::WaitsForStop { .. }
        | StatusReason::PullsImage { .. }
        | StatusReason::NodeUnknown { .. }
        | StatusReason::NoCapacityOnDataNode { .. }
        | StatusReason::NoCapacityForReplacement { .. }
        | StatusReason::DataOnLostNode { .. }
        | StatusReason::NodeDown { .. }
        | StatusReason::WaitsForFencing { .. }
        | StatusReason::ScaleDownWaits { .. }
        | StatusReason::CreationWaitsForFencing { .. }
        | StatusReason::EvictionQueued { .. }
        | StatusReason::UpdateWaits { .. }
        | StatusReason::UpdatePaused { .. }
        | StatusReason::NextRun { .. }
        | StatusReason::CreationContinues { .. } => v1::RemarkKind::Unspecified,
    }
}

fn wire_address(it: &NetworkAddress) -> v1::NetworkAddress {
    let (network_id, network, address) = (it.network.to_string(), it.name.clone(), it.address.to_string());
    v1::NetworkAddress { network_id, network, address }
}

fn wire_data_owner((slot, owner): (&u32, &DataOwner)) -> v1::DataOwner {
    v1::DataOwner { slot: *slot, node_id: owner.node.to_wire(), epoch: owner.epoch }
}

pub fn wire_volume(view: &VolumeView) -> v1::Volume {
    let volume = &view.volume;
    let copies = view.copies.iter().map(|it| wire_volume_copy(it, volume.has_stale_copy_on(it.node)));
    v1::Volume {
        name: volume.name.clone(),
        meta: Some(v1::Meta::new(volume.version, volume.created_at, volume.created_at)),
        labels: volume.labels.clone(),
        scope: volume.scope.to_wire(),
        owner_id: volume.owner.node.to_wire(),
        epoch: volume.owner.epoch,
        services: view.services.clone(),
        copies: copies.collect(),
        removed: volume.removed,
        r#move: volume.moving.as_ref().zip(view.active_move.as_ref()).map(|(moving, view)| v1::VolumeMove {
            to_id: moving.to.to_string(),
            to_hostname: view.hostname.clone(),
            stopping: volume.is_in_transit(),
            progress: view.progress.to_wire(),
            max_pause_ms: u64::try_from(moving.max_pause.as_millis()).unwrap_or(u64::MAX),
            waits_for_deletion: view.waits_for_deletion,
        }),
        move_failure: volume.move_failure.clone().unwrap_or_default(),
        warm_copies: volume.warm_copies,
        warm: view.warm_copies.iter().map(wire_warm_copy).collect(),
        max_lag: volume.warm_group.as_ref().and_then(|it| it.max_lag.as_micros().try_into().ok()),
        warm_problem: view.warm_copy_problem.clone(),
        take_over: volume.failover.map(|it| v1::TakeOver {
            from_hostname: view.failed_over_from.clone(),
            at: it.at.as_micros(),
            lost_at: it.lost_at.as_micros(),
            copied_at: it.copied_at.as_micros(),
        }),
        backups: volume.backups.as_ref().map(Into::into),
        unregistered: view.is_unregistered,
        slot: view.slot.as_ref().map(|(service, slot)| format!("{service}.{slot}")).unwrap_or_default(),
        newer_copy_hostname: view.newer_copy_host.clone(),
        last_unmount: volume.unmounts.last().map(|it| v1::Unmount {
            service: it.service.clone(),
            target: it.mount.target.clone(),
            at: it.at.as_micros(),
        }),
        directory: volume.current_host_path().map(Into::into),
        emptied_at: volume.emptied_at.map_or(0, |it| it.as_micros()),
        file_rollback: volume.file_rollback.as_ref().map(Into::into),
        has_pinned_files: volume.current_fallback_files().is_some_and(|it| it.is_pinned),
        unfinished_restore: view.unfinished_restore.clone().unwrap_or_default(),
        was_only_read: !volume.unmounts.is_empty() && volume.unmounts.iter().all(|it| it.mount.read_only),
        directory_since: volume.host_path_since.map_or(0, |at| at.as_micros()),
        driver_options: volume.driver_options.clone(),
    }
}

fn wire_warm_copy(copy: &WarmCopyView) -> v1::WarmCopy {
    v1::WarmCopy {
        node_id: copy.node.to_string(),
        node_hostname: copy.hostname.clone(),
        copied_at: copy.copied_at.to_wire(),
        pause_micros: copy.last_pause.to_wire(),
        problem: copy.problem.clone(),
    }
}

fn wire_volume_copy(copy: &VolumeCopy, being_deleted: bool) -> v1::VolumeCopy {
    v1::VolumeCopy {
        being_deleted,
        node_id: copy.node.to_string(),
        node_hostname: copy.hostname.clone(),
        node_state: copy.state.to_wire(),
        bytes: copy.size.map(|size| size.bytes),
        more: copy.size.is_some_and(|size| !size.is_complete),
    }
}

pub fn wire_drain_data(data: DrainData) -> v1::LeavingData {
    use v1::leaving_data::Prospect as Wire;
    let DrainData { volumes, services, bytes, drain_outcome: prospect } = data;
    let prospect = Some(match prospect {
        DrainOutcome::WillMoveTo(to) => Wire::ToId(to.to_string()),
        DrainOutcome::MovingTo(to) => Wire::UnderWayToId(to.to_string()),
        DrainOutcome::Stays(reason) => Wire::Stays(reason),
    });
    v1::LeavingData { volumes: volumes.into_iter().collect(), services, bytes, prospect }
}

pub fn wire_node(view: &NodeView) -> v1::Node {
    let checks =
        NodeCheck::ALL.into_iter().filter(|check| *check != NodeCheck::Raft || view.manager_status.is_some());
    v1::Node {
        state: view.away_since.map_or(view.state.into(), |_| v1::NodeState::Away) as i32,
        state_since: view.away_since.unwrap_or(view.state_since).as_micros(),
        state_message: view.message.clone(),
        conditions: checks.map(|check| wire_condition(&view.health, check)).collect(),
        leader: view.is_leader,
        manager_status: wire_manager_status(view.manager_status) as i32,
        reserved: view.reserved_resources.to_wire(),
        reserved_generic_resources: view.generic_reserved.clone(),
        tasks: view.tasks,
        engine: Some(v1::EngineDescription {
            resources: view.node.engine.capacity().to_wire(),
            ..(&view.node.engine).into()
        }),
        ..view.node.as_ref().into()
    }
}

fn wire_condition(health: &NodeHealth, check: NodeCheck) -> v1::NodeCondition {
    use v1::node_condition::State;
    /// The limit keeps the node list of a large cluster small.
    const MAX_FAULT_MESSAGES: usize = 3;
    let failed = health.faults.iter().filter(|(fault, _)| fault.check == check);
    let messages: Vec<&str> = failed.map(|(_, message)| message.as_str()).take(MAX_FAULT_MESSAGES).collect();
    let state = match health.freshness {
        _ if !messages.is_empty() => State::Failing,
        ReportFreshness::Current => State::Ok,
        ReportFreshness::Missing | ReportFreshness::Stale(_) => State::Unknown,
    };
    v1::NodeCondition { check: check.to_wire(), state: state as i32, message: messages.join("; ") }
}

fn wire_manager_status(status: Option<ManagerStatus>) -> v1::ManagerStatus {
    match status {
        None => v1::ManagerStatus::Unspecified,
        Some(ManagerStatus::Joining) => v1::ManagerStatus::Joining,
        Some(ManagerStatus::Reachable) => v1::ManagerStatus::Reachable,
        Some(ManagerStatus::Unreachable) => v1::ManagerStatus::Unreachable,
        Some(ManagerStatus::Leader) => v1::ManagerStatus::Leader,
        Some(ManagerStatus::Leaving) => v1::ManagerStatus::Leaving,
    }
}

/// Converts a task for lists and watches, without its spec.
pub fn wire_task(view: &TaskView) -> v1::Task {
    let spec = view.spec.as_deref();
    v1::Task {
        service_name: view.service_name.to_string(),
        node_hostname: view.node_hostname.to_string(),
        status: Some((&view.status).into()),
        image: spec.map(|spec| spec.task.container.image.name.clone()).unwrap_or_default(),
        ports: spec
            .iter()
            .flat_map(|spec| view.task.with_host_ports(&spec.ports))
            .map(|it| (&it).into())
            .collect(),
        networks: view.networks.iter().map(wire_address).collect(),
        ..view.task.as_ref().into()
    }
}

pub fn wire_task_with_spec(view: &TaskView) -> v1::Task {
    v1::Task { spec: view.spec.as_deref().map(|spec| (&spec.task).into()), ..wire_task(view) }
}

pub fn wire_images(images: &[Arc<Image>]) -> Vec<v1::Image> {
    images.iter().map(|image| image.as_ref().into()).collect()
}

/// Converts a watch item; `None` marks the end of the initial snapshot. Image changes produce no event.
pub fn wire_change(change: Option<&Change>) -> Option<Event> {
    Some(match change {
        None => Event::Synced(true),
        Some(Change::Service(view)) => Event::Service(wire_service(view)),
        Some(Change::Task(view)) => Event::Task(wire_task(view)),
        Some(Change::Node(view)) => Event::Node(wire_node(view)),
        Some(Change::ServiceRemoved(id)) => Event::RemovedServiceId(id.to_string()),
        Some(Change::TaskRemoved { task, .. }) => Event::RemovedTaskId(task.to_string()),
        Some(Change::NodeRemoved(id)) => Event::RemovedNodeId(id.to_string()),
        Some(Change::Image(_) | Change::ImageRemoved(_)) => return None,
    })
}
