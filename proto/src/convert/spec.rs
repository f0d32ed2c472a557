//! Converts service specs, task specs and their policies.

use swarm_model as model;
use swarm_model::SpecError;

use super::field::{named, or, or_empty, read};
use super::mode::decode_dependencies;
use super::{ConvertError, WireField, invalid};
use crate::v1 as wire;

const MILLIONTHS: f64 = 1_000_000.0;

messages! {
    ServiceSpec |it| {
        name, labels, mode: or_empty, task: task_spec(it.mode), ports, update: or_empty, rollback: rollback_policy,
        on_node_loss, follow_tag, stopped, endpoint_mode, session_affinity, depends_on: decode_dependencies, schedule, routes,
        autoscale, canary, sleep, readiness, replace_outliers, docker_as_sent, exposed_ports;
        finish(validate)
    }
    TaskSpec {
        container, placement: or_empty, limits: or_empty, reservations: or_empty, restart: or_empty, force_update;
        finish(require_named_devices)
    }
    Limits { cpu_nanos, memory_bytes, pids, disk_bytes }
    Resources { cpu_nanos, memory_bytes }
    Placement {
        constraints, preferences, max_replicas_per_node, platforms, group;
        from_wire { devices: Vec::new() }
    }
    RestartPolicy {
        condition: or(Self::default().condition),
        delay as delay_micros: or(Self::default().delay),
        max_attempts,
        window as window_micros,
        backoff_reset as backoff_reset_micros,
        in_place,
    }
    UpdatePolicy {
        max_failure_ratio_millionths as max_failure_ratio: named("max-failure-ratio"),
        parallelism: or(Self::default().parallelism),
        delay as delay_micros,
        failure_action: or(model::FailureAction::Rollback),
        monitor as monitor_micros: or(Self::default().monitor),
        order,
    }
}

enums! {
    OnNodeLoss: "on-node-loss" { Replace, Wait, Fence, Warm };
    RestartCondition as restart_policy::Condition: "restart condition" { Any, OnFailure, None };
    FailureAction as update_policy::FailureAction: "failure-action" { Pause, Continue, Rollback };
    UpdateOrder as update_policy::Order: "order" { StopFirst, StartFirst };
}

/// Runs all checks of the service spec that need no cluster state.
fn validate(mut spec: model::ServiceSpec) -> Result<model::ServiceSpec, ConvertError> {
    spec.normalize();
    spec.validate()?;
    Ok(spec)
}

/// A job's restart condition defaults to on-failure, so that a successful task is not restarted.
fn task_spec(
    task: Option<wire::TaskSpec>,
    mode: Option<wire::ServiceMode>,
) -> Result<model::TaskSpec, ConvertError> {
    let mode: model::ServiceMode = or_empty(mode)?;
    let condition = task.as_ref().and_then(|task| task.restart).unwrap_or_default().condition;
    let mut task: model::TaskSpec = named(task, "task")?;
    if mode.is_job() {
        task.restart.condition = or(condition, model::RestartCondition::OnFailure)?;
    }
    Ok(task)
}

/// Places the task only on nodes that have the container's CDI devices.
fn require_named_devices(mut task: model::TaskSpec) -> Result<model::TaskSpec, ConvertError> {
    task.placement.devices.clone_from(&task.container.named_devices);
    Ok(task)
}

/// Converts a rollback policy. Its failure action defaults to pause, because a rollback cannot roll back.
fn rollback_policy(policy: Option<wire::UpdatePolicy>) -> Result<model::UpdatePolicy, ConvertError> {
    let policy = policy.unwrap_or_default();
    let defaults: model::UpdatePolicy = read(policy)?;
    let failure_action = or(policy.failure_action, model::FailureAction::Pause)?;
    Ok(model::UpdatePolicy { failure_action, ..defaults })
}

/// Converts between the wire's ratio from 0 to 1 and the model's integer count of millionths.
impl WireField<f64> for u32 {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "0 to 1,000,000")]
    fn from_wire(ratio: f64, label: &'static str) -> Result<Self, ConvertError> {
        if !(0.0..=1.0).contains(&ratio) {
            return Err(invalid(label, ratio));
        }
        Ok((ratio * MILLIONTHS).round() as u32)
    }

    fn to_wire(&self) -> f64 {
        f64::from(*self) / MILLIONTHS
    }
}

impl WireField<String> for model::Constraint {
    fn from_wire(text: String, _: &'static str) -> Result<Self, ConvertError> {
        Ok(Self::parse(&text).map_err(SpecError::Constraint)?)
    }

    fn to_wire(&self) -> String {
        self.to_string()
    }
}

impl WireField<String> for model::SpreadBy {
    fn from_wire(text: String, _: &'static str) -> Result<Self, ConvertError> {
        Ok(Self::parse(&text).map_err(SpecError::Constraint)?)
    }

    fn to_wire(&self) -> String {
        self.to_string()
    }
}
