//! Converts service specs. Fields that Docker's types cannot express keep their value from the `current` parameter.

use std::collections::BTreeMap;

use bollard_stubs::models as docker;
use serde::{Deserialize, Serialize};
use swarm_model::{Constraint, ConstraintError};
use swarm_proto::v1;

use super::container_spec::{convert_container, in_current_order, log_driver};
use super::{
    Warnings, is_set, nanos_to_micros, reject_if_set, sorted_map, str_or_empty, to_limit, to_unsigned,
};
use crate::error::{Error, Result};
use crate::to_docker::{self, BRIDGE_NETWORK, Catalog, HOST_NETWORK, NONE_NETWORK, non_default};

/// [`docker::ServiceSpec`], except that `RollbackConfig` accepts every failure action, as Docker does.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SentServiceSpec {
    name: Option<String>,
    labels: Option<std::collections::HashMap<String, String>>,
    task_template: Option<docker::TaskSpec>,
    mode: Option<docker::ServiceSpecMode>,
    update_config: Option<docker::ServiceSpecUpdateConfig>,
    rollback_config: Option<docker::ServiceSpecUpdateConfig>,
    networks: Option<Vec<docker::NetworkAttachmentConfig>>,
    endpoint_spec: Option<docker::EndpointSpec>,
}

impl SentServiceSpec {
    pub fn mounts(&self) -> &[docker::Mount] {
        let container = self.task_template.as_ref().and_then(|task| task.container_spec.as_ref());
        container.and_then(|it| it.mounts.as_deref()).unwrap_or_default()
    }
}

pub fn service_spec(
    spec: SentServiceSpec,
    current: v1::ServiceSpec,
    catalog: &Catalog,
    warnings: &mut Warnings,
) -> Result<v1::ServiceSpec> {
    #[rustfmt::skip]
    let SentServiceSpec {
        name, labels, task_template, mode, update_config, rollback_config, networks, endpoint_spec,
    } = spec;
    let mut template = task_template.unwrap_or_default();
    // Clients before API 1.25, and docker-py, set the networks on the service.
    template.networks = template.networks.filter(|networks| !networks.is_empty()).or(networks);
    let docker::EndpointSpec { mode: endpoint_mode, ports } = endpoint_spec.unwrap_or_default();
    let is_dnsrr = endpoint_mode == Some(docker::EndpointSpecModeEnum::DNSRR);
    Ok(v1::ServiceSpec {
        name: name.filter(|name| !name.is_empty()).unwrap_or(current.name),
        labels: sorted_map(labels),
        mode: Some(convert_service_mode(mode.unwrap_or_default(), current.mode)?),
        task: Some(task_spec(template, current.task.unwrap_or_default(), catalog, warnings)?),
        ports: merge_ports(ports.unwrap_or_default(), current.ports)?,
        update: update_config.map(|config| update_policy(config, current.update)).transpose()?,
        rollback: rollback_config.map(|config| update_policy(config, current.rollback)).transpose()?,
        endpoint_mode: if is_dnsrr { v1::EndpointMode::Dnsrr } else { v1::EndpointMode::Vip }.into(),
        ..current
    })
}

fn update_policy(
    config: docker::ServiceSpecUpdateConfig,
    current: Option<v1::UpdatePolicy>,
) -> Result<v1::UpdatePolicy> {
    #[rustfmt::skip]
    let docker::ServiceSpecUpdateConfig {
        parallelism, delay, failure_action: action, monitor, max_failure_ratio, order,
    } = config;
    let policy = v1::UpdatePolicy {
        parallelism: Some(to_unsigned("Parallelism", parallelism)?),
        delay_micros: nanos_to_micros("Delay", delay)?.unwrap_or(0),
        failure_action: failure_action(str_or_empty(&action)).into(),
        monitor_micros: nanos_to_micros("Monitor", monitor)?,
        max_failure_ratio: max_failure_ratio.unwrap_or(0.0),
        order: parse_update_order(str_or_empty(&order)).into(),
    };
    Ok(keep_zero_monitor(policy, current))
}

/// Keeps the current monitor period if it is 0 and the request has none, because Go clients omit zero values.
fn keep_zero_monitor(policy: v1::UpdatePolicy, current: Option<v1::UpdatePolicy>) -> v1::UpdatePolicy {
    let zero = current.and_then(|it| it.monitor_micros).filter(|micros| *micros == 0);
    v1::UpdatePolicy { monitor_micros: policy.monitor_micros.or(zero), ..policy }
}

