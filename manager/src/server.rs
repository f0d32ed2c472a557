//! The gRPC transport for the [`Operations`]: it authenticates the caller, converts messages, and calls the operation.
//!
//! The TLS port and the node's local socket serve the same services.

mod adoptions;
mod authority;
mod backups;
mod builds;
mod callers;
mod capacity;
mod clusters;
mod docker_socket;
mod events;
mod failed_streams;
mod files;
mod forward_to_leader;
mod grpc_status;
mod images;
mod logs;
mod networks;
mod no_quorum;
mod nodes;
mod older_leader;
mod operators;
mod overview;
mod raft;
mod redaction;
mod registries;
mod routes;
mod services;
mod sessions;
mod stacks;
mod stream_scope;
mod task_streams;
mod tasks;
mod traffic;
mod usage;
mod views;
mod volumes;
mod watch;

use std::sync::Arc;

use arc_swap::ArcSwap;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use rustls::ServerConfig;
use swarm_errors::chain;
use swarm_model::ClusterId;
use swarm_pki::{PING_INTERVAL, PING_TIMEOUT, accept_tls};
use swarm_proto::v1;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Response, Status};
use tracing::error;

use crate::operations::Operations;
use callers::GuardedService;
pub use callers::Listener;
use forward_to_leader::{ForwardingService, LeaderForwarder};
use older_leader::OlderLeaderCheck;

/// The size limit for a message to a manager. The largest allowed spec takes a third of this.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// The size limit for a message to the `Stacks` service, which is the limit for one Raft log entry.
const MAX_STACK_BYTES: usize = 16 << 20;
const MAX_CONCURRENT_CALLS: u32 = 1_024;
/// The HTTP/2 flow-control window, which limits the in-flight bytes of an uploaded archive.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The size limit for a call's headers, which contain little more than its path.
const MAX_HEADER_BYTES: u32 = 16 << 10;

fn max_message_bytes(service: &str) -> usize {
    if [v1::stacks_server::SERVICE_NAME, v1::adoptions_server::SERVICE_NAME].contains(&service) {
        MAX_STACK_BYTES
    } else {
        MAX_MESSAGE_BYTES
    }
}

type Reply<T> = Result<Response<T>, Status>;

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

fn stream_response<I: Send + 'static, T: 'static>(
    items: mpsc::Receiver<I>,
    wire: impl Fn(I) -> Result<T, Status> + Send + 'static,
) -> Response<ResponseStream<T>> {
    Response::new(ReceiverStream::new(items).map(wire).boxed())
}

impl Operations {
    pub fn routes(&self, listener: Listener) -> Routes {
        let forward = self.forwarder();
        let streams = task_streams::TaskStreamCalls { operations: self.clone(), forwarder: forward.clone() };
        let gate = callers::CallAuthorizer {
            listener,
            hostname: Arc::clone(&self.hostname),
            removed_nodes: self.engine.removed_nodes(),
            operators: self.engine.operators(),
            clock: self.engine.clock(),
        };
        let mut routes = Routes::builder();
        macro_rules! add {
            ($($module:ident::$server:ident($calls:expr);)*) => {$(
                let service = v1::$module::$server::new($calls)
                    .send_compressed(tonic::codec::CompressionEncoding::Gzip)
                    .max_decoding_message_size(max_message_bytes(v1::$module::SERVICE_NAME));
                routes.add_service(GuardedService::new(ForwardingService::new(service, forward.clone()), gate.clone()));
            )*};
        }
        add! {
            services_server::ServicesServer(self.clone());
            adoptions_server::AdoptionsServer(self.clone());
            tasks_server::TasksServer(self.clone());
            nodes_server::NodesServer(self.clone());
            clusters_server::ClustersServer(self.clone());
            docker_socket_server::DockerSocketServer(docker_socket::DockerSocketCalls::new(self.clone()));
            files_server::FilesServer(self.clone());
            images_server::ImagesServer(images::ImageCalls::new(self.clone()));
            registries_server::RegistriesServer(self.clone());
            volumes_server::VolumesServer(self.clone());
            networks_server::NetworksServer(self.clone());
            routes_server::RoutesServer(self.clone());
            stacks_server::StacksServer(self.clone());
            operators_server::OperatorsServer(self.clone());
            events_server::EventsServer(self.clone());
            overview_server::OverviewServer(overview::OverviewCalls::new(self.clone()));
            watch_server::WatchServer(watch::WatchCalls::new(self.clone()));
            logs_server::LogsServer(self.clone());
            task_streams_server::TaskStreamsServer(streams);
            sessions_server::SessionsServer(sessions::SessionCalls::new(self.clone()));
            certificate_authority_server::CertificateAuthorityServer(self.clone());
            usage_server::UsageServer(self.clone());
            raft_server::RaftServer(self.clone());
        }
        routes.routes()
    }

    fn forwarder(&self) -> LeaderForwarder {
        let older_leader_check = OlderLeaderCheck::default();
        LeaderForwarder { engine: self.engine.clone(), peers: self.peers.clone(), older_leader_check }
    }

    /// Serves the TLS port until the manager stops.
    pub fn serve(
        &self,
        listener: TcpListener,
        config: Arc<ArcSwap<ServerConfig>>,
        cluster: ClusterId,
    ) -> JoinHandle<()> {
        let incoming =
            swarm_pki::link::accept_links(accept_tls(listener, config, cluster, self.revocations.clone()));
        let stopping = self.stop_token.clone().cancelled_owned();
        let server = Server::builder()
            .http2_keepalive_interval(Some(PING_INTERVAL))
            .http2_keepalive_timeout(Some(PING_TIMEOUT))
            .max_concurrent_streams(MAX_CONCURRENT_CALLS)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_max_header_list_size(MAX_HEADER_BYTES)
            .add_routes(self.routes(Listener::Network));
        tokio::spawn(swarm_vital::task("API server", async move {
            if let Err(error) = server.serve_with_incoming_shutdown(incoming, stopping).await {
                error!(
                    error = chain(&error),
                    "the manager's API server failed and no longer accepts connections"
                );
            }
        }))
    }
}
