//! Removes process arguments and the output of health checks and hooks from the responses to read-only callers, because
//! both can contain secret values.
//!
//! This works on encoded responses, so it also covers those that an older leader or node produced.

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::TryStreamExt;
use http::Response;
use http_body_util::{BodyStream, StreamBody};
use prost::Message;
use swarm_proto::v1;
use tonic::Status;
use tonic::body::Body;

/// A gRPC message starts with a compression flag and its length.
const HEADER_BYTES: usize = 5;

/// Rewrites one encoded message.
pub(super) type Rewrite = fn(Bytes) -> Result<Vec<u8>, prost::DecodeError>;

/// Returns the function for the operation's responses, or `None` if they contain nothing to remove.
pub(super) fn rewrite_for(operation: &str) -> Option<Rewrite> {
    Some(match operation {
        "Events/Subscribe" => rewrite::<v1::Event>,
        "Logs/Subscribe" => rewrite::<v1::LogEntry>,
        "Overview/Explain" => rewrite::<v1::Explanation>,
        "Overview/Get" | "Overview/Watch" => rewrite::<v1::ClusterOverview>,
        "Services/Get" => rewrite::<v1::Service>,
        "Services/List" => rewrite::<v1::ListServicesResponse>,
        "Stacks/Get" => rewrite::<v1::Stack>,
        "Stacks/List" => rewrite::<v1::ListStacksResponse>,
        "TaskStreams/Top" => rewrite::<v1::FromTask>,
        "Tasks/Get" => rewrite::<v1::Task>,
        "Tasks/List" => rewrite::<v1::ListTasksResponse>,
        "Volumes/Get" => rewrite::<v1::Volume>,
        "Volumes/List" => rewrite::<v1::ListVolumesResponse>,
        "Watch/Watch" => rewrite::<v1::WatchEvent>,
        _ => return None,
    })
}

pub(super) fn redact_response(response: Response<Body>, rewrite: Option<Rewrite>) -> Response<Body> {
    // A status in the headers means that the response has no body.
    if let Some(status) = Status::from_header_map(response.headers()) {
        let mut message = status.message().to_owned();
        message.redact();
        let is_unchanged = message == status.message();
        return if is_unchanged { response } else { Status::new(status.code(), message).into_http() };
    }
    let Some(rewrite) = rewrite else { return response };
    response.map(|body| {
        let mut pending = BytesMut::new();
        let frames = BodyStream::new(body).and_then(move |mut frame| {
            let rewritten = frame.data_mut().map_or(Ok(()), |data| {
                pending.extend_from_slice(data);
                rewrite_complete_messages(&mut pending, rewrite).map(|messages| *data = messages)
            });
            std::future::ready(rewritten.map(|()| frame))
        });
        let frames = frames.try_filter(|it| std::future::ready(!it.data_ref().is_some_and(Bytes::is_empty)));
        Body::new(StreamBody::new(frames))
    })
}

/// Takes the complete messages from the start of `pending`, and returns them rewritten.
fn rewrite_complete_messages(pending: &mut BytesMut, rewrite: Rewrite) -> Result<Bytes, Status> {
    let mut output = BytesMut::new();
    while let Some(&[_, a, b, c, d]) = pending.first_chunk::<HEADER_BYTES>() {
        let end = HEADER_BYTES + u32::from_be_bytes([a, b, c, d]) as usize;
        if pending.len() < end {
            break;
        }
        let message = rewrite(pending.split_to(end).freeze().slice(HEADER_BYTES..))
            .map_err(|error| Status::internal(format!("cannot decode the response: {error}")))?;
        output.put_u8(0);
        output.put_u32(message.len() as u32);
        output.extend_from_slice(&message);
    }
    Ok(output.freeze())
}

fn rewrite<M: Message + Default + Redact>(encoded: Bytes) -> Result<Vec<u8>, prost::DecodeError> {
    let mut message = M::decode(encoded)?;
    message.redact();
    Ok(message.encode_to_vec())
}

trait Redact {
    fn redact(&mut self);
}

impl Redact for String {
    fn redact(&mut self) {
        swarm_model::stored_text::probe::redact(self);
    }
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self) {
        self.iter_mut().for_each(T::redact);
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self) {
        self.iter_mut().for_each(T::redact);
    }
}

/// Lists the fields that can quote a task's status.
macro_rules! status_fields {
    ($($message:ty { $($field:ident),* })*) => {$(
        impl Redact for $message {
            fn redact(&mut self) {
                $(self.$field.redact();)*
            }
        }
    )*};
}

