//! Decides which new and resolved problems are posted to the alert webhook, and when.
//!
//! There is no queue: each attempt sends a part of the difference between the current problems and the replicated set of
//! announced problems. A message is recorded after its delivery, so it is repeated if the leader fails between the two.

mod changes;
mod outbox;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{AnnouncedProblem, Cluster, Timestamp};

use self::changes::{AlertInputs, ProblemTracker};
pub use self::outbox::{Outbox, ReceiverState};
use super::{Interval, Work, WorkQueue};
use crate::api::{AnyCommand, ClusterOverview, Problem};
use crate::store::Store;
use crate::views::LeaderView;

/// At most one message is sent in this time, which respects the per-second and per-minute limits of the chat services.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub enum Alert {
    /// A new problem, or a warning that has become critical.
    Firing(Box<Problem>),
    Resolved {
        id: String,
        sent: AnnouncedProblem,
    },
    /// An announced problem that is sent again, so that Alertmanager does not time it out.
    Repeated {
        id: String,
        sent: AnnouncedProblem,
        cause: String,
    },
    /// Checks a failing webhook when there is nothing else to send, because only a delivery clears the failure.
    Recovered,
    Test,
}

impl Alert {
    pub fn firing(problem: &Problem) -> Self {
        Self::Firing(Box::new(problem.clone()))
    }

    pub fn resolved(id: &str, sent: &AnnouncedProblem) -> Self {
        Self::Resolved { id: id.to_owned(), sent: sent.clone() }
    }

    /// The problem's ID, or an empty string if the alert is about no problem.
    pub fn id(&self) -> &str {
        match self {
            Self::Firing(problem) => &problem.id,
            Self::Resolved { id, .. } | Self::Repeated { id, .. } => id,
            Self::Recovered | Self::Test => "",
        }
    }

    pub fn is_critical(&self) -> bool {
        matches!(self, Self::Firing(problem) if !problem.is_warning)
    }
}

/// The alerts for the webhook of `cluster`. The shell sends as many of the first ones as fit in one message.
#[derive(Debug)]
pub struct AlertBatch {
    pub cluster: Arc<Cluster>,
    pub alerts: Vec<Alert>,
}

#[derive(Debug)]
pub struct SentAlerts {
    pub count: usize,
    pub verdict: Verdict,
    /// The text for `status`, if the message was not accepted.
    pub failure: String,
    /// The problems that the message announced, by ID.
    pub firing: BTreeMap<String, AnnouncedProblem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Accepted,
    /// The same request will fail again, unless someone changes the receiver.
    Rejected,
    TemporaryFailure {
        retry_after: Duration,
    },
}

#[derive(Default)]
pub(super) struct Alerts {
    check: Interval,
    elected_at: Timestamp,
    delivery: Option<(ProblemTracker, Outbox)>,
}

fn receiver_state(cluster: &Cluster) -> ReceiverState<'_> {
    ReceiverState { announced: &cluster.announced_problems, failure: cluster.alert_failure.as_deref() }
}

impl Alerts {
    pub fn is_due(&mut self, queue: &WorkQueue, store: &Store, now: Timestamp) -> bool {
        let has_webhook = store.cluster().is_some_and(|it| it.alert_webhook.is_some());
        self.delivery.take_if(|_| !has_webhook);
        has_webhook
            && self.check.tick(POLL_INTERVAL, now)
            && !queue.running().any(|(work, _)| matches!(work, Work::SendAlerts(_)))
    }

    pub fn schedule(
        &mut self,
        queue: &mut WorkQueue,
        view: &LeaderView<'_>,
        overview: &ClusterOverview,
        now: Timestamp,
    ) {
        let Some((cluster, url)) = view.store.cluster().and_then(|it| Some((it, it.alert_webhook.as_ref()?)))
        else {
            return;
        };
        self.delivery.take_if(|(_, outbox)| !outbox.is_for(url, cluster.alert_format));
        let (tracker, outbox) = self.delivery.get_or_insert_with(|| {
            (ProblemTracker::default(), Outbox::new(url.clone(), cluster.alert_format))
        });
        self.elected_at = view.observed.elected_at;
        let (state, elapsed) = (receiver_state(cluster), now.since(self.elected_at));
        let changes =
            tracker.compute_changes(&AlertInputs::from_overview(overview), state.announced, elapsed);
        let alerts = outbox.next_alerts(
            state,
            changes,
            overview.problems.iter().chain(&overview.rollbacks).chain(&overview.announced_notices),
            elapsed,
        );
        if !alerts.is_empty() {
            queue.start(Work::SendAlerts(AlertBatch { cluster: Arc::clone(cluster), alerts }), now);
        }
    }

    pub fn finish(&mut self, batch: &AlertBatch, sent: SentAlerts, now: Timestamp) -> Option<AnyCommand> {
        self.check = Interval(now);
        let (_, outbox) = self.delivery.as_mut()?;
        outbox
            .finish(receiver_state(&batch.cluster), &batch.alerts, sent, now.since(self.elected_at))
            .map(Into::into)
    }
}
