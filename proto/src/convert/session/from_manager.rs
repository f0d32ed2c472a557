//! Converts the messages that the leader sends to an agent.

use swarm_model as model;

use super::volumes::volume_map;
use crate::convert::field::{named, or, read};
use crate::convert::{ConvertError, WireField, required};
use crate::v1 as wire;
use crate::v1::Heartbeat;
use crate::v1::manager_message::Message;

messages! {
    TableVersion { epoch, number }
    Welcome {
        cluster as cluster_id,
        node as node_id,
        node_index as index: named("internal node number"),
        gateway_pool: named("--gateway-pool subnet"),
        ipv6,
        data_port: or(model::DataPort::default()),
        heartbeat_ms,
        role,
        managers,
    }
    LogSubscription { id, tasks as task_ids, follow, tail, since_micros as since, health_checks as checks, search }
    LogSearch {
        service, task, stack, other_services, output, access_log, pattern, ignore_case, until_micros as until,
        allowed_stacks,
    }
    ShutdownResponse as DepartureAnswer { is_recorded as noted, blocking_tasks as waits_for, data_slots as data }
    VolumeOrders {
        version, moves: volume_map, deletions as delete: volume_map, trash, held_trash, standby_images, idle_images,
        successors,
    }
    LostTask { addresses, age }
    LostAddress { network: named("network number"), address: named("address") }
    TaskStreamCall { stream_id, task as task_id, manager, is_read_only as looks, source, rules }
    HostProbe as HostQuestion { node as node_id, addresses: named("address") }
}

impl WireField<u32> for model::DataPort {
    fn from_wire(port: u32, _: &'static str) -> Result<Self, ConvertError> {
        named(port, "overlay network UDP port").map(Self)
    }

    fn to_wire(&self) -> u32 {
        self.0.into()
    }
}

impl TryFrom<wire::ManagerMessage> for model::ManagerMessage {
    type Error = ConvertError;

    fn try_from(message: wire::ManagerMessage) -> Result<Self, ConvertError> {
        Ok(match required("content of the manager's message", message.message)? {
            Message::Welcome(welcome) => Self::Welcome(read(welcome)?),
            Message::Assignments(delta) => Self::Assignments(delta.try_into()?),
            Message::Mesh(delta) => Self::Mesh(delta.try_into()?),
            Message::Networks(delta) => Self::Networks(read(delta)?),
            Message::Files(delta) => Self::Files(read(delta)?),
            Message::Routes(delta) => Self::Routes(read(delta)?),
            Message::SubscribeLogs(logs) => Self::SubscribeLogs(read(logs)?),
            Message::LostTasks(lost) => Self::LostTasks(read(lost.tasks)?),
            Message::CancelLogs(id) => Self::CancelLogs(id),
            Message::Heartbeat(Heartbeat { departure: Some(it), .. }) => Self::ShutdownResponse(read(it)?),
            Message::Heartbeat(Heartbeat { volumes: Some(it), .. }) => Self::Volumes(read(it)?),
            Message::Heartbeat(Heartbeat { task_stream: Some(it), .. }) => Self::OpenTaskStream(read(it)?),
            Message::Heartbeat(it) if !it.ask_hosts.is_empty() => Self::ProbeHosts(read(it.ask_hosts)?),
            Message::Heartbeat(Heartbeat { heartbeat_ms, .. }) => Self::Heartbeat { heartbeat_ms },
            Message::Trust(trust) => Self::TrustedRoots(trust.root_certificates.into()),
            Message::Managers(managers) => Self::Managers(managers.addresses),
        })
    }
}

impl From<&model::ManagerMessage> for wire::ManagerMessage {
    fn from(message: &model::ManagerMessage) -> Self {
        use model::ManagerMessage as Model;
        let empty = Heartbeat::default();
        let message = match message {
            Model::Welcome(welcome) => Message::Welcome(welcome.into()),
            Model::Assignments(delta) => Message::Assignments(delta.into()),
            Model::Mesh(delta) => Message::Mesh(delta.into()),
            Model::Networks(delta) => Message::Networks(delta.into()),
            Model::Files(delta) => Message::Files(delta.into()),
            Model::Routes(delta) => Message::Routes(delta.into()),
            Model::SubscribeLogs(logs) => Message::SubscribeLogs(logs.into()),
            Model::LostTasks(it) => Message::LostTasks(wire::LostTasks { tasks: it.to_wire() }),
            Model::CancelLogs(id) => Message::CancelLogs(*id),
            &Model::Heartbeat { heartbeat_ms } => Message::Heartbeat(Heartbeat { heartbeat_ms, ..empty }),
            Model::ProbeHosts(it) => Message::Heartbeat(Heartbeat { ask_hosts: it.to_wire(), ..empty }),
            Model::OpenTaskStream(it) => Message::Heartbeat(Heartbeat { task_stream: it.to_wire(), ..empty }),
            Model::Volumes(it) => Message::Heartbeat(Heartbeat { volumes: it.to_wire(), ..empty }),
            Model::ShutdownResponse(it) => Message::Heartbeat(Heartbeat { departure: it.to_wire(), ..empty }),
            Model::Managers(addresses) => Message::Managers(wire::Managers { addresses: addresses.clone() }),
            Model::TrustedRoots(it) => Message::Trust(wire::Trust { root_certificates: it.to_string() }),
        };
        Self { message: Some(message) }
    }
}
