//! Translates a service's `x-swarm` extension, which holds the options that Compose has no key for.

use swarm_model::{
    DockerApiAccess, OnNodeLoss, OverlapPolicy, PortSpec, ReadinessPolicy, Schedule, SessionAffinity,
    TrafficPolicy,
};

use super::draft::ServiceDraft;
use super::{Note, load_policy, routes};
use crate::error::Error;
use crate::load_policy_syntax::{duration, parse_replacement_delay, scale_to_zero_error};
use crate::misplaced_options::{BACKUP_ADVICE, X_SWARM_OPTIONS, is_backup_option, route_key_advice};
use crate::yaml_node::{Node, Value};

/// Applies `extension`, the `x-swarm` key of `service`.
pub fn apply(
    extension: &Node,
    service: &Node,
    draft: &mut ServiceDraft,
    notes: &mut Vec<Note>,
) -> Result<(), Error> {
    let Value::Map(keys) = &extension.value else {
        return Err(extension
            .error("must be a mapping")
            .advice("add an option under x-swarm, e.g. schedule: \"0 3 * * *\""));
    };
    for (key, node) in keys {
        let result = match key.as_str() {
            "schedule" => parse_schedule(node).map(|schedule| draft.service.spec.schedule = Some(schedule)),
            "ports" => apply_port_options(node, &mut draft.service.spec.ports),
            "routes" => routes::apply(node, service, draft, notes),
            "autoscale" => load_policy::apply_autoscale(node, &mut draft.service.spec),
            "canary" => {
                load_policy::parse_canary(node).map(|policy| draft.service.spec.canary = Some(policy))
            }
            "sleep" => load_policy::parse_sleep(node).map(|policy| draft.service.spec.sleep = Some(policy)),
            "readiness" => parse_readiness(node).map(|policy| draft.service.spec.readiness = policy),
            "replace_outliers" => {
                parse_replacement_delay(&node.scalar_text().unwrap_or_else(|| node.describe()))
                    .map(|delay| draft.service.spec.replace_outliers = delay)
                    .map_err(|error| error.at(&node.position))
            }
            "idle" => Err(scale_to_zero_error().at(&node.position)),
            "session_affinity" => {
                let affinities = [("none", SessionAffinity::None), ("client-ip", SessionAffinity::ClientIp)];
                parse_choice(node, &affinities).map(|affinity| draft.service.spec.session_affinity = affinity)
            }
            "on_node_loss" => {
                let actions = [
                    ("replace", OnNodeLoss::Replace),
                    ("wait", OnNodeLoss::Wait),
                    ("fence", OnNodeLoss::Fence),
                    ("warm", OnNodeLoss::Warm),
                ];
                parse_choice(node, &actions).map(|action| draft.service.spec.on_node_loss = Some(action))
            }
            "docker_api" => {
                let choices = DockerApiAccess::ALL.map(|access| (access.name(), access));
                parse_choice(node, &choices).map(|access| draft.container().docker_api = Some(access))
            }
            "docker_api_scope" => parse_choice(node, &[("cluster", false), ("node", true)])
                .map(|is_node| draft.container().docker_api_node_scope = is_node),
            "keep_unhealthy" => parse_bool(node).map(|keep| draft.container().keep_unhealthy = keep),
            "restart_in_place" => {
                parse_bool(node).map(|is_set| draft.service.spec.task.restart.in_place = is_set)
            }
            "warm_copies" | "max_lag" => Err(node
                .error("is not an option of a service")
                .advice(crate::misplaced_options::WARM_COPIES_ADVICE)),
            key if is_backup_option(key) => {
                Err(node.error("is not an option of a service").advice(BACKUP_ADVICE))
            }
            _ => Err(node.error("is an unknown key").advice(
                route_key_advice(key)
                    .unwrap_or_else(|| format!("valid keys: {}", X_SWARM_OPTIONS.join(", "))),
            )),
        };
        result.map_err(|error| error.under_key(key))?;
    }
    load_policy::check(extension, &draft.service.spec)
}

pub(super) fn parse_bool(node: &Node) -> Result<bool, Error> {
    match node.value {
        Value::Bool(value) => Ok(value),
        _ => parse_choice(node, &[("true", true), ("false", false)]),
    }
}

