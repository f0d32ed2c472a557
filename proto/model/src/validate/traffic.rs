//! Checks of the policies that decide which tasks get a service's traffic: readiness, autoscaling, canary updates and sleep.

use std::time::Duration;

use super::invalid_field;
use crate::{
    Autoscale, CanaryPolicy, MAX_BACKENDS, Resources, ServiceMode, ServiceSpec, SleepPolicy, SpecError,
};

const DURATION_RANGE: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);
const MAX_CANARY_STEPS: usize = 20;

pub(super) fn check(spec: &ServiceSpec) -> Result<(), SpecError> {
    if spec.readiness.timeout.is_some_and(|timeout| !DURATION_RANGE.contains(&timeout)) {
        return Err(invalid_field("ready-timeout", "must be between 1s and 24h".to_owned()));
    }
    if let Some(delay) = spec.replace_outliers {
        check_replicas(spec)
            .and_then(|()| check_replacement(spec, delay))
            .map_err(|it| invalid_field("replace-outliers", it))?;
    }
    if let Some(autoscale) = &spec.autoscale {
        check_replicas(spec)
            .and_then(|()| check_autoscale(spec, autoscale))
            .map_err(|it| invalid_field("autoscale", it))?;
    }
    if let Some(canary) = &spec.canary {
        check_replicas(spec)
            .and_then(|()| check_canary(spec, canary))
            .map_err(|it| invalid_field("canary", it))?;
    }
    spec.sleep.map_or(Ok(()), |policy| check_sleep(spec, policy)).map_err(|it| invalid_field("sleep", it))
}

fn check_replacement(spec: &ServiceSpec, delay: Duration) -> Result<(), String> {
    if !spec.has_route_backends() {
        return Err("needs a route, because the HTTP proxy compares the replicas".to_owned());
    }
    DURATION_RANGE.contains(&delay).then_some(()).ok_or_else(|| "must be between 1s and 24h".to_owned())
}

fn check_sleep(spec: &ServiceSpec, policy: SleepPolicy) -> Result<(), String> {
    let reason = if !SleepPolicy::AFTER_RANGE.contains(&policy.after) {
        "the idle period must be between 1s and 720h"
    } else if spec.mode.is_job() {
        "is not supported for a job"
    } else if !spec.has_route_backends() {
        "needs an HTTP route to the service, because only a request through the proxy wakes it"
    } else if !spec.ports.is_empty() && !policy.whole_stack {
        "cannot be used with a published port, because a connection to the port would not wake the service"
    } else {
        return Ok(());
    };
    Err(reason.to_owned())
}

/// Autoscaling, canary updates and the replacement of outliers need interchangeable replicas.
fn check_replicas(spec: &ServiceSpec) -> Result<(), String> {
    let reason = match spec.mode {
        ServiceMode::Replicated { .. } if spec.keeps_data() || spec.is_fenced() => {
            "is not supported for a service whose tasks keep data in a volume or bind mount"
        }
        ServiceMode::Replicated { .. } if spec.primary_service().is_some() => {
            "is not supported for a sidecar"
        }
        ServiceMode::Replicated { .. } if spec.has_static_address() => {
            "cannot be used with a fixed IP address"
        }
        ServiceMode::Replicated { .. } => return Ok(()),
        ServiceMode::Global | ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => {
            "requires the replicated mode"
        }
    };
    Err(reason.to_owned())
}

fn check_autoscale(spec: &ServiceSpec, autoscale: &Autoscale) -> Result<(), String> {
    let Autoscale { min, max, cpu_nanos, concurrency, scale_down_after } = *autoscale;
    if min == 0 {
        return Err("min must be at least 1: to scale to zero, let the service sleep".to_owned());
    }
    if max < min || max as usize > MAX_BACKENDS {
        return Err(format!("max must be between min ({min}) and {MAX_BACKENDS}"));
    }
    let reason = match (cpu_nanos, concurrency) {
        (None, None) => "needs a target: cpu, concurrency or both",
        (_, Some(_)) if !spec.has_route_backends() => {
            "concurrency needs a route, because the HTTP proxy counts the requests"
        }
        (Some(..Resources::MIN_CPU_NANOS), _) => "cpu must be at least 0.001 CPUs",
        (Some(target), _) if spec.task.limits.cpu_nanos.is_some_and(|limit| limit / 10 * 9 < target) => {
            "cpu must be at most 90% of the CPU limit, or the tasks could never exceed it"
        }
        _ if !DURATION_RANGE.contains(&scale_down_after) => "the scale-down delay must be between 1s and 24h",
        _ => return Ok(()),
    };
    Err(reason.to_owned())
}

fn check_canary(spec: &ServiceSpec, canary: &CanaryPolicy) -> Result<(), String> {
    let CanaryPolicy { steps, interval, .. } = canary;
    if !spec.has_route_backends() {
        return Err("needs a route, because the HTTP proxy divides the requests".to_owned());
    }
    if spec.autoscale.map(|it| it.min).or(spec.mode.slot_count()) == Some(1) {
        return Err("needs at least two replicas, one for each version".to_owned());
    }
    let is_ascending = steps.is_sorted_by(|a, b| a < b) && steps.iter().all(|step| (1..100).contains(step));
    if !is_ascending || !(1..=MAX_CANARY_STEPS).contains(&steps.len()) {
        return Err(format!("steps must be 1 to {MAX_CANARY_STEPS} ascending percentages between 1 and 99"));
    }
    DURATION_RANGE
        .contains(interval)
        .then_some(())
        .ok_or_else(|| "the interval must be between 1s and 24h".to_owned())
}
