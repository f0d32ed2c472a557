//! Detects changes to local files, for `image build --watch` and `compose watch`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use notify::{EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::mpsc;

use super::context::BuildContext;
use crate::failure::{Failure, Result};

/// The delay after a change, because editors save a file in several steps.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(30);
const MAX_PENDING_PATHS: usize = 100_000;

#[derive(Debug, Default)]
pub struct Changes {
    /// The paths that were created, modified or removed.
    pub paths: BTreeSet<PathBuf>,
    /// Whether events were lost, so that any other path may have changed too.
    pub is_incomplete: bool,
}

impl Changes {
    fn is_empty(&self) -> bool {
        self.paths.is_empty() && !self.is_incomplete
    }

    fn record(&mut self, event: notify::Result<notify::Event>, is_relevant: impl Fn(&Path) -> bool) {
        match event {
            Ok(event) if matches!(event.kind, EventKind::Access(_)) => {}
            Ok(event) if !event.paths.is_empty() && self.paths.len() < MAX_PENDING_PATHS => {
                self.paths.extend(event.paths.into_iter().filter(|path| is_relevant(path)));
            }
            Ok(_) | Err(_) => self.is_incomplete = true,
        }
    }
}

pub struct FileWatcher {
    pending: Arc<Mutex<Changes>>,
    events: mpsc::Receiver<()>,
    /// Dropping the watcher stops the notifications.
    _watcher: RecommendedWatcher,
}

impl FileWatcher {
    /// Watches the absolute `paths`, and everything below those that are directories. A path may be missing.
    pub fn new(paths: &[PathBuf], is_relevant: impl Fn(&Path) -> bool + Send + 'static) -> Result<Self> {
        let pending = Arc::new(Mutex::new(Changes::default()));
        let recorded = Arc::clone(&pending);
        // A capacity of 1 coalesces pending changes.
        let (sender, events) = mpsc::channel(1);
        let mut watcher = notify::recommended_watcher(move |event| {
            let mut changes = recorded.lock().unwrap_or_else(PoisonError::into_inner);
            changes.record(event, &is_relevant);
            if !changes.is_empty() {
                let _ = sender.try_send(());
            }
        })
        .map_err(|error| watch_failure(&error))?;
        for (directory, mode) in watched_directories(paths) {
            watcher.watch(directory, mode).map_err(|error| watch_failure(&error))?;
        }
        Ok(Self { pending, events, _watcher: watcher })
    }

    /// Waits for a change, and returns all changes since the previous call.
    pub async fn next(&mut self) -> Changes {
        loop {
            if self.events.recv().await.is_none() {
                // The file watcher has stopped, so no change will ever be reported.
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(DEBOUNCE_DELAY).await;
            let changes = std::mem::take(&mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner));
            if !changes.is_empty() {
                return changes;
            }
        }
    }
}

/// A file is watched through its directory, because editors replace a file when they save it.
fn watched_directories(paths: &[PathBuf]) -> Vec<(&Path, RecursiveMode)> {
    let (files, others): (Vec<&PathBuf>, Vec<&PathBuf>) = paths.iter().partition(|path| path.is_file());
    let trees: BTreeSet<&Path> =
        others.iter().filter_map(|path| path.ancestors().find(|it| it.is_dir())).collect();
    let parents = files.into_iter().filter_map(|file| file.parent());
    let parents = parents.filter(|parent| !trees.iter().any(|tree| parent.starts_with(tree)));
    let parents = parents.map(|parent| (parent, RecursiveMode::NonRecursive));
    trees.iter().map(|tree| (*tree, RecursiveMode::Recursive)).chain(parents).collect()
}

/// Watches a Dockerfile and its build context.
pub struct ContextWatcher {
    files: FileWatcher,
    ignore_rules_changed: Arc<AtomicBool>,
}

impl ContextWatcher {
    pub fn new(source: BuildContext) -> Result<Self> {
        let Some((dockerfile, directories)) = source.local_paths() else {
            return Err(Failure::usage("--watch requires a local build context and Dockerfile"));
        };
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let (dockerfile, directories) = (real(dockerfile), directories.iter().map(|it| real(it)));
        let directories: Vec<PathBuf> = directories.collect();
        let watched: Vec<PathBuf> = directories.iter().chain([&dockerfile]).cloned().collect();
        let ignore_rules_changed = Arc::new(AtomicBool::new(false));
        let rules_flag = Arc::clone(&ignore_rules_changed);
        let is_relevant = move |path: &Path| {
            let is_rules = path.to_string_lossy().ends_with(".dockerignore");
            rules_flag.fetch_or(is_rules, Ordering::Relaxed);
            let below = |(number, directory)| Some((number, path.strip_prefix(directory).ok()?));
            is_rules
                || path == dockerfile
                || directories
                    .iter()
                    .enumerate()
                    .filter_map(below)
                    .any(|(number, path)| source.includes_file(number, path))
        };
        Ok(Self { files: FileWatcher::new(&watched, is_relevant)?, ignore_rules_changed })
    }

    /// Whether a `.dockerignore` file changed, so that the watcher's filter may be outdated.
    pub fn rules_have_changed(&self) -> bool {
        self.ignore_rules_changed.load(Ordering::Relaxed)
    }

    pub async fn wait_for_change(&mut self) {
        self.files.next().await;
    }
}

fn watch_failure(error: &notify::Error) -> Failure {
    Failure::failed("cannot watch the files for changes").cause(error.to_string())
}
