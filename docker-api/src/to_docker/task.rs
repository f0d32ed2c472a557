//! Converts tasks to Docker's types.

use std::collections::HashMap;

use bollard_stubs::models as docker;
use serde::Serialize;
use swarm_proto::v1;

use super::{
    BRIDGE_NETWORK, Catalog, format_time, generic_resources, non_default, non_empty, object_version, port,
    task_spec, to_hash_map,
};

/// A Docker task with its network attachments, for which Docker's API description has the wrong type.
#[derive(Serialize)]
pub struct Task {
    #[serde(flatten)]
    pub task: docker::Task,
    #[serde(rename = "NetworksAttachments")]
    attachments: Vec<Attachment>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Attachment {
    network: Network,
    addresses: [String; 1],
}

#[derive(Serialize)]
struct Network {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Spec")]
    spec: NetworkSpec,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSpec {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    labels: Option<HashMap<String, String>>,
}

impl Task {
    /// Lists a task without networks as attached to `bridge`, because Prometheus ignores tasks with no attachment.
    pub(crate) fn attach_bridge(&mut self, address: &str) {
        if self.attachments.is_empty() && !address.is_empty() {
            let network = Network {
                id: BRIDGE_NETWORK.to_owned(),
                spec: NetworkSpec { name: BRIDGE_NETWORK.to_owned(), labels: None },
            };
            self.attachments.push(Attachment { network, addresses: [format!("{address}/32")] });
        }
    }
}

pub fn task(task: &v1::Task, spec: &v1::TaskSpec, catalog: &Catalog) -> Task {
    let meta = task.meta.unwrap_or_default();
    let attachment = |address: &v1::NetworkAddress| {
        let labels = catalog.networks.get(&address.network).map(|network| to_hash_map(&network.labels));
        let spec = NetworkSpec { name: address.network.clone(), labels };
        Attachment {
            network: Network { id: address.network_id.clone(), spec },
            addresses: [catalog.cidr(address)],
        }
    };
    let converted = docker::Task {
        id: Some(task.id.clone()),
        version: object_version(meta.version),
        created_at: format_time(meta.created_at),
        updated_at: format_time(meta.updated_at),
        labels: Some(HashMap::new()),
        spec: Some(task_spec(spec, catalog)),
        service_id: Some(task.service_id.clone()),
        slot: Some(task.slot.into()),
        node_id: non_default(&task.node_id),
        assigned_generic_resources: non_default(&generic_resources(&task.generic_resources)),
        status: Some(task_status(task)),
        desired_state: desired_state(task).parse().ok(),
        ..Default::default()
    };
    Task { task: converted, attachments: task.networks.iter().map(attachment).collect() }
}

fn task_status(task: &v1::Task) -> docker::TaskStatus {
    let status = task.status.clone().unwrap_or_default();
    let host_ports = task.ports.iter().filter(|port| port.mode() == v1::port_spec::Mode::Host);
    docker::TaskStatus {
        timestamp: format_time(status.at),
        state: status.state().as_str_name().trim_start_matches("TASK_STATE_").to_lowercase().parse().ok(),
        container_status: (!task.node_id.is_empty()).then(|| docker::ContainerStatus {
            container_id: Some(task.id.clone()),
            pid: Some(status.pid.into()),
            exit_code: Some(status.exit_code.unwrap_or(0).into()),
        }),
        port_status: Some(docker::PortStatus { ports: non_empty(host_ports.map(port)) }),
        err: non_default(&status.error),
        message: Some(status.message),
    }
}

pub fn desired_state(task: &v1::Task) -> &'static str {
    let has_ended = task.state() >= v1::TaskState::Complete;
    match task.desired() {
        v1::DesiredState::Ready | v1::DesiredState::Running if has_ended => "shutdown",
        v1::DesiredState::Unspecified => "unknown",
        v1::DesiredState::Ready => "ready",
        v1::DesiredState::Running => "running",
        v1::DesiredState::Shutdown => "shutdown",
        v1::DesiredState::Remove => "remove",
    }
}

/// Converts a container's health to Docker's type. `log` holds the last health checks, oldest first.
pub fn health(state: v1::HealthState, log: &[v1::LogEntry]) -> docker::Health {
    let result = |entry: &v1::LogEntry| {
        let check = entry.check.unwrap_or_default();
        docker::HealthcheckResult {
            start: format_time(entry.at),
            end: format_time(entry.at.saturating_add(check.took_micros)),
            // HTTP and TCP checks have no exit code.
            exit_code: Some(check.exit_code.unwrap_or(i32::from(!check.passed)).into()),
            output: Some(String::from_utf8_lossy(&entry.line).into_owned()),
        }
    };
    let failures = log.iter().rev().take_while(|entry| !entry.check.is_some_and(|check| check.passed));
    docker::Health {
        status: Some(match state {
            v1::HealthState::Unspecified => docker::HealthStatusEnum::NONE,
            v1::HealthState::Starting => docker::HealthStatusEnum::STARTING,
            v1::HealthState::Healthy => docker::HealthStatusEnum::HEALTHY,
            v1::HealthState::Unhealthy => docker::HealthStatusEnum::UNHEALTHY,
        }),
        failing_streak: failures.count().try_into().ok(),
        log: Some(log.iter().map(result).collect()),
    }
}
