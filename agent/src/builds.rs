//! Building images on this node, from a Dockerfile and the files that it copies.
//!
//! What is to be done is `swarm_build::plan`'s to say. Steps that do not need each other are done at the same time
//! (`step_scheduler`). Each leaves a layer, which is kept for later builds (`step_cache`); commands run as untrusted tasks do (`run`),
//! files are copied without any (`copy`, `copy_tree`). At the end the layers are packed (`export_image`).
//!
//! ```text
//! DIR/steps/KEY.json   which layer a step has left
//! DIR/layers/ID/       that layer, and once it was needed its archive
//! DIR/caches/ID/       what `RUN --mount=type=cache` keeps, or the files that an operator sent
//! DIR/unfinished/      what is being made; swept when this is opened
//! ```

mod add_url;
mod context_cache;
mod copy;
mod copy_tree;
mod export_image;
mod run;
mod ssh;
mod step_cache;
mod step_scheduler;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_build::{Answer, CopyFrom, MountKind, Operation, Plan, Source, Step};
use swarm_image::Platform;
use swarm_model::{ImageRef, PullSource};
use swarm_network::NodeNetwork;
use swarm_runtime::{MergedLayers, Runtime};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::error_text::chain;
use crate::images::{Images, ReadyImage};
pub use context_cache::BuildFiles;
use copy_tree::{Digester, open_host};
pub use export_image::BuiltImage;
pub use ssh::{Asked, SshAgents};
use step_cache::{Layer, Scratch, Store};
use step_scheduler::Done;

/// Builds at the same time; the others wait. Each runs three commands at most, and the network has addresses for nine.
const BUILDS_AT_ONCE: usize = 3;
const STEPS_AT_ONCE: usize = 3;
/// Images that build on images that build on others: each round of questions brings the next.
const ROUNDS_LIMIT: usize = 16;
/// Lines of a failed command that its error repeats.
const LAST_LINES: usize = 20;
/// While nobody takes an event there is nothing to do but to wait.
const EVENT_PAUSE: Duration = Duration::from_millis(10);
/// A build whose operator takes none for so long gives its turn to others.
const EVENT_LIMIT: Duration = Duration::from_secs(5 * 60);

/// What is to be built, with all that the node needs for it.
#[derive(Debug, Clone, Default)]
pub struct BuildRequest {
    /// An empty platform means this node's.
    pub request: swarm_build::Request,
    /// A directory of this node that nobody else writes to. Named contexts lie beside it, see [`Self::contexts`].
    pub context: PathBuf,
    /// Of [`swarm_build::Request::contexts`], those that are directories.
    pub contexts: BTreeMap<String, PathBuf>,
    /// By the names that `FROM` and `--from` give them: images that the cluster has itself. All others come from their registry.
    pub images: BTreeMap<String, ImageRef>,
    pub secrets: BTreeMap<String, Vec<u8>>,
    pub ssh_agents: Option<SshAgents>,
    /// Of the image, in full. The first one's repository is whom caches of `RUN --mount=type=cache` belong to.
    pub names: Vec<String>,
    /// Do every step, whatever was done before.
    pub no_cache: bool,
    /// Is given the lower layers of the image as one of their own, whenever there are more while later steps run.
    pub finished_layers: Option<watch::Sender<Arc<BuiltImage>>>,
}

/// How a build goes on. Steps count from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildEvent {
    /// As many builds run on this node as may.
    Waiting,
    /// An image that the build begins with or copies from is on its way.
    Image {
        name: String,
        progress: String,
    },
    Begun {
        step: usize,
        of: usize,
        name: String,
    },
    /// It was done before, with the same outcome.
    Cached {
        step: usize,
    },
    /// A line that its command wrote, without its end.
    Output {
        step: usize,
        line: String,
    },
    Done {
        step: usize,
    },
    /// All steps are done.
    Packing,
}

/// Why there is no image.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("Dockerfile: {0}")]
    Dockerfile(#[from] swarm_build::Error),
    #[error("{0}")]
    Image(String),
    #[error("Dockerfile: line {line}: {step}: {reason}{}", output.iter().map(|line| format!("\n  {line}")).collect::<String>())]
    Step {
        line: u32,
        step: String,
        reason: String,
        /// The last lines that its command wrote.
        output: Vec<String>,
    },
    #[error("the build was cancelled")]
    Cancelled,
    #[error("cannot {action}")]
    Node {
        action: &'static str,
        #[source]
        source: io::Error,
    },
}

