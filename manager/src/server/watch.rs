//! The `Watch` gRPC service.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt};
use prost::Message;
use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;
use swarm_proto::v1::watch_server::Watch;
use tokio::sync::Semaphore;
use tonic::{Request, Status};

use super::callers::split_principal;
use super::{Reply, ResponseStream, stream_response, views};
use crate::operations::{Operations, WatchFilter};

/// The maximum number of concurrent watches. Each buffers its unsent changes, at most about 10 MiB.
const MAX_WATCHES: usize = 1_024;
/// A message of a batch is sent when it reaches this size.
const BATCH_MESSAGE_BYTES: usize = 256 << 10;

pub struct WatchCalls {
    operations: Operations,
    watch_permits: Arc<Semaphore>,
}

impl WatchCalls {
    pub fn new(operations: Operations) -> Self {
        Self { operations, watch_permits: Arc::new(Semaphore::new(MAX_WATCHES)) }
    }
}

impl Watch for WatchCalls {
    type WatchStream = ResponseStream<v1::WatchEvent>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Reply<Self::WatchStream> {
        let (by, v1::WatchRequest { services, tasks, nodes, service_id, stack, mark_batches }) =
            split_principal(request)?;
        let service = match service_id.as_str() {
            "" => None,
            id => Some(id.parse().map_err(|error| Status::invalid_argument(format!("{error}")))?),
        };
        let permit = Arc::clone(&self.watch_permits).try_acquire_owned();
        let permit = permit.map_err(|_| {
            Status::resource_exhausted(
                "too many clients are watching for changes on this manager; retry later",
            )
        })?;
        let stack = Some(stack).filter(|name| !name.is_empty());
        let filter = WatchFilter { services, tasks, nodes, service, stack, mark_batches };
        let events = stream_response(self.operations.watch(&by, filter, permit).await?, |item| {
            let (index, change) = item?;
            Ok(v1::WatchEvent { index, event: views::wire_change(change.as_ref()) })
        });
        Ok(if mark_batches { events.map(into_batches) } else { events })
    }
}

/// Joins the events before each `Synced` into few messages, because gRPC compresses each message by itself.
fn into_batches(events: ResponseStream<v1::WatchEvent>) -> ResponseStream<v1::WatchEvent> {
    let (mut pending, mut bytes) = (Vec::new(), 0);
    let mut add = move |event: v1::WatchEvent| {
        let (index, is_partial) = (event.index, !matches!(event.event, Some(Event::Synced(_))));
        if is_partial {
            bytes += event.encoded_len();
            pending.push(event);
        }
        (!is_partial || bytes >= BATCH_MESSAGE_BYTES).then(|| {
            bytes = 0;
            let batch = v1::WatchBatch { events: std::mem::take(&mut pending), is_partial };
            v1::WatchEvent { index, event: Some(Event::Batch(batch)) }
        })
    };
    events.try_filter_map(move |event| std::future::ready(Ok(add(event)))).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_large_batch_takes_several_messages() {
        let (large, end) =
            (|| Event::RemovedTaskId("x".repeat(BATCH_MESSAGE_BYTES / 2)), || Event::Synced(true));
        let events = [end(), large(), large(), large(), end(), large()];
        let events = events.map(|it| Ok(v1::WatchEvent { index: 0, event: Some(it) }));
        let sizes =
            into_batches(futures_util::stream::iter(events).boxed()).map(|it| match it.unwrap().event {
                Some(Event::Batch(batch)) => (batch.events.len(), batch.is_partial),
                other => panic!("{other:?}"),
            });
        assert_eq!(sizes.collect::<Vec<_>>().await, [(0, false), (2, true), (1, false)]);
    }
}
