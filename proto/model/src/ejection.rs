//! Replicas that a proxy has ejected, because they serve worse than their peers.

use std::fmt;
use std::net::SocketAddrV4;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A replica with this share of bad requests takes no load off its peers.
const OUTRIGHT_PERCENT: u64 = 80;

/// One proxy's ejection of one backend. The proxy sends this type as JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ejection {
    pub address: SocketAddrV4,
    pub reason: EjectionReason,
    /// The replica's requests from its first bad one until the ejection, and how many of them were bad.
    pub requests: u64,
    pub bad_requests: u64,
    /// The same counts for its peers, in the same period.
    pub peer_requests: u64,
    pub bad_peer_requests: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EjectionReason {
    Errors,
    /// The replica responds, so sticky clients keep it.
    Slow,
    Hung,
}

impl EjectionReason {
    pub fn name(self) -> &'static str {
        match self {
            Self::Errors => "errors",
            Self::Slow => "slow",
            Self::Hung => "hung",
        }
    }
}

impl Ejection {
    pub const DEFAULT_REPLACE_AFTER: Duration = Duration::from_mins(3);

    /// Returns how many of a service's replicas may be ejected at once: a minority, or one of two.
    pub fn max_count(replicas: usize) -> usize {
        (replicas.saturating_sub(1) / 2).max(usize::from(replicas > 1))
    }

    /// Like [`Self::max_count`], but a replica that still serves is ejected only within a third of the replicas.
    pub fn limit(&self, replicas: usize) -> usize {
        let fails_outright = self.reason != EjectionReason::Slow
            && self.bad_requests.saturating_mul(100) >= self.requests.saturating_mul(OUTRIGHT_PERCENT);
        Self::max_count(replicas).min(if fails_outright { replicas } else { (replicas / 3).max(1) })
    }
}

impl fmt::Display for Ejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, reason, requests, bad_requests, peer_requests, bad_peer_requests } = self;
        let outcome = match reason {
            EjectionReason::Errors => "failed",
            EjectionReason::Slow => "were late",
            EjectionReason::Hung => "got no response",
        };
        write!(
            f,
            "{bad_requests} of {requests} requests to port {} {outcome}, against {bad_peer_requests} of {peer_requests} \
             for the other replicas",
            address.port()
        )
    }
}
