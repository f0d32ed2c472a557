//! Builds images on this node from a Dockerfile and its build context.
//!
//! `swarm_build::plan` determines the steps. Independent steps run concurrently (`step_scheduler`). Each step produces
//! a layer, which is cached for later builds (`step_cache`). Commands run like untrusted tasks (`run`), and files are
//! copied without running a command (`copy`, `copy_tree`). Finally the layers are packed (`export_image`).
//!
//! ```text
//! DIR/steps/KEY.json   the layer that a step produced
//! DIR/layers/ID/       the layer's files, and its archive once packed
//! DIR/caches/ID/       a `RUN --mount=type=cache` directory, or an uploaded build context
//! DIR/unfinished/      work in progress; cleared when the store is opened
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
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_build::{CopyFrom, MountKind, Operation, Plan, PlanOutcome, Source, Step};
use swarm_errors::chain;
use swarm_image::Platform;
use swarm_model::{ImageRef, PullSource};
use swarm_network::NodeNetwork;
use swarm_runtime::{MergedLayers, Runtime};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::images::{Images, ReadyImage};
pub use context_cache::CachedContext;
use copy_tree::{Digester, open_host_directory};
pub use export_image::BuiltImage;
pub use ssh::{PendingSshRequest, SshAgents};
use step_cache::{Layer, ScratchDir, StepCache};
use step_scheduler::StepResults;

/// Further builds wait. Each build runs up to three commands, and only nine IP addresses are reserved for them.
const MAX_CONCURRENT_BUILDS: usize = 3;
const MAX_CONCURRENT_STEPS: usize = 3;
/// How often planning may request more base images, because fetched images can refer to further images.
const MAX_PLAN_ROUNDS: usize = 16;
/// The number of output lines that the error of a failed command includes.
const ERROR_TAIL_LINES: usize = 20;
/// The retry delay while the event channel is full.
const EVENT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// A build is cancelled if its client reads no event for this long, so that other builds can run.
const EVENT_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The time from a build until its steps are synced. The kernel has written most of them by then.
const SYNC_DELAY: Duration = Duration::from_secs(35);

#[derive(Debug, Clone, Default)]
pub struct BuildRequest {
    /// The Dockerfile and build options. An empty platform means this node's platform.
    pub request: swarm_build::Request,
    /// The build context, a local directory with no other writers. See also [`Self::named_contexts`].
    pub context: PathBuf,
    /// The entries of [`swarm_build::Request::contexts`] that are directories.
    pub named_contexts: BTreeMap<String, PathBuf>,
    /// The images in the cluster's store, by their name in `FROM` and `--from`. Others are pulled from their registry.
    pub images: BTreeMap<String, ImageRef>,
    pub secrets: BTreeMap<String, Vec<u8>>,
    pub ssh_agents: Option<SshAgents>,
    /// The image's full names. `RUN --mount=type=cache` directories are scoped to the first name's repository.
    pub names: Vec<String>,
    /// Prefixes every cache key. It is empty unless the operator is scoped. A step's result also depends on the network
    /// and on proxy variables, which may contain passwords, so builds never read the entries of another namespace.
    pub cache_namespace: String,
    /// Previews have their own cache mounts, because a branch's files in them would reach the original's images.
    pub is_for_preview: bool,
    pub no_cache: bool,
    /// Commands have only a loopback interface.
    pub without_network: bool,
    /// Additional entries for the `/etc/hosts` of commands.
    pub extra_hosts: Vec<(String, IpAddr)>,
    pub shm_bytes: Option<u64>,
    /// Receives a partial image of the layers built so far, each time another one is ready.
    pub finished_layers: Option<watch::Sender<Arc<BuiltImage>>>,
}

/// The progress of a build. Steps are numbered from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildEvent {
    /// The node already runs the maximum number of builds.
    Waiting,
    /// An image used by `FROM` or `--from` is being pulled.
    PullingImage {
        name: String,
        progress: String,
    },
    Started {
        step: usize,
        total: usize,
        /// The step's line in the Dockerfile.
        line: u32,
        name: String,
    },
    /// The step's layer was found in the cache.
    Cached {
        step: usize,
    },
    /// One line of the command's output, without the line break.
    Output {
        step: usize,
        line: String,
        is_stderr: bool,
    },
    Done {
        step: usize,
    },
    /// All steps are done, and the layers are being packed.
    Packing,
}

