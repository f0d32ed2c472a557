//! Converts the messages that an agent sends to the leader.

use std::collections::BTreeMap;

use swarm_model as model;
use swarm_model::AgentMessage;

use super::encryption::tunnel_keys;
use super::node_health::{decode_health_report, encode_health_report};
use super::volumes::{decode_node_volumes, encode_node_volumes, volume_map};
use crate::convert::field::{Entry, max_bytes, named, read};
use crate::convert::{ConvertError, WireField, check_limit, required};
use crate::v1 as wire;
use crate::v1::agent_message::{Demand, Heartbeat, HostsAnswered, Leaving, Message, NeedFull, Statuses};

/// The maximum length of a root certificate's digest, in base36.
const MAX_DIGEST_BYTES: usize = 64;
/// The maximum length of a program name. The kernel's process names have at most 15 bytes.
const MAX_PROGRAM_NAME_BYTES: usize = 64;
const MAX_DISK_WARNING_BYTES: usize = 1_024;

/// A message from an agent: the registration that opens a session, or any later message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromAgent {
    Registration(model::Registration),
    Message(AgentMessage),
}

messages! {
    Registration {
        engine,
        statuses,
        state_format,
        shutdown_notice as departure: shutdown_notice,
        machine;
        to_wire { reports_unanswered: true }
    }
    CertificateReport as agent_message::Certified {
        root_digest: max_bytes(MAX_DIGEST_BYTES, "length in bytes of the root CA certificate's digest"),
        valid_from as made_at,
        valid_until as ends_at,
    }
}

pairs! {
    ReportedStatus(model::TaskId, model::TaskStatus) { task_id, status }
}

enums! {
    ShutdownNotice as Departure: "shutdown notice" { Restart, Shutdown, Leave };
}

/// Treats an unknown value as no notice. That is safe: the leader still detects the node's missing heartbeats.
fn shutdown_notice(number: i32) -> Result<Option<model::ShutdownNotice>, ConvertError> {
    Ok(read(number).ok())
}

impl TryFrom<wire::AgentMessage> for FromAgent {
    type Error = ConvertError;

    fn try_from(message: wire::AgentMessage) -> Result<Self, ConvertError> {
        Ok(Self::Message(match required("content of the node's message", message.message)? {
            Message::Registration(registration) => return read(registration).map(Self::Registration),
            Message::Heartbeat(heartbeat) => decode_heartbeat(heartbeat)?,
            Message::Statuses(Statuses { health: Some(it), .. }) => {
                AgentMessage::Health(decode_health_report(it)?)
            }
            Message::Statuses(list) => AgentMessage::Statuses(read(list.statuses)?),
            Message::MeshApplied(version) => AgentMessage::MeshApplied(read(version)?),
            Message::NetworksApplied(version) => AgentMessage::NetworksApplied(read(version)?),
            Message::FilesReceived(version) => AgentMessage::FilesReceived(read(version)?),
            Message::RoutesApplied(applied) => AgentMessage::RoutesApplied(read(applied)?),
            Message::Traffic(wire::TrafficReport { routes }) => {
                let limit = model::RouteTraffic::MAX_ENTRIES;
                check_limit("number of routes in a traffic report", routes.len(), limit)?;
                AgentMessage::Traffic(read(routes)?)
            }
            Message::Demand(Demand { service_ids }) => {
                let limit = model::RouteTraffic::MAX_ENTRIES;
                check_limit("number of services in a demand report", service_ids.len(), limit)?;
                AgentMessage::Demand(read(service_ids)?)
            }
            Message::NeedFull(NeedFull {}) => AgentMessage::NeedFullTables,
            Message::Certified(report) => AgentMessage::Certificate(read(report)?),
            Message::Leaving(Leaving {}) => AgentMessage::Leaving,
            Message::HostsAnswered(hosts) if !hosts.unanswered_node_ids.is_empty() => {
                AgentMessage::HostsUnreachable(read(hosts.unanswered_node_ids)?)
            }
            Message::HostsAnswered(hosts) => AgentMessage::HostsReachable(read(hosts.node_ids)?),
        }))
    }
}

