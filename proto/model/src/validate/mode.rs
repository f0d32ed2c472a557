//! Validates a service's mode, schedule and dependencies.

use super::{MAX_REPLICAS, check_count, check_strings, invalid_field};
use crate::{ServiceSpec, SpecError, check_service_name};

pub(super) fn check(spec: &ServiceSpec) -> Result<(), SpecError> {
    let mode = spec.mode;
    if let Some(replicas) = mode.slot_count().filter(|replicas| *replicas > MAX_REPLICAS) {
        return Err(invalid_field("replicas", format!("{replicas} exceeds the limit of {MAX_REPLICAS}")));
    }
    if mode.is_global() && spec.on_node_loss.is_some() {
        let reason = "not supported for global services, whose tasks never change nodes".to_owned();
        return Err(invalid_field("on-node-loss", reason));
    }
    if let Some(schedule) = &spec.schedule {
        if !mode.is_job() {
            let reason = "only jobs can run on a schedule; use --mode replicated-job".to_owned();
            return Err(invalid_field("schedule", reason));
        }
        check_strings("schedule", [&schedule.cron, &schedule.time_zone])?;
    }
    check_dependencies(spec)
}

fn check_dependencies(spec: &ServiceSpec) -> Result<(), SpecError> {
    check_count("depends-on", spec.depends_on.len())?;
    for name in spec.depends_on.keys() {
        check_service_name(name).map_err(SpecError::Name)?;
        if *name == spec.name {
            return Err(invalid_field("depends-on", format!("{name} cannot depend on itself")));
        }
    }
    Ok(())
}
