//! Describes the problem of a service's slots in a sentence, and suggests the smallest commands that fix it.

use std::time::Duration;

use swarm_model::{Service, ServiceMode, Timestamp, UpdateState, format_size};

use super::service::SlotProblem;
use super::slot::{SlotCause, SlotFinding};
use super::view::Remedy;
use crate::orchestrator::produces_same_tasks;
use crate::scheduler::size_argument;
use crate::views::wording;

/// A problem that starts within this time after a change is attributed to that change.
pub(super) const CHANGE_BLAME_WINDOW: Duration = Duration::from_secs(60 * 60);
/// The maximum number of commands that are suggested for one problem.
pub(super) const MAX_REMEDIES: usize = 4;
const RETRY_CAUTION: &str = "retries the failed version";
const GIB: u64 = 1 << 30;

impl SlotProblem {
    pub fn describe_cause(&self, service: &Service) -> String {
        let SlotFinding { cause, is_repeated, restarts_exhausted, is_recently_restarted, .. } = &self.finding;
        let short = wording::short_service_name(&service.spec);
        let names: Vec<String> = self.slots.iter().map(|slot| format!("{short}.{slot}")).collect();
        let (who, is_one) = match names.len() {
            0 => (short.to_owned(), true),
            _ => (wording::join_names(&names, self.count), self.count == 1),
        };
        let form = |one: &str, many: &str| if is_one { one.to_owned() } else { many.to_owned() };
        let is_repeated = if *is_repeated { " repeatedly" } else { "" };
        let end = match (restarts_exhausted, is_recently_restarted) {
            (true, _) => "; the restart policy allows no more restarts",
            (false, true) => "; restarted, but not yet running long enough to count as stable",
            (false, false) => "",
        };
        match cause {
            SlotCause::OutOfMemory { limit_bytes } => {
                let limit_bytes = limit_bytes.map_or_else(
                    || "on the node; the service has no memory limit".to_owned(),
                    |limit_bytes| format!("limit {}", format_size(limit_bytes)),
                );
                format!(
                    "{who} {} killed{is_repeated}: out of memory ({limit_bytes}){end}",
                    form("was", "were")
                )
            }
            SlotCause::Failed(reason) => format!("{who} failed{is_repeated}: {reason}{end}"),
            SlotCause::Unhealthy(reason) => {
                format!("{who} {} running but unhealthy: {reason}", form("is", "are"))
            }
            SlotCause::ContainerPaused => format!("{who} {} paused", form("is", "are")),
            SlotCause::Rejected { reason, .. } => format!("{who} cannot start: {reason}{end}"),
            SlotCause::Unschedulable(reason) => {
                format!("{who} {} not running: {}", form("is", "are"), reason.message)
            }
            SlotCause::NodeDown => {
                format!("{who} {} unavailable because the node is down", form("is", "are"))
            }
            SlotCause::Unknown => format!("the state of {who} is unknown"),
            SlotCause::WaitsForService { service: other, reason } => {
                format!("{who} {} waiting for {other}: {reason}", form("is", "are"))
            }
            SlotCause::StartTimedOut(status_message) => {
                format!("{who} {} not started: {status_message}", form("has", "have"))
            }
            SlotCause::Exited => format!(
                "{who} exited with code 0 and {} not restarted, but the service has published ports or routes",
                form("is", "are")
            ),
            SlotCause::NoReadyTask { is_updating, status_message } => {
                let what = match is_updating {
                    true => "is down during its update: no new task is running yet",
                    false => "has no ready task",
                };
                if status_message.is_empty() {
                    format!("{who} {what}")
                } else {
                    format!("{who} {what} ({status_message})")
                }
            }
            SlotCause::Paused(message) if service.spec.mode.is_job() => {
                format!("the job's last run failed: {message}")
            }
            SlotCause::Paused(message) => format!("the update is paused: {message}"),
        }
    }

