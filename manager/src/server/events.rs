//! The `Events` gRPC service, which converts the audit trail to its wire format.

use swarm_manager_core::api::{EventQuery, EventView, QueryStart};
use swarm_model::{
    ChangeDetail, ChangeRecord, DowntimeCause, Event, EventId, EventPayload, MAX_CHANGE_BYTES, NodeRecord,
    ObjectKind, ShutdownNotice, TaskRecord, TaskStep, Timestamp, Verb, shorten,
};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::events_server::Events;
use swarm_proto::v1::subscribe_events_request::Begin;
use tonic::{Request, Status};

use super::callers::split_principal;
use super::{Reply, ResponseStream, stream_response};
use crate::operations::Operations;

impl Events for Operations {
    type SubscribeStream = ResponseStream<v1::Event>;

    async fn subscribe(&self, request: Request<v1::SubscribeEventsRequest>) -> Reply<Self::SubscribeStream> {
        let (by, request) = split_principal(request)?;
        let kinds = request.kinds().map(model_kind).collect::<Result<_, _>>()?;
        let (start, limit) = match request.begin {
            None => (QueryStart::Everything, EventQuery::MAX_EVENTS),
            Some(Begin::After(v1::EventId { index, position })) => {
                (QueryStart::Event(EventId { index, position }), EventQuery::MAX_EVENTS)
            }
            Some(Begin::Since(time)) => {
                (QueryStart::Time(Timestamp::from_micros(time)), EventQuery::MAX_EVENTS)
            }
            Some(Begin::Newest(count)) => {
                (QueryStart::Newest, usize::try_from(count).unwrap_or(usize::MAX).min(EventQuery::MAX_EVENTS))
            }
        };
        let events = self.events(&by, EventQuery { start, kinds, limit }, request.follow).await?;
        Ok(stream_response(events, |event| Ok(wire_event(&event?))))
    }
}

pub(super) fn wire_event(view: &EventView) -> v1::Event {
    let Event { id, time, payload, .. } = &view.event;
    let event = v1::Event {
        at: Some(v1::EventId { index: id.index, position: id.position }),
        time: time.as_micros(),
        kind: v1::ObjectKind::from(view.event.kind()) as i32,
        node_hostname: view.node_hostname.clone(),
        ..v1::Event::default()
    };
    let event = match payload {
        EventPayload::Change(change) => return change_event(event, change),
        EventPayload::Task(task) => task_event(event, task, &view.node_hostname),
        EventPayload::Node(node) => node_event(event, node),
    };
    let details = v1::EventDetails { brief: event.difference.clone(), ..Default::default() };
    v1::Event { details: Some(details), ..event }
}

fn change_event(event: v1::Event, change: &ChangeRecord) -> v1::Event {
    let role = change.by.as_ref().map_or(v1::OperatorRole::Unspecified, |by| by.role.into());
    let mut event = v1::Event {
        verb: change.verb.clone(),
        id: change.id.clone(),
        name: change.name.clone(),
        actor: change.by.as_ref().map_or_else(String::new, |by| by.name.clone()),
        actor_role: role as i32,
        ..event
    };
    if let Some(detail) = &change.detail {
        let (image_before, image_after) = detail.image_change().unwrap_or_default();
        let (is_setback, mut brief) = (detail.is_setback(), format!("{detail:#}"));
        shorten(&mut brief, MAX_CHANGE_BYTES);
        event.difference = change.description();
        event.details =
            Some(v1::EventDetails { image_before, image_after, is_setback, brief, ..typed_details(detail) });
    } else {
        event.difference.clone_from(&change.difference);
        event.details = Some(v1::EventDetails { brief: change.difference.clone(), ..Default::default() });
    }
    event
}