fn failure_action(action: &str) -> v1::update_policy::FailureAction {
    use v1::update_policy::FailureAction;
    match action {
        "pause" => FailureAction::Pause,
        "continue" => FailureAction::Continue,
        "rollback" => FailureAction::Rollback,
        _ => FailureAction::Unspecified,
    }
}

fn parse_update_order(order: &str) -> v1::update_policy::Order {
    use v1::update_policy::Order;
    match order {
        "stop-first" => Order::StopFirst,
        "start-first" => Order::StartFirst,
        _ => Order::Unspecified,
    }
}

fn convert_service_mode(
    mode: docker::ServiceSpecMode,
    current: Option<v1::ServiceMode>,
) -> Result<v1::ServiceMode> {
    use v1::service_mode::{Global, GlobalJob, Mode, Replicated, ReplicatedJob};
    let docker::ServiceSpecMode { replicated, global, replicated_job, global_job } = mode;
    let mode = match (replicated, global, replicated_job, global_job) {
        (replicated, None, None, None) => {
            let docker::ServiceSpecModeReplicated { replicas } = replicated.unwrap_or_default();
            let replicas = to_unsigned("Replicas", replicas.or(Some(1)))?;
            Mode::Replicated(Replicated { replicas })
        }
        (None, Some(_), None, None) => Mode::Global(Global {}),
        (None, None, None, Some(_)) => Mode::GlobalJob(GlobalJob {}),
        (
            None,
            None,
            Some(docker::ServiceSpecModeReplicatedJob { max_concurrent, total_completions }),
            None,
        ) => {
            let concurrent = max_concurrent.or(Some(1));
            let total_completions = to_unsigned("TotalCompletions", total_completions.or(concurrent))?;
            let max_concurrent = to_unsigned("MaxConcurrent", concurrent)?;
            let all_at_once = Mode::ReplicatedJob(ReplicatedJob { total_completions, max_concurrent: 0 });
            if max_concurrent == total_completions && current.and_then(|it| it.mode) == Some(all_at_once) {
                all_at_once
            } else {
                Mode::ReplicatedJob(ReplicatedJob { total_completions, max_concurrent })
            }
        }
        _ => return Err(Error::invalid("invalid Mode: specify only one service mode")),
    };
    Ok(v1::ServiceMode { mode: Some(mode) })
}

pub(super) fn parse_protocol(name: &str) -> Result<i32> {
    match name {
        "" | "tcp" => Ok(v1::port_spec::Protocol::Tcp.into()),
        "udp" => Ok(v1::port_spec::Protocol::Udp.into()),
        _ => Err(Error::invalid(format!("protocol {name:?} is not supported: must be tcp or udp"))),
    }
}

fn merge_ports(
    ports: Vec<docker::EndpointPortConfig>,
    mut current: Vec<v1::PortSpec>,
) -> Result<Vec<v1::PortSpec>> {
    use v1::port_spec::Mode;
    let read = |port: docker::EndpointPortConfig| {
        // A port's name is only a description, which the record keeps.
        let docker::EndpointPortConfig { name: _, protocol, target_port, published_port, publish_mode } =
            port;
        Ok(v1::PortSpec {
            protocol: parse_protocol(str_or_empty(&protocol))?,
            mode: if str_or_empty(&publish_mode) == "host" { Mode::Host } else { Mode::Ingress }.into(),
            target: to_unsigned("TargetPort", target_port)?,
            published: to_unsigned("PublishedPort", published_port)?,
            ..Default::default()
        })
    };
    let mut added: Vec<v1::PortSpec> = ports.into_iter().map(read).collect::<Result<_>>()?;
    let is_removed = |old: &mut v1::PortSpec| {
        let same = added.iter().position(|new| to_docker::port(new) == to_docker::port(old));
        same.map(|at| added.remove(at)).is_none()
    };
    let removed: Vec<_> = current.extract_if(.., is_removed).collect();
    // A renumbered port keeps its other options, e.g. its host IPs, so that it is not exposed on more addresses.
    for new in &mut added {
        let is_predecessor = |old: &&v1::PortSpec| {
            (old.protocol, old.mode) == (new.protocol, new.mode)
                && (old.target == new.target || old.published == new.published)
        };
        if let Some(old) = removed.iter().find(is_predecessor) {
            let published_range = old.published_range.filter(|_| new.published == 0);
            *new =
                v1::PortSpec { target: new.target, published: new.published, published_range, ..old.clone() };
        }
    }
    Ok([current, added].concat())
}

