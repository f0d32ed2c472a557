//! Services and their specs.

use serde::Serialize;
use serde_json::Value;
use swarm_proto::v1;

use super::load_policy::{autoscale_json, canary_json, canary_step, readiness_json, sleep_json};
use super::object::Object;
use super::route::route;
use super::task::task_spec;
use crate::to_docker::{self, Catalog};

pub fn service(service: &v1::Service, profile: v1::PrivilegeProfile) -> Value {
    let docker = to_docker::service(service, &Catalog::default());
    let addresses = docker.endpoint.iter().flat_map(|it| it.virtual_ips.iter().flatten());
    let addresses = addresses
        .zip(&service.addresses)
        .map(|(it, ours)| Object::from_docker(it).set("Network", &ours.network));
    Object::from_docker(&docker)
        .set_if_absent("", &["CreatedAt", "UpdatedAt"])
        .set_if_absent(Value::Null, &["ServiceStatus.CompletedTasks"])
        .set("Spec", service_spec_json(&service.spec.clone().unwrap_or_default(), profile))
        .set_list("Endpoint.Ports", service.ports.iter().map(port_json))
        .set_list("Endpoint.VirtualIPs", addresses)
        // Always show the update status, although Docker clears it at the service's next change.
        .set("UpdateStatus", service.update.as_ref().map(update_status))
        .set("Revision", service.revision)
        .set("Revisions", &service.revisions)
        .set("Asleep", service.asleep)
        .set("Lifecycle", format!("{:?}", service.current_lifecycle()))
        .set("Remarks", &service.remarks)
        .set("OnNodeLoss", node_loss_policy_name(service.on_node_loss()))
        .set_list("Data", service.data.iter().map(data_owner))
        .into()
}

fn service_spec_json(spec: &v1::ServiceSpec, profile: v1::PrivilegeProfile) -> Object {
    use v1::service_mode::Mode;
    let docker = to_docker::service_spec(spec, &Catalog::default());
    let object = Object::from_docker(&docker)
        .set("TaskTemplate", spec.task.as_ref().map(|task| task_spec(task, profile)))
        .set("UpdateConfig", spec.update.map(|it| update_policy_json(&it, docker.update_config)))
        .set("RollbackConfig", spec.rollback.map(|it| update_policy_json(&it, docker.rollback_config)))
        .set_list("EndpointSpec.Ports", spec.ports.iter().map(port_json))
        .set("EndpointSpec.SessionAffinity", session_affinity(spec))
        .set_list("Routes", spec.routes.iter().map(route))
        .set("Autoscale", spec.autoscale.as_ref().map(autoscale_json))
        .set("Canary", spec.canary.as_ref().map(canary_json))
        .set("Sleep", spec.sleep.map(sleep_json))
        .set("Readiness", spec.readiness.map(readiness_json))
        .set("ReplaceOutliers", spec.replace_outliers.map(|micros| micros.saturating_mul(1_000)))
        .set_list("DependsOn", spec.depends_on.iter().map(dependency_json))
        .set("Schedule", spec.schedule.as_ref().map(schedule_json))
        .set("OnNodeLoss", node_loss_policy_name(spec.on_node_loss()))
        .set("FollowTag", spec.follow_tag)
        .set("Stopped", spec.stopped);
    // Add a field, because Docker's global modes are empty objects, which a template's `{{if}}` treats as false.
    match spec.mode.and_then(|mode| mode.mode) {
        Some(Mode::Global(_)) => object.set("Mode.Global.TasksPerNode", 1),
        Some(Mode::GlobalJob(_)) => object.set("Mode.GlobalJob.TasksPerNode", 1),
        Some(Mode::Replicated(_) | Mode::ReplicatedJob(_)) | None => object,
    }
}

fn update_policy_json(policy: &v1::UpdatePolicy, docker: impl Serialize) -> Object {
    // Docker's `RollbackConfig` type cannot hold the failure action "rollback", so it is filled in here.
    let rolls_back = policy.failure_action() == v1::update_policy::FailureAction::Rollback;
    Object::from_docker(docker)
        .set_if_absent(0, &["Delay", "Monitor"])
        .set_if_absent("", &["Order"])
        .set_if_absent(if rolls_back { "rollback" } else { "" }, &["FailureAction"])
        // Overwrite Docker's value, whose signed type cannot hold every `u64`.
        .set("Parallelism", policy.parallelism.unwrap_or(1))
}

fn update_status(update: &v1::UpdateStatus) -> Object {
    Object::from_docker(to_docker::update_status(update))
        .set_if_absent("", &["StartedAt", "CompletedAt"])
        .set_if_absent("unspecified", &["State"])
        .set("FromRevision", update.from_revision)
        .set("ToRevision", update.to_revision)
        .set("Canary", update.canary.as_ref().map(canary_step))
}

fn port_json(port: &v1::PortSpec) -> Object {
    Object::from_docker(to_docker::port(port))
        .set_if_absent(0, &["PublishedPort"])
        .set("HostIPs", &port.host_ips)
        .set("PublishedRange", port.published_range.map(|range| format!("{}-{}", range.first, range.last)))
        .set("Traffic", traffic_policy_name(port))
        .set("ProxyProtocol", if port.proxy_protocol { "v2" } else { "none" })
}

fn dependency_json(dependency: &v1::Dependency) -> Object {
    use v1::dependency::Condition;
    // Earlier releases showed the `Launched` condition as "started". The output is stable, so that name stays.
    let is_launched = dependency.condition() == Condition::Launched;
    let condition = if is_launched { Condition::Started } else { dependency.condition() };
    Object::empty()
        .set("Service", &dependency.service)
        .set("Condition", condition.as_str_name().to_lowercase())
        .set("WaitsForReadiness", !is_launched)
        .set("Restart", dependency.restart)
        .set("Required", dependency.required)
}

fn schedule_json(schedule: &v1::Schedule) -> Object {
    Object::empty()
        .set("Cron", &schedule.cron)
        .set("TimeZone", &schedule.time_zone)
        .set("Overlap", schedule.overlap().as_str_name().to_lowercase())
}

fn data_owner(owner: &v1::DataOwner) -> Object {
    Object::empty().set("Slot", owner.slot).set("NodeID", &owner.node_id).set("Epoch", owner.epoch)
}

/// Returns the name of a node-loss policy, or an empty string if the managers choose the policy.
fn node_loss_policy_name(policy: v1::OnNodeLoss) -> &'static str {
    match policy {
        v1::OnNodeLoss::Unspecified => "",
        v1::OnNodeLoss::Replace => "replace",
        v1::OnNodeLoss::Wait => "wait",
        v1::OnNodeLoss::Fence => "fence",
        v1::OnNodeLoss::Warm => "warm",
    }
}

pub fn session_affinity(spec: &v1::ServiceSpec) -> &'static str {
    match spec.session_affinity() {
        v1::SessionAffinity::None => "none",
        v1::SessionAffinity::ClientIp => "client-ip",
    }
}

pub fn traffic_policy_name(port: &v1::PortSpec) -> &'static str {
    match port.traffic() {
        v1::port_spec::Traffic::Cluster => "cluster",
        v1::port_spec::Traffic::PreferLocal => "prefer-local",
        v1::port_spec::Traffic::LocalOnly => "local-only",
    }
}
