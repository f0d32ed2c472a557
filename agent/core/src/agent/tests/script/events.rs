//! Parses the event lines of a scenario.

use std::time::Duration;

use swarm_model::{
    ClusterId, CopyProgress, ManagerMessage, MoveState, NetworkId, Refresh, ShutdownNotice, ShutdownResponse,
    SnapshotVersion, Timestamp,
};

use super::messages::{
    assignments, files, health_port, mesh, mesh_to, move_key, networks, routes_to, volumes, welcome,
};
use super::{CLUSTER, task};
use crate::interface::{CloseReason, Event, Exit, MoveFailure, PrepareFailure, SessionId, StartFailure};
use crate::{Check, DownBackends, Probe, ProbeKind, ProbeResult};

pub(super) fn parse_event(session: SessionId, words: &[&str]) -> Event {
    let message = |message| Event::SessionMessage { session, message };
    match words {
        ["open"] => Event::SessionOpened { session },
        ["closed", reason @ ..] => Event::SessionClosed { session, reason: close_reason(reason) },
        ["not-leader", leader] => {
            let leader = Some((*leader).to_owned());
            Event::SessionClosed { session, reason: CloseReason::NotLeader { leader } }
        }
        ["final-notice"] => Event::FinalNoticeDue,
        ["welcome"] => message(welcome(CLUSTER)),
        ["welcome-of-another-cluster"] => message(welcome(ClusterId::from_u128(9))),
        ["full", to, rest @ ..] => message(assignments(None, to, rest)),
        ["delta", from, to, rest @ ..] => message(assignments(Some(from), to, rest)),
        ["managers", addresses @ ..] => {
            message(ManagerMessage::Managers(addresses.iter().map(ToString::to_string).collect()))
        }
        ["named", managers @ ..] => {
            Event::ManagersAdded { managers: managers.iter().map(ToString::to_string).collect() }
        }
        ["depart", what] => Event::ShutdownAnnounced { notice: parse_notice(what) },
        ["answer", waits_for @ ..] => message(ManagerMessage::ShutdownResponse(ShutdownResponse {
            is_recorded: true,
            blocking_tasks: waits_for.iter().map(ToString::to_string).collect(),
            data_slots: Vec::new(),
        })),
        ["heartbeat"] => message(ManagerMessage::Heartbeat { heartbeat_ms: 0 }),
        ["heartbeat", millis] => message(ManagerMessage::Heartbeat { heartbeat_ms: millis.parse().unwrap() }),
        ["files", to, content] => message(files(None, to, content)),
        ["files", from, to, content] => message(files(Some(from), to, content)),
        ["backends", from, to, nodes @ ..] => message(super::messages::backends(from, to, nodes)),
        ["mesh", to] => message(mesh(None, to)),
        ["mesh", from, to] => message(mesh(Some(from), to)),
        ["routes-to", to, backends @ ..] => message(routes_to(to, backends)),
        ["mesh-to", to, backends @ ..] => message(mesh_to(to, backends)),
        ["health-port", to, port] => message(health_port(to, port)),
        ["networks", to, nodes @ ..] => message(networks(to, nodes)),
        ["prepared", t] => Event::Prepared { task: task(t), result: Ok(None) },
        ["prepared", t, "with-check"] => Event::Prepared { task: task(t), result: Ok(Some(tcp_check())) },
        ["prepared", t, failure @ ..] => {
            Event::Prepared { task: task(t), result: Err(prepare_failure(failure)) }
        }
        ["started", t] => Event::Started { task: task(t), result: Ok(7) },
        ["started", t, "refused", error @ ..] => {
            Event::Started { task: task(t), result: Err(StartFailure::Rejected(error.join(" "))) }
        }
        ["started", t, error @ ..] => {
            Event::Started { task: task(t), result: Err(StartFailure::Failed(error.join(" "))) }
        }
        ["listening", t] => {
            let listeners = crate::Listeners { reachable_ports: [80].into(), ..Default::default() };
            Event::ListenersFound { task: task(t), pid: 7, listeners }
        }
        ["paused", t] => Event::PauseChanged { task: task(t), pid: 7, is_paused: true },
        ["unpaused", t] => Event::PauseChanged { task: task(t), pid: 7, is_paused: false },
        ["applied", t, version, error @ ..] => applied_event(t, version, &error.join(" ")),
        ["passed", t, kind] => probe_event(t, kind, true, ""),
        ["failed", t, kind, output @ ..] => probe_event(t, kind, false, &output.join(" ")),
        ["exited", t, code] => Event::Exited { task: task(t), exit: exit(code) },
        ["removed", t] => Event::Removed { task: task(t), result: Ok(()) },
        ["removed", t, error @ ..] => Event::Removed { task: task(t), result: Err(error.join(" ")) },
        ["volumes", to, orders @ ..] => message(volumes(to, orders)),
        ["disk-is-full"] => Event::DiskChecked { shortage: Some("no room".to_owned()) },
        ["disk-has-room"] => Event::DiskChecked { shortage: None },
        ["stop-timeout", t, time] => Event::StopTimeoutSet { task: task(t), timeout: seconds(time) },
        ["progress", t, text @ ..] => Event::Progress { task: task(t), message: text.join(" ") },
        other => network_event(other),
    }
}