fn task_spec(
    task: docker::TaskSpec,
    current: v1::TaskSpec,
    catalog: &Catalog,
    warnings: &mut Warnings,
) -> Result<v1::TaskSpec> {
    #[rustfmt::skip]
    let docker::TaskSpec {
        plugin_spec, container_spec, network_attachment_spec, resources, restart_policy: restart, placement,
        force_update, runtime, networks, log_driver: driver,
    } = task;
    let is_other_runtime = plugin_spec.is_some() || network_attachment_spec.is_some();
    reject_if_set(&[(
        "a task runtime other than \"container\"",
        is_other_runtime || !matches!(str_or_empty(&runtime), "" | "container"),
    )])?;
    let container = container_spec.ok_or_else(|| Error::invalid("TaskTemplate.ContainerSpec is required"))?;
    let is_pinned = str_or_empty(&container.image).contains('@');
    let mut container =
        convert_container(container, current.container.unwrap_or_default(), catalog, warnings)?;
    let docker::TaskSpecResources { limits, reservations, swap_bytes, memory_swappiness } =
        resources.unwrap_or_default();
    let docker::Limit { nano_cpus: cpu_limit, memory_bytes: memory_limit, pids } = limits.unwrap_or_default();
    let docker::ResourceObject { nano_cpus, memory_bytes, generic_resources } =
        reservations.unwrap_or_default();
    let (networks, placement) = (networks.unwrap_or_default(), placement.unwrap_or_default());
    warnings.ignored_if_set(&[
        ("Resources.SwapBytes", is_set(&swap_bytes)),
        ("Resources.MemorySwappiness", memory_swappiness.is_some_and(|it| it != -1)),
        ("a driver option of a network attachment", networks.iter().any(|it| is_set(&it.driver_opts))),
        // The Docker CLI sends the platforms of the digest that it resolved, and the managers use the same platforms.
        ("a list of platforms other than the image's", is_set(&placement.platforms) && !is_pinned),
    ]);
    container.generic_resources = count_generic_resources(generic_resources.unwrap_or_default(), warnings)?;
    container.log_driver = convert_log_driver(driver.unwrap_or_default(), warnings);
    set_networks(&mut container, networks, catalog)?;
    Ok(v1::TaskSpec {
        container: Some(container),
        limits: Some(v1::Limits {
            cpu_nanos: to_unsigned("NanoCPUs", cpu_limit)?,
            memory_bytes: to_unsigned("MemoryBytes", memory_limit)?,
            pids: to_unsigned("Pids", pids.max(Some(0)))?,
            ..current.limits.unwrap_or_default()
        }),
        reservations: Some(v1::Resources {
            cpu_nanos: to_unsigned("NanoCPUs", nano_cpus)?,
            memory_bytes: to_unsigned("MemoryBytes", memory_bytes)?,
        }),
        restart: Some(restart_policy(&restart.unwrap_or_default(), current.restart.unwrap_or_default())?),
        placement: Some(convert_placement(placement, current.placement.unwrap_or_default(), warnings)?),
        force_update: force_update.unwrap_or(current.force_update),
    })
}

fn convert_log_driver(driver: docker::TaskSpecLogDriver, warnings: &mut Warnings) -> Option<v1::LogDriver> {
    let docker::TaskSpecLogDriver { name, options } = driver;
    let is_local = matches!(str_or_empty(&name), "" | "json-file" | "local" | "none");
    warnings.ignored_if_set(&[
        ("--log-opt for a driver other than syslog and journald", is_local && is_set(&options)),
        ("--log-driver none", str_or_empty(&name) == "none"),
    ]);
    log_driver(name, options)
}

fn count_generic_resources(
    resources: docker::GenericResources,
    warnings: &mut Warnings,
) -> Result<BTreeMap<String, u64>> {
    let mut counts = BTreeMap::new();
    let mut add = |kind: Option<String>, count: u64| {
        let total: &mut u64 = counts.entry(kind.unwrap_or_default()).or_default();
        *total = total.saturating_add(count);
    };
    for docker::GenericResourcesInner { named_resource_spec, discrete_resource_spec } in resources {
        if let Some(docker::GenericResourcesInnerDiscreteResourceSpec { kind, value }) =
            discrete_resource_spec
        {
            add(kind, to_limit("generic resource count", value)?);
        }
        if let Some(docker::GenericResourcesInnerNamedResourceSpec { kind, value }) = named_resource_spec {
            let name = str_or_empty(&value);
            warnings.push(format!(
                "generic resource {name:?} cannot be reserved by name; each task gets any one of its kind"
            ));
            add(kind, 1);
        }
    }
    Ok(counts)
}

