//! Judges a rolling update by its requests: it fails if the new tasks fail most of them, and the old tasks did not.
//! The requests are those of the service's own routes, and of the front ends before it.
//!
//! An application may fail its first requests while it warms up, so the update first only waits.

use std::time::Duration;

use swarm_model::{Service, StackState, Timestamp, UpdateState};

use super::canary::confidence_interval;
use super::plan_builder::PlanBuilder;
use super::target_spec::{TargetSpec, UpdatePhase, has_same_tasks, is_equivalent};
use crate::observed::ObservedState;
use crate::observed::releases::{ReleaseTrial, Serving};
use crate::observed::responses::{MIN_FAILURES, Responses, Streak, VersionResponses};
use crate::store::Store;

/// Until the site falls quiet, the update waits a limited time for this many requests to the new version.
const FIRST_REQUESTS: u64 = 3;
const QUIET_AFTER: Duration = Duration::from_secs(5);
const MAX_FIRST_REQUESTS_WAIT: Duration = Duration::from_secs(20);
const OPT_OUT_ADVICE: &str =
    "if that is intended, use --ready-requests=false or x-swarm.readiness.requests: false";
/// A site has visitors for this long after a request.
const VISIT_EXPIRY: Duration = Duration::from_secs(10);
const FAILURE_PERIOD: Duration = Duration::from_secs(10);
/// Without an old task to compare with, the cause may be shared, e.g. a database that restarts.
const FAILURE_PERIOD_WITHOUT_OLD_TASK: Duration = Duration::from_secs(20);
/// The periods behind a front end, for one replica and for several. They start when all replicas are replaced.
const FRONT_FAILURE_PERIODS: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(8)];
/// The period of a second try without an old task. Both versions may fail until a migration ends.
const SECOND_TRY_PERIOD: Duration = Duration::from_secs(60);
/// How long the update waits for enough requests: after the last bad one, and in total.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(25);
const MAX_WAIT: Duration = Duration::from_secs(120);
/// How long a failing front end waits for the rollout of a service behind it.
const MAX_BACKEND_WAIT: Duration = Duration::from_secs(60);
/// How long a new leader waits for the proxies' reports before it continues an update.
const FIRST_REPORTS_DELAY: Duration = Duration::from_secs(5);

/// Of several verdicts, the last in this order applies.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestVerdict {
    #[default]
    NoObjection,
    /// The update does not complete. It replaces further tasks, because a script may migrate only after the last.
    Unfinished,
    /// The update neither completes nor replaces further tasks.
    Undecided,
    Failed(String),
}

/// Whether the tasks of `revision` have failed an update by their requests, and no later update wants them again.
pub fn fails_requests(service: &Service, revision: u64) -> bool {
    service.update.as_ref().is_some_and(|update| {
        update.failed_revision.is_some_and(|failed| has_same_tasks(service, failed, revision))
            && (update.state == UpdateState::Paused || !is_equivalent(service, revision))
    })
}

/// Returns `None` before the state format in which a service can opt out of the check of its requests, and during a
/// stack's automatic rollback, which must not be undone in part.
pub fn version_responses(
    service: &Service,
    observed: &ObservedState,
    store: &Store,
) -> Option<VersionResponses> {
    let update = service.update.as_ref()?;
    if store.stack_of_service(service).is_some_and(|it| it.status.state == StackState::RollingBack) {
        return None;
    }
    let is_old = |revision| has_same_tasks(service, revision, update.from_revision);
    Some(observed.traffic.responses.get(&service.id)?.of_update(service.revision, is_old))
}

pub(super) fn has_visitors(builder: &mut PlanBuilder<'_>) -> bool {
    builder.trial.and_then(|it| it.visited_at).is_some_and(|at| !builder.is_due(at + VISIT_EXPIRY))
}

/// `new_since` is the time since which the first new task runs. `has_old_task` excludes a task on standby.
pub(super) fn judge(
    target: &TargetSpec<'_>,
    new_since: Timestamp,
    has_old_task: bool,
    builder: &mut PlanBuilder<'_>,
) -> RequestVerdict {
    let (spec, no_trial) = (&target.service.spec, ReleaseTrial::default());
    // A canary has its own, finer comparison, which an operator may have overruled.
    let Some(update) =
        target.update_status().filter(|_| !spec.readiness.ignores_requests && spec.canary.is_none())
    else {
        return RequestVerdict::NoObjection;
    };
    let trial = builder.trial.unwrap_or(&no_trial);
    let all = trial.fronts.values().map(|(_, it)| *it).chain(builder.responses);
    if target.phase() == UpdatePhase::UpdatePaused && fails_requests(&target.service, target.revision()) {
        // A new leader knows no responses yet, which must not pass for a recovery.
        let has_recovered = all.clone().any(|it| it.new.works(builder.now))
            && all.clone().all(|it| it.new.failing.is_none() || it.old.failing.is_some());
        return if has_recovered { RequestVerdict::NoObjection } else { RequestVerdict::Undecided };
    } else if target.phase() != UpdatePhase::Updating {
        return RequestVerdict::NoObjection;
    }
    let request_count = all.map(|it| it.new.counts().1).fold(0, u64::saturating_add);
    let is_inherited = trial.is_inherited || update.started_at < builder.leader_since;
    let lacks_reports = is_inherited && !builder.is_due(builder.leader_since + FIRST_REPORTS_DELAY);
    let check =
        Comparison { trial, is_inherited, started_at: update.started_at, timeout: spec.readiness.timeout() };
    let own = builder.responses;
    let mut verdict = match own {
        None if lacks_reports && spec.has_route_backends() => RequestVerdict::Undecided,
        None => RequestVerdict::NoObjection,
        Some(own) if trial.relays_maintenance_page(&own) => RequestVerdict::NoObjection,
        Some(own) if has_old_task && awaits_first_requests(&own, new_since, spec.update.monitor, builder) => {
            RequestVerdict::Undecided
        }
        Some(own) => check.compare(
            &own,
            None,
            if has_old_task { FAILURE_PERIOD } else { FAILURE_PERIOD_WITHOUT_OLD_TASK },
            builder,
        ),
    };
    let period = FRONT_FAILURE_PERIODS[usize::from(target.service.replicas() > 1)];
    // Behind a front end, status 503 counts as a maintenance page.
    for (name, responses) in trial.fronts.values().filter(|(_, it)| !it.new.is_unavailable) {
        verdict = verdict.max(check.compare(responses, Some(name), period, builder));
    }
    let is_untested = !spec.update.monitor.is_zero()
        && request_count < FIRST_REQUESTS
        && (lacks_reports && builder.trial.is_some() || has_visitors(builder))
        && !builder.is_due(new_since.max(trial.judged_from) + MAX_FIRST_REQUESTS_WAIT);
    if is_untested || trial.serving == Serving::Fallback {
        verdict.max(RequestVerdict::Unfinished)
    } else {
        verdict
    }
}

