//! The gRPC clients of one connection, and the rule for retries.

mod gate;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use http::{Request, Response};
use swarm_proto::v1;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tower::{BoxError, Service, ServiceExt};

use self::gate::FormatGate;
pub use self::gate::require_supported_format;

/// The gRPC message size limit. It is high because a list response is one message, even in a large cluster.
const MAX_MESSAGE_BYTES: usize = 256 << 20;
/// Managers that lost their leader elect another within a second or two.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);

type Reply = BoxFuture<'static, Result<Response<Body>, Status>>;

#[derive(Clone)]
pub struct Api {
    send_request: Arc<dyn Fn(Request<Body>) -> Reply + Send + Sync>,
    compresses_lists: bool,
}

macro_rules! clients {
    (has_lists: $has_lists:literal; $($name:ident: $module:ident::$client:ident,)*) => {$(
        pub fn $name(&self) -> v1::$module::$client<Self> {
            let client = v1::$module::$client::new(self.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
            match ($has_lists, self.compresses_lists) {
                (true, true) => client.accept_compressed(CompressionEncoding::Gzip),
                _ => client,
            }
        }
    )*};
}

impl Api {
    pub fn new<S>(grpc: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>, Future: Send>,
        S: Clone + Send + Sync + 'static,
    {
        let send = move |request| {
            let response = grpc.clone().oneshot(request).map_err(|error| Status::from_error(error.into()));
            response.map(|it| it.and_then(gate::reject_unknown_call)).boxed()
        };
        Self { send_request: Arc::new(send), compresses_lists: false }
    }

    /// Asks for compressed lists. A new TCP connection needs another round trip for each doubling beyond 14 kB.
    pub fn compressed(self) -> Self {
        Self { compresses_lists: true, ..self }
    }

    /// Makes calls fail if the cluster is older than the previous release.
    pub fn gated(self) -> Self {
        let gate = Arc::new(FormatGate::new(self.clone()));
        Self { send_request: Arc::new(move |request| Arc::clone(&gate).send(request).boxed()), ..self }
    }

    clients! {
        has_lists: true;
        nodes: nodes_client::NodesClient,
        overview: overview_client::OverviewClient,
        services: services_client::ServicesClient,
        stacks: stacks_client::StacksClient,
        tasks: tasks_client::TasksClient,
        watch: watch_client::WatchClient,
    }

    clients! {
        has_lists: false;
        adoptions: adoptions_client::AdoptionsClient,
        clusters: clusters_client::ClustersClient,
        events: events_client::EventsClient,
        files: files_client::FilesClient,
        images: images_client::ImagesClient,
        local: local_client::LocalClient,
        logs: logs_client::LogsClient,
        networks: networks_client::NetworksClient,
        operators: operators_client::OperatorsClient,
        registries: registries_client::RegistriesClient,
        routes: routes_client::RoutesClient,
        task_streams: task_streams_client::TaskStreamsClient,
        volumes: volumes_client::VolumesClient,
    }

    /// Retries an idempotent call on transient errors, e.g. a leader change, for at most `RETRY_TIMEOUT`.
    pub async fn retry<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T, Status> {
        retry_for(RETRY_TIMEOUT, is_transient, call).await
    }
}

impl Service<Request<Body>> for Api {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Reply;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Reply {
        (self.send_request)(request)
    }
}

pub async fn retry_for<T, F: Future<Output = Result<T, Status>>>(
    limit: Duration,
    may_retry: fn(&Status) -> bool,
    call: impl Fn() -> F,
) -> Result<T, Status> {
    let until = Instant::now() + limit;
    let attempts = call
        .retry(ConstantBuilder::new().with_delay(RETRY_DELAY).without_max_times())
        .sleep(tokio::time::sleep);
    attempts.when(|status| may_retry(status) && Instant::now() < until).await
}

/// Whether a retry may succeed, on another manager or on the same one shortly afterwards.
pub fn is_transient(status: &Status) -> bool {
    // A connection that breaks during a call is reported as `Unknown` or `Cancelled`.
    let broken = status.code() == tonic::Code::Unknown && std::error::Error::source(status).is_some();
    status.code() == tonic::Code::Unavailable || status.code() == tonic::Code::Cancelled || broken
}
