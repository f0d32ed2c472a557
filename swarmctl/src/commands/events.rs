//! `events`: the audit log of changes and task events.

use serde_json::Value;
use swarm_client::is_transient;
use swarm_model::terminal_text::escape_line;
use swarm_proto::v1;
use swarm_proto::v1::subscribe_events_request::Begin;
use tokio_stream::StreamExt;

use crate::cli::EventsArgs;
use crate::connection::client::Client;
use crate::display::interrupt::wait_for_ctrl_c;
use crate::display::output::{ANY_VALUE, Format, Row, filter, print, rfc3339};
use crate::failure::Result;
use crate::progress::TASK_STATES;

/// The number of past events that `--follow` shows without `--since` or `--limit`.
const DEFAULT_FOLLOW_TAIL: u32 = 10;
/// The numbers that `--since` reads as Unix seconds (years 2001 to 2106) instead of as an event index.
const TIMESTAMP_RANGE: std::ops::Range<u64> = 1_000_000_000..1 << 32;

/// Prints events until the log ends or Ctrl-C is pressed. No event is lost or repeated when the manager changes.
pub async fn run(client: &Client, args: EventsArgs) -> Result<()> {
    let mut request = v1::SubscribeEventsRequest {
        begin: start_position(&args)?,
        follow: args.follow,
        kinds: args.kinds.iter().map(|kind| kind.to_wire() as i32).collect(),
    };
    let mut remaining = if args.filter.is_empty() && args.since.is_none() {
        usize::MAX
    } else {
        args.limit.unwrap_or(usize::MAX)
    };
    let interrupt = wait_for_ctrl_c();
    tokio::pin!(interrupt);
    loop {
        let subscribed = client.retry(|| async { client.events().subscribe(request.clone()).await });
        let mut stream = subscribed.await?.into_inner();
        loop {
            let event = tokio::select! {
                event = stream.next() => event,
                () = &mut interrupt => return Ok(()),
            };
            match event {
                Some(Ok(event)) => {
                    request.begin = event.at.map(Begin::After);
                    if print_event(&event, &args)? {
                        remaining -= 1;
                    }
                    if remaining == 0 {
                        return Ok(());
                    }
                }
                Some(Err(status)) if is_transient(&status) => break,
                Some(Err(status)) => return Err(status.into()),
                None if args.follow => break,
                None => return Ok(()),
            }
        }
    }
}

/// Determines the first event to request. A number in `--since` is an event index unless it is in [`TIMESTAMP_RANGE`].
fn start_position(args: &EventsArgs) -> Result<Option<Begin>> {
    let Some(since) = &args.since else {
        let newest = match args.limit {
            // Filters are applied by the client, so the server can apply the limit only if there are none.
            Some(limit) if args.filter.is_empty() => Some(u32::try_from(limit).unwrap_or(u32::MAX)),
            Some(_) => None,
            None => args.follow.then_some(DEFAULT_FOLLOW_TAIL),
        };
        return Ok(newest.map(Begin::Newest));
    };
    match since.parse() {
        Ok(index) if !TIMESTAMP_RANGE.contains(&index) => {
            Ok(Some(Begin::After(v1::EventId { index, position: u32::MAX })))
        }
        _ => Ok(Some(Begin::Since(super::time_flag::parse_micros("--since", since)?))),
    }
}

/// Prints the event if it passes the filters, and returns whether it did.
fn print_event(event: &v1::Event, args: &EventsArgs) -> Result<bool> {
    let keys = [
        ("actor", "Actor", ANY_VALUE),
        ("operator", "Actor", ANY_VALUE),
        ("verb", "Verb", ANY_VALUE),
        ("name", "Name", ANY_VALUE),
        ("id", "ID", ANY_VALUE),
        ("node", "Node", ANY_VALUE),
        ("service", "Service", ANY_VALUE),
        ("state", "State", &TASK_STATES),
    ];
    let rows = filter(vec![event_row(event)], &args.filter, &keys)?;
    if rows.is_empty() {
        return Ok(false);
    }
    if args.format.format == Format::Table {
        let index = event.at.map_or(0, |at| at.index);
        let line = format!(
            "{}  {index:>7}  {:<24} {:<8} {:<8} {:<20} {}",
            rfc3339(event.time),
            actor_label(event),
            kind_name(event.kind()),
            event.verb,
            event.name,
            event.difference
        );
        println!("{}", escape_line(line.trim_end()));
    } else {
        print(&rows, &args.format.format, &[])?;
    }
    Ok(true)
}

pub fn event_json(event: &v1::Event) -> Value {
    event_row(event).json()
}

fn event_row(event: &v1::Event) -> Row {
    let at = event.at.unwrap_or_default();
    let service = if event.kind() == v1::ObjectKind::Task {
        event.name.rsplit_once('.').map_or("", |(service, _)| service).to_owned()
    } else if event.kind() == v1::ObjectKind::Service {
        event.name.clone()
    } else {
        String::new()
    };
    let node = if event.kind() == v1::ObjectKind::Node { &event.name } else { &event.node_hostname };
    let state = match event.state() {
        v1::TaskState::New => String::new(),
        state => crate::progress::task_state(state),
    };
    Row::default()
        .field("Time", rfc3339(event.time))
        .field("Index", at.index)
        .field("Position", at.position)
        .field("Actor", if event.actor.is_empty() { "system".to_owned() } else { event.actor.clone() })
        .field("Role", actor_role_name(event))
        .field("Type", kind_name(event.kind()))
        .field("Verb", event.verb.clone())
        .field("ID", event.id.clone())
        .field("Name", event.name.clone())
        .field("Difference", event.difference.clone())
        .field("Service", service)
        .field("ServiceID", event.service_id.clone())
        .field("Node", node.clone())
        .field("NodeID", event.node_id.clone())
        .field("State", state)
        .field("ExitCode", event.exit_code)
}

fn actor_label(event: &v1::Event) -> String {
    if event.actor.is_empty() {
        "system".to_owned()
    } else {
        format!("{} ({})", event.actor, actor_role_name(event))
    }
}

fn actor_role_name(event: &v1::Event) -> &'static str {
    match event.actor_role() {
        v1::OperatorRole::Unspecified => "",
        role => super::operator::role_name(role),
    }
}

pub fn kind_name(kind: v1::ObjectKind) -> &'static str {
    match kind {
        v1::ObjectKind::Unspecified => "unknown",
        v1::ObjectKind::Cluster => "cluster",
        v1::ObjectKind::Operator => "operator",
        v1::ObjectKind::Node => "node",
        v1::ObjectKind::Service => "service",
        v1::ObjectKind::Image => "image",
        v1::ObjectKind::Task => "task",
        v1::ObjectKind::Secret => "secret",
        v1::ObjectKind::Config => "config",
        v1::ObjectKind::Volume => "volume",
        v1::ObjectKind::Registry => "registry",
        v1::ObjectKind::Network => "network",
        v1::ObjectKind::Stack => "stack",
    }
}