/// Decodes a heartbeat or a report inside it.
fn decode_heartbeat(heartbeat: Heartbeat) -> Result<AgentMessage, ConvertError> {
    Ok(match heartbeat {
        Heartbeat { volumes: Some(volumes), .. } => AgentMessage::Volumes(decode_node_volumes(volumes)?),
        Heartbeat { deleted_volumes, .. } if !deleted_volumes.is_empty() => {
            AgentMessage::VolumesDeleted(volume_map(deleted_volumes)?)
        }
        Heartbeat { moves: Some(report), .. } => AgentMessage::Moves(volume_map(report.moves)?),
        Heartbeat { engine: Some(engine), .. } => AgentMessage::Engine(read(engine)?),
        Heartbeat { is_link_slow: true, .. } => AgentMessage::SlowLink,
        Heartbeat { tunnel_keys: Some(list), .. } => AgentMessage::TunnelKeys(tunnel_keys(list.keys)?),
        Heartbeat { encryption: Some(report), .. } => AgentMessage::Encryption(read(report)?),
        Heartbeat { docker: Some(objects), .. } => AgentMessage::Docker(docker_objects(objects)),
        Heartbeat { listening: Some(list), .. } => {
            AgentMessage::HostListeners(decode_programs(list.programs)?)
        }
        Heartbeat { disk_shortage, departure, .. } => {
            let what = "length in bytes of the low disk space warning";
            let disk_shortage = max_bytes(disk_shortage, MAX_DISK_WARNING_BYTES, what)?;
            AgentMessage::Heartbeat { disk_shortage, shutdown_notice: shutdown_notice(departure)? }
        }
    })
}

impl From<&model::Registration> for wire::AgentMessage {
    fn from(registration: &model::Registration) -> Self {
        Self { message: Some(Message::Registration(registration.into())) }
    }
}

impl From<&AgentMessage> for wire::AgentMessage {
    fn from(message: &AgentMessage) -> Self {
        let message = match message {
            AgentMessage::Heartbeat { disk_shortage, shutdown_notice } => build_heartbeat(|it| {
                it.disk_shortage = disk_shortage.to_wire();
                it.departure = shutdown_notice.to_wire();
            }),
            AgentMessage::HostListeners(programs) => build_heartbeat(|it| {
                it.listening = Some(wire::ListeningPrograms { programs: programs.to_wire() })
            }),
            AgentMessage::Docker(objects) => {
                build_heartbeat(|it| it.docker = Some(docker_objects_to_wire(objects.clone())))
            }
            AgentMessage::Volumes(volumes) => {
                build_heartbeat(|it| it.volumes = Some(encode_node_volumes(volumes)))
            }
            AgentMessage::VolumesDeleted(volumes) => {
                build_heartbeat(|it| it.deleted_volumes = volumes.to_wire())
            }
            AgentMessage::Moves(states) => {
                build_heartbeat(|it| it.moves = Some(wire::MovesReport { moves: states.to_wire() }))
            }
            AgentMessage::Engine(engine) => build_heartbeat(|it| it.engine = engine.to_wire()),
            AgentMessage::SlowLink => build_heartbeat(|it| it.is_link_slow = true),
            AgentMessage::TunnelKeys(keys) => {
                build_heartbeat(|it| it.tunnel_keys = Some(wire::TunnelKeys { keys: keys.to_wire() }))
            }
            AgentMessage::Encryption(report) => build_heartbeat(|it| it.encryption = report.to_wire()),
            AgentMessage::Statuses(list) => {
                Message::Statuses(Statuses { statuses: list.to_wire(), health: None })
            }
            AgentMessage::Health(report) => Message::Statuses(Statuses {
                statuses: Vec::new(),
                health: Some(encode_health_report(report)),
            }),
            AgentMessage::MeshApplied(version) => Message::MeshApplied(version.into()),
            AgentMessage::NetworksApplied(version) => Message::NetworksApplied(version.into()),
            AgentMessage::FilesReceived(version) => Message::FilesReceived(version.into()),
            AgentMessage::RoutesApplied(applied) => Message::RoutesApplied(applied.into()),
            AgentMessage::Traffic(routes) => {
                Message::Traffic(wire::TrafficReport { routes: routes.to_wire() })
            }
            AgentMessage::Demand(services) => Message::Demand(Demand { service_ids: services.to_wire() }),
            AgentMessage::NeedFullTables => Message::NeedFull(NeedFull {}),
            AgentMessage::Certificate(report) => Message::Certified(report.into()),
            AgentMessage::Leaving => Message::Leaving(Leaving {}),
            AgentMessage::HostsReachable(nodes) => {
                Message::HostsAnswered(HostsAnswered { node_ids: nodes.to_wire(), ..Default::default() })
            }
            AgentMessage::HostsUnreachable(nodes) => Message::HostsAnswered(HostsAnswered {
                unanswered_node_ids: nodes.to_wire(),
                ..Default::default()
            }),
        };
        Self { message: Some(message) }
    }
}