impl BuildError {
    fn node(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Node { action, source }
    }
}

/// The builds of a node.
pub struct Builds {
    store: Arc<Store>,
    images: Images,
    runtime: Arc<Runtime>,
    turns: Arc<Semaphore>,
    /// The agent ends.
    stopping: CancellationToken,
}

impl Builds {
    /// Opens what earlier builds left in `directory`, and ends what an earlier agent was building.
    pub(crate) fn open(
        directory: &Path,
        images: Images,
        runtime: Arc<Runtime>,
        stopping: CancellationToken,
    ) -> io::Result<Self> {
        run::end_leftovers(&runtime);
        let turns = Arc::new(Semaphore::new(BUILDS_AT_ONCE));
        Ok(Self { store: Arc::new(Store::open(directory)?), images, runtime, turns, stopping })
    }

    /// Builds an image. Dropping the future cancels the build, and nothing of what was not finished stays.
    pub(crate) async fn build(
        &self,
        network: Arc<NodeNetwork>,
        mut request: BuildRequest,
        events: mpsc::Sender<BuildEvent>,
        cancel: CancellationToken,
    ) -> Result<BuiltImage, BuildError> {
        if request.request.platform.is_empty() {
            request.request.platform = Platform::current().to_string();
        }
        let ended = CancellationToken::new();
        let _ended_when_dropped = ended.clone().drop_guard();
        let prepare = async {
            if self.turns.available_permits() == 0 {
                drop(events.try_send(BuildEvent::Waiting));
            }
            let turn = Arc::clone(&self.turns).acquire_owned().await.map_err(|_| BuildError::Cancelled)?;
            let (plan, images) = self.plan(&request, &events).await?;
            Ok::<_, BuildError>((turn, plan, images))
        };
        let (turn, plan, images) = tokio::select! {
            biased;
            () = cancel.cancelled() => return Err(BuildError::Cancelled),
            () = self.stopping.cancelled() => return Err(BuildError::Cancelled),
            prepared = prepare => prepared?,
        };
        let build = Build {
            store: Arc::clone(&self.store),
            node_images: self.images.clone(),
            runtime: Arc::clone(&self.runtime),
            network,
            request,
            images,
            events,
            cancelled: [cancel, self.stopping.clone(), ended],
            failed: CancellationToken::new(),
            left: Mutex::default(),
            caches: Mutex::default(),
        };
        let built = tokio::task::spawn_blocking(move || {
            // Until its commands have ended, also if nobody waits for that any more.
            let _turn = turn;
            build.run(&plan)
        })
        .await;
        let store = Arc::clone(&self.store);
        // Nobody has to wait for it.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = store.shrink() {
                tracing::warn!(%error, "cannot prune old build cache layers");
            }
        });
        built.unwrap_or_else(|error| Err(BuildError::node("build")(io::Error::other(error))))
    }

    /// Those that an operator's builds are of.
    pub(crate) fn files(&self, id: &[u8]) -> io::Result<BuildFiles> {
        BuildFiles::open(&self.store, id)
    }

    /// Gives back the space of what was not used for longest. Blocks.
    pub(crate) fn settle(&self) {
        if let Err(error) = self.store.settle() {
            tracing::warn!(%error, "cannot clean up the build cache; it may use extra disk space");
        }
    }

    async fn plan(
        &self,
        request: &BuildRequest,
        events: &mpsc::Sender<BuildEvent>,
    ) -> Result<(Plan, BTreeMap<String, Arc<ReadyImage>>), BuildError> {
        let (mut images, mut configs) = (BTreeMap::new(), BTreeMap::new());
        for _ in 0..ROUNDS_LIMIT {
            let needed = match swarm_build::plan(&request.request, &configs)? {
                Answer::Ready(plan) => return Ok((plan, images)),
                Answer::Needs(needed) => needed,
            };
            for name in needed {
                let from_registry =
                    || ImageRef { name: name.clone(), digest: None, source: PullSource::Registry };
                let wanted = request.images.get(&name).cloned().unwrap_or_else(from_registry);
                let tell =
                    |progress| drop(events.try_send(BuildEvent::Image { name: name.clone(), progress }));
                let image = self.images.ensure(&wanted, tell).await;
                let image = image.map_err(|error| BuildError::Image(error.to_string()))?;
                let config = self.images.config_document(&image);
                configs.insert(name.clone(), config.map_err(|error| BuildError::Image(chain(&error)))?);
                images.insert(name, image);
            }
        }
        Err(BuildError::Image(
            "cannot resolve base images: too many levels of images that reference other images".to_owned(),
        ))
    }
}

