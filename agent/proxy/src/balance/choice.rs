//! Chooses a replica for a request. An ejection never leaves a request without one.

use std::time::{Duration, Instant};

use rand::RngExt;
use swarm_model::EjectionReason;

use super::peers::Fault;
use super::sticky::Visitor;
use super::{Balancer, RequestTarget};

/// A new or readmitted replica's weight rises from the minimum to 1 in this time.
const SLOW_START: Duration = Duration::from_secs(10);
const MIN_WEIGHT: f64 = 0.1;
/// The slow start yields if a peer has this many more requests in flight, or the peers are this often late.
const OVERLOAD_REQUESTS: usize = 16;
const OVERLOAD_LATE_RATE: f64 = 0.25;
/// A suspect gets this part of its even share, unless a peer has `BUSY_REQUESTS` more requests in flight.
const SUSPECT_WEIGHT: f64 = 0.4;
const BUSY_REQUESTS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestClass {
    /// A GET or HEAD without a body.
    Repeatable,
    Unrepeatable,
    /// A further attempt, which is never used to test a replica.
    Retry,
}

#[derive(Clone, Copy)]
pub struct Candidates<'a> {
    pub is_eligible: &'a dyn Fn(usize) -> bool,
    pub in_flight: &'a dyn Fn(usize) -> usize,
}

/// One attempt of a request. Its outcomes go to [`Balancer::record`].
#[derive(Debug, Clone, Copy)]
pub struct Choice {
    pub index: usize,
    /// The wait for response headers after which the attempt is late.
    pub late_after: Duration,
    pub visitor: Option<Visitor>,
    pub target: RequestTarget,
    pub(super) basis: Basis,
    pub(super) has_outcome: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Basis {
    Load,
    /// The request could go to a suspect instead of a trusted replica, with this probability.
    Lot {
        share: f64,
        is_suspect: bool,
    },
    Sticky,
    Trial,
}

impl Choice {
    pub fn is_trial(&self) -> bool {
        self.basis == Basis::Trial
    }

    pub fn is_sticky(&self) -> bool {
        self.basis == Basis::Sticky
    }
}

impl Balancer {
    /// Returns `None` only if no replica is eligible.
    pub fn choose(
        &mut self,
        candidates: Candidates<'_>,
        class: RequestClass,
        now: Instant,
        rng: &mut impl RngExt,
    ) -> Option<Choice> {
        let draw = |is_preferred: &dyn Fn(usize) -> bool, rng: &mut _| {
            let is_eligible = &|it| is_preferred(it) && (candidates.is_eligible)(it);
            self.better_of_two(Candidates { is_eligible, ..candidates }, now, rng)
        };
        let Some(peer) = draw(&|it| self.is_trusted(it), rng) else {
            let index = draw(&|it| !self.is_ejected(it), rng).or_else(|| draw(&|_| true, rng))?;
            return Some(self.start(index, Basis::Load, class));
        };
        let (index, basis) = match self.find_trial(candidates.is_eligible, class, now) {
            Some(index) => (index, Basis::Trial),
            None if class == RequestClass::Retry || self.suspects.is_empty() => (peer, Basis::Load),
            None => self.draw_lot(peer, candidates, rng),
        };
        Some(self.start(index, basis, class))
    }

    /// Chooses a sticky client's own replica. Returns `None` if the client must move, because the replica fails or hangs.
    pub fn choose_own(&mut self, index: usize, class: RequestClass, now: Instant) -> Option<Choice> {
        if self.ejected.get(&index).is_none_or(|it| self.reason(index, &it.evidence) == EjectionReason::Slow)
        {
            return Some(self.start(index, Basis::Sticky, class));
        }
        self.find_trial(&|it| it == index, class, now).map(|_| self.start(index, Basis::Trial, class))
    }

