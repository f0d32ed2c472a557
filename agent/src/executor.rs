//! The interface through which the agent's state machine performs operations on the node.

mod fake;
mod local;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::BoxFuture;

use swarm_agent_core::{ImageRefKey, Operation, RecordChange};
use swarm_model::ImageRef;
use swarm_model::{Assignment, DataPort, TaskId};
use swarm_proto::v1::copy_from_task::Content;
use swarm_proto::v1::{ExamineNetworks, NodeNetworks, PruneNode, PrunedNode};
use swarm_runtime::{Container, Signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::builds::{BuildError, BuildEvent, BuildRequest, BuiltImage, CachedContext};
use crate::log_history::LogHistory;
use crate::volumes::snapshot::VolumeWriters;
use crate::volumes::{VolumeLocks, VolumeStore};

pub use fake::FakeExecutor;
pub(crate) use local::run_command;
pub use local::{LocalConfig, LocalExecutor, NetworkOptions, OpenLocalError, is_disk_dead};

const NO_FILES_MESSAGE: &str = "this node has no container files";

/// Performs operations on a node, and stores the state that must outlive the agent.
///
/// An executor never retries or decides: an operation succeeds or fails once, and its result is an event.
pub trait Executor: Send + Sync + 'static {
    /// Stores the changes and returns quickly. Failures are only logged, as the agent can continue: see `StateStore`.
    fn persist(&self, changes: Vec<RecordChange>);

    /// Starts an operation and returns at once. The result is sent to the executor's [`crate::EventSender`].
    fn start_operation(&self, operation: Operation);

    /// Whether another host responds at any of these addresses.
    fn probe_host(&self, addresses: Vec<Ipv4Addr>, port: DataPort) -> BoxFuture<'static, bool>;

    /// Opens the log of a task's container. Returns `None` if the container does not exist.
    fn open_log(&self, task: TaskId, options: LogOptions) -> Option<Box<dyn LogReader>>;

    /// Returns the node's log history, or `None` if the executor stores no logs.
    fn log_history(&self) -> Option<Arc<LogHistory>> {
        None
    }

    /// Returns a task's running container, e.g. for `exec` or `attach`.
    fn container(&self, task: TaskId) -> Option<Arc<Container>>;

    /// Gives access to the files and mounts of a container that is not running.
    fn open_idle_container(
        &self,
        _assignment: Arc<Assignment>,
    ) -> BoxFuture<'_, Result<IdleContainer, String>> {
        Box::pin(std::future::ready(Err(NO_FILES_MESSAGE.to_owned())))
    }

    /// Writes a container's file system or its changes to `out`, whether or not the container runs.
    fn read_file_system(
        &self,
        _assignment: Arc<Assignment>,
        _content: Content,
        _out: Box<dyn io::Write + Send>,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Err(NO_FILES_MESSAGE.to_owned())))
    }

    /// Returns the stop signal of a task's spec or image.
    fn stop_signal(&self, _assignment: &Assignment) -> Signal {
        Signal::TERM
    }

    /// Replaces the signal for the next stop of a running container. `None` restores the configured signal.
    fn set_stop_signal(&self, _task: TaskId, _signal: Option<Signal>) {}

    /// Pauses or unpauses a task's container for an operator. The error is a message for operators.
    fn set_paused(&self, _task: TaskId, _is_paused: bool) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(std::future::ready(Err("this node cannot pause containers".to_owned())))
    }

    /// Prevents a restart in place, because an operator is about to kill the task's container.
    fn forbid_restart(&self, _task: TaskId) {}

    /// Returns the node's volumes, or `None` if the executor does not support volumes.
    fn volumes(&self) -> Option<&VolumeStore>;

    /// Returns `None` if the executor has no real host.
    fn docker_engine(&self) -> Option<crate::docker_engine::DockerEngine> {
        None
    }

    /// Returns the tasks that mount volumes, or `None` if the executor cannot pause them.
    fn volume_writers(&self) -> Option<&dyn VolumeWriters> {
        None
    }

    /// Returns the locks that allow only one exclusive operation per volume at a time.
    fn volume_locks(&self) -> &VolumeLocks;

    /// Returns the mount sources of all running containers. This call blocks on file reads.
    fn mounted_sources(&self) -> io::Result<BTreeSet<PathBuf>>;

    /// Fails if containers used the host path on a disk that is not mounted now. Blocks on that path.
    fn check_disk_mounted(&self, _path: &std::path::Path) -> io::Result<()> {
        Ok(())
    }

    /// Opens the build context that was last uploaded under this ID. This call blocks on file reads.
    fn open_build_context(&self, id: &[u8]) -> io::Result<CachedContext>;

    /// Builds an image from a context on this node. See [`crate::builds`].
    fn build(
        &self,
        request: BuildRequest,
        events: mpsc::Sender<BuildEvent>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Result<BuiltImage, BuildError>>;

    /// Pulls and unpacks an image that no task needs yet. The error is a message for operators.
    fn fetch_image(&self, image: ImageRef) -> BoxFuture<'static, Result<(), String>>;

    /// Deletes the unused images and build cache entries that `request` selects. The `needed` images stay.
    fn prune(&self, _request: PruneNode, _needed: BTreeSet<ImageRefKey>) -> BoxFuture<'static, PrunedNode> {
        Box::pin(std::future::ready(PrunedNode::default()))
    }

    /// Compares the node's published ports and networks with their desired configuration.
    fn examine_networks(&self, wanted: ExamineNetworks) -> BoxFuture<'static, NodeNetworks>;

    /// Checks the runtime, container networking and the disks. Returns `None` if the executor has no real host.
    fn check_host(&self) -> Option<BoxFuture<'static, Vec<swarm_model::NodeFault>>> {
        None
    }

    /// Returns the faults for which the node's tasks should get no traffic. Never blocks, even if the disk hangs.
    fn backend_faults(&self) -> Vec<swarm_model::NodeFault> {
        Vec::new()
    }

    /// Returns the WireGuard tunnels, or `None` if no local task is on an encrypted network. This call blocks.
    fn encrypted_tunnels(&self) -> Option<EncryptedTunnels> {
        None
    }

    /// Stops starting operations and cancels waiting ones. Completes when none is in progress. Containers keep running.
    fn stop(&self) -> BoxFuture<'_, ()>;

    /// Prepares container networking for the next agent process. Runs after [`Self::stop`] unless the node leaves.
    fn hand_over(&self) -> BoxFuture<'_, ()>;

    /// Removes all of the cluster's resources from this machine after the node has left.
    fn remove_cluster_data(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Returns the directory with the images and the build cache.
    fn cache_directory(&self) -> Option<&std::path::Path> {
        None
    }

    /// Deletes the entries that have been unused for this long.
    fn evict(
        &self,
        _cache: Cache,
        _min_unused: std::time::Duration,
        _needed: BTreeSet<ImageRefKey>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// A container that runs no command. It is removed when this value is dropped.
pub struct IdleContainer {
    pub container: Arc<Container>,
    _removal: tokio_util::sync::DropGuard,
}

#[derive(Debug)]
pub struct EncryptedTunnels {
    pub netns: std::os::fd::OwnedFd,
    /// This node's address in the tunnels' network namespace, `netns`.
    pub address: Ipv4Addr,
    /// The indexes of the nodes that share an encrypted network with this one.
    pub peers: BTreeSet<u16>,
}

/// Which lines of a container's output to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// The number of most recent lines to read. `None` reads all stored lines.
    pub tail: Option<u64>,
    /// Lines written before this time are skipped.
    pub since: Option<SystemTime>,
    /// Whether to keep reading the lines that are written later.
    pub follow: bool,
}

/// Reads one container's output, oldest line first. Its calls block on file reads.
pub trait LogReader: Send {
    /// Returns a bounded batch of lines. The batch is empty at the current end of the log.
    fn read_batch(&mut self) -> Result<Vec<LogLine>, String>;
}

/// A line of a container's output, or a part of a long one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// Microseconds since the Unix epoch.
    pub at_micros: u64,
    pub is_stderr: bool,
    pub bytes: Vec<u8>,
    pub is_partial: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cache {
    Images,
    Builds,
}
