//! Pairs an operator's stream with an agent's stream, at the manager that the operator called.
//!
//! Each side receives the other side's incoming stream. Nothing is buffered here, so a slow receiver delays only its
//! own sender.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use swarm_image::Digest;
use swarm_model::{Id, NodeId, Principal};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tonic::Streaming;

use crate::images::{PinnedLayers, UnnamedImage};

/// The maximum number of concurrent streams. Each may have 4 MiB in flight.
const MAX_STREAMS: usize = 128;
/// A separate limit for streams that are opened once per node, mostly for statistics. They carry only a few KiB.
const MAX_NODE_STREAMS: usize = 4_096;
/// The maximum number of images that one build starts from or copies from.
const MAX_BASE_IMAGES: usize = 256;

pub type OperatorMessages = stream::BoxStream<'static, Result<v1::ToTask, tonic::Status>>;

/// A cloneable handle to the table of streams.
#[derive(Clone)]
pub struct TaskStreams(Arc<StreamTable>);

struct StreamTable {
    stream_permits: Arc<Semaphore>,
    node_stream_permits: Arc<Semaphore>,
    /// The operators that are waiting for an agent, by stream ID.
    waiting_operators: Mutex<BTreeMap<Id, WaitingOperator>>,
    /// The running builds, by stream ID.
    builds: Mutex<BTreeMap<Id, RunningBuild>>,
    /// The nodes that are prefetching the already built layers of a running build, with the image's digest.
    layer_fetches: Mutex<BTreeMap<Id, (NodeId, Digest)>>,
}

/// An image build whose output this manager relays to the operator.
struct RunningBuild {
    node: NodeId,
    by: Principal,
    names: Vec<String>,
    stack: String,
    /// The base images that the node may read for this build.
    base_images: BTreeSet<BaseImage>,
    /// Keeps the base images in the store, even if their names are removed.
    kept_bases: Vec<UnnamedImage>,
    /// The layers already in the store, which the node skips. They are safe from garbage collection until the import.
    pinned_layers: Option<PinnedLayers>,
    /// The layers that the node has already built and uploaded while the build continues.
    finished_layers: Option<UnnamedImage>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseImage {
    /// The image's digest, or `None` if the name was not resolved.
    pub digest: Option<Digest>,
    /// The domain of the image's registry, or `None` if the image is in the cluster's store.
    pub registry: Option<String>,
}

/// The operator's side of a stream, while it waits for the agent.
pub struct WaitingOperator {
    /// The operator's first message, which specifies the operation.
    pub request: v1::BeginTaskStream,
    pub messages: OperatorMessages,
    by: Principal,
    agent: oneshot::Sender<Streaming<v1::FromTask>>,
}

/// A stream's entry in the table and its permit. Dropping this value releases both.
pub struct StreamReservation {
    streams: TaskStreams,
    pub id: Id,
    _permit: OwnedSemaphorePermit,
}

impl Default for TaskStreams {
    fn default() -> Self {
        let [stream_permits, node_stream_permits] =
            [MAX_STREAMS, MAX_NODE_STREAMS].map(|limit| Arc::new(Semaphore::new(limit)));
        Self(Arc::new(StreamTable {
            stream_permits,
            node_stream_permits,
            waiting_operators: Mutex::default(),
            builds: Mutex::default(),
            layer_fetches: Mutex::default(),
        }))
    }
}

impl TaskStreams {
    /// Registers an operator. The receiver yields the agent's stream. Returns `None` if there are too many streams.
    pub fn register_operator(
        &self,
        by: Principal,
        request: v1::BeginTaskStream,
        messages: OperatorMessages,
    ) -> Option<(StreamReservation, oneshot::Receiver<Streaming<v1::FromTask>>)> {
        let permits = match request.what {
            Some(
                What::Stats(_)
                | What::Top(_)
                | What::ExamineNetworks(_)
                | What::FetchLayers(_)
                | What::PruneNode(_)
                | What::ComparePaths(_)
                | What::Docker(_),
            ) => &self.0.node_stream_permits,
            Some(
                What::Exec(_)
                | What::Attach(_)
                | What::Connect(_)
                | What::Kill(_)
                | What::Signal(_)
                | What::Restart(_)
                | What::Pause(_)
                | What::SetStopTimeout(_)
                | What::CopyOut(_)
                | What::CopyIn(_)
                | What::CopyVolumeToHost(_)
                | What::ExportVolume(_)
                | What::ImportVolume(_)
                | What::BackUpVolume(_)
                | What::ListBackups(_)
                | What::ListTrash(_)
                | What::RestoreVolume(_)
                | What::Build(_),
            )
            | None => &self.0.stream_permits,
        };
        let permits = Arc::clone(permits).try_acquire_owned().ok()?;
        let (agent, agent_stream) = oneshot::channel();
        // The ID is unguessable, so knowing it proves that the leader requested the stream from that agent.
        let id = Id::from_u128(rand::random());
        self.0.waiting_operators.lock().insert(id, WaitingOperator { request, messages, by, agent });
        Some((StreamReservation { streams: self.clone(), id, _permit: permits }, agent_stream))
    }

