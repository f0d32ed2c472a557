//! The sequential test that decides whether a suspect is worse than its peers.
//!
//! If all replicas are alike, a bad request lands on the suspect with the probability of the lot, whatever the clients
//! send. The odds are a likelihood ratio against that hypothesis, so they grow n-fold with a probability below 1/n.

use super::peers::{Counts, Fault, PeerStats};

const INITIAL_ODDS: f64 = 3.0;
const EJECTION_ODDS: f64 = 300_000.0;
/// A readmitted replica is ejected again after two or three bad requests.
const READMITTED_ODDS: f64 = 10_000.0;
const SUCCESS_FACTOR: f64 = 0.8;
/// The number of clients that are remembered. It is enough to eject one of two replicas.
const MAX_CLIENTS: usize = 32;

#[derive(Clone)]
pub struct Suspicion {
    /// Indexed by [`Fault`]. Odds of 1 mean no suspicion.
    odds: [f64; 2],
    pub counts: Counts,
    peers_at_start: Counts,
    /// The sticky clients whose bad requests were counted.
    clients: Vec<u64>,
}

/// The bad and all requests during a suspicion.
#[derive(Clone, Copy)]
pub struct Evidence {
    pub fault: Fault,
    pub own: (u64, u64),
    pub peers: (u64, u64),
}

impl Suspicion {
    pub fn after_fault(fault: Fault, peers: &PeerStats) -> Self {
        let mut suspicion = Self::with_odds(fault, INITIAL_ODDS, peers);
        (suspicion.counts.requests, suspicion.counts.faults[fault as usize]) = (1, 1);
        suspicion
    }

    pub fn after_probation(fault: Fault, peers: &PeerStats) -> Self {
        Self::with_odds(fault, READMITTED_ODDS, peers)
    }

    fn with_odds(fault: Fault, odds: f64, peers: &PeerStats) -> Self {
        let odds = Fault::ALL.map(|it| if it == fault { odds } else { 1.0 });
        Self { odds, counts: Counts::default(), peers_at_start: peers.counts, clients: Vec::new() }
    }

    pub fn is_cleared(&self) -> bool {
        self.odds.iter().all(|it| *it <= 1.0)
    }

    /// Whether the requests since the start have spoken for the suspect.
    pub fn is_weak(&self) -> bool {
        self.odds.iter().all(|it| *it < INITIAL_ODDS)
    }

    pub fn record_success(&mut self) {
        Fault::ALL.into_iter().for_each(|fault| self.multiply(fault, SUCCESS_FACTOR));
    }

    /// Records a bad request that had the probability `share` of going to the suspect, but went to a peer.
    pub fn record_peer_fault(&mut self, fault: Fault, share: f64, peers: &PeerStats) {
        self.multiply(fault, (1.0 - share_of_faults(share, peers.rate(fault))) / (1.0 - share));
    }

    /// Records a bad request that went to the suspect with the probability `share`. Returns the evidence once it suffices.
    pub fn record_own_fault(&mut self, fault: Fault, share: f64, peers: &PeerStats) -> Option<Evidence> {
        self.multiply(fault, share_of_faults(share, peers.rate(fault)) / share);
        (self.odds[fault as usize] >= EJECTION_ODDS).then(|| self.evidence(fault, peers))
    }

    pub fn evidence(&self, fault: Fault, peers: &PeerStats) -> Evidence {
        let since = |start: Counts, end: Counts| {
            let faults = end.faults[fault as usize] - start.faults[fault as usize];
            (faults, (end.requests - start.requests).max(faults))
        };
        Evidence {
            fault,
            own: since(Counts::default(), self.counts),
            peers: since(self.peers_at_start, peers.counts),
        }
    }

    /// Remembers a client, and returns whether it is new.
    pub fn add_client(&mut self, client: u64) -> bool {
        let is_new = self.clients.len() < MAX_CLIENTS && !self.clients.contains(&client);
        self.clients.extend(is_new.then_some(client));
        is_new
    }

    fn multiply(&mut self, fault: Fault, factor: f64) {
        self.odds[fault as usize] = (self.odds[fault as usize] * factor).clamp(1.0, EJECTION_ODDS);
    }
}

/// Returns the share of all faults that a broken replica would have, if it gets `share` of the requests.
fn share_of_faults(share: f64, peer_rate: f64) -> f64 {
    share / (share + (1.0 - share) * peer_rate)
}
