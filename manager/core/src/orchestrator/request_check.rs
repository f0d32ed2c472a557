//! Judges a rolling update by its requests: it fails if the new tasks fail most of them, and the old tasks did not.
//!
//! An application may fail its first requests while it warms up, so the update first only waits.

use std::time::Duration;

use swarm_model::{Service, Timestamp, UpdateState};

use super::canary::confidence_interval;
use super::plan_builder::PlanBuilder;
use super::target_spec::{TargetSpec, UpdatePhase, has_same_tasks, is_equivalent};
use crate::observed::responses::{Responses, Streak, VersionResponses};

/// Until the site falls quiet, the update waits a limited time for this many requests to the new version.
const FIRST_REQUESTS: u64 = 3;
const QUIET_AFTER: Duration = Duration::from_secs(5);
const MAX_FIRST_REQUESTS_WAIT: Duration = Duration::from_secs(20);
const OPT_OUT_ADVICE: &str =
    "if that is intended, use --ready-requests=false or x-swarm.readiness.requests: false";
const MIN_FAILURES: u64 = 8;
const FAILURE_PERIOD: Duration = Duration::from_secs(10);
/// Without an old task to compare with, the cause may be shared, e.g. a database that restarts.
const FAILURE_PERIOD_WITHOUT_OLD_TASK: Duration = Duration::from_secs(20);
/// How long the update waits for enough requests: after the last bad one, and in total.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(25);
const MAX_WAIT: Duration = Duration::from_secs(120);
/// How long a new leader waits for the proxies' reports before it continues an update.
const FIRST_REPORTS_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum RequestVerdict {
    #[default]
    NoObjection,
    /// The update neither completes nor replaces further tasks.
    Undecided,
    Failed(String),
}

/// Whether the tasks of `revision` have failed an update by their requests, and no later update wants them again.
pub(crate) fn fails_requests(service: &Service, revision: u64) -> bool {
    service.update.as_ref().is_some_and(|update| {
        update.failed_revision.is_some_and(|failed| has_same_tasks(service, failed, revision))
            && (update.state == UpdateState::Paused || !is_equivalent(service, revision))
    })
}

/// `new_since` is the time since which the first new task runs.
pub(super) fn judge(
    target: &TargetSpec<'_>,
    new_since: Timestamp,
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
    let is_inherited = update.started_at < builder.leader_since && spec.has_route_backends();
    match (target.phase(), builder.responses) {
        (UpdatePhase::Updating, None)
            if is_inherited && !builder.is_due(builder.leader_since + FIRST_REPORTS_DELAY) =>
        {
            RequestVerdict::Undecided
        }
        (UpdatePhase::Updating, Some(responses))
            if has_old_task && awaits_first_requests(&responses, new_since, spec.update.monitor, builder) =>
        {
            RequestVerdict::Undecided
        }
        (UpdatePhase::Updating, Some(responses)) => {
            compare(&responses, update.started_at, has_old_task, builder)
        }
        // A new leader knows no responses yet, which must not pass for a recovery.
        (UpdatePhase::UpdatePaused, responses)
            if fails_requests(&target.service, target.revision())
                && !responses.is_some_and(|it| works(&it.new, builder.now)) =>
        {
            RequestVerdict::Undecided
        }
        _ => RequestVerdict::NoObjection,
    }
}

/// Whether the site has visitors, but too few of them have reached the new version yet.
fn awaits_first_requests(
    VersionResponses { new, old }: &VersionResponses,
    new_since: Timestamp,
    monitor: Duration,
    builder: &mut PlanBuilder<'_>,
) -> bool {
    let is_untested = !monitor.is_zero() && new.counts().1 < FIRST_REQUESTS && old.reported_at > new_since;
    is_untested && !builder.is_due((old.reported_at + QUIET_AFTER).min(new_since + MAX_FIRST_REQUESTS_WAIT))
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
    // If only the previous leader saw the old version, it is presumed to have worked.
    let is_presumed = started_at < builder.leader_since && *old == Responses::default();
    // An operator who resumes an update has accepted the failures before that.
    let streak = new.failing.or(new.late.filter(|_| !new.has_responded || new.is_unanswered()));
    let Some(Streak { since, last_at, .. }) =
        streak.filter(|it| it.last_at >= started_at && (is_presumed || works(old, builder.now)))
    else {
        return RequestVerdict::NoObjection;
    };
    if let Some(hang) = new.hang(started_at, builder.now) {
        return RequestVerdict::Failed(format!(
            "the new version does not respond: its last {} requests got no response; {OPT_OUT_ADVICE}",
            hang.count
        ));
    }
    let (since, own, baseline) = (since.max(started_at), new.counts(), old.counts());
    let is_worse = new.failing.is_some()
        && own.0 >= MIN_FAILURES
        && confidence_interval(own).0 > if is_presumed { 0.5 } else { confidence_interval(baseline).1 };
    if is_worse
        && last_at >= since + if has_old_task { FAILURE_PERIOD } else { FAILURE_PERIOD_WITHOUT_OLD_TASK }
    {
        return RequestVerdict::Failed(format!(
            "the new version failed {} of its last {} requests, against {} of {} for the old version; {OPT_OUT_ADVICE}",
            own.0, own.1, baseline.0, baseline.1
        ));
    }
    if builder.is_due((last_at + MAX_IDLE_WAIT).min(since + MAX_WAIT)) {
        RequestVerdict::NoObjection
    } else {
        RequestVerdict::Undecided
    }
}
