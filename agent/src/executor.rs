//! The seam between what the core decides and the node that it is done on.

mod fake;
mod local;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::BoxFuture;

use swarm_agent_core::{Change, Operation};
use swarm_model::ImageRef;
use swarm_model::{DataPort, TaskId};
use swarm_proto::v1::{ExamineNetworks, NodeNetworks};
use swarm_runtime::Container;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::builds::{BuildError, BuildEvent, BuildFiles, BuildRequest, BuiltImage};
use crate::volumes::{ExclusiveUses, KnownVolumes};

pub use fake::FakeExecutor;
pub(crate) use local::run_command;
pub use local::{LocalConfig, LocalExecutor, NetworkOptions, OpenLocalError};

/// Does operations on a node, and keeps what must outlive the agent.
///
/// Nothing here retries or decides: an operation succeeds or fails once, and its answer is an event.
pub trait Executor: Send + Sync + 'static {
    /// Writes down. Short; a failure is logged by the callee, because the agent can go on: see `StateStore`.
    fn persist(&self, changes: Vec<Change>);

    /// Begins an operation and returns at once. Its answer goes to the [`crate::Answers`] that the executor was made with.
    fn begin(&self, operation: Operation);

    /// Whether another host gives a sign of life at one of its addresses.
    fn reaches(&self, addresses: Vec<Ipv4Addr>, port: DataPort) -> BoxFuture<'static, bool>;

    /// Opens the output of a task's container; `None` where there is none (yet, or any more).
    fn open_log(&self, task: TaskId, options: LogOptions) -> Option<Box<dyn LogReader>>;

    /// A task's running container, for who wants to talk with it; `None` where it has none, or none yet.
    fn container(&self, task: TaskId) -> Option<Arc<Container>>;

    /// An operator is about to kill the task's container, and it must not restart in place.
    fn forbid_restart(&self, _task: TaskId) {}

    /// The node's volumes; `None` where there are none.
    fn volumes(&self) -> Option<&KnownVolumes>;

    /// What may be done to one of them at a time.
    fn exclusive_uses(&self) -> &ExclusiveUses;

    /// Sources of what containers that have not ended mount. Blocks for some file reads.
    fn mounted(&self) -> io::Result<BTreeSet<PathBuf>>;

    /// The files that an operator's images are built of, as they were sent last under this id. Blocks for some file reads.
    fn build_files(&self, id: &[u8]) -> io::Result<BuildFiles>;

    /// Builds an image of files that are on this node: see [`crate::builds`].
    fn build(
        &self,
        request: BuildRequest,
        events: mpsc::Sender<BuildEvent>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Result<BuiltImage, BuildError>>;

    /// Fetches and unpacks an image that no task needs yet. The error is for operators.
    fn fetch_image(&self, image: ImageRef) -> BoxFuture<'static, Result<(), String>>;

    /// What the node has of published ports and networks, against what it should.
    fn examine_networks(&self, wanted: ExamineNetworks) -> BoxFuture<'static, NodeNetworks>;

    /// Checks the runtime, the data path and the disks. `None` for an executor without a real host, which runs no health checks.
    fn check_host(&self) -> Option<BoxFuture<'static, Vec<swarm_model::NodeFault>>> {
        None
    }

    /// The faults for which the node's tasks should get no traffic. Never blocks, even if the disk hangs.
    fn backend_faults(&self) -> Vec<swarm_model::NodeFault> {
        Vec::new()
    }

    /// `None` if no task of this node is on an encrypted network. Blocks.
    fn encrypted_tunnels(&self) -> Option<EncryptedTunnels> {
        None
    }

    /// The agent ends: nothing new is begun, and what waits gives up. Resolves when nothing is under way any more.
    /// Containers go on.
    fn stop(&self) -> BoxFuture<'_, ()>;

    /// After [`Self::stop`], where the node stays a member: leaves what is in force to the next agent, which may be of an older
    /// version.
    fn hand_over(&self) -> BoxFuture<'_, ()>;

    /// The node has left its cluster: remove everything of it that is on this machine.
    fn clear(&self) -> BoxFuture<'_, Result<(), String>>;
}

/// The WireGuard tunnels that this node's tasks depend on.
#[derive(Debug)]
pub struct EncryptedTunnels {
    pub netns: std::os::fd::OwnedFd,
    /// This node's address in that namespace.
    pub address: Ipv4Addr,
    /// The indexes of the nodes that share an encrypted network with this one.
    pub peers: BTreeSet<u16>,
}

/// Which lines of a container's output to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// The last so many lines; `None`: all that is kept.
    pub tail: Option<u64>,
    /// Nothing written before.
    pub since: Option<SystemTime>,
    /// Go on with what is written after reading began.
    pub follow: bool,
}

/// Reads one container's output, old to new. Blocks for the time of a file read.
pub trait LogReader: Send {
    /// The next lines, a bounded number; none at the end of what has been written so far.
    fn read_batch(&mut self) -> Result<Vec<LogLine>, String>;
}

/// A line of a container's output, or a part of a long one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// Microseconds since the Unix epoch.
    pub at_micros: u64,
    pub stderr: bool,
    pub bytes: Vec<u8>,
    pub partial: bool,
}