/// The caller warns about driver options, which no network has.
pub(super) fn set_networks(
    container: &mut v1::ContainerSpec,
    attachments: Vec<docker::NetworkAttachmentConfig>,
    catalog: &Catalog,
) -> Result<()> {
    (container.host_network, container.no_network, container.networks) = (false, false, Vec::new());
    for docker::NetworkAttachmentConfig { target, aliases, driver_opts: _ } in attachments {
        match (catalog.find_network(str_or_empty(&target)), str_or_empty(&target)) {
            (Some(network), _) => {
                container.networks.push(v1::NetworkUse {
                    name: network.name.clone(),
                    aliases: aliases.unwrap_or_default(),
                });
            }
            (None, HOST_NETWORK) => container.host_network = true,
            (None, NONE_NETWORK) => container.no_network = true,
            (None, BRIDGE_NETWORK | "default" | "") => {}
            (None, name) => return Err(Error::not_found(format!("network {name} not found"))),
        }
    }
    let is_attached = |name: &String| container.networks.iter().any(|network| network.name == *name);
    container.chosen_addresses.retain(|address| is_attached(&address.network));
    container.primary_network =
        non_default(&container.primary_network).filter(is_attached).unwrap_or_default();
    Ok(())
}

fn restart_policy(
    policy: &docker::TaskSpecRestartPolicy,
    current: v1::RestartPolicy,
) -> Result<v1::RestartPolicy> {
    use docker::TaskSpecRestartPolicyConditionEnum as Docker;
    use v1::restart_policy::Condition;
    let docker::TaskSpecRestartPolicy { condition, delay, max_attempts, window } = *policy;
    let condition = match condition {
        None | Some(Docker::EMPTY) => Condition::Unspecified,
        Some(Docker::ANY) => Condition::Any,
        Some(Docker::ON_FAILURE) => Condition::OnFailure,
        Some(Docker::NONE) => Condition::None,
    };
    Ok(v1::RestartPolicy {
        condition: condition.into(),
        delay_micros: nanos_to_micros("Delay", delay)?,
        max_attempts: to_unsigned("MaxAttempts", max_attempts)?,
        window_micros: nanos_to_micros("Window", window)?.unwrap_or(0),
        ..current
    })
}

/// Docker accepts a well-formed key that it does not know, and finds no node for it with either operator.
fn convert_constraint(text: String, warnings: &mut Warnings) -> String {
    let is_well_formed =
        |key: &str| key.len() > 1 && key.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    match Constraint::parse(&text) {
        // Remove spaces as the managers do, so that a constraint keeps its place in the list.
        Ok(constraint) => constraint.to_string(),
        Err(ref error @ ConstraintError::UnknownKey { ref key, .. }) if is_well_formed(key.as_str()) => {
            warnings.push(format!("no node can run the tasks, which stay pending: {error}"));
            format!("node.id==(unknown key {key})")
        }
        // The managers report the error.
        Err(_) => text,
    }
}

fn convert_placement(
    placement: docker::TaskSpecPlacement,
    current: v1::Placement,
    warnings: &mut Warnings,
) -> Result<v1::Placement> {
    // The managers derive the platforms from the image. The caller warns about others.
    let docker::TaskSpecPlacement { constraints, preferences, max_replicas, platforms: _ } = placement;
    let mut spreads = Vec::new();
    for docker::TaskSpecPlacementPreferences { spread } in preferences.unwrap_or_default() {
        let docker::TaskSpecPlacementSpread { spread_descriptor } = spread.unwrap_or_default();
        spreads.push(format!("spread={}", str_or_empty(&spread_descriptor)));
    }
    let constraints =
        constraints.into_iter().flatten().map(|text| convert_constraint(text, warnings)).collect();
    Ok(v1::Placement {
        constraints: in_current_order(constraints, &current.constraints),
        preferences: spreads,
        max_replicas_per_node: to_unsigned("MaxReplicas", max_replicas)?,
        ..current
    })
}
