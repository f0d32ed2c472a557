//! Formats the effects of a scenario as text.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddrV4;

use swarm_model::{AgentMessage, CopyProgress, MoveKey, MoveState, Refresh, TaskId, TaskStatus};

use super::name;
use crate::ProbeKind;
use crate::interface::{HealthPortState, Operation, RecordChange};

pub(super) fn show_message(message: AgentMessage) -> String {
    match message {
        AgentMessage::Heartbeat { disk_shortage, shutdown_notice } => {
            let shortage = disk_shortage.map(|text| format!(" ({text})")).unwrap_or_default();
            let shutdown_notice =
                shutdown_notice.map(|it| format!(", {it:?}").to_lowercase()).unwrap_or_default();
            format!("send heartbeat{shortage}{shutdown_notice}")
        }
        AgentMessage::Statuses(list) => format!("send{}", show_statuses(&list)),
        AgentMessage::SlowLink => "send slow-link".to_owned(),
        AgentMessage::TunnelKeys(keys) => format!("send {} tunnel keys", keys.len()),
        AgentMessage::MeshApplied(version) => {
            format!("send mesh-applied {}.{}", version.epoch, version.number)
        }
        AgentMessage::NetworksApplied(version) => {
            format!("send networks-applied {}.{}", version.epoch, version.number)
        }
        AgentMessage::FilesReceived(version) => {
            format!("send files-received {}.{}", version.epoch, version.number)
        }
        AgentMessage::RoutesApplied(applied) => format!("send {applied:?}"),
        AgentMessage::Traffic(entries) => format!("send {} traffic entries", entries.len()),
        AgentMessage::Demand(services) => format!("send demand for {} services", services.len()),
        AgentMessage::NeedFullTables => "send need-full".to_owned(),
        AgentMessage::Certificate(it) => format!("send certified {}", it.root_digest),
        AgentMessage::Docker(objects) => format!("send {objects:?}"),
        AgentMessage::HostListeners(programs) => format!("send listening {programs:?}"),
        AgentMessage::Volumes(volumes) => format!("send volumes {volumes:?}"),
        AgentMessage::VolumesDeleted(volumes) => format!("send volumes-deleted {volumes:?}"),
        AgentMessage::Moves(moves) => format!("send moves{}", show_moves(&moves)),
        AgentMessage::HostsReachable(nodes) => format!("send hosts-answered {nodes:?}"),
        AgentMessage::HostsUnreachable(nodes) => format!("send hosts-unanswered {nodes:?}"),
        AgentMessage::Engine(engine) => format!("send devices {:?}", engine.devices),
        AgentMessage::Leaving => "send leaving".to_owned(),
        AgentMessage::Health(_) => "send health".to_owned(),
        AgentMessage::Encryption(_) => "send encryption".to_owned(),
    }
}

pub(super) fn show_change(change: &RecordChange) -> String {
    match change {
        RecordChange::Node(node) => format!("write node epoch={}", node.epoch),
        RecordChange::Task(record) => {
            let ended = record.ended.as_ref().map(|status| format!(" ended={}", status.state));
            let assignment = &record.assignment;
            format!("write {}={}{}", name(assignment.task), assignment.desired, ended.unwrap_or_default())
        }
        RecordChange::DeleteTask(task) => format!("forget {}", name(*task)),
        RecordChange::Network(_, Some(table)) => format!("write network {}", table.name),
        RecordChange::Network(_, None) => "forget a network".to_owned(),
    }
}

