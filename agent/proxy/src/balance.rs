//! Chooses the replica for each request of a route, and ejects replicas that serve worse than their peers.
//!
//! This is a state machine without I/O, clock or global randomness. A replica is *trusted* until a request goes badly.
//! It is then a *suspect*, and gets requests by lot. Only those count as evidence (`suspicion.rs`), so no pattern of bad
//! or slow requests makes a healthy replica look worse than its peers. An ejected replica returns through `probation.rs`.

mod choice;
mod outcomes;

mod peers;
mod probation;
mod prompt_urls;
mod sticky;
mod suspicion;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use swarm_model::{Ejection, EjectionReason};

pub use self::choice::{Candidates, Choice, RequestClass};
pub use self::outcomes::Outcome;
use self::peers::{Fault, PeerStats};
use self::probation::{Backoff, Probation};
use self::prompt_urls::PromptUrls;
pub use self::prompt_urls::RequestTarget;
use self::sticky::ServedUrls;
pub use self::sticky::Visitor;
use self::suspicion::{Evidence, Suspicion};
use crate::protocol::Backend;

/// A late replica counts as hung after this many unanswered requests in a row.
const UNANSWERED_FOR_HANG: u64 = 3;
/// The `retry` option may repeat one request in this many, and save up for a burst.
const REQUESTS_PER_RETRY: u32 = 5;
const MAX_SAVED_RETRIES: u32 = 10;

/// The replicas of one route. Indexes are those of the route's backends.
#[derive(Default)]
pub struct Balancer {
    replicas: Vec<Replica>,
    /// The number of replicas by revision.
    revision_sizes: BTreeMap<u64, usize>,
    /// The replicas of a canary are never ejected, because the update must see their failures.
    canary_revision: Option<u64>,
    /// Together, these two stay within [`Ejection::max_count`].
    suspects: BTreeMap<usize, Suspicion>,
    ejected: BTreeMap<usize, Probation>,
    peers: PeerStats,
    served_urls: ServedUrls,
    prompt_urls: PromptUrls,
    /// The number of requests that must still arrive to pay for past retries.
    retry_debt: u32,
}

#[derive(Clone, Copy)]
struct Replica {
    backend: Backend,
    /// The start of the slow start.
    admitted_at: Instant,
    missed: MissedResponses,
    backoff: Backoff,
}

/// Counts of a replica's requests since its last response.
#[derive(Clone, Copy, Default)]
struct MissedResponses {
    late: u64,
    unanswered: u64,
    /// The unanswered requests that cannot be long polls.
    stuck: u64,
}

impl Balancer {
    pub fn has_backends(&self, backends: &[Backend], canary_revision: Option<u64>) -> bool {
        self.canary_revision == canary_revision && self.replicas.iter().map(|it| &it.backend).eq(backends)
    }

    /// Returns the balancer for a new list of backends. Those that stay keep their state.
    pub fn successor(&self, backends: &[Backend], canary_revision: Option<u64>, now: Instant) -> Self {
        let known: HashMap<_, _> =
            self.replicas.iter().enumerate().map(|(index, it)| (it.backend.address, index)).collect();
        let mut next = Self {
            canary_revision,
            peers: self.peers,
            retry_debt: self.retry_debt,
            prompt_urls: self.prompt_urls.clone(),
            ..Self::default()
        };
        for &backend in backends {
            let new = Replica {
                backend,
                admitted_at: now,
                missed: MissedResponses::default(),
                backoff: Backoff::default(),
            };
            next.replicas.push(
                known.get(&backend.address).map_or(new, |old| Replica { backend, ..self.replicas[*old] }),
            );
            *next.revision_sizes.entry(backend.revision).or_default() += 1;
        }
        let kept =
            || backends.iter().enumerate().filter_map(|(index, it)| Some((index, known.get(&it.address)?)));
        let ejected = kept().filter_map(|(index, old)| Some((index, self.ejected.get(old)?.without_trial())));
        next.ejected = ejected.take(Ejection::max_count(backends.len())).collect();
        for (index, suspicion) in kept().filter_map(|(index, old)| Some((index, self.suspects.get(old)?))) {
            if next.may_suspect(index) {
                next.suspects.insert(index, suspicion.clone());
            }
        }
        next
    }

    /// Returns the ejections that a recent request has confirmed, each with its replica's revision.
    pub fn ejections(&self, now: Instant) -> impl Iterator<Item = (u64, Ejection)> {
        let confirmed = self.ejected.iter().filter(move |(_, it)| it.is_confirmed(now));
        confirmed.map(|(index, it)| (self.revision(*index), self.ejection(*index, &it.evidence)))
    }

    fn ejection(&self, index: usize, evidence: &Evidence) -> Ejection {
        let ((bad_requests, requests), (bad_peer_requests, peer_requests)) = (evidence.own, evidence.peers);
        let (address, reason) = (self.replicas[index].backend.address, self.reason(index, evidence));
        Ejection { address, reason, requests, bad_requests, peer_requests, bad_peer_requests }
    }

    pub fn may_be_long_poll(&self, choice: &Choice) -> bool {
        !self.prompt_urls.contains(choice.target)
    }

    /// Whether a bad attempt is repeated on another replica. `may_use_budget` is set if the `retry` option covers it.
    pub fn allows_retry(&mut self, choice: &Choice, class: RequestClass, may_use_budget: bool) -> bool {
        if class != RequestClass::Repeatable || choice.is_sticky() {
            return false;
        }
        let uses_budget = may_use_budget && self.retry_debt < MAX_SAVED_RETRIES * REQUESTS_PER_RETRY;
        self.retry_debt += if uses_budget { REQUESTS_PER_RETRY } else { 0 };
        uses_budget || choice.is_trial()
    }

    /// Returns a wait that exceeds the slowest recent response.
    pub fn longest_normal_wait(&self) -> Duration {
        self.peers.longest_normal_wait()
    }

    pub fn is_ejected(&self, index: usize) -> bool {
        self.ejected.contains_key(&index)
    }

    fn reason(&self, index: usize, evidence: &Evidence) -> EjectionReason {
        match evidence.fault {
            Fault::Error => EjectionReason::Errors,
            Fault::Late if self.replicas[index].missed.unanswered >= UNANSWERED_FOR_HANG => {
                EjectionReason::Hung
            }
            Fault::Late => EjectionReason::Slow,
        }
    }

    fn is_trusted(&self, index: usize) -> bool {
        !self.suspects.contains_key(&index) && !self.is_ejected(index)
    }

    fn revision(&self, index: usize) -> u64 {
        self.replicas[index].backend.revision
    }

    /// Returns a replica's even share of its revision's requests.
    fn even_share(&self, index: usize) -> f64 {
        1.0 / self.revision_sizes[&self.revision(index)] as f64
    }

    /// Whether the limits, for the route and for the replica's revision, allow one more replica that is not trusted.
    fn may_suspect(&self, index: usize) -> bool {
        let (revision, untrusted) =
            (self.revision(index), || self.suspects.keys().chain(self.ejected.keys()));
        self.canary_revision != Some(revision)
            && untrusted().count() < Ejection::max_count(self.replicas.len())
            && untrusted().filter(|it| self.revision(**it) == revision).count()
                < Ejection::max_count(self.revision_sizes[&revision])
    }
}
