//! Pauses the tasks that mount volumes. The shims resume the tasks after a deadline, even if this agent fails.

use std::sync::Arc;
use std::time::Duration;

use swarm_errors::chain;
use swarm_model::TaskId;
use swarm_runtime::{Container, since_boot};

use super::Storage;
use crate::volumes::snapshot::{Pause, PauseFailure, VolumeWriters};

/// How long to wait for the pause of another copy, whose disk may hang.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

impl Storage {
    /// Returns the containers that may write to the volumes, or `None` if one of them is still starting.
    fn writing_containers(&self, volumes: &[&str]) -> Option<Vec<(TaskId, Arc<Container>)>> {
        self.node.tasks.filter_map(|task, local| {
            let is_writer = local.volumes.iter().any(|volume| volumes.contains(&volume.as_str()));
            is_writer.then(|| Some((task, local.container.clone()?)))
        })
    }
}

impl VolumeWriters for Storage {
    fn is_mounted(&self, volume: &str) -> bool {
        self.node.tasks.count(|local| local.volumes.iter().any(|it| it == volume)) > 0
    }

    fn while_paused(&self, volumes: &[&str], limit: Duration, act: &mut dyn FnMut()) -> Pause {
        let Some(_only_pause) = self.pause_lock.try_lock_for(LOCK_TIMEOUT) else {
            return Pause { failure: Some(PauseFailure::Busy), ..Pause::default() };
        };
        let Some(writers) = self.writing_containers(volumes) else {
            return Pause { failure: Some(PauseFailure::Starting), ..Pause::default() };
        };
        let announce = |limit| {
            writers.iter().for_each(|(task, _)| {
                self.node.events.post_or_drop(swarm_agent_core::Event::Frozen { task: *task, limit })
            })
        };
        announce(limit);
        let started_at = since_boot();
        let paused = writers.iter().try_for_each(|(task, container)| {
            let paused = container.pause(started_at + limit);
            paused.map_err(|error| PauseFailure::Unpausable { task: *task, reason: chain(&error) })
        });
        if paused.is_ok() {
            act();
        }
        let resumed_early = writers.iter().filter(|(_, container)| container.resume().is_err()).count() > 0;
        announce(Duration::ZERO);
        let duration =
            if writers.is_empty() { Duration::ZERO } else { since_boot().saturating_sub(started_at) };
        let is_unchanged = self.writing_containers(volumes).is_some_and(|now| {
            now.len() == writers.len()
                && now.iter().all(|one| writers.iter().any(|other| Arc::ptr_eq(&one.1, &other.1)))
        });
        let failure = match paused {
            Err(failure) => Some(failure),
            Ok(()) if !is_unchanged => Some(PauseFailure::WritersChanged),
            Ok(()) => resumed_early.then_some(PauseFailure::TooLong(limit)),
        };
        Pause { duration: duration.min(limit), failure }
    }

    fn copy_memory(&self) -> swarm_volume::MemoryBudget {
        self.copy_memory.clone()
    }
}