/// One build, in a thread of its own.
struct Build {
    store: Arc<Store>,
    node_images: Images,
    runtime: Arc<Runtime>,
    network: Arc<NodeNetwork>,
    request: BuildRequest,
    images: BTreeMap<String, Arc<ReadyImage>>,
    events: mpsc::Sender<BuildEvent>,
    cancelled: [CancellationToken; 3],
    /// A step has failed: the others end.
    failed: CancellationToken,
    /// What its steps have left, by their keys. Stages often begin alike: such a step is done once.
    left: Mutex<BTreeMap<String, Arc<LeftBehind>>>,
    /// Caches of `RUN --mount` that it has used: without earlier builds, each is emptied once.
    caches: Mutex<BTreeSet<String>>,
}

/// Locked while its step is done.
type LeftBehind = Mutex<Option<Arc<Layer>>>;

/// What a step has left.
struct Finished {
    layer: Arc<Layer>,
    /// The step that it began with.
    base: Source,
}

/// Why a step failed, for whoever wrote it.
struct Failed {
    reason: String,
    output: VecDeque<String>,
}

impl<T: std::fmt::Display> From<T> for Failed {
    fn from(reason: T) -> Self {
        Self { reason: reason.to_string(), output: VecDeque::new() }
    }
}

/// Whether it sees caches, secrets or keys: what it leaves is not for other projects, whose own would have given something else.
fn is_private(step: &Step) -> bool {
    let is_public = |kind: &MountKind| matches!(kind, MountKind::Bind { .. } | MountKind::Tmpfs { .. });
    matches!(&step.operation, Operation::Run(run) if run.mounts.iter().any(|mount| !is_public(&mount.kind)))
}

impl Build {
    fn run(&self, plan: &Plan) -> Result<BuiltImage, BuildError> {
        let began = Instant::now();
        let done = self.do_steps(plan)?;
        self.tell(BuildEvent::Packing)?;
        let done_after = began.elapsed();
        let packed = self.pack(plan, &done);
        self.proceed().map_err(|_| BuildError::Cancelled)?;
        tracing::info!(
            image = self.request.names.first(),
            steps = plan.steps.len(),
            steps_ms = done_after.as_millis(),
            packing_ms = (began.elapsed() - done_after).as_millis(),
            "built an image"
        );
        packed.map_err(BuildError::node("export the image"))
    }

    fn step(&self, number: usize, step: &Step, done: &Done) -> Result<Finished, Failed> {
        let base = match &step.base {
            Source::Scratch => String::new(),
            Source::Image(name) => self.images[name].manifest.config_blob.digest.to_string(),
            // Not its key: done again, that step may leave other files.
            Source::Step(earlier) => done[*earlier].layer.name(),
        };
        let scratch = self.store.scratch()?;
        let mut content = self.content(step, done, &scratch)?;
        if is_private(step) {
            content += self.repository();
        }
        let key = self.store.key(&swarm_build::key(step, &base, &content));
        let finished = |layer| Finished { layer, base: step.base.clone() };
        let left = Arc::clone(self.left.lock().entry(key.clone()).or_default());
        let mut left = left.lock();
        let earlier = || if self.request.no_cache { None } else { self.store.find(&key) };
        if let Some(layer) = left.clone().or_else(earlier) {
            self.tell(BuildEvent::Cached { step: number }).map_err(|_| "cancelled")?;
            return Ok(finished(layer));
        }
        let layers = self.layers(&step.base, done);
        let files = match &step.operation {
            Operation::Run(run) => self.run_command(number, run, &layers, done, &scratch)?,
            Operation::Copy(copy) => self.copy(copy, &layers, done, &scratch)?,
            Operation::MakeDirectory { path, user } => self.make_directory(path, user, &layers, &scratch)?,
        };
        Ok(finished(Arc::clone(left.insert(self.store.add(&key, &files)?))))
    }