/// Whether the site has visitors, but too few of them have reached the new version yet.
fn awaits_first_requests(
    VersionResponses { new, old, .. }: &VersionResponses,
    new_since: Timestamp,
    monitor: Duration,
    builder: &mut PlanBuilder<'_>,
) -> bool {
    let is_untested = !monitor.is_zero() && new.counts().1 < FIRST_REQUESTS && old.reported_at > new_since;
    is_untested && !builder.is_due((old.reported_at + QUIET_AFTER).min(new_since + MAX_FIRST_REQUESTS_WAIT))
}

#[derive(Clone, Copy)]
struct Comparison<'a> {
    trial: &'a ReleaseTrial,
    is_inherited: bool,
    started_at: Timestamp,
    /// The service's readiness timeout.
    timeout: Duration,
}

impl Comparison<'_> {
    /// Judges the responses of the service's own routes, or of the front end with the name `front`.
    fn compare(
        &self,
        responses: &VersionResponses,
        front: Option<&str>,
        period: Duration,
        builder: &mut PlanBuilder<'_>,
    ) -> RequestVerdict {
        let (Self { trial, started_at, .. }, VersionResponses { new, old, fallback }) = (*self, responses);
        // If only the previous leader saw the old version, it is presumed to have worked.
        let is_presumed = trial.is_second_try || self.is_inherited && *old == Responses::default();
        // An operator who resumes an update has accepted the failures before that.
        let streak = new.failing.or(new.late.filter(|_| !new.has_responded || new.is_unanswered()));
        let Some(Streak { since, last_at, .. }) = streak.filter(|it| it.last_at >= started_at) else {
            return RequestVerdict::NoObjection;
        };
        let undecided = if front.is_some() { RequestVerdict::Unfinished } else { RequestVerdict::Undecided };
        if !(is_presumed || old.works(builder.now) || trial.is_migrating) {
            return RequestVerdict::NoObjection;
        } else if trial.is_migrating || front.is_some() && !trial.is_site_settled {
            return undecided;
        }
        // A new front end may work only with the new version of the application.
        if front.is_none() && trial.has_changing_backend && !builder.is_due(since + MAX_BACKEND_WAIT) {
            return undecided;
        }
        let since = since.max(started_at) + self.second_try_delay(fallback, last_at).saturating_sub(period);
        let through = front.map_or_else(String::new, |name| format!(" through {name}"));
        if let Some(hang) = new.hang(started_at, builder.now).filter(|_| builder.now >= since) {
            return RequestVerdict::Failed(format!(
                "the new version does not respond: its last {} requests{through} got no response; {OPT_OUT_ADVICE}",
                hang.count
            ));
        }
        let (own, baseline) = (new.counts(), old.counts());
        let is_worse = new.failing.is_some()
            && own.0 >= MIN_FAILURES
            && confidence_interval(own).0 > if is_presumed { 0.5 } else { confidence_interval(baseline).1 };
        if is_worse && last_at >= since + period {
            return RequestVerdict::Failed(format!(
                "the new version failed {} of its last {} requests{through}, against {} of {} for the old version; {OPT_OUT_ADVICE}",
                own.0, own.1, baseline.0, baseline.1
            ));
        }
        let end = (last_at.max(trial.judged_from) + MAX_IDLE_WAIT).min(since + MAX_WAIT);
        if builder.is_due(end) { RequestVerdict::NoObjection } else { undecided }
    }

    /// Returns how long a second try may fail. Its rollback helps only if the old version has worked in between.
    fn second_try_delay(&self, fallback: &Responses, failed_at: Timestamp) -> Duration {
        if !self.trial.is_second_try
            || fallback.has_recovered() && (self.started_at..=failed_at).contains(&fallback.reported_at)
        {
            Duration::ZERO
        } else if self.trial.serving == Serving::New {
            SECOND_TRY_PERIOD
        } else {
            self.timeout
        }
    }
}
