//! The `Logs` gRPC service: operators subscribe, and agents publish the matching log entries.

use swarm_model::LogSearch;
use swarm_proto::v1::logs_server::Logs as LogService;
use swarm_proto::{LOG_SEARCH_HEADER, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Response, Status, Streaming};

use super::Reply;
use super::callers::split_principal;
use super::grpc_status::from_api_error;
use super::sessions::calling_node;
use crate::operations::Operations;
use crate::task_logs::{
    LogPublisher, LogRequest, LogTarget, PublishError, SearchError, SearchRequest, SearchTarget,
};

const MAX_QUEUED_ENTRIES: usize = 16;
/// No name of a service, task or stack is longer.
const MAX_NAME_BYTES: usize = 512;

impl LogService for Operations {
    type SubscribeStream = ReceiverStream<Result<v1::LogEntry, Status>>;

    async fn subscribe(&self, request: Request<v1::SubscribeLogsRequest>) -> Reply<Self::SubscribeStream> {
        let (by, request) = split_principal(request)?;
        let (stopping, target) = (self.stop_token.clone(), read_target(&request)?);
        let since_micros = Some(request.since).filter(|since| *since != 0);
        let (follow, tail, health_checks) = (request.follow, request.tail, request.checks);
        if let SearchTarget::Existing(target) = &target
            && !has_search_options(&request)
        {
            let subscription =
                LogRequest { by, target: target.clone(), follow, tail, since_micros, health_checks };
            let entries = self.logs.subscribe(subscription).await.map_err(|error| from_api_error(&error))?;
            return Ok(Response::new(relay_entries(entries, Ok, stopping)));
        }
        let search = read_filters(&request).map_err(search_status)?;
        let marks_caught_up = request.mark_caught_up;
        let request = SearchRequest { by, target, search, follow, tail, since_micros, marks_caught_up };
        let entries = self.logs.search(request).await.map_err(|error| search_status(error.into()))?;
        let mut response = Response::new(relay_entries(entries, |entry| Ok(entry?), stopping));
        mark_as_search(response.metadata_mut());
        Ok(response)
    }

    async fn publish(
        &self,
        request: Request<Streaming<v1::PublishLogsRequest>>,
    ) -> Reply<v1::PublishLogsResponse> {
        let node = calling_node(&request)?;
        let mut batches = request.into_inner();
        let Some(first) = batches.message().await? else {
            return Err(Status::invalid_argument(
                "protocol error: a node sent task logs without the ID of the log request (a bug or \
                 a version mismatch)",
            ));
        };
        let publisher = self.logs.publish(node, first.subscription_id).await?;
        publisher.send(first).await?;
        tokio::select! {
            relayed = relay_log_batches(&publisher, &mut batches) => relayed?,
            () = publisher.subscriber_closed() => return Err(PublishError::SubscriberGone.into()),
            () = self.stop_token.cancelled() => return Err(Status::unavailable("this manager is shutting down")),
        }
        publisher.finish().await;
        Ok(Response::new(v1::PublishLogsResponse {}))
    }
}

fn read_target(request: &v1::SubscribeLogsRequest) -> Result<SearchTarget, Status> {
    match [&request.service_id, &request.task_id, &request.name, &request.stack].map(String::as_str) {
        ["", "", "", ""] => None,
        [service, "", "", ""] => Some(SearchTarget::Existing(LogTarget::Service(service.to_owned()))),
        ["", task, "", ""] => Some(SearchTarget::Existing(LogTarget::Task(task.to_owned()))),
        ["", "", name, ""] => Some(SearchTarget::Name(name.to_owned())),
        ["", "", "", stack] => Some(SearchTarget::Stack(stack.to_owned())),
        _ => None,
    }
    .ok_or_else(|| {
        Status::invalid_argument("a log request must specify exactly one service, task, name or stack")
    })
}

fn has_search_options(request: &v1::SubscribeLogsRequest) -> bool {
    !request.grep.is_empty() || request.until != 0 || request.source != 0 || request.mark_caught_up
}

fn read_filters(request: &v1::SubscribeLogsRequest) -> Result<LogSearch, Status> {
    if request.grep.len() > LogSearch::MAX_PATTERN_BYTES {
        let reason = format!("the pattern is longer than {} bytes", LogSearch::MAX_PATTERN_BYTES);
        return Err(SearchError::InvalidPattern(reason).into());
    }
    if request.name.len() + request.stack.len() > MAX_NAME_BYTES {
        return Err(SearchError::NotFound { notices: Vec::new() }.into());
    }
    if request.checks {
        return Err(Status::invalid_argument("searching health check results is not supported"));
    }
    let source = v1::LogSource::try_from(request.source)
        .map_err(|_| Status::invalid_argument(format!("invalid log source {}", request.source)))?;
    Ok(LogSearch {
        output: source != v1::LogSource::Access,
        access_log: source != v1::LogSource::Output,
        pattern: request.grep.clone(),
        ignore_case: request.ignore_case,
        until_micros: Some(request.until).filter(|until| *until != 0),
        ..LogSearch::default()
    })
}

fn mark_as_search(metadata: &mut MetadataMap) {
    metadata.insert(LOG_SEARCH_HEADER, MetadataValue::from_static("1"));
}

fn search_status(mut status: Status) -> Status {
    mark_as_search(status.metadata_mut());
    status
}

/// Passes entries to the client, until the first error or the manager's shutdown.
fn relay_entries<T: Send + 'static>(
    mut entries: mpsc::Receiver<T>,
    convert: fn(T) -> Result<v1::LogEntry, Status>,
    stopping: CancellationToken,
) -> ReceiverStream<Result<v1::LogEntry, Status>> {
    let (outgoing, stream) = mpsc::channel(MAX_QUEUED_ENTRIES);
    tokio::spawn(async move {
        loop {
            let entry = tokio::select! {
                entry = entries.recv() => entry.map(convert),
                () = stopping.cancelled() => Some(Err(Status::unavailable("this manager is shutting down"))),
                () = outgoing.closed() => None,
            };
            let Some(entry) = entry else { return };
            let last = entry.is_err();
            if outgoing.send(entry).await.is_err() || last {
                return;
            }
        }
    });
    ReceiverStream::new(stream)
}

async fn relay_log_batches(
    publisher: &LogPublisher,
    batches: &mut Streaming<v1::PublishLogsRequest>,
) -> Result<(), Status> {
    while let Some(batch) = batches.message().await? {
        publisher.send(batch).await?;
    }
    Ok(())
}

impl From<SearchError> for Status {
    fn from(error: SearchError) -> Self {
        match &error {
            SearchError::Api(error) => from_api_error(error),
            SearchError::InvalidPattern(_) => Self::invalid_argument(error.to_string()),
            SearchError::NotFound { .. } => Self::not_found(error.to_string()),
            SearchError::SubscriberGone => Self::cancelled(error.to_string()),
        }
    }
}

impl From<PublishError> for Status {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::UnknownRequest(_) => Self::not_found(error.to_string()),
            PublishError::ForeignTask => Self::permission_denied(error.to_string()),
            PublishError::SubscriberGone => Self::cancelled(error.to_string()),
        }
    }
}
