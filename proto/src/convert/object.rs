//! Converts services, tasks and images for operators. Only the agents' task statuses are also read from the wire.

use swarm_model as model;
use swarm_model::{ServiceKind, Timestamp};

use super::field::read;
use super::{ConvertError, WireField};
use crate::v1 as wire;
use crate::v1::service::Kind;

messages! {
    TaskStatus {
        state,
        at,
        message: truncated,
        error: truncated,
        exit_code,
        oom_killed,
        pid,
        run_duration as ran_micros,
        health,
        is_unstartable,
        denied_registry: truncated,
        restarts,
        ports,
        is_paused,
        settings_version,
        failing_check as failing_check_port,
        exec_started_at,
    }
    ContainerRestarts { count, short_runs, is_waiting, last_exit_code, last_oom_killed }
}

enums! {
    TaskState: "task state" {
        New, Pending, Assigned, Accepted, Preparing, Ready, Starting, Running, Complete, Shutdown, Failed, Rejected,
        Orphaned,
    };
    DesiredState: "desired state" { Ready, Running, Shutdown, Remove };
    HealthState: "health" { Starting, Healthy, Unhealthy };
    UpdateState as update_status::State: "update state" {
        Updating, Paused, Completed, RollbackStarted, RollbackPaused, RollbackCompleted,
    };
    StackState as stack::State: "stack state" { Deploying, Done, Failed, RollingBack, RolledBack, Removing };
    OperatorRole: "operator role" { ReadOnly, Deployer, Admin };
    ObjectKind: "object type" {
        Cluster, Operator, Node, Service, Image, Task, Secret, Config, Volume, Registry, Network, Stack,
    };
}

/// Truncates a status text, so that an agent cannot exhaust the leader's memory.
fn truncated<T: WireField<String>>(mut text: String) -> Result<T, ConvertError> {
    const MAX_STATUS_BYTES: usize = 2_048;
    text.truncate(text.floor_char_boundary(MAX_STATUS_BYTES));
    read(text)
}

impl wire::Meta {
    pub fn new(version: u64, created_at: Timestamp, updated_at: Timestamp) -> Self {
        Self { version, created_at: created_at.as_micros(), updated_at: updated_at.as_micros() }
    }
}

/// Converts the replicated fields. The caller adds the task counts and the location of the service's data.
impl From<&model::Service> for wire::Service {
    fn from(service: &model::Service) -> Self {
        Self {
            id: service.id.to_string(),
            meta: Some(wire::Meta::new(service.version, service.created_at, service.updated_at)),
            spec: service.spec.to_wire(),
            kind: service.kind.map_or(Kind::Unspecified, wire_kind).into(),
            revision: service.revision,
            ports: service.ports.to_wire(),
            update: service.update.as_ref().map(Into::into),
            desired_tasks: service.replicas(),
            asleep: service.is_asleep(),
            lifecycle: service.lifecycle().to_wire(),
            revisions: service.revisions.keys().copied().collect(),
            on_node_loss: service.spec.on_node_loss().to_wire(),
            ..Self::default()
        }
    }
}

fn wire_kind(kind: ServiceKind) -> Kind {
    match kind {
        ServiceKind::Server => Kind::Server,
        ServiceKind::OneShot => Kind::OneShot,
        ServiceKind::OneOff => Kind::OneOff,
        ServiceKind::Container { auto_remove: false } => Kind::Container,
        ServiceKind::Container { auto_remove: true } => Kind::AutoRemovedContainer,
    }
}

impl wire::Service {
    /// Returns the recorded kind. If the managers record none, only a container is recognized.
    pub fn known_kind(&self) -> Option<ServiceKind> {
        Some(match self.kind() {
            Kind::Unspecified => ServiceKind::stated(&self.spec.as_ref()?.labels)?,
            Kind::Server => ServiceKind::Server,
            Kind::OneShot => ServiceKind::OneShot,
            Kind::OneOff => ServiceKind::OneOff,
            Kind::Container => ServiceKind::Container { auto_remove: false },
            Kind::AutoRemovedContainer => ServiceKind::Container { auto_remove: true },
        })
    }
}

impl From<&model::UpdateStatus> for wire::UpdateStatus {
    fn from(status: &model::UpdateStatus) -> Self {
        let canary = status.canary.filter(|_| status.state == model::UpdateState::Updating);
        Self {
            state: status.state.to_wire(),
            started_at: status.started_at.to_wire(),
            completed_at: status.completed_at.to_wire(),
            message: status.message.clone(),
            canary: canary
                .map(|it| wire::CanaryStep { percent: it.percent, waits_for: it.waits_for.to_wire() }),
            from_revision: status.from_revision,
            to_revision: status.to_revision,
        }
    }
}

/// Converts the replicated fields. The caller adds the names, status, image and spec.
impl From<&model::Task> for wire::Task {
    fn from(task: &model::Task) -> Self {
        Self {
            id: task.id.to_string(),
            meta: Some(wire::Meta::new(task.version, task.created_at, task.desired_since)),
            service_id: task.service.to_string(),
            slot: task.slot,
            revision: task.revision,
            node_id: task.node.to_wire(),
            address: task.address.to_wire(),
            desired: task.desired.to_wire(),
            desired_since: task.desired_since.to_wire(),
            not_before: task.not_before.to_wire(),
            restarts: task.restarts,
            generic_resources: task.named_resources.to_wire(),
            network_of: task.network_of.to_wire(),
            hostname: task.hostname.to_wire(),
            ..Self::default()
        }
    }
}

/// Presents a task's outcome as its last status.
impl From<&model::Outcome> for wire::TaskStatus {
    fn from(outcome: &model::Outcome) -> Self {
        Self {
            state: outcome.state.to_wire(),
            at: outcome.at.as_micros(),
            error: outcome.reason.clone(),
            exit_code: outcome.exit_code,
            oom_killed: outcome.oom_killed,
            is_unstartable: outcome.is_unstartable,
            ..Self::default()
        }
    }
}

impl From<&model::Image> for wire::Image {
    fn from(image: &model::Image) -> Self {
        Self {
            name: image.name.clone(),
            meta: Some(wire::Meta::new(image.version, image.created_at, image.created_at)),
            digest: image.digest.clone(),
            total_bytes: image.total_bytes,
            platform: image.platform.to_wire(),
            other_platforms: image.other_platforms.iter().map(Into::into).collect(),
            stack: image.stack.clone().unwrap_or_default(),
        }
    }
}

impl From<wire::Scope> for swarm_model::Scope {
    fn from(wire::Scope { stacks, hosts, images }: wire::Scope) -> Self {
        Self { stacks, hosts, images }
    }
}

impl From<&swarm_model::Scope> for wire::Scope {
    fn from(scope: &swarm_model::Scope) -> Self {
        let swarm_model::Scope { stacks, hosts, images } = scope.clone();
        Self { stacks, hosts, images }
    }
}
