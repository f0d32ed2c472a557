//! `x-swarm.autoscale`, `x-swarm.canary` and `x-swarm.sleep`.

use swarm_model::{Autoscale, CanaryPolicy, ServiceMode, ServiceSpec, SleepPolicy, SpecError};

use crate::error::Error;
use crate::load_policy_syntax as syntax;
use crate::yaml_node::{Map, Node};

const AUTOSCALE_KEYS: &str = "valid keys: min, max, cpu, concurrency, scale_down_after";
const CANARY_KEYS: &str = "valid keys: steps, interval, promote";
const SLEEP_KEYS: &str = "valid keys: after, whole_stack";

/// Sets the autoscaling policy, and clamps the replica count to its bounds. `spec.mode` must already be set.
pub fn apply_autoscale(mapping: &Node, spec: &mut ServiceSpec) -> Result<(), Error> {
    let mut policy = syntax::DEFAULT_AUTOSCALE;
    for (key, node) in require_mapping(mapping, AUTOSCALE_KEYS)? {
        set_autoscale_key(&mut policy, key, node).map_err(|error| error.at(&node.position).under_key(key))?;
    }
    if policy.max == 0 {
        return Err(mapping.error("has no max").advice("add the highest replica count, e.g. max: 10"));
    }
    spec.autoscale = Some(policy);
    if let ServiceMode::Replicated { replicas } = spec.mode {
        spec.set_autoscaled_replicas(replicas);
    }
    Ok(())
}

pub fn parse_canary(mapping: &Node) -> Result<CanaryPolicy, Error> {
    let mut policy = syntax::new_canary();
    for (key, node) in require_mapping(mapping, CANARY_KEYS)? {
        set_canary_key(&mut policy, key, node).map_err(|error| error.at(&node.position).under_key(key))?;
    }
    Ok(policy)
}

/// Parses an idle period, or a mapping with the period in `after`.
pub fn parse_sleep(value: &Node) -> Result<SleepPolicy, Error> {
    let period = |node: &Node| syntax::idle_period(&text(node)).map_err(|error| error.at(&node.position));
    let Some(keys) = value.map() else {
        return Ok(SleepPolicy { after: period(value)?, whole_stack: false });
    };
    let (mut after, mut whole_stack) = (None, false);
    for (key, node) in keys {
        let result = match key.as_str() {
            "after" => period(node).map(|period| after = Some(period)),
            "whole_stack" => super::x_swarm::parse_bool(node).map(|is_set| whole_stack = is_set),
            _ => Err(node.error("is an unknown key").advice(SLEEP_KEYS)),
        };
        result.map_err(|error| error.under_key(key))?;
    }
    let after =
        after.ok_or_else(|| value.error("has no after").advice("add the idle period, e.g. after: 15m"))?;
    Ok(SleepPolicy { after, whole_stack })
}

/// Reports an invalid autoscale, canary or sleep policy at its key. Call it last, because validation needs the routes.
pub fn check(x_swarm: &Node, spec: &ServiceSpec) -> Result<(), Error> {
    // Other errors are reported later, at the line of the service.
    if (spec.autoscale.is_some()
        || spec.canary.is_some()
        || spec.sleep.is_some()
        || spec.replace_outliers.is_some())
        && let Err(SpecError::Invalid { field: key @ ("autoscale" | "canary" | "sleep"), reason }) =
            spec.validate()
    {
        let error = x_swarm.get(key).unwrap_or(x_swarm).error(format!("is invalid: {reason}"));
        return Err(error.advice(format!("fix or remove `{key}`")).under_key(key));
    }
    Ok(())
}

fn require_mapping<'n>(mapping: &'n Node, valid_keys: &str) -> Result<&'n Map, Error> {
    mapping.map().ok_or_else(|| mapping.error("must be a mapping").advice(valid_keys))
}

fn set_autoscale_key(policy: &mut Autoscale, key: &str, node: &Node) -> Result<(), Error> {
    match key {
        "min" => policy.min = syntax::parse_min(&text(node))?,
        "max" => policy.max = syntax::parse_max(&text(node))?,
        "cpu" => policy.cpu_nanos = syntax::cpu_nanos(&text(node))?,
        "concurrency" => policy.concurrency = syntax::concurrency(&text(node))?,
        "scale_down_after" => policy.scale_down_after = syntax::duration(&text(node))?,
        "idle" => return Err(syntax::scale_to_zero_error()),
        _ => return Err(Error::new("is an unknown key").advice(AUTOSCALE_KEYS)),
    }
    Ok(())
}

fn set_canary_key(policy: &mut CanaryPolicy, key: &str, node: &Node) -> Result<(), Error> {
    match key {
        "steps" => policy.steps = parse_steps(node)?,
        "interval" => policy.interval = syntax::duration(&text(node))?,
        "promote" => policy.is_manual = syntax::is_manual_promotion(&text(node))?,
        _ => return Err(Error::new("is an unknown key").advice(CANARY_KEYS)),
    }
    Ok(())
}

fn parse_steps(list: &Node) -> Result<Vec<u32>, Error> {
    if list.list().is_empty() {
        return Err(list.error("must be a list of at least one percentage").advice("use e.g. [5, 25, 50]"));
    }
    let mut steps = Vec::new();
    for entry in list.list() {
        syntax::add_step(&mut steps, &text(entry)).map_err(|error| error.at(&entry.position))?;
    }
    Ok(steps)
}

/// Returns the value as text. All values are parsed from text, because a number from a variable is a string.
fn text(node: &Node) -> String {
    node.scalar_text().unwrap_or_else(|| node.describe())
}
