//! The cluster's operations, independent of the API transport. [`permissions`] decides who may call an operation and
//! which manager runs it. The other modules implement operations that need more than one command or query of the core.
//! The transport (`server`) authenticates the caller and converts the messages.

mod adoption;
mod choose_builder;
mod cluster;
mod docker_socket;
mod events;
mod host_survey;
mod node_stream;

mod images;
pub mod permissions;
mod restore_keys;
mod services;
mod stacks;
mod task_access;
mod volumes;
mod watch;

use std::sync::Arc;

use swarm_manager_core::api::{ApiError, Command, Query};
use swarm_model::Principal;
use swarm_pki::RevocationList;
use tokio_util::sync::CancellationToken;

use crate::authority::{AdmissionError, ClusterAuthority};
use crate::engine::Engine;
use crate::images::{ImageError, Images};
use crate::keys::Keyring;
use crate::raft_transport::Peers;
use crate::task_logs::LogBroker;
use crate::task_streams::TaskStreams;
use crate::traffic::TrafficStore;
use crate::usage::UsageStore;
pub use choose_builder::BuilderRequest;
pub use docker_socket::TaskConnection;
pub use images::TransferProgress;
pub use node_stream::docker_request;
pub use task_access::{AcceptedTasks, TaskAccessRequest, choose_best_task, choose_only_task};
pub use volumes::VolumeStreamRequest;
pub use watch::WatchFilter;

#[derive(Clone)]
pub struct Operations {
    pub engine: Engine,
    pub hostname: Arc<str>,
    pub docker_server: docker_socket::DockerSocketHandler,
    pub images: Images,
    pub logs: LogBroker,
    pub task_streams: TaskStreams,
    pub restores: restore_keys::RestoreMemory,
    pub adoptions: Arc<adoption::AdoptionMemory>,
    pub usage: UsageStore,
    pub traffic: TrafficStore,
    pub authority: ClusterAuthority,
    pub keyring: Keyring,
    pub peers: Peers,
    /// The removed nodes and operators, whose connections are closed.
    pub revocations: RevocationList,
    /// Cancelled when the manager stops, which closes every stream.
    pub stop_token: CancellationToken,
}

/// The error of an operation. Each API transport maps it to its own status codes.
#[derive(Debug, thiserror::Error)]
pub enum OperationError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Authority(#[from] AdmissionError),
    #[error("cannot read the cluster's stored unlock key")]
    UnlockKey,
    /// A limit of this manager is reached, or the reader does not keep up.
    #[error("{0}")]
    Exhausted(&'static str),
}

impl Operations {
    pub async fn command<C: Command>(
        &self,
        by: Principal,
        command: C,
    ) -> Result<C::Response, OperationError> {
        Ok(self.engine.command(by, command).await?)
    }

    pub async fn query<Q: Query>(&self, by: &Principal, query: Q) -> Result<Q::Response, OperationError> {
        Ok(self.engine.query_as(by, query).await?)
    }
}