#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("Dockerfile: {0}")]
    Dockerfile(#[from] swarm_build::Error),
    #[error("{0}")]
    Image(String),
    #[error("Dockerfile: line {line}: {step}: {reason}{}", output.iter().map(|line| format!("\n  {line}")).collect::<String>())]
    Step { line: u32, step: String, reason: String, output: Vec<String>, exit: Option<Box<CommandExit>> },
    #[error("the build was cancelled")]
    Cancelled,
    #[error("cannot {action}")]
    Node {
        action: &'static str,
        #[source]
        source: io::Error,
    },
}

/// A `RUN` command that exited with an error.
#[derive(Debug)]
pub struct CommandExit {
    pub command: String,
    pub code: i32,
}

impl BuildError {
    pub(crate) fn node_error(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Node { action, source }
    }
}

pub struct Builds {
    store: Arc<StepCache>,
    images: Images,
    runtime: Arc<Runtime>,
    permits: Arc<Semaphore>,
    is_sync_scheduled: Arc<AtomicBool>,
    stopping: CancellationToken,
}

fn prune_and_sync(store: &StepCache) {
    if let Err(error) = store.prune_and_sync() {
        tracing::warn!(%error, "cannot clean up the build cache; it may use extra disk space");
    }
}

impl Builds {
    /// Opens the build cache in `directory`, and removes the build containers of an earlier agent.
    pub(crate) fn open(
        directory: &Path,
        images: Images,
        runtime: Arc<Runtime>,
        stopping: CancellationToken,
    ) -> io::Result<Self> {
        run::remove_stale_containers(&runtime);
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_BUILDS));
        let store = Arc::new(StepCache::open(directory)?);
        Ok(Self { store, images, runtime, permits, is_sync_scheduled: Arc::default(), stopping })
    }

    /// Builds an image. Dropping the future cancels the build and discards its unfinished work.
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
            if self.permits.available_permits() == 0 {
                drop(events.try_send(BuildEvent::Waiting));
            }
            let permit =
                Arc::clone(&self.permits).acquire_owned().await.map_err(|_| BuildError::Cancelled)?;
            let (plan, images) = self.plan(&request, &events).await?;
            Ok::<_, BuildError>((permit, plan, images))
        };
        let (permit, plan, images) = tokio::select! {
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
            cancel_tokens: [cancel, self.stopping.clone(), ended],
            failure_token: CancellationToken::new(),
            step_layers: Mutex::default(),
            used_caches: Mutex::default(),
        };
        let built = tokio::task::spawn_blocking(move || {
            // Hold the permit until the build's commands have exited, even if the future was dropped.
            let _permit = permit;
            build.run(&plan)
        })
        .await;
        let store = Arc::clone(&self.store);
        // Prune in the background, so that the build's result is not delayed.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = store.prune() {
                tracing::warn!(%error, "cannot prune old build cache layers");
            }
        });
        self.schedule_sync();
        built.unwrap_or_else(|error| Err(BuildError::node_error("build")(io::Error::other(error))))
    }

    /// Lets the new steps survive a reboot. A step that runs again gives another image, which replaces the tasks.
    fn schedule_sync(&self) {
        if self.is_sync_scheduled.swap(true, Ordering::Relaxed) {
            return;
        }
        let (store, is_scheduled) = (Arc::clone(&self.store), Arc::clone(&self.is_sync_scheduled));
        tokio::spawn(self.stopping.clone().run_until_cancelled_owned(async move {
            tokio::time::sleep(SYNC_DELAY).await;
            is_scheduled.store(false, Ordering::Relaxed);
            tokio::task::spawn_blocking(move || prune_and_sync(&store));
        }));
    }

    pub(crate) fn open_context(&self, id: &[u8]) -> io::Result<CachedContext> {
        CachedContext::open(&self.store, id)
    }

    /// Prunes the least recently used cache entries and syncs the rest to disk. This call blocks.
    pub(crate) fn prune_and_sync(&self) {
        prune_and_sync(&self.store);
    }

    /// Deletes unused cache entries at an operator's request, and returns their size. This call blocks.
    pub(crate) fn clear_cache(&self, min_unused: Duration, kept_bytes: u64) -> io::Result<u64> {
        self.store.clear(min_unused, kept_bytes)
    }

    async fn plan(
        &self,
        request: &BuildRequest,
        events: &mpsc::Sender<BuildEvent>,
    ) -> Result<(Plan, BTreeMap<String, Arc<ReadyImage>>), BuildError> {
        let (mut images, mut configs) = (BTreeMap::new(), BTreeMap::new());
        for _ in 0..MAX_PLAN_ROUNDS {
            let needed = match swarm_build::plan(&request.request, &configs)? {
                PlanOutcome::Ready(plan) => return Ok((plan, images)),
                PlanOutcome::NeedsImages(needed) => needed,
            };
            for name in needed {
                // The node would pull the image with the cluster's login, or take it from its own store.
                if !request.cache_namespace.is_empty() && !request.images.contains_key(&name) {
                    return Err(BuildError::Image(format!(
                        "image {name} was not checked against your scope, because only an ONBUILD instruction \
                         names it; copy a file from it in the Dockerfile too"
                    )));
                }
                let from_registry =
                    || ImageRef { name: name.clone(), digest: None, source: PullSource::Registry };
                let reference = request.images.get(&name).cloned().unwrap_or_else(from_registry);
                let report_progress = |progress| {
                    drop(events.try_send(BuildEvent::PullingImage { name: name.clone(), progress }))
                };
                let image = self.images.ensure_ready(&reference, report_progress).await;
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

/// One build, which runs on a blocking thread.
struct Build {
    store: Arc<StepCache>,
    node_images: Images,
    runtime: Arc<Runtime>,
    network: Arc<NodeNetwork>,
    request: BuildRequest,
    images: BTreeMap<String, Arc<ReadyImage>>,
    events: mpsc::Sender<BuildEvent>,
    cancel_tokens: [CancellationToken; 3],
    /// Cancelled when a step fails, which stops the other steps.
    failure_token: CancellationToken,
    /// The layers of this build's steps, by cache key. Stages often share their first steps, which then run only once.
    step_layers: Mutex<BTreeMap<String, Arc<LayerSlot>>>,
    /// The `RUN --mount` caches that this build has used. With `no_cache`, each is emptied on its first use.
    used_caches: Mutex<BTreeSet<String>>,
}

/// The layer of one step. It is locked while the step runs.
type LayerSlot = Mutex<Option<Arc<Layer>>>;

struct FinishedStep {
    layer: Arc<Layer>,
    /// The step or image on top of which the layer was built.
    base: Source,
}

/// Why a step failed, for the Dockerfile's author.
struct StepError {
    reason: String,
    output: VecDeque<String>,
    exit: Option<Box<CommandExit>>,
}

impl<T: std::fmt::Display> From<T> for StepError {
    fn from(reason: T) -> Self {
        Self { reason: reason.to_string(), output: VecDeque::new(), exit: None }
    }
}

/// Whether the step mounts caches, secrets or SSH agents. These can affect its layer, so projects do not share it.
fn has_private_mounts(step: &Step) -> bool {
    let is_public = |kind: &MountKind| matches!(kind, MountKind::Bind { .. } | MountKind::Tmpfs { .. });
    matches!(&step.operation, Operation::Run(run) if run.mounts.iter().any(|mount| !is_public(&mount.kind)))
}

impl Build {
    fn run(&self, plan: &Plan) -> Result<BuiltImage, BuildError> {
        let started = Instant::now();
        let results = self.run_steps(plan)?;
        self.send_event(BuildEvent::Packing)?;
        let done_after = started.elapsed();
        let packed = self.pack(plan, &results);
        self.check_cancelled().map_err(|_| BuildError::Cancelled)?;
        tracing::info!(
            image = self.request.names.first(),
            steps = plan.steps.len(),
            steps_ms = done_after.as_millis(),
            packing_ms = (started.elapsed() - done_after).as_millis(),
            "built an image"
        );
        packed.map_err(BuildError::node_error("export the image"))
    }

    fn run_step(&self, number: usize, step: &Step, results: &StepResults) -> Result<FinishedStep, StepError> {
        let shortages = swarm_image::eviction::shortage_count();
        match self.try_step(number, step, results) {
            Err(_)
                if swarm_image::eviction::shortage_count() > shortages && self.check_cancelled().is_ok() =>
            {
                // Steps that have filled the disk together may each fit.
                let _turn = loop {
                    self.check_cancelled()?;
                    if let Some(turn) = self.store.retry_lock.try_lock_for(EVENT_RETRY_DELAY) {
                        break turn;
                    }
                };
                self.store.evict_all_caches();
                let line = "the disk was nearly full; repeating this step without the node's unused caches"
                    .to_owned();
                self.send_event(BuildEvent::Output { step: number, line, is_stderr: true })?;
                self.try_step(number, step, results)
            }
            result => result,
        }
    }

    fn try_step(&self, number: usize, step: &Step, results: &StepResults) -> Result<FinishedStep, StepError> {
        let base = match &step.base {
            Source::Scratch => String::new(),
            Source::Image(name) => self.images[name].manifest.config_blob.digest.to_string(),
            // Use the layer's name instead of the step's key, because a rerun of that step may produce different files.
            Source::Step(earlier) => results[*earlier].layer.file_name(),
        };
        let scratch = self.store.new_scratch_dir()?;
        let mut content = self.input_digest(step, results, &scratch)?;
        if has_private_mounts(step) {
            content += &self.mount_owner();
        }
        // All builds share the cache, so files from a redirected or unreachable host must not reach other builds.
        if matches!(step.operation, Operation::Run(_)) {
            content
                .extend(self.request.extra_hosts.iter().map(|(name, address)| format!("\n{address} {name}")));
            if self.request.without_network {
                content += "\nwithout network";
            }
        }
        let inputs = swarm_build::step_cache_key(step, &base, &content);
        let key = self.store.hash_key(&format!("{}{inputs}", self.request.cache_namespace));
        let finished = |layer| FinishedStep { layer, base: step.base.clone() };
        let slot = Arc::clone(self.step_layers.lock().entry(key.clone()).or_default());
        let mut slot = slot.lock();
        let earlier = || if self.request.no_cache { None } else { self.store.find(&key) };
        if let Some(layer) = slot.clone().or_else(earlier) {
            self.send_event(BuildEvent::Cached { step: number }).map_err(|_| "cancelled")?;
            return Ok(finished(layer));
        }
        let layers = self.layer_directories(&step.base, results);
        let files = match &step.operation {
            Operation::Run(run) => self.run_command(number, run, &layers, results, &scratch)?,
            Operation::Copy(copy) => self.copy(copy, &layers, results, &scratch)?,
            Operation::MakeDirectory { path, user } => self.make_directory(path, user, &layers, &scratch)?,
        };
        Ok(finished(Arc::clone(slot.insert(self.store.add(&key, &files)?))))
    }

    /// Returns the layer directories of `source`, bottom first.
    fn layer_directories(&self, source: &Source, results: &StepResults) -> Vec<PathBuf> {
        match source {
            Source::Scratch => Vec::new(),
            Source::Image(name) => self.images[name].layers.clone(),
            Source::Step(step) => {
                let finished = &results[*step];
                let mut layers = self.layer_directories(&finished.base, results);
                layers.push(finished.layer.files());
                layers
            }
        }
    }

    fn source_layers(&self, from: &CopyFrom, results: &StepResults) -> Result<Vec<PathBuf>, StepError> {
        Ok(match from {
            CopyFrom::Context => vec![self.request.context.clone()],
            CopyFrom::NamedContext(name) => {
                let directory = self.request.named_contexts.get(name);
                vec![directory.ok_or_else(|| format!("build context {name} was not uploaded"))?.clone()]
            }
            CopyFrom::Source(source) => self.layer_directories(source, results),
        })
    }

    /// Mounts the source of a copy or bind mount for reading.
    fn mount_source(
        &self,
        from: &CopyFrom,
        results: &StepResults,
        scratch: &ScratchDir,
    ) -> Result<MergedLayers, StepError> {
        Ok(MergedLayers::mount(&self.source_layers(from, results)?, &scratch.new_directory()?)?)
    }

    /// Returns a digest of all files that a step copies or bind-mounts.
    fn input_digest(
        &self,
        step: &Step,
        results: &StepResults,
        scratch: &ScratchDir,
    ) -> Result<String, StepError> {
        let mut digester = Digester::new(|| self.check_cancelled());
        match &step.operation {
            Operation::Copy(copy) => {
                // The content of a URL may have changed, unless the instruction includes its checksum.
                if copy.checksum.is_none() && !copy.urls.is_empty() {
                    self.download_urls(&copy.urls, None, scratch)?;
                    for number in 0..copy.urls.len() {
                        let fetched = open_host_directory(&scratch.path_of(&format!("urls-{number}")))?;
                        digester.add(&fetched, Path::new(""), &swarm_build::Ignore::default())?;
                    }
                }
                if !copy.sources.is_empty() {
                    let source = self.mount_source(&copy.from, results, scratch)?;
                    for found in copy::match_sources(&source, copy, &|| self.check_cancelled())? {
                        for parent in found.parents() {
                            digester.add_parent(&source, parent)?;
                        }
                        digester.add(&source, &found.path, &copy::exclude_patterns(copy)?)?;
                    }
                }
            }
            Operation::Run(run) => {
                for mount in &run.mounts {
                    if let MountKind::Bind { from, path } = &mount.kind {
                        let source = self.mount_source(from, results, scratch)?;
                        digester.add(&source, Path::new(path), &swarm_build::Ignore::default())?;
                    }
                }
            }
            Operation::MakeDirectory { .. } => {}
        }
        Ok(digester.finish())
    }

    /// Identifies the builds that share cache mounts: those for the repository of the image's first name, or its previews.
    fn mount_owner(&self) -> String {
        let name = self.request.names.first().map_or("", String::as_str);
        let repository = name.rsplit_once(':').map_or(name, |it| it.0);
        format!("{repository}{}", if self.request.is_for_preview { " previews" } else { "" })
    }

    /// Returns an error if the build was cancelled or a step has failed.
    fn check_cancelled(&self) -> io::Result<()> {
        match self.cancel_tokens.iter().chain([&self.failure_token]).any(CancellationToken::is_cancelled) {
            true => Err(io::Error::other("the build was cancelled")),
            false => Ok(()),
        }
    }

    /// Like [`Self::check_cancelled`], but also fails if the disk is nearly full.
    fn check_can_write(&self) -> io::Result<()> {
        self.check_cancelled().and_then(|()| self.store.ensure_free_space())
    }

    /// Completes when the build is cancelled or a step has failed.
    async fn wait_for_cancel(&self) {
        let tokens = self.cancel_tokens.iter().chain([&self.failure_token]);
        futures_util::future::select_all(tokens.map(|token| Box::pin(token.cancelled()))).await;
    }

    /// Sends an event and waits while the channel is full, so that a slow client bounds the buffered output.
    fn send_event(&self, event: BuildEvent) -> Result<(), BuildError> {
        self.send_or_drop_event(event, || false)
    }

    /// Like [`Self::send_event`], but drops the event if the channel is still full when `should_drop` returns `true`.
    fn send_or_drop_event(
        &self,
        mut event: BuildEvent,
        should_drop: impl Fn() -> bool,
    ) -> Result<(), BuildError> {
        let started = Instant::now();
        loop {
            if started.elapsed() > EVENT_TIMEOUT {
                self.failure_token.cancel();
            }
            self.check_cancelled().map_err(|_| BuildError::Cancelled)?;
            match self.events.try_send(event) {
                Ok(()) => return Ok(()),
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(BuildError::Cancelled),
                Err(mpsc::error::TrySendError::Full(_)) if should_drop() => return Ok(()),
                Err(mpsc::error::TrySendError::Full(back)) => event = back,
            }
            std::thread::sleep(EVENT_RETRY_DELAY);
        }
    }
}
