//! The `Watch` gRPC service.

use std::sync::Arc;

use swarm_proto::v1;
use swarm_proto::v1::watch_server::Watch;
use tokio::sync::Semaphore;
use tonic::{Request, Status};

use super::callers::split_principal;
use super::{Reply, ResponseStream, stream_response, views};
use crate::operations::{Operations, WatchFilter};

/// The maximum number of concurrent watches. Each buffers its unsent changes, at most about 10 MiB.
const MAX_WATCHES: usize = 1_024;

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
        Ok(stream_response(self.operations.watch(&by, filter, permit).await?, move |item| {
            let (index, change) = item?;
            let event = match change {
                None if mark_batches => Some(v1::watch_event::Event::BatchEnd(true)),
                change => views::wire_change(change.as_ref()),
            };
            Ok(v1::WatchEvent { index, event })
        }))
    }
}
