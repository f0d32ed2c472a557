//! Judges a rolling update by its requests: it fails if the new tasks fail most of them, and the old tasks did not.
//!
//! An application may fail its first requests while it warms up, so the update first only waits.

use std::time::Duration;

use swarm_model::{Service, Timestamp, UpdateState};

use super::canary::confidence_interval;
use super::plan_builder::PlanBuilder;
use super::target_spec::{TargetSpec, UpdatePhase, is_of_update};
use crate::observed::responses::{Responses, Streak, VersionResponses};

const MIN_FAILURES: u64 = 8;
const FAILURE_PERIOD: Duration = Duration::from_secs(10);
/// Without an old task to compare with, the cause may be shared, e.g. a database that restarts.
const FAILURE_PERIOD_WITHOUT_OLD_TASK: Duration = Duration::from_secs(20);
/// How long the update waits for enough requests: after the last bad one, and in total.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(25);
const MAX_WAIT: Duration = Duration::from_secs(120);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum RequestVerdict {
    #[default]
    NoObjection,
    /// The update neither completes nor replaces further tasks.
    Undecided,
    Failed(String),
}

/// Whether the tasks of `revision` belong to an update that has failed by its requests.
pub(crate) fn fails_requests(service: &Service, revision: u64) -> bool {
    service.update.as_ref().filter(|it| it.fails_requests).is_some_and(|update| match update.state {
        UpdateState::Paused => is_of_update(service, revision),
        UpdateState::RollbackStarted | UpdateState::RollbackPaused => revision == update.from_revision,
        UpdateState::Updating | UpdateState::Completed | UpdateState::RollbackCompleted => false,
    })
}

pub(super) fn judge(
    target: &TargetSpec<'_>,
    has_old_task: bool,
    builder: &mut PlanBuilder<'_>,
) -> RequestVerdict {
    let spec = &target.service.spec;
    // A canary has its own, finer comparison, which an operator may have overruled.
    let Some(update) =
        target.update_status().filter(|_| !spec.readiness.ignores_requests && spec.canary.is_none())
    else {
        return RequestVerdict::NoObjection;
    };
    match (target.phase(), builder.responses) {
        (UpdatePhase::Updating, Some(responses)) => {
            compare(&responses, update.started_at, has_old_task, builder)
        }
        // A new leader knows no responses yet, which must not pass for a recovery.
        (UpdatePhase::UpdatePaused, responses)
            if update.fails_requests && !responses.is_some_and(|it| works(&it.new, builder.now)) =>
        {
            RequestVerdict::Undecided
        }
        _ => RequestVerdict::NoObjection,
    }
}

fn works(responses: &Responses, now: Timestamp) -> bool {
    responses.has_responded && responses.failing.is_none() && responses.hang(Timestamp::ZERO, now).is_none()
}

fn compare(
    VersionResponses { new, old }: &VersionResponses,
    started_at: Timestamp,
    has_old_task: bool,
    builder: &mut PlanBuilder<'_>,
) -> RequestVerdict {
    // An operator who resumes an update has accepted the failures before that.
    let streak = new.failing.or(new.late.filter(|_| !new.has_responded || new.is_unanswered()));
    let Some(Streak { since, last_at, .. }) =
        streak.filter(|it| it.last_at >= started_at && works(old, builder.now))
    else {
        return RequestVerdict::NoObjection;
    };
    if let Some(hang) = new.hang(started_at, builder.now) {
        return RequestVerdict::Failed(format!(
            "the new version does not respond: its last {} requests got no response",
            hang.count
        ));
    }
    let (since, own, baseline) = (since.max(started_at), new.counts(), old.counts());
    let is_worse = new.failing.is_some()
        && own.0 >= MIN_FAILURES
        && confidence_interval(own).0 > confidence_interval(baseline).1;
    if is_worse
        && builder.is_due(since + if has_old_task { FAILURE_PERIOD } else { FAILURE_PERIOD_WITHOUT_OLD_TASK })
    {
        return RequestVerdict::Failed(format!(
            "the new version failed {} of its last {} requests, against {} of {} for the old version; if that is intended, \
             use --ready-requests=false or x-swarm.readiness.requests: false",
            own.0, own.1, baseline.0, baseline.1
        ));
    }
    if builder.is_due((last_at + MAX_IDLE_WAIT).min(since + MAX_WAIT)) {
        RequestVerdict::NoObjection
    } else {
        RequestVerdict::Undecided
    }
}