pub(super) fn show_operation(operation: &Operation) -> String {
    match operation {
        Operation::OpenNetwork(addressing) => format!("open network {}", addressing.index),
        Operation::ProgramMesh(mesh) => {
            let show = |backends: &Vec<SocketAddrV4>| format!(" {backends:?}");
            let ports = mesh.ports.values().filter(|backends| !backends.is_empty()).map(show);
            format!("program mesh{}", ports.collect::<String>())
        }
        Operation::ProgramNetworks(networks) => show_networks(networks),
        Operation::ServeRoutes(routes) => {
            let routes = routes.services.values().flat_map(|service| &service.routes);
            format!(
                "serve {:?}",
                routes.flat_map(|(_, backends)| backends).map(|it| it.address).collect::<Vec<_>>()
            )
        }
        Operation::PublishDownBackends(report) => format!("publish {report:?}"),
        Operation::PollDownBackends(nodes) => format!("poll {nodes:?}"),
        Operation::SetHealthPort(HealthPortState { port, is_draining }) => {
            format!("answer balancers at {port}{}", if *is_draining { ", which goes" } else { "" })
        }
        Operation::ProbeHosts { addresses, port: _ } => format!("ask hosts {:?}", addresses.keys()),
        Operation::Prepare(assignment) => format!("prepare {}", name(assignment.task)),
        Operation::CancelPrepare(task) => format!("cancel {}", name(*task)),
        Operation::Start(assignment, _) => format!("start {}", name(assignment.task)),
        Operation::FindListeners { assignment, .. } => format!("find listeners of {}", name(assignment.task)),
        Operation::ApplySettings(it) => {
            format!("apply settings {} to {}", it.settings_version, name(it.task))
        }
        Operation::Unpause(task) => format!("unpause {}", name(*task)),
        Operation::SetPorts(assignment) => format!("set ports of {}", name(assignment.task)),
        Operation::Stop(assignment) => format!("stop {}", name(assignment.task)),
        Operation::Probe { assignment, kind, .. } => {
            format!("begin {} of {}", show_probe_kind(*kind), name(assignment.task))
        }
        Operation::RefreshFiles(assignment, files) => {
            format!("renew {} files of {}", files.len(), name(assignment.task))
        }
        Operation::CancelProbe { task, kind } => {
            format!("end {} of {}", show_probe_kind(*kind), name(*task))
        }
        Operation::Kill(task) => format!("kill {}", name(*task)),
        Operation::KeepFiles(task) => format!("keep files of {}", name(*task)),
        Operation::RemoveFilesWith { task, .. } => format!("remove files with {}", name(*task)),
        Operation::InheritFiles { task, from } => {
            let from: Vec<_> = from.iter().map(|task| name(*task).to_string()).collect();
            format!("pass files of {} to {}", from.join(" "), name(*task))
        }
        Operation::DiscardFiles(task) => format!("discard files of {}", name(*task)),
        Operation::Remove(task) => format!("remove {}", name(*task)),
        Operation::ReceiveVolume { key, .. } => format!("receive {}", key.volume),
        Operation::SendVolume { key, max_rate_bytes, .. } => {
            format!("copy {}{}", key.volume, if max_rate_bytes.is_some() { " slowly" } else { "" })
        }
        Operation::HoldCopy { key, from } => format!("hold a copy of {} from {from}", key.volume),
        Operation::RefreshCopy { key, .. } => format!("refresh the copy of {}", key.volume),
        Operation::FailOver(key) => format!("take over {}", key.volume),
        Operation::PullImages(images) => format!("pull {} images", images.len()),
        Operation::ResetConnections(tasks) => format!("reset the connections to {} tasks", tasks.len()),
        Operation::DropCopy(key) => format!("drop the copy of {}", key.volume),
        Operation::FinishSending(key) => format!("send the rest of {}", key.volume),
        Operation::CancelMove(key) => format!("end the move of {}", key.volume),
        Operation::HoldTrash(ids) => format!("hold {ids:?}"),
        Operation::RecordSuccessors(volumes) => format!("record successors {volumes:?}"),
        Operation::DeleteVolume { volume, .. } => format!("delete {volume}"),
        Operation::Adopt(assignment) => format!("adopt {}", name(assignment.task)),
        Operation::CollectGarbage { images, unused_retention, .. } => {
            let hours = unused_retention.as_secs() / 3600;
            format!("collect garbage, {} used, others kept for {hours} h", images.len())
        }
    }
}

fn show_probe_kind(kind: ProbeKind) -> &'static str {
    match kind {
        ProbeKind::Check => "check",
        ProbeKind::PostStart => "post-start",
        ProbeKind::PreStop => "pre-stop",
        ProbeKind::PreMove => "pre-move",
    }
}

fn show_networks(networks: &crate::Networks) -> String {
    let backends = networks.values().flat_map(|table| table.services.values()).flat_map(|it| &it.backends);
    backends.fold(format!("program {} networks", networks.len()), |text, address| format!("{text} {address}"))
}

fn show_moves(moves: &BTreeMap<MoveKey, MoveState>) -> String {
    let show = |(key, state): (&MoveKey, &MoveState)| {
        let state = match state {
            MoveState::Receiving => "receiving".to_owned(),
            MoveState::Copying(CopyProgress { round, is_ready, .. }) => {
                format!("copying({round}{})", if *is_ready { " ready" } else { "" })
            }
            MoveState::Sent => "sent".to_owned(),
            MoveState::Failed(reason) => format!("failed({reason})"),
            MoveState::HasCopy(moment) => {
                format!("holds({})", moment.map_or(0, |moment| moment.at.as_micros()))
            }
            MoveState::Refreshing(Refresh { problem, .. }) => format!("refreshes({problem})"),
        };
        format!(" {}={state}", key.volume)
    };
    moves.iter().map(show).collect()
}

pub(super) fn show_statuses(statuses: &[(TaskId, TaskStatus)]) -> String {
    statuses.iter().fold(String::new(), |mut text, (task, status)| {
        write!(text, " {}={}", name(*task), status.state).unwrap();
        if let Some(health) = status.health {
            write!(text, ",{}", health.name()).unwrap();
        }
        if status.is_paused {
            text.push_str(",paused");
        }
        if status.settings_version > 0 {
            write!(text, ",settings-{}", status.settings_version).unwrap();
        }
        if let Some(registry) = &status.denied_registry {
            write!(text, ",denied-by-{registry}").unwrap();
        }
        for detail in [&status.message, &status.error].into_iter().filter(|detail| !detail.is_empty()) {
            write!(text, "({detail})").unwrap();
        }
        text
    })
}
