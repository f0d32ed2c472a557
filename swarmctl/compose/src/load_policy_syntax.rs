//! The values of autoscaling, canary and sleep options, for the flags and for `x-swarm`.
//!
//! The spec's validation checks the rules that involve several options.

use std::time::Duration;

use swarm_model::{Autoscale, CanaryPolicy, Resources};

use crate::error::Error;
use crate::units;

/// The default autoscaling policy. `max` is required, so 0 means that it has not been set.
pub const DEFAULT_AUTOSCALE: Autoscale = Autoscale {
    min: 1,
    max: 0,
    cpu_nanos: None,
    concurrency: None,
    scale_down_after: Autoscale::DEFAULT_SCALE_DOWN_AFTER,
};

/// Returns the default canary policy.
pub fn new_canary() -> CanaryPolicy {
    let steps = CanaryPolicy::DEFAULT_STEPS.into();
    CanaryPolicy { steps, interval: CanaryPolicy::DEFAULT_INTERVAL, is_manual: false }
}

/// The error for an option that would stop the last replica.
pub fn scale_to_zero_error() -> Error {
    Error::new("is invalid: the autoscaler keeps at least one replica")
        .advice("to scale to zero while idle, use x-swarm.sleep or --sleep-after, e.g. 15m")
}

/// Parses the idle period after which a service sleeps.
pub fn idle_period(text: &str) -> Result<Duration, Error> {
    let period = units::parse_duration(text).map(|it| Duration::from_millis(it.as_millis() as u64));
    let period = period.filter(|period| swarm_model::SleepPolicy::AFTER_RANGE.contains(period));
    period.ok_or_else(|| invalid_value_error(text, "use a duration between 1s and 720h, e.g. 15m"))
}

pub fn parse_min(text: &str) -> Result<u32, Error> {
    if text.parse::<u32>() == Ok(0) { Err(scale_to_zero_error()) } else { parse_max(text) }
}

pub fn parse_max(text: &str) -> Result<u32, Error> {
    let replicas = text.parse::<u32>().ok().filter(|replicas| *replicas > 0);
    replicas.ok_or_else(|| invalid_value_error(text, "use a replica count of at least 1"))
}

/// Parses the autoscaler's CPU target into nano-CPUs. 0 means no CPU target.
pub fn cpu_nanos(text: &str) -> Result<Option<u64>, Error> {
    let lowest = Resources::MIN_CPU_NANOS as f64;
    match text.parse::<f64>().map(|cpus| cpus * 1e9) {
        Ok(0.0) => Ok(None),
        Ok(nanos) if (lowest..u64::MAX as f64).contains(&nanos.round()) => Ok(Some(nanos.round() as u64)),
        Ok(_) | Err(_) => Err(invalid_value_error(
            text,
            "use at least 0.001 CPUs per task, e.g. 0.5, or 0 for no CPU target",
        )),
    }
}

/// Parses the autoscaler's target of in-flight requests per task. 0 means no such target.
pub fn concurrency(text: &str) -> Result<Option<u32>, Error> {
    let advice = "use a number of requests in flight per task, e.g. 50, or 0 for no concurrency target";
    let requests = text.parse::<u32>().map_err(|_| invalid_value_error(text, advice))?;
    Ok((requests > 0).then_some(requests))
}

/// Parses the readiness timeout, the scale-down delay or a canary's interval. 0 is an error, because the protocol reads it as the default.
pub fn duration(text: &str) -> Result<Duration, Error> {
    let allowed = Duration::from_secs(1)..=Duration::from_hours(24);
    let duration = units::parse_duration(text).filter(|duration| allowed.contains(duration));
    duration.ok_or_else(|| invalid_value_error(text, "use a duration between 1s and 24h, e.g. 5m"))
}

pub fn add_step(steps: &mut Vec<u32>, text: &str) -> Result<(), Error> {
    let allowed = steps.last().map_or(1, |previous| previous + 1)..100;
    let percent = text.parse::<u32>().ok().filter(|percent| allowed.contains(percent));
    steps.push(
        percent.ok_or_else(|| invalid_value_error(text, "use ascending percentages between 1 and 99"))?,
    );
    Ok(())
}

/// Parses a canary's `promote` option: `true` for `manual`, `false` for `auto`.
pub fn is_manual_promotion(text: &str) -> Result<bool, Error> {
    match text {
        "auto" => Ok(false),
        "manual" => Ok(true),
        _ => Err(invalid_value_error(text, "use auto or manual")),
    }
}

fn invalid_value_error(text: &str, advice: &str) -> Error {
    Error::new(format!("has the invalid value {text:?}")).advice(advice)
}

/// Parses the value of `--replace-outliers`: a duration, or a switch for the default.
pub fn parse_replacement_delay(text: &str) -> Result<Option<Duration>, Error> {
    match text {
        "on" | "true" => Ok(Some(swarm_model::Ejection::DEFAULT_REPLACE_AFTER)),
        "off" | "false" => Ok(None),
        _ => duration(text).map(Some),
    }
}
