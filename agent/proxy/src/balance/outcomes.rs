//! Moves replicas between trust, suspicion and ejection, by the outcomes of their requests.

use std::time::{Duration, Instant};

use rand::RngExt;

use super::choice::{Basis, Choice};
use super::peers::Fault;
use super::probation::Probation;
use super::suspicion::{Evidence, Suspicion};
use super::{Balancer, MissedResponses, UNANSWERED_FOR_HANG};

/// If the trusted replicas are this bad, no replica is an outlier, and all ejections end.
const COLLAPSE_RATE: f64 = 0.75;

/// An attempt has at least one outcome. It may be late and then get a response, whose body may then fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Response headers without a server error arrived, this long after the end of the request.
    Response(Duration),
    Failed,
    /// [`Choice::late_after`] has passed without response headers.
    Late,
    /// A late request has waited for much longer, or its client has left.
    Unanswered,
    /// The attempt ended for a reason that says nothing about the replica.
    Cancelled,
}

impl Balancer {
    pub fn record(&mut self, choice: &mut Choice, outcome: Outcome, now: Instant, rng: &mut impl RngExt) {
        let (index, is_first) = (choice.index, !std::mem::replace(&mut choice.has_outcome, true));
        if is_first && choice.is_trial() {
            self.ejected.entry(index).and_modify(|it| *it = it.without_trial());
        }
        if is_first && outcome != Outcome::Cancelled && !self.is_ejected(index) {
            match self.suspects.get_mut(&index) {
                Some(suspicion) => suspicion.counts.requests += 1,
                None => self.peers.count_request(),
            }
        }
        match outcome {
            Outcome::Response(latency) => {
                self.replicas[index].missed = MissedResponses::default();
                self.prompt_urls.record_response(choice.target, is_first);
                if self.is_trusted(index) {
                    self.peers.record_latency(latency);
                }
                if is_first {
                    self.record_success(choice, now);
                }
            }
            Outcome::Failed => self.record_fault(choice, Fault::Error, now, rng),
            Outcome::Late => {
                self.replicas[index].missed.late += 1;
                self.record_fault(choice, Fault::Late, now, rng);
            }
            Outcome::Unanswered => {
                self.replicas[index].missed.unanswered += 1;
                self.replicas[index].missed.stuck += u64::from(!self.may_be_long_poll(choice));
                if let Some(evidence) = self.evidence_of_freeze(index) {
                    self.eject(index, evidence, now, rng);
                }
            }
            Outcome::Cancelled => {}
        }
    }

    fn record_success(&mut self, choice: &Choice, now: Instant) {
        let index = choice.index;
        if let Some(url) = choice.visitor.and_then(|it| it.url) {
            self.served_urls.insert(url, index);
        }
        if let Some(suspicion) = self.suspects.get_mut(&index) {
            suspicion.record_success();
            self.suspects.retain(|_, it| !it.is_cleared());
        } else if let Some(probation) = self.ejected.get_mut(&index)
            && probation.counts(choice, now)
            && probation.record_success()
        {
            let suspicion = Suspicion::after_probation(probation.evidence.fault, &self.peers);
            self.ejected.remove(&index);
            self.replicas[index].admitted_at = now;
            if self.may_suspect(index) {
                self.suspects.insert(index, suspicion);
            }
        }
    }

    fn record_fault(&mut self, choice: &Choice, fault: Fault, now: Instant, rng: &mut impl RngExt) {
        let index = choice.index;
        let evidence = match self.ejected.get_mut(&index) {
            Some(probation) => {
                let has_failed =
                    probation.counts(choice, now) && probation.record_failure(self.peers.rate(fault));
                has_failed.then_some(probation.evidence)
            }
            None if self.suspects.contains_key(&index) => self.record_suspect_fault(choice, fault),
            None => return self.record_trusted_fault(choice, fault),
        };
        if let Some(evidence) = evidence {
            self.eject(index, evidence, now, rng);
        }
    }

    /// Patient clients all end up waiting for a frozen replica, so no further request comes for the sequential test.
    fn evidence_of_freeze(&self, index: usize) -> Option<Evidence> {
        let stuck = self.replicas[index].missed.stuck;
        let suspicion = self.suspects.get(&index).filter(|_| stuck >= UNANSWERED_FOR_HANG)?;
        let peers = self.replicas.iter().filter(|it| it.backend.revision == self.revision(index));
        let responsive = peers.clone().filter(|it| it.missed.late == 0).count();
        let evidence = Evidence { own: (stuck, stuck), ..suspicion.evidence(Fault::Late, &self.peers) };
        (responsive * 2 >= peers.count()).then_some(evidence)
    }

    /// Starts or restarts a probation. A replica above the limit stays a suspect.
    fn eject(&mut self, index: usize, evidence: Evidence, now: Instant, rng: &mut impl RngExt) {
        let (ejection, revision) = (self.ejection(index, &evidence), self.revision(index));
        let ejected_peers = self.ejected.keys().filter(|it| self.revision(**it) == revision).count();
        let is_allowed = self.ejected.len() < ejection.limit(self.replicas.len())
            && ejected_peers < ejection.limit(self.revision_sizes[&revision]);
        if is_allowed || self.is_ejected(index) {
            self.suspects.remove(&index);
            self.ejected.insert(index, Probation::new(evidence, &mut self.replicas[index].backoff, now, rng));
        }
    }

    fn record_suspect_fault(&mut self, choice: &Choice, fault: Fault) -> Option<Evidence> {
        let even_share = self.even_share(choice.index);
        let suspicion = self.suspects.get_mut(&choice.index)?;
        suspicion.counts.faults[fault as usize] += 1;
        let share = match choice.basis {
            Basis::Lot { share, is_suspect: true } => share,
            // A sticky client was drawn once, so it counts once, unless a peer serves the same URL.
            Basis::Sticky => {
                let visitor = choice.visitor?;
                let works_elsewhere =
                    visitor.url.is_some_and(|url| self.served_urls.take_from_peer(url, choice.index));
                (suspicion.add_client(visitor.client) || works_elsewhere).then_some(even_share)?
            }
            Basis::Lot { is_suspect: false, .. } | Basis::Load | Basis::Trial => return None,
        };
        suspicion.record_own_fault(fault, share, &self.peers)
    }

    fn record_trusted_fault(&mut self, choice: &Choice, fault: Fault) {
        let (index, revision) = (choice.index, self.revision(choice.index));
        let share = match choice.basis {
            Basis::Lot { share, .. } => share,
            Basis::Load | Basis::Sticky | Basis::Trial => self.even_share(index),
        };
        let is_peer = |other: usize| self.replicas[other].backend.revision == revision;
        for (_, suspicion) in self.suspects.iter_mut().filter(|(other, _)| is_peer(**other)) {
            suspicion.record_peer_fault(fault, share, &self.peers);
        }
        if !self.may_suspect(index) {
            self.suspects.retain(|other, it| !(is_peer(*other) && it.is_weak()));
        }
        self.peers.count_fault(fault);
        if self.peers.rate(fault) > COLLAPSE_RATE {
            self.ejected.clear();
        }
        if self.may_suspect(index) {
            self.suspects.insert(index, Suspicion::after_fault(fault, &self.peers));
        }
    }
}