    fn start(&mut self, index: usize, basis: Basis, class: RequestClass) -> Choice {
        self.retry_debt = self.retry_debt.saturating_sub(u32::from(class != RequestClass::Retry));
        Choice {
            index,
            basis,
            late_after: self.peers.late_after(),
            visitor: None,
            target: RequestTarget::Page,
            has_outcome: false,
        }
    }

    fn find_trial(
        &mut self,
        is_eligible: &dyn Fn(usize) -> bool,
        class: RequestClass,
        now: Instant,
    ) -> Option<usize> {
        let count = self.ejected.len();
        let mut eligible =
            self.ejected.iter_mut().filter(|(index, _)| class != RequestClass::Retry && is_eligible(**index));
        eligible.find_map(|(index, it)| {
            it.start_trial(class == RequestClass::Repeatable, count, now).then_some(*index)
        })
    }

    /// Chooses between `peer` and the suspects of its revision. Their load has no say, because a replica that fails
    /// fast looks idle, and one that hangs would get too few requests to be judged.
    fn draw_lot(&self, peer: usize, candidates: Candidates<'_>, rng: &mut impl RngExt) -> (usize, Basis) {
        let Candidates { is_eligible, in_flight } = candidates;
        let suspects = || {
            self.suspects
                .keys()
                .copied()
                .filter(|it| self.revision(*it) == self.revision(peer) && is_eligible(*it))
        };
        let Some(others) = suspects().count().checked_sub(1) else { return (peer, Basis::Load) };
        let is_busy = suspects().all(|it| in_flight(peer) >= in_flight(it) + BUSY_REQUESTS);
        let each = self.even_share(peer) * if is_busy { 1.0 } else { SUSPECT_WEIGHT };
        let suspect = suspects().nth((rng.random::<f64>() / each) as usize);
        (
            suspect.unwrap_or(peer),
            Basis::Lot { share: each / (1.0 - each * others as f64), is_suspect: suspect.is_some() },
        )
    }

    /// Draws two distinct replicas, and returns the less busy one unless it is in its slow start.
    fn better_of_two(
        &self,
        candidates: Candidates<'_>,
        now: Instant,
        rng: &mut impl RngExt,
    ) -> Option<usize> {
        let Candidates { is_eligible, in_flight } = candidates;
        let first = self.draw(is_eligible, rng)?;
        let Some(second) = self.draw(&|it| it != first && is_eligible(it), rng) else { return Some(first) };
        // An update compares the revisions, so each must get its share whatever its load.
        let prefers_second =
            self.revision(first) == self.revision(second) && in_flight(second) < in_flight(first);
        let (better, other) = if prefers_second { (second, first) } else { (first, second) };
        let is_overloaded = || {
            in_flight(other) >= in_flight(better) + OVERLOAD_REQUESTS
                || self.peers.rate(Fault::Late) > OVERLOAD_LATE_RATE
        };
        let weight = self.weight(better, now);
        let yields =
            weight < 1.0 && !is_overloaded() && rng.random::<f64>() * self.weight(other, now) > weight;
        Some(if yields { other } else { better })
    }

    fn draw(&self, is_eligible: &dyn Fn(usize) -> bool, rng: &mut impl RngExt) -> Option<usize> {
        let count = self.replicas.len();
        let mut eligible = (0..count).filter(|it| is_eligible(*it));
        if count <= 1 {
            return eligible.next();
        }
        // Counting the eligible replicas is linear, so it happens only if the first draw misses.
        let first = Some(rng.random_range(0..count)).filter(|it| is_eligible(*it));
        first.or_else(|| eligible.clone().nth(rng.random_range(0..eligible.count().max(1))))
    }

    fn weight(&self, index: usize, now: Instant) -> f64 {
        let age = now.saturating_duration_since(self.replicas[index].admitted_at);
        (MIN_WEIGHT + (1.0 - MIN_WEIGHT) * age.as_secs_f64() / SLOW_START.as_secs_f64()).min(1.0)
    }
}