fn build_heartbeat(fill: impl FnOnce(&mut Heartbeat)) -> Message {
    let mut heartbeat = Heartbeat::default();
    fill(&mut heartbeat);
    Message::Heartbeat(heartbeat)
}

fn decode_programs(
    list: Vec<wire::ListeningProgram>,
) -> Result<BTreeMap<model::HostPort, String>, ConvertError> {
    check_limit(
        "number of host processes listening on ports",
        list.len(),
        AgentMessage::MAX_LISTENING_PROGRAMS,
    )?;
    read(list)
}

impl Entry<model::HostPort, String> for wire::ListeningProgram {
    fn into_entry(self) -> Result<(model::HostPort, String), ConvertError> {
        let what = "length in bytes of the name of a process listening on a port";
        let name = max_bytes(self.name, MAX_PROGRAM_NAME_BYTES, what)?;
        let (protocol, published) = (read(self.protocol)?, named(self.port, "listening port")?);
        Ok((model::HostPort { protocol, published }, name))
    }

    fn from_entry(port: &model::HostPort, name: &String) -> Self {
        Self { protocol: port.protocol.to_wire(), port: port.published.into(), name: name.clone() }
    }
}

fn docker_objects_to_wire(
    model::DockerObjects { volumes, projects, binds }: model::DockerObjects,
) -> wire::DockerObjects {
    let bind = |model::DockerBind { service, source, real_source, target, is_running }| wire::DockerBind {
        service,
        source,
        real_source,
        target,
        is_running,
    };
    wire::DockerObjects { volumes, projects, binds: binds.into_iter().map(bind).collect() }
}

fn docker_objects(objects: wire::DockerObjects) -> swarm_model::DockerObjects {
    const MAX_NAME_BYTES: usize = 255;
    const MAX_BIND_BYTES: usize = 2 << 10;
    let [volumes, projects] = [objects.volumes, objects.projects].map(|names| {
        names.into_iter().filter(|it| it.len() <= MAX_NAME_BYTES).take(AgentMessage::MAX_VOLUMES).collect()
    });
    let bind = |wire::DockerBind { service, source, real_source, target, is_running }| model::DockerBind {
        service,
        source,
        real_source,
        target,
        is_running,
    };
    let binds = objects.binds.into_iter().filter(|it| prost::Message::encoded_len(it) <= MAX_BIND_BYTES);
    model::DockerObjects {
        volumes,
        projects,
        binds: binds.take(model::DockerObjects::MAX_BINDS).map(bind).collect(),
    }
}
