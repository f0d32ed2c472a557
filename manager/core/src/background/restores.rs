//! Runs restores step by step, and decides on their retries and time limits. See ADR 52.
//!
//! All times count from this leader's first observation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    HeldData, RestoreFailure, RestoreFailureKind, RestoreRun, RestoreState, RestoreTarget, Timestamp,
};

use super::{Work, WorkQueue, WorkResult};
use crate::api::{EndRestore, RecordRestore};
use crate::store::Store;
use crate::views::LeaderView;

const MAX_CONCURRENT_STEPS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long an interrupted step is retried, e.g. while its node restarts.
const RETRY_PERIOD: Duration = Duration::from_mins(2);
/// How long the new owner may take to report the restored volumes.
const FINISH_PERIOD: Duration = Duration::from_secs(20);
/// The time for a node to release the volume of a cancelled step.
const CANCEL_TIME: Duration = Duration::from_secs(2);
/// How long services whose data is still unchanged stay stopped for a key.
const HELD_KEY_TIMEOUT: Duration = Duration::from_mins(2);
/// The limit of all other waits, and how long a result is kept for its client.
const MAX_WAIT: Duration = Duration::from_hours(24);

#[derive(Default)]
pub(super) struct Restores {
    /// `None` until this leader has seen the runs that it inherits.
    runs: Option<BTreeMap<String, Progress>>,
    paused_until: Timestamp,
}

struct Progress {
    run: Arc<RestoreRun>,
    /// When `run` last changed.
    since: Timestamp,
    /// Whether the step's node was absent or an attempt had no result, so that a failure may pass.
    was_interrupted: bool,
    failing_since: Option<Timestamp>,
    retry_at: Timestamp,
}

enum Next {
    Wait,
    Work,
    Fail(RestoreFailureKind, String),
    Forget,
}

impl Restores {
    pub fn schedule(&mut self, queue: &mut WorkQueue, view: &LeaderView<'_>, now: Timestamp) {
        let store = view.store;
        self.observe(store, now);
        let count = queue.running.len();
        queue.cancel(|work| matches!(work, Work::Restore { run, .. } if !store.restore_run(&run.id).is_some_and(|it| it.is_active())));
        if queue.running.len() < count {
            self.paused_until = now + CANCEL_TIME;
        }
        for (id, progress) in self.runs.iter_mut().flatten() {
            let node = progress.run.next_step().and_then(|it| it.node.parse().ok());
            progress.was_interrupted |= node.is_some_and(|it| view.observed.fleet.session(it).is_none());
            match progress.next(view, now) {
                Next::Work if now >= self.paused_until && may_start(queue, &progress.run) => {
                    queue.start(
                        Work::Restore {
                            run: Arc::clone(&progress.run),
                            may_be_repeated: progress.was_interrupted,
                        },
                        now,
                    );
                }
                Next::Work | Next::Wait => {}
                Next::Fail(kind, reason) => {
                    let state = RestoreState::Failed(RestoreFailure { kind, reason });
                    queue.commands.push(RecordRestore { id: id.clone(), finished_step: None, state }.into());
                }
                Next::Forget => queue.commands.push(EndRestore(id.clone()).into()),
            }
        }
    }

    fn observe(&mut self, store: &Store, now: Timestamp) {
        let is_new_leader = self.runs.is_none();
        let mut known = self.runs.take().unwrap_or_default();
        let progress = |run: &Arc<RestoreRun>| match known.remove(&run.id) {
            Some(it) if it.run == *run => it,
            before => Progress {
                run: Arc::clone(run),
                since: now,
                was_interrupted: before.map_or(is_new_leader, |it| {
                    it.was_interrupted && it.run.outcomes.len() == run.outcomes.len()
                }),
                failing_since: None,
                retry_at: now,
            },
        };
        self.runs = Some(store.restore_runs().map(progress).map(|it| (it.run.id.clone(), it)).collect());
    }