fn parse_readiness(node: &Node) -> Result<ReadinessPolicy, Error> {
    let (valid_keys, mut policy) = ("valid keys: timeout, ports, requests", ReadinessPolicy::default());
    for (key, node) in node.map().ok_or_else(|| node.error("must be a mapping").advice(valid_keys))? {
        let result = match key.as_str() {
            "timeout" => duration(&node.scalar_text().unwrap_or_else(|| node.describe()))
                .map(|timeout| policy.timeout = Some(timeout))
                .map_err(|error| error.at(&node.position)),
            "ports" => parse_bool(node).map(|checks| policy.skips_ports = !checks),
            "requests" => parse_bool(node).map(|checks| policy.ignores_requests = !checks),
            _ => Err(node.error("is an unknown key").advice(valid_keys)),
        };
        result.map_err(|error| error.under_key(key))?;
    }
    Ok(policy)
}

fn parse_schedule(node: &Node) -> Result<Schedule, Error> {
    let with_cron = |cron: &str| Schedule {
        cron: cron.to_owned(),
        time_zone: String::new(),
        overlap: OverlapPolicy::Skip,
    };
    if let Some(cron) = node.text() {
        return Ok(with_cron(cron));
    }
    let overlap = match node.text_of("overlap") {
        "" | "skip" => OverlapPolicy::Skip,
        "queue" => OverlapPolicy::Queue,
        other => {
            return Err(node
                .error(format!("has the invalid overlap value {other:?}"))
                .advice("use skip or queue"));
        }
    };
    let valid_keys = ["cron", "time_zone", "overlap"];
    if let Some((key, node)) =
        node.map().into_iter().flatten().find(|(key, _)| !valid_keys.contains(&key.as_str()))
    {
        return Err(node
            .error("is an unknown key")
            .advice("valid keys: cron, time_zone, overlap")
            .under_key(key));
    }
    let time_zone = node.text_of("time_zone").to_owned();
    Ok(Schedule { time_zone, overlap, ..with_cron(node.text_of("cron")) })
}

/// Applies the options of published ports, which are keyed by container port and protocol.
fn apply_port_options(node: &Node, published: &mut [PortSpec]) -> Result<(), Error> {
    let example = "add an entry per port, e.g. 80/tcp: {traffic: local-only, proxy_protocol: v2}";
    for (target, options) in node.map().ok_or_else(|| node.error("must be a mapping").advice(example))? {
        let mut matching = published
            .iter_mut()
            .filter(|port| format!("{}/{}", port.target, port.protocol) == *target)
            .peekable();
        let result = match matching.peek() {
            Some(_) => matching.try_for_each(|port| set_port_options(options, port)),
            None => Err(options
                .error("is not published by this service")
                .advice("use the container port and protocol of an entry in `ports`, e.g. 80/tcp")),
        };
        result.map_err(|error| error.under_key(target))?;
    }
    Ok(())
}

fn set_port_options(options: &Node, port: &mut PortSpec) -> Result<(), Error> {
    const TRAFFIC_POLICIES: [(&str, TrafficPolicy); 3] = [
        ("cluster", TrafficPolicy::Cluster),
        ("prefer-local", TrafficPolicy::PreferLocal),
        ("local-only", TrafficPolicy::LocalOnly),
    ];
    let valid_keys = "valid keys: traffic, proxy_protocol";
    for (key, node) in options.map().ok_or_else(|| options.error("must be a mapping").advice(valid_keys))? {
        let result = match key.as_str() {
            "traffic" => parse_choice(node, &TRAFFIC_POLICIES).map(|traffic| port.traffic = traffic),
            "proxy_protocol" => {
                parse_choice(node, &[("v2", true), ("none", false)]).map(|is_on| port.proxy_protocol = is_on)
            }
            _ => Err(node.error("is an unknown key").advice(valid_keys)),
        };
        result.map_err(|error| error.under_key(key))?;
    }
    Ok(())
}

fn parse_choice<T: Copy>(node: &Node, choices: &[(&str, T)]) -> Result<T, Error> {
    let chosen = choices.iter().find(|(word, _)| node.text() == Some(word));
    chosen.map(|(_, value)| *value).ok_or_else(|| {
        let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
        node.error("has an invalid value").advice(format!("use {}", words.join(" or ")))
    })
}