fn close_reason(words: &[&str]) -> CloseReason {
    match words {
        [] => CloseReason::Failed("lost".to_owned()),
        ["left"] => CloseReason::Left,
        ["removed"] => CloseReason::Removed,
        other => panic!("no such close reason: {other:?}"),
    }
}

fn network_event(words: &[&str]) -> Event {
    match words {
        ["networks-programmed"] => Event::NetworksProgrammed { result: Ok(0) },
        ["networks-programmed", "but", refused] => {
            Event::NetworksProgrammed { result: Ok(refused.parse().unwrap()) }
        }
        ["network-opened"] => Event::NetworkOpened { result: Ok(()) },
        ["mesh-programmed"] => Event::MeshProgrammed { result: Ok(()) },
        ["silent", indexes @ ..] => {
            let unresponsive = indexes.iter().map(|index| index.parse().unwrap()).collect();
            Event::HostsProbed { probed_count: 2, unresponsive }
        }
        ["reports", node, addresses @ ..] => {
            let mesh: std::collections::BTreeSet<_> =
                addresses.iter().map(|it| it.parse().unwrap()).collect();
            let networks = mesh.iter().map(|address| (NetworkId::from_u128(1), *address)).collect();
            let reports = [(node.parse().unwrap(), DownBackends { mesh, networks })].into();
            Event::DownBackendsPolled { polled_count: 1, reports }
        }
        ["mesh-failed"] => Event::MeshProgrammed { result: Err("no".to_owned()) },
        other => volume_event(other),
    }
}

fn volume_event(words: &[&str]) -> Event {
    match words {
        ["copied", round, ready @ ..] => {
            let (round, is_ready) = (round.parse().unwrap(), ready == ["ready"]);
            let last_round_time = Some(Duration::from_millis(100));
            let progress = CopyProgress { round, last_round_time, is_ready, ..CopyProgress::default() };
            Event::CopyProgressed { key: move_key(), progress }
        }
        ["moved"] => Event::MoveEnded { key: move_key(), result: Ok(()) },
        ["connection-lost"] => {
            let result = Err(MoveFailure::Transient("connection lost".to_owned()));
            Event::MoveEnded { key: move_key(), result }
        }
        ["no-room"] => {
            let result = Err(MoveFailure::Permanent("no room".to_owned()));
            Event::MoveEnded { key: move_key(), result }
        }
        ["holds", at] => {
            let moment = SnapshotVersion { epoch: 7, at: Timestamp::from_micros(at.parse().unwrap()) };
            Event::WarmCopyProgressed { key: move_key(), state: MoveState::HasCopy(Some(moment)) }
        }
        ["refreshed"] => {
            Event::WarmCopyProgressed { key: move_key(), state: MoveState::Refreshing(Refresh::default()) }
        }
        ["deleted"] => Event::VolumeDeleted { volume: "data".to_owned(), result: Ok(()) },
        other => panic!("no such line: {other:?}"),
    }
}

fn parse_notice(text: &str) -> Option<ShutdownNotice> {
    match text {
        "restart" => Some(ShutdownNotice::Restart),
        "shutdown" => Some(ShutdownNotice::Shutdown),
        "leave" => Some(ShutdownNotice::Leave),
        "not" => None,
        other => panic!("no such departure: {other}"),
    }
}

/// Returns a TCP health check with an interval of 10 s, a timeout of 5 s and three retries.
fn tcp_check() -> Check {
    let seconds = Duration::from_secs;
    Check {
        probe: Probe::Tcp { port: 80 },
        interval: seconds(10),
        timeout: seconds(5),
        retries: 3,
        start_period: Duration::ZERO,
        start_interval: seconds(5),
    }
}

fn probe_event(name: &str, kind: &str, passed: bool, output: &str) -> Event {
    let kind = match kind {
        "check" => ProbeKind::Check,
        "post-start" => ProbeKind::PostStart,
        "pre-stop" => ProbeKind::PreStop,
        "pre-move" => ProbeKind::PreMove,
        other => panic!("no such occasion: {other}"),
    };
    let result = ProbeResult { passed, exit_code: None, output: output.to_owned() };
    Event::Probed { task: task(name), kind, result }
}

fn prepare_failure(words: &[&str]) -> PrepareFailure {
    match words {
        ["transient", error @ ..] => PrepareFailure::Transient(error.join(" ")),
        ["denied-by", registry, error @ ..] => {
            PrepareFailure::Denied { registry: (*registry).to_owned(), error: error.join(" ") }
        }
        error => PrepareFailure::Permanent(error.join(" ")),
    }
}

pub(super) fn exit(code: &str) -> Exit {
    Exit::Code { code: code.parse().unwrap(), signal: None, oom_killed: false }
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs(text.parse().unwrap())
}

fn applied_event(name: &str, version: &str, error: &str) -> Event {
    let result = if error.is_empty() { Ok(()) } else { Err(error.to_owned()) };
    Event::SettingsApplied { task: task(name), version: version.parse().unwrap(), result }
}