    /// Returns the remedies, best first. `running` is the number of slots with a running task.
    pub fn remedies(&self, service: &Service, running: u32) -> Vec<Remedy> {
        let name = &service.spec.name;
        let update = |flags: String| format!("swarmctl service update {flags} {name}");
        let mut commands: Vec<String> = Vec::new();
        let may_be_from_update = match &self.finding.cause {
            SlotCause::OutOfMemory { .. }
            | SlotCause::Failed(_)
            | SlotCause::Unhealthy(_)
            | SlotCause::Rejected { .. }
            | SlotCause::StartTimedOut(_)
            | SlotCause::Exited
            | SlotCause::Paused(_) => true,
            SlotCause::Unschedulable(_)
            | SlotCause::ContainerPaused
            | SlotCause::NodeDown
            | SlotCause::Unknown
            | SlotCause::NoReadyTask { .. }
            | SlotCause::WaitsForService { .. } => false,
        };
        if may_be_from_update && can_roll_back(service, self.finding.since) {
            commands.push(format!("swarmctl service rollback {name}"));
        }
        match &self.finding.cause {
            SlotCause::OutOfMemory { limit_bytes } => {
                commands.extend(limit_bytes.map(|limit_bytes| {
                    update(format!("--limit-memory {}", size_argument(raised_memory_limit(limit_bytes))))
                }));
            }
            SlotCause::Rejected { denied_registry, .. } => commands
                .extend(denied_registry.iter().map(|domain| format!("swarmctl registry login {domain}"))),
            SlotCause::Unschedulable(reason) if reason.suggestions.is_empty() => {
                commands.push(capacity_fix_command(service, running))
            }
            SlotCause::Unschedulable(reason) => return reason.suggestions.iter().map(Remedy::from).collect(),
            SlotCause::WaitsForService { service: other, .. } => {
                commands.push(update(format!("--depends-on-rm {other}")))
            }
            SlotCause::Paused(_) if service.spec.mode.is_job() => commands.push(update("--force".to_owned())),
            SlotCause::Paused(_) => {
                let again = Remedy::on_any_host(update("--force".to_owned())).with_caution(RETRY_CAUTION);
                return commands.into_iter().map(Remedy::on_any_host).chain([again]).collect();
            }
            SlotCause::ContainerPaused => commands
                .extend(self.slots.first().map(|slot| format!("swarmctl docker unpause {name}.{slot}"))),
            SlotCause::Exited => commands
                .extend([format!("swarmctl service logs --tail 50 {name}"), update("--force".to_owned())]),
            SlotCause::Failed(_) if self.finding.restarts_exhausted => {
                commands.push(update("--force".to_owned()))
            }
            SlotCause::Failed(_)
            | SlotCause::Unhealthy(_)
            | SlotCause::NodeDown
            | SlotCause::Unknown
            | SlotCause::NoReadyTask { .. }
            | SlotCause::StartTimedOut(_) => {}
        }
        let has_no_remedy =
            commands.is_empty() && !matches!(self.finding.cause, SlotCause::NodeDown | SlotCause::Unknown);
        commands.extend(has_no_remedy.then(|| format!("swarmctl explain service {name}")));
        commands.into_iter().map(Remedy::on_any_host).collect()
    }
}

/// Whether a failure that started at `since` followed an update that can be rolled back.
fn can_roll_back(service: &Service, since: Timestamp) -> bool {
    let Some(update) = &service.update else { return false };
    let is_rolled_back = match update.state {
        UpdateState::Updating | UpdateState::Paused | UpdateState::Completed => false,
        UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted => true,
    };
    let before = service.revisions.get(&update.from_revision);
    let changes_tasks = before.is_some_and(|before| !produces_same_tasks(before, &service.spec));
    let is_recent = update.started_at <= since && since.since(update.started_at) < CHANGE_BLAME_WINDOW;
    // Each run of a job and each start of a standalone container is an update too.
    let is_new_run = service.spec.mode.is_job() || service.spec.is_standalone();
    !is_rolled_back && changes_tasks && is_recent && !is_new_run
}

/// Suggests a higher memory limit: twice the limit below 1 GiB, and one and a half times the limit otherwise.
fn raised_memory_limit(limit: u64) -> u64 {
    let more = if limit < GIB { limit.saturating_mul(2) } else { limit.saturating_add(limit / 2) };
    more.checked_next_multiple_of(1 << 20).unwrap_or(limit)
}

fn capacity_fix_command(service: &Service, running: u32) -> String {
    match service.spec.mode {
        ServiceMode::Replicated { replicas } if (1..replicas).contains(&running) => {
            format!("swarmctl service scale {}={running}", service.spec.name)
        }
        ServiceMode::Replicated { .. }
        | ServiceMode::Global
        | ServiceMode::ReplicatedJob { .. }
        | ServiceMode::GlobalJob => "swarmctl cluster join-token worker".to_owned(),
    }
}
