//! Services and their specs.

use std::collections::{BTreeMap, HashMap};

use bollard_stubs::models as docker;
use swarm_proto::v1;

use super::node::{discrete_resource, platform};
use super::{
    Catalog, HOST_NETWORK, NONE_NETWORK, container_spec, format_time, non_default, non_empty, object_version,
    to_hash_map, to_nanos, to_signed,
};

pub fn service(service: &v1::Service, catalog: &Catalog) -> docker::Service {
    let meta = service.meta.unwrap_or_default();
    let virtual_ip = |address: &v1::NetworkAddress| docker::ServiceEndpointVirtualIps {
        network_id: Some(address.network_id.clone()),
        addr: Some(catalog.cidr(address)),
    };
    // Like Docker, hide an update status older than the last change: `docker service scale` would take it as its own.
    let update =
        service.update.as_ref().filter(|it| it.completed_at == 0 || it.completed_at >= meta.updated_at);
    docker::Service {
        id: Some(service.id.clone()),
        version: object_version(meta.version),
        created_at: format_time(meta.created_at),
        updated_at: format_time(meta.updated_at),
        spec: service.spec.as_ref().map(|spec| service_spec(spec, catalog)),
        endpoint: Some(docker::ServiceEndpoint {
            spec: service.spec.as_ref().map(endpoint_spec),
            ports: non_empty(service.ports.iter().map(port)),
            virtual_ips: non_empty(service.addresses.iter().map(virtual_ip)),
        }),
        update_status: update.map(update_status),
        service_status: Some(docker::ServiceServiceStatus {
            running_tasks: Some(service.running_tasks.into()),
            desired_tasks: Some(if service.current_lifecycle() == swarm_model::Lifecycle::Asleep {
                0
            } else {
                service.desired_tasks.into()
            }),
            completed_tasks: service.completed_tasks.map(Into::into),
        }),
        job_status: service.completed_tasks.map(|_| docker::ServiceJobStatus {
            job_iteration: object_version(service.revision),
            last_execution: format_time(
                service.update.as_ref().map_or(meta.created_at, |update| update.started_at),
            ),
        }),
    }
}

pub fn update_status(update: &v1::UpdateStatus) -> docker::ServiceUpdateStatus {
    docker::ServiceUpdateStatus {
        state: update.state().as_str_name().trim_start_matches("STATE_").to_lowercase().parse().ok(),
        started_at: format_time(update.started_at),
        completed_at: format_time(update.completed_at),
        message: Some(update.message.clone()),
    }
}

/// Converts a policy to an update or rollback config, which are two Docker types with the same fields.
macro_rules! policy {
    ($type:ident) => {
        |policy: v1::UpdatePolicy| {
            use v1::update_policy::{FailureAction, Order};
            docker::$type {
                parallelism: Some(to_signed(policy.parallelism.unwrap_or(1))),
                delay: non_default(&to_nanos(policy.delay_micros)),
                failure_action: match policy.failure_action() {
                    FailureAction::Unspecified => None,
                    FailureAction::Pause => "pause".parse().ok(),
                    FailureAction::Continue => "continue".parse().ok(),
                    FailureAction::Rollback => "rollback".parse().ok(),
                },
                monitor: policy.monitor_micros.map(to_nanos),
                max_failure_ratio: Some(policy.max_failure_ratio),
                order: match policy.order() {
                    Order::Unspecified => None,
                    Order::StopFirst => "stop-first".parse().ok(),
                    Order::StartFirst => "start-first".parse().ok(),
                },
            }
        }
    };
}

pub fn service_spec(spec: &v1::ServiceSpec, catalog: &Catalog) -> docker::ServiceSpec {
    docker::ServiceSpec {
        name: Some(spec.name.clone()),
        labels: Some(to_hash_map(&spec.labels)),
        task_template: spec.task.as_ref().map(|task| task_spec(task, catalog)),
        mode: Some(to_service_mode(spec)),
        update_config: spec.update.map(policy!(ServiceSpecUpdateConfig)),
        rollback_config: spec.rollback.map(policy!(ServiceSpecRollbackConfig)),
        networks: None,
        endpoint_spec: Some(endpoint_spec(spec)),
    }
}

fn to_service_mode(spec: &v1::ServiceSpec) -> docker::ServiceSpecMode {
    use v1::service_mode::Mode;
    let replicated =
        |replicas: u32| Some(docker::ServiceSpecModeReplicated { replicas: Some(replicas.into()) });
    let mut mode = docker::ServiceSpecMode::default();
    match spec.mode.and_then(|mode| mode.mode) {
        None => mode.replicated = replicated(1),
        Some(Mode::Replicated(it)) => mode.replicated = replicated(it.replicas),
        Some(Mode::Global(_)) => mode.global = Some(HashMap::new()),
        Some(Mode::GlobalJob(_)) => mode.global_job = Some(HashMap::new()),
        Some(Mode::ReplicatedJob(job)) => {
            mode.replicated_job = Some(docker::ServiceSpecModeReplicatedJob {
                max_concurrent: Some(
                    non_default(&job.max_concurrent).unwrap_or(job.total_completions).into(),
                ),
                total_completions: Some(job.total_completions.into()),
            });
        }
    }
    mode
}

