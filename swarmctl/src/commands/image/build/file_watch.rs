//! `image build --watch`: tells when a file has changed that the image is made of.

use std::path::{Path, PathBuf};
use std::time::Duration;

use notify::{EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::mpsc;

use super::context::Source;
use crate::failure::{Failure, Result};

/// An editor writes in several steps.
const SETTLE: Duration = Duration::from_millis(30);

pub struct Changes {
    told: mpsc::Receiver<()>,
    /// It tells for as long as it is there.
    _watcher: RecommendedWatcher,
}

impl Changes {
    /// # Errors
    /// The files cannot be watched.
    pub fn of(source: Source) -> Result<Self> {
        let Some((dockerfile, directories)) = source.places() else {
            return Err(Failure::usage("--watch needs files of this machine that can change"));
        };
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let (dockerfile, directories) = (real(dockerfile), directories.iter().map(|it| real(it)));
        let directories: Vec<PathBuf> = directories.collect();
        let (top, watched) = (dockerfile.parent().map(Path::to_owned), directories.clone());
        let matters = move |path: &Path| {
            let below = |(number, directory)| Some((number, path.strip_prefix(directory).ok()?));
            path == dockerfile
                || directories
                    .iter()
                    .enumerate()
                    .filter_map(below)
                    .any(|(number, path)| source.takes(number, path))
        };
        // Changes that nobody has looked at yet are one.
        let (tell, told) = mpsc::channel(1);
        let mut watcher = notify::recommended_watcher(move |event: notify::Result<notify::Event>| {
            let changed = match &event {
                Ok(event) if matches!(event.kind, EventKind::Access(_)) => false,
                Ok(event) => event.paths.is_empty() || event.paths.iter().any(|path| matters(path)),
                // Some may have been missed.
                Err(_) => true,
            };
            if changed {
                let _ = tell.try_send(());
            }
        })
        .map_err(|error| failed(&error))?;
        let apart = top.filter(|top| !watched.iter().any(|directory| top.starts_with(directory)));
        let apart = apart.iter().map(|top| (top, RecursiveMode::NonRecursive));
        for (directory, mode) in watched.iter().map(|it| (it, RecursiveMode::Recursive)).chain(apart) {
            watcher.watch(directory, mode).map_err(|error| failed(&error))?;
        }
        Ok(Self { told, _watcher: watcher })
    }

    pub async fn next(&mut self) {
        if self.told.recv().await.is_none() {
            // Nothing tells any more.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(SETTLE).await;
        while self.told.try_recv().is_ok() {}
    }
}

fn failed(error: &notify::Error) -> Failure {
    Failure::failed("the files cannot be watched").why(error.to_string())
}