    /// Directories of a file system, bottom first.
    fn layers(&self, source: &Source, done: &Done) -> Vec<PathBuf> {
        match source {
            Source::Scratch => Vec::new(),
            Source::Image(name) => self.images[name].layers.clone(),
            Source::Step(step) => {
                let finished = &done[*step];
                let mut layers = self.layers(&finished.base, done);
                layers.push(finished.layer.files());
                layers
            }
        }
    }

    fn source_layers(&self, from: &CopyFrom, done: &Done) -> Result<Vec<PathBuf>, Failed> {
        Ok(match from {
            CopyFrom::Context => vec![self.request.context.clone()],
            CopyFrom::NamedContext(name) => {
                let directory = self.request.contexts.get(name);
                vec![directory.ok_or_else(|| format!("build context {name} was not uploaded"))?.clone()]
            }
            CopyFrom::Source(source) => self.layers(source, done),
        })
    }

    /// A source of files; nothing is written to it.
    fn open(&self, from: &CopyFrom, done: &Done, scratch: &Scratch) -> Result<MergedLayers, Failed> {
        Ok(MergedLayers::mount(&self.source_layers(from, done)?, &scratch.directory()?)?)
    }

    /// Digests of all files that a step takes from elsewhere.
    fn content(&self, step: &Step, done: &Done, scratch: &Scratch) -> Result<String, Failed> {
        let mut digester = Digester::new(|| self.proceed());
        match &step.operation {
            Operation::Copy(copy) => {
                // What lies behind a URL may have changed, unless its digest is a part of the instruction.
                if copy.checksum.is_none() && !copy.urls.is_empty() {
                    self.fetch(&copy.urls, None, scratch)?;
                    for number in 0..copy.urls.len() {
                        let fetched = open_host(&scratch.named(&format!("urls-{number}")))?;
                        digester.add(&fetched, Path::new(""), &swarm_build::Ignore::default())?;
                    }
                }
                if !copy.sources.is_empty() {
                    let source = self.open(&copy.from, done, scratch)?;
                    for found in copy::select(&source, copy, &|| self.proceed())? {
                        for parent in found.parents() {
                            digester.add_parent(&source, parent)?;
                        }
                        digester.add(&source, &found.path, &copy::excluded(copy)?)?;
                    }
                }
            }
            Operation::Run(run) => {
                for mount in &run.mounts {
                    if let MountKind::Bind { from, path } = &mount.kind {
                        let source = self.open(from, done, scratch)?;
                        digester.add(&source, Path::new(path), &swarm_build::Ignore::default())?;
                    }
                }
            }
            Operation::MakeDirectory { .. } => {}
        }
        Ok(digester.finish())
    }

    /// Of the image's first name.
    fn repository(&self) -> &str {
        self.request.names.first().map_or("", |name| name.rsplit_once(':').map_or(name, |it| it.0))
    }

    /// An error if the build is not wanted any more.
    fn proceed(&self) -> io::Result<()> {
        match self.cancelled.iter().chain([&self.failed]).any(CancellationToken::is_cancelled) {
            true => Err(io::Error::other("the build was cancelled")),
            false => Ok(()),
        }
    }

    /// The same for who writes, and if the disk is nearly full.
    fn proceed_writing(&self) -> io::Result<()> {
        self.proceed().and_then(|()| self.store.ensure_room())
    }

    /// Ends when the build is not wanted any more.
    async fn cancellation(&self) {
        let tokens = self.cancelled.iter().chain([&self.failed]);
        futures_util::future::select_all(tokens.map(|token| Box::pin(token.cancelled()))).await;
    }

    /// Waits for who is told: his reading limits how much there is to be held.
    fn tell(&self, event: BuildEvent) -> Result<(), BuildError> {
        self.tell_unless(event, || false)
    }

    /// The same, but he misses it if he has no room for it by the time that it `is_late`.
    fn tell_unless(&self, mut event: BuildEvent, is_late: impl Fn() -> bool) -> Result<(), BuildError> {
        let begun = Instant::now();
        loop {
            if begun.elapsed() > EVENT_LIMIT {
                self.failed.cancel();
            }
            self.proceed().map_err(|_| BuildError::Cancelled)?;
            match self.events.try_send(event) {
                Ok(()) => return Ok(()),
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(BuildError::Cancelled),
                Err(mpsc::error::TrySendError::Full(_)) if is_late() => return Ok(()),
                Err(mpsc::error::TrySendError::Full(back)) => event = back,
            }
            std::thread::sleep(EVENT_PAUSE);
        }
    }
}