fn endpoint_spec(spec: &v1::ServiceSpec) -> docker::EndpointSpec {
    let mode = match spec.endpoint_mode() {
        v1::EndpointMode::Vip => docker::EndpointSpecModeEnum::VIP,
        v1::EndpointMode::Dnsrr => docker::EndpointSpecModeEnum::DNSRR,
    };
    docker::EndpointSpec { mode: Some(mode), ports: non_empty(spec.ports.iter().map(port)) }
}

pub(super) fn protocol_name(port: &v1::PortSpec) -> &'static str {
    if port.protocol() == v1::port_spec::Protocol::Udp { "udp" } else { "tcp" }
}

pub fn port(port: &v1::PortSpec) -> docker::EndpointPortConfig {
    use docker::EndpointPortConfigPublishModeEnum as Mode;
    docker::EndpointPortConfig {
        name: None,
        protocol: protocol_name(port).parse().ok(),
        target_port: Some(port.target.into()),
        published_port: non_default(&port.published.into()),
        publish_mode: Some(if port.mode() == v1::port_spec::Mode::Host { Mode::HOST } else { Mode::INGRESS }),
    }
}

pub fn task_spec(task: &v1::TaskSpec, catalog: &Catalog) -> docker::TaskSpec {
    let no_container = v1::ContainerSpec::default();
    let container = task.container.as_ref().unwrap_or(&no_container);
    let (limits, reservations) = (task.limits.unwrap_or_default(), task.reservations.unwrap_or_default());
    docker::TaskSpec {
        container_spec: Some(container_spec(container, catalog)),
        resources: Some(docker::TaskSpecResources {
            limits: Some(docker::Limit {
                nano_cpus: non_default(&to_signed(limits.cpu_nanos)),
                memory_bytes: non_default(&to_signed(limits.memory_bytes)),
                pids: non_default(&to_signed(limits.pids)),
            }),
            reservations: Some(docker::ResourceObject {
                nano_cpus: non_default(&to_signed(reservations.cpu_nanos)),
                memory_bytes: non_default(&to_signed(reservations.memory_bytes)),
                generic_resources: non_default(&counted_resources(&container.generic_resources)),
            }),
            ..Default::default()
        }),
        restart_policy: task.restart.map(restart_policy),
        placement: task.placement.as_ref().map(placement),
        force_update: Some(task.force_update),
        runtime: Some("container".to_owned()),
        networks: network_attachments(container, catalog),
        log_driver: container.log_driver.as_ref().map(|driver| docker::TaskSpecLogDriver {
            name: Some(driver.name.clone()),
            options: non_default(&to_hash_map(&driver.options)),
        }),
        ..Default::default()
    }
}

pub fn counted_resources(amounts: &BTreeMap<String, u64>) -> docker::GenericResources {
    amounts.iter().map(|(kind, amount)| discrete_resource(kind, *amount)).collect()
}

fn restart_policy(policy: v1::RestartPolicy) -> docker::TaskSpecRestartPolicy {
    use docker::TaskSpecRestartPolicyConditionEnum as Docker;
    use v1::restart_policy::Condition;
    docker::TaskSpecRestartPolicy {
        condition: Some(match policy.condition() {
            Condition::Unspecified | Condition::Any => Docker::ANY,
            Condition::OnFailure => Docker::ON_FAILURE,
            Condition::None => Docker::NONE,
        }),
        delay: policy.delay_micros.map(to_nanos),
        max_attempts: Some(to_signed(policy.max_attempts)),
        window: Some(to_nanos(policy.window_micros)),
    }
}

fn placement(placement: &v1::Placement) -> docker::TaskSpecPlacement {
    let preference = |text: &String| docker::TaskSpecPlacementPreferences {
        spread: Some(docker::TaskSpecPlacementSpread {
            spread_descriptor: Some(text.strip_prefix("spread=").unwrap_or(text).to_owned()),
        }),
    };
    docker::TaskSpecPlacement {
        constraints: non_default(&placement.constraints),
        preferences: non_empty(placement.preferences.iter().map(preference)),
        max_replicas: non_default(&placement.max_replicas_per_node.into()),
        platforms: non_empty(placement.platforms.iter().map(platform)),
    }
}

fn network_attachments(
    container: &v1::ContainerSpec,
    catalog: &Catalog,
) -> Option<Vec<docker::NetworkAttachmentConfig>> {
    let attachment = |target, aliases| docker::NetworkAttachmentConfig {
        target: Some(target),
        aliases,
        driver_opts: None,
    };
    let overlays = container
        .networks
        .iter()
        .map(|it| attachment(catalog.network_id(&it.name), non_default(&it.aliases)));
    let built_in =
        container.host_network.then_some(HOST_NETWORK).or(container.no_network.then_some(NONE_NETWORK));
    non_empty(overlays.chain(built_in.map(|name| attachment(name.to_owned(), None))))
}
