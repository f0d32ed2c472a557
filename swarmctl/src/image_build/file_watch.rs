//! `image build --watch`: detects changes to the Dockerfile and the build context.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use notify::{EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::mpsc;

use super::context::BuildContext;
use crate::failure::{Failure, Result};

/// The delay after a change, because editors save a file in several steps.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(30);

pub struct ContextWatcher {
    events: mpsc::Receiver<()>,
    ignore_rules_changed: Arc<AtomicBool>,
    /// Dropping the watcher stops the notifications.
    _watcher: RecommendedWatcher,
}

impl ContextWatcher {
    pub fn new(source: BuildContext) -> Result<Self> {
        let Some((dockerfile, directories)) = source.local_paths() else {
            return Err(Failure::usage("--watch requires a local build context and Dockerfile"));
        };
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let (dockerfile, directories) = (real(dockerfile), directories.iter().map(|it| real(it)));
        let directories: Vec<PathBuf> = directories.collect();
        let (dockerfile_dir, watched) = (dockerfile.parent().map(Path::to_owned), directories.clone());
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
        // A capacity of 1 coalesces pending changes.
        let (sender, events) = mpsc::channel(1);
        let mut watcher = notify::recommended_watcher(move |event: notify::Result<notify::Event>| {
            let changed = match &event {
                Ok(event) if matches!(event.kind, EventKind::Access(_)) => false,
                Ok(event) => event.paths.is_empty() || event.paths.iter().any(|path| is_relevant(path)),
                // After a watcher error, file events may have been lost, so assume a change.
                Err(_) => true,
            };
            if changed {
                let _ = sender.try_send(());
            }
        })
        .map_err(|error| watch_failure(&error))?;
        let outside = dockerfile_dir
            .filter(|dockerfile_dir| !watched.iter().any(|directory| dockerfile_dir.starts_with(directory)));
        let outside = outside.iter().map(|dockerfile_dir| (dockerfile_dir, RecursiveMode::NonRecursive));
        for (directory, mode) in watched.iter().map(|it| (it, RecursiveMode::Recursive)).chain(outside) {
            watcher.watch(directory, mode).map_err(|error| watch_failure(&error))?;
        }
        Ok(Self { events, ignore_rules_changed, _watcher: watcher })
    }

    /// Whether a `.dockerignore` file changed, so that the watcher's filter may be outdated.
    pub fn rules_have_changed(&self) -> bool {
        self.ignore_rules_changed.load(Ordering::Relaxed)
    }

    pub async fn wait_for_change(&mut self) {
        if self.events.recv().await.is_none() {
            // The file watcher has stopped, so no change will ever be reported.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(DEBOUNCE_DELAY).await;
        while self.events.try_recv().is_ok() {}
    }
}

fn watch_failure(error: &notify::Error) -> Failure {
    Failure::failed("cannot watch the build context for changes").cause(error.to_string())
}
