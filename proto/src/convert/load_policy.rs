//! Converts autoscaling, canary and sleep policies. The spec's validation checks their values.

use std::time::Duration;

use swarm_model as model;

use super::WireField;
use crate::v1 as wire;

nested!(infallible model::Autoscale, wire::Autoscale);
nested!(infallible model::CanaryPolicy, wire::CanaryPolicy);
nested!(infallible model::SleepPolicy, wire::SleepPolicy);

enums! {
    CanaryWait as canary_step::Wait: "canary wait" { Interval, Traffic, Promotion };
}

fn nonzero(number: u64) -> Option<u64> {
    Some(number).filter(|number| *number != 0)
}

impl From<wire::Autoscale> for model::Autoscale {
    fn from(it: wire::Autoscale) -> Self {
        Self {
            min: it.min,
            max: it.max,
            cpu_nanos: nonzero(it.cpu_nanos),
            concurrency: Some(it.concurrency).filter(|requests| *requests != 0),
            scale_down_after: nonzero(it.scale_down_after)
                .map_or(Self::DEFAULT_SCALE_DOWN_AFTER, Duration::from_micros),
        }
    }
}

impl From<&model::Autoscale> for wire::Autoscale {
    fn from(it: &model::Autoscale) -> Self {
        Self {
            min: it.min,
            max: it.max,
            cpu_nanos: it.cpu_nanos.to_wire(),
            concurrency: it.concurrency.to_wire(),
            scale_down_after: it.scale_down_after.to_wire(),
        }
    }
}

impl From<wire::CanaryPolicy> for model::CanaryPolicy {
    fn from(it: wire::CanaryPolicy) -> Self {
        Self {
            steps: if it.steps.is_empty() { Self::DEFAULT_STEPS.into() } else { it.steps },
            interval: nonzero(it.interval).map_or(Self::DEFAULT_INTERVAL, Duration::from_micros),
            is_manual: it.manual,
        }
    }
}

impl From<&model::CanaryPolicy> for wire::CanaryPolicy {
    fn from(it: &model::CanaryPolicy) -> Self {
        Self { steps: it.steps.clone(), interval: it.interval.to_wire(), manual: it.is_manual }
    }
}

impl From<wire::SleepPolicy> for model::SleepPolicy {
    fn from(it: wire::SleepPolicy) -> Self {
        Self { after: Duration::from_millis(it.after_ms), whole_stack: it.whole_stack }
    }
}

impl From<&model::SleepPolicy> for wire::SleepPolicy {
    fn from(it: &model::SleepPolicy) -> Self {
        Self {
            after_ms: u64::try_from(it.after.as_millis()).unwrap_or(u64::MAX),
            whole_stack: it.whole_stack,
        }
    }
}
