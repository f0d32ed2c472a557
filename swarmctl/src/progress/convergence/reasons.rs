//! Explains why a service has failed or makes no progress.

use std::time::{Duration, Instant};

use swarm_proto::v1;

use super::ServiceProgress;
use crate::progress::readiness;
use crate::progress::task_status::{
    has_completed, has_failed, reason, restarts, state_name, unhealthy_reason,
};

/// The number of consecutive failures after which a slot counts as crash-looping.
const CRASH_LOOP_THRESHOLD: u32 = 3;
/// Pending tasks count as stuck after this long without any change.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// A failed task that is not replaced within this time counts as a permanent failure.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);

impl ServiceProgress {
    /// Describes a slot that is crash-looping or has failed permanently. Tasks from before the service's last change do
    /// not count.
    pub(super) fn failure_reason(&self, now: Instant) -> Option<String> {
        let changed = self.service.meta.map_or(0, |meta| meta.updated_at);
        let is_new = |task: &v1::Task| task.meta.map_or(0, |meta| meta.created_at) >= changed;
        self.slots().into_iter().flatten().filter(|task| !self.is_settled(task)).find_map(|task| {
            let ended = self
                .tasks
                .values()
                .filter(|other| other.slot == task.slot && self.exited_unexpectedly(other));
            let ended = ended.filter(|task| is_new(task));
            let failures = u32::try_from(ended.clone().count()).unwrap_or(u32::MAX);
            let failures = failures.max(task.restarts).max(restarts(task).map_or(0, |it| it.short_runs));
            let is_looping = failures >= CRASH_LOOP_THRESHOLD;
            let is_permanent =
                self.exited_unexpectedly(task) && self.time_since_change(now) >= REPLACEMENT_TIMEOUT;
            let last = ended.max_by_key(|task| task.meta.map(|meta| meta.created_at)).unwrap_or(task);
            // Prefer the exit code from the node, because the managers may not have recorded an error yet.
            let exit_status = last
                .status
                .as_ref()
                .filter(|it| it.error.is_empty() || it.state() == v1::TaskState::Complete);
            let cause = match exit_status
                .and_then(|status| status.exit_code)
                .or(restarts(last).and_then(|it| it.last_exit_code))
            {
                Some(0) => "the container exited".to_owned(),
                Some(code) => format!("exit code {code}"),
                None if reason(last).is_empty() => "the container exited".to_owned(),
                None => reason(last).to_owned(),
            };
            let times = if failures <= 1 { "once".to_owned() } else { format!("{failures} times") };
            // Do not give up while a replacement is starting, because the command may work on its node.
            let is_unstartable = last.status.as_ref().is_some_and(|status| status.is_unstartable)
                && last.revision == self.service.revision
                && task.state() != v1::TaskState::Starting;
            // The managers may be about to replace an older task that has stopped, e.g. after `start`.
            let is_current = is_new(task) || task.is_live();
            (is_permanent || is_current && (is_looping || is_unstartable)).then(|| {
                format!("{}.{} terminated {times}, last reason: {cause}", task.service_name, task.slot)
            })
        })
    }

    /// Whether the task failed, or exited although the service should keep running.
    fn exited_unexpectedly(&self, task: &v1::Task) -> bool {
        has_failed(task) || (has_completed(task) && self.restarts_always())
    }

    /// Describes a new task that missed its health deadline but keeps running, so that nothing else would end the wait.
    pub fn unhealthy_task(&self) -> Option<String> {
        // Tasks of earlier revisions are ignored, because the update is about to replace them.
        let current = self.tasks.values().filter(|task| task.revision == self.service.revision);
        current.filter(|task| task.state() == v1::TaskState::Starting).find_map(unhealthy_reason)
    }

    /// Describes a running task that does not listen on a required port by the readiness deadline.
    pub(super) fn readiness_failure(&self, now: Instant) -> Option<String> {
        let is_late = now.duration_since(self.started_at) >= readiness::timeout(&self.service);
        self.slots().into_iter().flatten().filter(|_| is_late).find_map(readiness::describe_missing_port)
    }

    /// Returns the reason if nothing has changed for [`STUCK_AFTER`] and all unfinished slots wait for a node.
    pub(super) fn stuck_reason(&self, now: Instant) -> Option<String> {
        let mut missing =
            self.slots().into_iter().filter(|slot| slot.is_none_or(|task| !self.is_settled(task))).peekable();
        let waits = missing.peek().is_some()
            && missing.all(|slot| {
                slot.is_some_and(|task| task.state() == v1::TaskState::Pending && !reason(task).is_empty())
            });
        (waits && now.duration_since(self.changed_at) >= STUCK_AFTER).then(|| self.stall_reason()).flatten()
    }

    /// Explains why there is no progress, based on the first slot that is not done.
    pub fn stall_reason(&self) -> Option<String> {
        if let Some(reason) = self.slots().into_iter().flatten().find_map(readiness::describe_missing_port) {
            let seconds = readiness::timeout(&self.service).as_secs();
            return Some(format!("{reason} (readiness timeout: {seconds} s)"));
        }
        // The old version is meant to keep running during a canary's steps.
        let is_kept =
            |task: &v1::Task| self.canary_message().is_some() && task.state() == v1::TaskState::Running;
        let task =
            self.slots().into_iter().flatten().find(|task| !self.is_settled(task) && !is_kept(task))?;
        let task_name = task.name();
        Some(match (task.state(), reason(task)) {
            (v1::TaskState::Running, _) => {
                // The update may be waiting for another service.
                let status_reason =
                    self.service.remark_kinds().zip(&self.service.remarks).find(|(kind, _)| {
                        matches!(kind, v1::RemarkKind::Dependency | v1::RemarkKind::RestartDelay)
                    });
                let default_reason = || {
                    format!(
                        "{task_name} is waiting to be updated: the tasks updated before it are still monitored for failures"
                    )
                };
                status_reason.map_or_else(default_reason, |(_, text)| text.to_owned())
            }
            (state, "") => format!("{task_name} is {}", state_name(state)),
            (state, reason) => format!("{task_name} is {}: {reason}", state_name(state)),
        })
    }

    /// Returns a short status of the first unfinished replica, or of the whole service if there is none.
    pub fn status_summary(&self) -> String {
        let slots = self.slots();
        let Some(task) = slots.iter().flatten().find(|task| !self.is_settled(task)) else {
            let health = |task: &v1::Task| task.status.as_ref().map(v1::TaskStatus::health);
            let has_health = |task: &&v1::Task, wanted| health(task) == Some(wanted);
            return match &slots.iter().copied().flatten().collect::<Vec<_>>()[..] {
                [] => "new".to_owned(),
                tasks if tasks.iter().all(|task| has_completed(task)) => "completed".to_owned(),
                tasks if tasks.iter().all(|task| has_health(task, v1::HealthState::Healthy)) => {
                    "healthy".to_owned()
                }
                _ => "running".to_owned(),
            };
        };
        let on = Some(&task.node_hostname).filter(|node| !node.is_empty());
        let on = on.map(|node| format!(" on {node}")).unwrap_or_default();
        let reason = Some(reason(task)).filter(|reason| !reason.is_empty());
        let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
        format!("{}{on}{reason}", state_name(task.state()))
    }
}