    /// Returns the operator that waits for this agent's stream, if any.
    pub fn claim_operator(&self, id: Id, node: NodeId) -> Option<WaitingOperator> {
        let mut waiting = self.0.waiting_operators.lock();
        let operator = waiting.remove(&id)?;
        if let Some(What::Build(build)) = &operator.request.what {
            let (names, base_images) = (build.names.clone(), BTreeSet::new());
            let running = RunningBuild {
                node,
                by: operator.by.clone(),
                names,
                stack: build.stack.clone(),
                base_images,
                kept_bases: Vec::new(),
                pinned_layers: None,
                finished_layers: None,
            };
            // The build is inserted while `waiting` is locked, so that a dropped reservation always removes both
            // entries.
            self.0.builds.lock().insert(id, running);
        }
        if let Some(What::FetchLayers(v1::FetchLayers { image: Some(image), .. })) = &operator.request.what
            && let Ok(digest) = image.digest.parse()
        {
            self.0.layer_fetches.lock().insert(id, (node, digest));
        }
        Some(operator)
    }

    /// Returns the image names of a build, or `None` if `node` does not run that build or the operator has left.
    pub fn build_names(&self, id: Id, node: NodeId) -> Option<Vec<String>> {
        self.0.builds.lock().get(&id).filter(|build| build.node == node).map(|build| build.names.clone())
    }

    /// Returns the operator and the stack of a build.
    pub fn build_owner(&self, id: Id) -> Option<(Principal, String)> {
        self.0.builds.lock().get(&id).map(|build| (build.by.clone(), build.stack.clone()))
    }

    /// Whether `image` is the finished layers of a running build of an operator with the same scope as `by`.
    pub fn is_being_built_by(&self, by: &Principal, image: &v1::ImageRef) -> bool {
        self.0.builds.lock().values().any(|build| {
            build.by.scope() == by.scope()
                && build.names.first() == Some(&image.name)
                && build.finished_layers.as_ref().is_some_and(|it| it.digest.to_string() == image.digest)
        })
    }

    /// Pins the layers that the node will not upload, until [`Self::take_pinned_layers`] or the end of the build.
    pub fn pin_layers(&self, id: Id, layers: PinnedLayers) {
        if let Some(build) = self.0.builds.lock().get_mut(&id) {
            build.pinned_layers = Some(layers);
        }
    }

    pub fn take_pinned_layers(&self, id: Id) -> Option<PinnedLayers> {
        self.0.builds.lock().get_mut(&id)?.pinned_layers.take()
    }

    /// Keeps a build's uploaded layers until newer ones arrive or the build ends. Returns false if it has ended.
    pub fn set_finished_layers(&self, id: Id, image: UnnamedImage) -> bool {
        self.0.builds.lock().get_mut(&id).map(|build| build.finished_layers = Some(image)).is_some()
    }

    pub fn finished_layers(&self, id: Id) -> Option<Digest> {
        Some(*self.0.builds.lock().get(&id)?.finished_layers.as_ref()?.digest)
    }

    /// Lets the build's node read `base` during the build. Returns false if the build is over or has too many bases.
    pub fn allow_base_image(&self, id: Id, base: BaseImage, kept: Option<UnnamedImage>) -> bool {
        match self.0.builds.lock().get_mut(&id) {
            Some(build) if build.base_images.len() < MAX_BASE_IMAGES => {
                if build.base_images.insert(base) {
                    build.kept_bases.extend(kept);
                }
                true
            }
            Some(_) | None => false,
        }
    }

    /// Returns the base images of the node's builds, and the finished layers that it is fetching from other builds.
    pub fn images_readable_by(&self, node: NodeId) -> Vec<BaseImage> {
        let fetched = |(_, digest): &(NodeId, Digest)| BaseImage { digest: Some(*digest), registry: None };
        let mut bases: Vec<BaseImage> = self
            .0
            .layer_fetches
            .lock()
            .values()
            .filter(|(fetcher, _)| *fetcher == node)
            .map(fetched)
            .collect();
        bases.extend(
            self.0.builds.lock().values().filter(|it| it.node == node).flat_map(|it| it.base_images.clone()),
        );
        bases
    }
}

impl WaitingOperator {
    /// Passes the agent's stream to the operator, and returns the operator's request and stream.
    pub fn connect_agent(self, agent: Streaming<v1::FromTask>) -> (v1::BeginTaskStream, OperatorMessages) {
        // If the operator has disconnected, the agent notices because the operator's stream ends.
        let _ = self.agent.send(agent);
        (self.request, self.messages)
    }
}

impl Drop for StreamReservation {
    fn drop(&mut self) {
        self.streams.0.waiting_operators.lock().remove(&self.id);
        self.streams.0.builds.lock().remove(&self.id);
        self.streams.0.layer_fetches.lock().remove(&self.id);
    }
}

/// Ends the messages at an error. If `client` has vanished without hanging up, a last message tells the agent.
pub fn until_disconnected(messages: Streaming<v1::ToTask>, client: Option<u128>) -> OperatorMessages {
    let abandon = v1::ToTask { message: Some(v1::to_task::Message::Abandon(v1::to_task::Abandon {})) };
    let last =
        stream::iter([Ok(abandon)]).filter(move |_| ready(client.is_some_and(swarm_pki::link::has_vanished)));
    messages.take_while(|message| ready(message.is_ok())).chain(last).boxed()
}