status_fields! {
    v1::TaskStatus { message, error }
    v1::Task { status }
    v1::ListTasksResponse { tasks }
    v1::UpdateStatus { message }
    v1::Service { update, remarks }
    v1::ListServicesResponse { services }
    v1::stack::Revision { summary, reason }
    v1::Stack { message, revisions }
    v1::ListStacksResponse { stacks }
    v1::BackupSchedule { failure }
    v1::Volume { backups }
    v1::ListVolumesResponse { volumes }
    v1::EventDetails { brief }
    v1::Event { difference, details }
    v1::Problem { state, cause, change }
    v1::UnderWay { what, progress, progress_parts }
    v1::ServiceSummary { job }
    v1::ClusterOverview { verdict, detail, problems, under_way, services }
    v1::explanation::Fact { value, items }
    v1::Explanation { verdict, problems, facts, tasks, history }
}

impl Redact for v1::WatchEvent {
    fn redact(&mut self) {
        use v1::watch_event::Event;
        match &mut self.event {
            Some(Event::Service(service)) => service.redact(),
            Some(Event::Task(task)) => task.redact(),
            Some(Event::Batch(batch)) => batch.events.redact(),
            Some(
                Event::RemovedServiceId(_)
                | Event::RemovedTaskId(_)
                | Event::RemovedNodeId(_)
                | Event::Node(_)
                | Event::Synced(_),
            )
            | None => {}
        }
    }
}

impl Redact for v1::LogEntry {
    fn redact(&mut self) {
        if self.check.is_some() {
            self.line.clear();
        }
    }
}

/// Keeps only the program of each process.
impl Redact for v1::FromTask {
    fn redact(&mut self) {
        let Some(v1::from_task::Message::Processes(list)) = &mut self.message else { return };
        for v1::TaskProcess { command, .. } in &mut list.processes {
            command.truncate(command.find(char::is_whitespace).unwrap_or(command.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_texts_lose_the_output_of_probes() {
        for (text, expected) in [
            ("not healthy yet: exit code 1: hunter2", "not healthy yet: exit code 1"),
            ("not healthy within 1.5s: hunter2", "not healthy within 1.5s"),
            ("health check failed (attempt 1 of 3): hunter2", "health check failed (attempt 1 of 3)"),
            (
                "slot 1: exit code 137: unhealthy: exit code 4: a: hunter2",
                "slot 1: exit code 137: unhealthy: exit code 4",
            ),
            (
                "the pre-backup command failed with exit code 2: hunter2",
                "the pre-backup command failed with exit code 2",
            ),
            ("pre-stop hook failed: exit code 12: unhealthy: hunter2", "pre-stop hook failed: exit code 12"),
            (
                "waits for db: that service is not healthy yet",
                "waits for db: that service is not healthy yet",
            ),
        ] {
            let mut text = text.to_owned();
            // A forwarded response is redacted by two managers.
            for _ in 0..2 {
                text.redact();
                assert_eq!(text, expected);
            }
        }
    }

    #[test]
    fn the_events_in_a_batch_are_redacted() {
        use v1::watch_event::Event;
        let message = |event| v1::WatchEvent { index: 1, event: Some(event) };
        let encoded = |error: &str| {
            let status = Some(v1::TaskStatus { error: error.to_owned(), ..Default::default() });
            let events = vec![message(Event::Task(v1::Task { status, ..Default::default() }))];
            message(Event::Batch(v1::WatchBatch { events, is_partial: false })).encode_to_vec()
        };
        let redacted = rewrite_for("Watch/Watch").unwrap()(encoded("not healthy within 1s: hunter2").into());
        assert_eq!(redacted.unwrap(), encoded("not healthy within 1s"));
    }

    /// If this fails, build the new status text with `ProbeFailure::encode`.
    #[test]
    fn the_agent_reads_the_output_of_probes_only_to_encode_it() {
        for (source, expected) in [
            (include_str!("../../../agent/core/src/readiness.rs"), 1),
            (include_str!("../../../agent/core/src/agent/health.rs"), 0),
            (include_str!("../../../agent/src/task_streams/backup.rs"), 1),
        ] {
            assert_eq!([".output", "failure.encode("].map(|it| source.matches(it).count()), [expected; 2]);
        }
    }

    #[test]
    fn messages_are_rewritten_wherever_the_frames_split_them() {
        let encoded = |command: &str| {
            let processes = vec![v1::TaskProcess { command: command.to_owned(), ..Default::default() }];
            let message = Some(v1::from_task::Message::Processes(v1::TaskProcesses { processes }));
            let bytes = v1::FromTask { message }.encode_to_vec();
            [&[0, 0, 0, 0, bytes.len() as u8], &bytes[..]].concat().repeat(2)
        };
        let (input, rewrite) =
            (encoded("redis --requirepass hunter2"), rewrite_for("TaskStreams/Top").unwrap());
        for size in 1..=input.len() {
            let (mut pending, mut output) = (BytesMut::new(), Vec::new());
            for chunk in input.chunks(size) {
                pending.extend_from_slice(chunk);
                output.extend(rewrite_complete_messages(&mut pending, rewrite).unwrap());
            }
            assert_eq!(output, encoded("redis"), "{size}");
        }
    }
}