fn typed_details(detail: &ChangeDetail) -> v1::EventDetails {
    let mut details = v1::EventDetails::default();
    let mut add_option = |name: &str, before: String, after: String| {
        details.options_before.insert(name.to_owned(), before);
        details.options_after.insert(name.to_owned(), after);
    };
    match detail {
        ChangeDetail::Options(options) => {
            options.iter().for_each(|it| add_option(&it.field, it.before.to_string(), it.after.to_string()));
        }
        ChangeDetail::Autoscaled { before, after, .. } => {
            add_option("replicas", before.to_string(), after.to_string());
        }
        ChangeDetail::UpdateProgress { state, .. } => details.update_state = state.to_wire(),
        ChangeDetail::TaskAccessed { command, .. } => details.command.clone_from(command),
        _ => {}
    }
    details
}

fn node_event(event: v1::Event, node: &NodeRecord) -> v1::Event {
    let (verb, difference) = match node.downtime {
        None => (Verb::Return, "is back online"),
        Some(DowntimeCause::ShutdownNotice(ShutdownNotice::Restart)) => {
            (Verb::Restart, "swarmd is restarting; tasks keep running")
        }
        Some(DowntimeCause::ShutdownNotice(ShutdownNotice::Shutdown)) => {
            (Verb::Shutdown, "host is shutting down; tasks are being rescheduled")
        }
        Some(DowntimeCause::ShutdownNotice(ShutdownNotice::Leave)) => {
            (Verb::Leave, "is leaving the cluster; tasks are being rescheduled")
        }
        Some(DowntimeCause::Left) => (Verb::Leave, "has left the cluster"),
        Some(DowntimeCause::HostUnresponsive) => (Verb::Down, "host is unreachable"),
        Some(DowntimeCause::AgentUnresponsive) => {
            (Verb::Down, "host is reachable, but swarmd is not responding")
        }
    };
    let id = node.node.to_string();
    v1::Event {
        verb: verb.name().to_owned(),
        name: node.hostname.to_string(),
        difference: difference.to_owned(),
        node_id: id.clone(),
        id,
        ..event
    }
}

fn task_event(event: v1::Event, task: &TaskRecord, hostname: &str) -> v1::Event {
    let node = task.node.map_or_else(String::new, |node| node.to_string());
    let on = match (hostname, node.as_str()) {
        ("", "") => String::new(),
        ("", node) => format!("on {node}"),
        (hostname, _) => format!("on {hostname}"),
    };
    let event = v1::Event {
        id: task.task.to_string(),
        name: format!("{}.{}", task.service_name, task.slot),
        service_id: task.service.to_string(),
        node_id: node,
        ..event
    };
    match &task.step {
        TaskStep::Created => v1::Event { verb: Verb::Create.name().to_owned(), difference: on, ..event },
        TaskStep::Placed => v1::Event { verb: Verb::Place.name().to_owned(), difference: on, ..event },
        TaskStep::Finished { state, exit_code, ran_seconds, reason, cause } => {
            let reason = cause.as_ref().map_or_else(|| reason.to_string(), ToString::to_string);
            let mut parts = vec![state.to_string().to_lowercase()];
            parts.extend(ran_seconds.map(|seconds| format!("after {seconds} s")));
            parts.extend(Some(on).filter(|on| !on.is_empty()));
            let mut difference = parts.join(" ");
            if !reason.is_empty() {
                difference = format!("{difference}: {reason}");
            } else if let Some(code) = exit_code {
                difference = format!("{difference}: exit code {code}");
            }
            let state = i32::from(*state as i16);
            v1::Event {
                verb: Verb::Finish.name().to_owned(),
                difference,
                state,
                exit_code: *exit_code,
                ..event
            }
        }
    }
}

pub(super) fn model_kind(kind: v1::ObjectKind) -> Result<ObjectKind, Status> {
    let known = ObjectKind::ALL.into_iter().find(|known| v1::ObjectKind::from(*known) == kind);
    known.ok_or_else(|| Status::invalid_argument("unknown event type in the filter"))
}
