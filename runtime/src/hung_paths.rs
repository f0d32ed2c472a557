//! Paths of the host that did not answer, as long as somebody still waits for them.
//!
//! Each such wait holds a process in the kernel that no signal reaches. One per path is enough: whoever wants the same
//! path meanwhile is refused at once.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::failure::Failure;
use crate::process::{ProcessId, ended};
use crate::shim::mount_sources::Bind;
use crate::spec::ContainerSpec;

#[derive(Debug, Default)]
pub struct UnansweredPaths(Mutex<Vec<(PathBuf, ProcessId)>>);

impl UnansweredPaths {
    /// Why this container need not be tried.
    pub fn refuse(&self, spec: &ContainerSpec) -> Option<Failure> {
        let mut paths = self.lock();
        paths.retain(|(_, waiting)| still_waits(*waiting));
        Bind::all(&spec.mounts).into_iter().find_map(|Bind { source, target, .. }| {
            let (path, waiting) = paths.iter().find(|(path, _)| path == source)?;
            Some(Failure::Unanswered { path: path.clone(), target: target.to_owned(), waiting: *waiting })
        })
    }

    /// Learns from why a container did not start.
    pub fn learn(&self, failure: &Failure) {
        if let Failure::Unanswered { path, waiting, .. } = failure {
            self.lock().push((path.clone(), *waiting));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(PathBuf, ProcessId)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One that has ended but was not collected waits no more.
fn still_waits(process: ProcessId) -> bool {
    matches!(process.open(), Ok(Some(process)) if matches!(ended(process.as_fd()), Ok(false)))
}