    /// Returns `None` if the work is to be repeated.
    pub fn finish(&mut self, run: &RestoreRun, result: WorkResult, now: Timestamp) -> Option<RecordRestore> {
        let progress = self.runs.as_mut()?.get_mut(&run.id)?;
        let record = |finished_step, state| Some(RecordRestore { id: run.id.clone(), finished_step, state });
        let failure = match result {
            WorkResult::Restored(_) if run.next_step().is_none() => return record(None, RestoreState::Done),
            WorkResult::Restored(outcome) => return record(Some(outcome), RestoreState::Running),
            WorkResult::KeyMissing => return record(None, RestoreState::AwaitsKey),
            WorkResult::RestoreFailed(failure) => failure,
            _ => {
                RestoreFailure { kind: RestoreFailureKind::Interrupted, reason: "internal error".to_owned() }
            }
        };
        progress.was_interrupted |= failure.kind == RestoreFailureKind::Interrupted;
        let period = match run.next_step() {
            _ if failure.kind == RestoreFailureKind::Denied => Duration::ZERO,
            _ if progress.was_interrupted => RETRY_PERIOD,
            None => FINISH_PERIOD,
            Some(_) => Duration::ZERO,
        };
        // A long attempt shows that the earlier interruption had ended.
        if failure.kind == RestoreFailureKind::Interrupted
            && now.since(progress.retry_at) > RETRY_PERIOD
            && now.since(progress.since) < MAX_WAIT
        {
            progress.failing_since = None;
        }
        let failing_for = now.since(*progress.failing_since.get_or_insert(now));
        // Each failed attempt is an audit event, so the attempts become rarer.
        progress.retry_at = now + RETRY_DELAY + failing_for / 2;
        record(None, RestoreState::Failed(failure)).filter(|_| failing_for >= period)
    }
}

/// Stopped services do not wait for other restores.
fn may_start(queue: &WorkQueue, wanted: &RestoreRun) -> bool {
    let running = || {
        queue
            .running()
            .filter_map(|(work, _)| if let Work::Restore { run, .. } = work { Some(run) } else { None })
    };
    running().all(|it| it.id != wanted.id)
        && (wanted.hold_id().is_some() || running().count() < MAX_CONCURRENT_STEPS)
}

impl Progress {
    fn next(&self, view: &LeaderView<'_>, now: Timestamp) -> Next {
        let (store, run, age) = (view.store, &self.run, now.since(self.since));
        let hold = run.hold_id().map(|id| store.hold(id).filter(|it| it.renewal.is_some()));
        let wait_until = |limit, reason| {
            if age < limit { Next::Wait } else { Next::Fail(RestoreFailureKind::TimedOut, reason) }
        };
        match (&run.state, &run.target) {
            (RestoreState::Done | RestoreState::Failed(_), _) if age < MAX_WAIT => Next::Wait,
            (RestoreState::Done | RestoreState::Failed(_), _) => Next::Forget,
            // The client has cancelled the restore.
            _ if hold == Some(None) => Next::Forget,
            (RestoreState::AwaitsKey, RestoreTarget::OtherNode(new))
                if store.volume(&new.volume).is_some_and(|it| {
                    it.owner.epoch != new.epoch
                        || it.owner.node.is_some_and(|it| view.observed.fleet.session(it).is_some())
                }) =>
            {
                Next::Fail(RestoreFailureKind::Rejected, "the volume is no longer on a lost node".to_owned())
            }
            (RestoreState::AwaitsKey, _) => {
                let is_unchanged =
                    hold.flatten().is_some_and(|it| it.volumes.values().all(|it| *it == HeldData::Old));
                wait_until(
                    if is_unchanged { HELD_KEY_TIMEOUT } else { MAX_WAIT },
                    "the new leader did not get the decryption key; repeat the restore with --identity FILE"
                        .to_owned(),
                )
            }
            (RestoreState::Running, _) if now < self.retry_at => Next::Wait,
            (RestoreState::Running, RestoreTarget::Held { stop_timeout }) => {
                let is_mounted = |name: &&String| {
                    store
                        .volume(name)
                        .and_then(|it| it.owner.node)
                        .is_some_and(|node| store.may_be_mounted_on(node, name))
                };
                run.volumes().find(is_mounted).map_or(Next::Work, |name| {
                    let limit = if stop_timeout.is_zero() { MAX_WAIT } else { MAX_WAIT.min(*stop_timeout) };
                    wait_until(
                        limit,
                        format!(
                            "timed out waiting for service {} to stop",
                            store.volume_users(name).join(", ")
                        ),
                    )
                })
            }
            (RestoreState::Running, RestoreTarget::Unused | RestoreTarget::OtherNode(_)) => Next::Work,
        }
    }
}
