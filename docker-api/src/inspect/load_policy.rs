//! Readiness, autoscaling, canary updates and sleep. Docker has no such types. Durations are in nanoseconds, like Docker's.

use swarm_proto::v1;

use super::object::Object;

/// Converts a readiness policy to JSON. A `Timeout` of 0 means the default timeout.
pub(super) fn readiness_json(policy: v1::ReadinessPolicy) -> Object {
    Object::empty()
        .set("Timeout", policy.timeout.saturating_mul(1_000))
        .set("Ports", !policy.skip_ports)
        .set("Requests", !policy.ignore_requests)
}

/// Converts an autoscaling policy to JSON. A `NanoCPUs` or `Concurrency` of 0 means that the metric is unused.
pub(super) fn autoscale_json(policy: &v1::Autoscale) -> Object {
    Object::empty()
        .set("Min", policy.min)
        .set("Max", policy.max)
        .set("NanoCPUs", policy.cpu_nanos)
        .set("Concurrency", policy.concurrency)
        .set("ScaleDownAfter", policy.scale_down_after.saturating_mul(1_000))
}

pub(super) fn canary_json(policy: &v1::CanaryPolicy) -> Object {
    Object::empty()
        .set("Steps", &policy.steps)
        .set("Interval", policy.interval.saturating_mul(1_000))
        .set("Promote", if policy.manual { "manual" } else { "auto" })
}

pub(super) fn canary_step(step: &v1::CanaryStep) -> Object {
    let waits_for = match step.waits_for() {
        v1::canary_step::Wait::Interval => "interval",
        v1::canary_step::Wait::Traffic => "traffic",
        v1::canary_step::Wait::Promotion => "promotion",
    };
    Object::empty().set("Percent", step.percent).set("WaitsFor", waits_for)
}

pub(super) fn sleep_json(policy: v1::SleepPolicy) -> Object {
    Object::empty()
        .set("After", policy.after_ms.saturating_mul(1_000_000))
        .set("WholeStack", policy.whole_stack)
}
