//! The store's clock. Entry times rise strictly regardless of the proposers' clocks, so they order tasks by age.
//!
//! A clock that was hours ahead must not postpone every delay by hours once it is corrected. In that case, stored times
//! in the future are moved back to the present.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{NodeId, Outcome, Service, ServiceId, Task, TaskId, Timestamp, UpdateStatus};

use crate::store::Store;

/// How far an entry's time may be behind the store's clock before stored times are moved back.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

impl Store {
    /// Returns the time of the newest entry.
    pub fn clock(&self) -> Timestamp {
        self.tables.clock()
    }

    pub(super) fn advance_clock(&mut self, at: Timestamp) {
        let mut last = self.tables.clock();
        if self.state_format() >= 1 && last.since(at) > MAX_CLOCK_SKEW {
            last = self.rewind_times(at);
        }
        self.tables.clock.put(at.max(last + Duration::from_micros(1)));
    }

    /// Moves stored times after `now` back, and returns the latest remaining time. The order of tasks is preserved.
    fn rewind_times(&mut self, now: Timestamp) -> Timestamp {
        let late = self.tables.tasks.values().filter(|task| latest_time(task) > now);
        let mut tasks: Vec<(Timestamp, TaskId)> = late.map(|task| (task.created_at, task.id)).collect();
        tasks.sort_unstable();
        let mut last = now;
        for (created_at, id) in tasks {
            if created_at > now {
                last = last + Duration::from_micros(1);
            }
            let Some(task) = self.tables.tasks.get_mut(&id) else { continue };
            rewind_task(Arc::make_mut(task), last);
        }
        let late = |service: &Service| service.desired_since().max(service.created_at) > now;
        let services = self.tables.services.values().filter(|record| late(&record.service));
        for id in services.map(|record| record.service.id).collect::<Vec<ServiceId>>() {
            let Some(record) = self.tables.services.get_mut(&id) else { continue };
            rewind_service(Arc::make_mut(&mut record.service), now);
        }
        self.rewind_downtimes(now);
        self.rewind_releases(now);
        last
    }

    /// Moves downtime starts back, so that a node that is expected back within minutes is not awaited for hours.
    fn rewind_downtimes(&mut self, now: Timestamp) {
        let late =
            self.tables.nodes.values().filter(|node| node.downtime.as_ref().is_some_and(|it| it.since > now));
        for id in late.map(|node| node.id).collect::<Vec<NodeId>>() {
            let Some(node) = self.tables.nodes.get_mut(&id) else { continue };
            if let Some(downtime) = &mut Arc::make_mut(node).downtime {
                downtime.since = now;
            }
        }
    }
}

fn latest_time(task: &Task) -> Timestamp {
    let ended = task.outcome.as_ref().map_or(Timestamp::ZERO, |outcome| outcome.at);
    task.created_at.max(task.desired_since).max(ended)
}

/// Clamps a task's timestamps to `latest`. A pending start delay then counts from `latest` again.
fn rewind_task(task: &mut Task, latest: Timestamp) {
    if let Some(not_before) = &mut task.not_before {
        let delay = not_before.since(task.created_at);
        *not_before = (*not_before).min(latest + delay);
    }
    task.created_at = task.created_at.min(latest);
    task.desired_since = task.desired_since.min(latest);
    if let Some(Outcome { at, ran_since, .. }) = &mut task.outcome {
        *at = (*at).min(latest);
        *ran_since = ran_since.map(|since| since.min(latest));
    }
}

fn rewind_service(service: &mut Service, now: Timestamp) {
    service.created_at = service.created_at.min(now);
    service.updated_at = service.updated_at.min(now);
    service.suspension.iter_mut().for_each(|it| it.since = it.since.min(now));
    if let Some(state) = &mut service.sleep_state {
        state.since = state.since.min(now);
    }
    if let Some(UpdateStatus { started_at, completed_at, .. }) = &mut service.update {
        *started_at = (*started_at).min(now);
        *completed_at = completed_at.map(|at| at.min(now));
    }
}
