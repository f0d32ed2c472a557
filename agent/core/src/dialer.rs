//! Chooses which manager to connect to, and when to retry.
//!
//! A redirect to the leader is followed at once. After any other disconnect, the next manager in the list is tried
//! after a jittered delay, which doubles with each pass through the list up to a maximum. Unreachable managers share
//! one delay, so a pass reaches a live manager in the same time however many are dead.
//!
//! An unresponsive leader is skipped until the others have had time to elect a new one. They keep redirecting to it
//! until then, and a connection to a dead host hangs instead of being refused.

use std::time::Duration;

use swarm_model::Timestamp;

use crate::{CloseReason, SessionId};

/// The first and the longest retry delay; for unreachable managers, per pass through the list. The maximum is a few
/// election times, and well below the 3 s after which a new leader marks an unresponsive node as down.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The retry delay after the node was removed from the cluster. Normally the daemon stops the agent before then.
const REMOVED_RETRY_DELAY: Duration = Duration::from_secs(600);
/// How long a failed leader is skipped, so that a new one can be elected. It is then retried, in case it recovered.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
/// The maximum number of consecutive redirects without a delay. More than that means that the managers disagree.
const MAX_REDIRECTS: u32 = 3;

/// The state of the node's connection to the managers, as shown to the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionStatus {
    pub link: LinkState,
    /// Why the last session ended. Empty if no session has ended yet, or a new session is up.
    pub last_error: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkState {
    Down,
    Connecting { manager: String },
    Up { manager: String },
}

#[derive(Debug)]
pub(crate) struct Dialer {
    state: DialerState,
    managers: Vec<String>,
    next_manager_index: usize,
    /// The leader's address from the last redirect.
    leader: Option<String>,
    /// The leader whose session failed, and the time until which it is skipped.
    failed_leader: Option<(String, Timestamp)>,
    redirect_count: u32,
    /// The number of consecutive connection attempts that ended before a manager accepted the registration.
    failures: u32,
    /// Whether the last session ended because the node is no longer a member of the cluster.
    is_removed: bool,
    last_session_id: u64,
    jitter: SplitMix64,
    last_error: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DialerState {
    Down,
    Connecting {
        session: SessionId,
        manager: String,
    },
    /// The connection is open and the registration has been sent.
    Open {
        session: SessionId,
        manager: String,
        welcomed: bool,
    },
}

impl Dialer {
    pub fn new(managers: Vec<String>, seed: u64) -> Self {
        let mut jitter = SplitMix64(seed);
        // Start at a random index, so that nodes with the same list do not all connect to the same manager.
        let next_manager_index = jitter.next_below(managers.len().max(1) as u64) as usize;
        Self {
            state: DialerState::Down,
            managers,
            next_manager_index,
            leader: None,
            failed_leader: None,
            redirect_count: 0,
            failures: 0,
            is_removed: false,
            last_session_id: 0,
            jitter,
            last_error: String::new(),
        }
    }

    /// Returns the new attempt's session ID and manager address, or `None` if no manager is known or a dial is active.
    pub fn dial(&mut self, now: Timestamp) -> Option<(SessionId, String)> {
        if self.state != DialerState::Down {
            return None;
        }
        let manager = match self.leader.take() {
            Some(leader) => leader,
            None => self.next_manager(now)?,
        };
        self.last_session_id += 1;
        let session = SessionId(self.last_session_id);
        self.state = DialerState::Connecting { session, manager: manager.clone() };
        Some((session, manager))
    }

    fn next_manager(&mut self, now: Timestamp) -> Option<String> {
        let count = self.managers.len();
        let others = (0..count).map(|step| self.next_manager_index.wrapping_add(step) % count);
        let responsive = others.clone().find(|&index| !self.is_failed_leader(now, &self.managers[index]));
        let index = responsive.or_else(|| others.clone().next())?;
        self.next_manager_index = index + 1;
        Some(self.managers[index].clone())
    }

    fn is_failed_leader(&self, now: Timestamp, manager: &str) -> bool {
        self.failed_leader.as_ref().is_some_and(|(failed, until)| failed == manager && now < *until)
    }

    /// Records that the connection is open. Returns `false` if `session` is not the current attempt.
    pub fn record_opened(&mut self, session: SessionId) -> bool {
        match &self.state {
            DialerState::Connecting { session: current, manager } if *current == session => {
                self.state = DialerState::Open { session, manager: manager.clone(), welcomed: false };
                true
            }
            DialerState::Down | DialerState::Connecting { .. } | DialerState::Open { .. } => false,
        }
    }

    /// Records that the manager has accepted the registration, and stores its list of managers.
    pub fn record_welcome(&mut self, managers: &[String]) {
        if let DialerState::Open { welcomed, .. } = &mut self.state {
            *welcomed = true;
        }
        self.failures = 0;
        self.redirect_count = 0;
        self.is_removed = false;
        self.last_error.clear();
        if !managers.is_empty() {
            self.set_managers(managers);
        }
    }

    pub fn is_removed(&self) -> bool {
        self.is_removed
    }

    pub fn managers(&self) -> &[String] {
        &self.managers
    }

    pub fn set_managers(&mut self, managers: &[String]) {
        self.managers = managers.to_vec();
    }

    /// Resets the retry delay and restarts at the first manager. Returns `false` if connecting or connected.
    pub fn reset_backoff(&mut self) -> bool {
        self.failures = 0;
        self.next_manager_index = 0;
        self.state == DialerState::Down
    }

    /// Records the end of a session and returns when to retry. Returns `None` if `session` is not the current one.
    pub fn record_closed(
        &mut self,
        now: Timestamp,
        session: SessionId,
        reason: CloseReason,
    ) -> Option<Timestamp> {
        if self.current_session() != Some(session) {
            return None;
        }
        let was_up = self.active_session().is_some();
        self.is_removed = reason == CloseReason::Removed;
        if let DialerState::Connecting { manager, .. } | DialerState::Open { manager, .. } =
            std::mem::replace(&mut self.state, DialerState::Down)
        {
            self.skip_manager(&manager);
            if was_up && matches!(reason, CloseReason::Failed(_)) {
                self.failed_leader = Some((manager, now + ELECTION_WAIT));
            }
        }
        match reason {
            CloseReason::NotLeader { leader: Some(leader) }
                if self.redirect_count < MAX_REDIRECTS && !self.is_failed_leader(now, &leader) =>
            {
                self.redirect_count += 1;
                self.leader = Some(leader);
                Some(now)
            }
            CloseReason::NotLeader { .. } => {
                self.redirect_count = 0;
                Some(self.back_off(now, 1, "the cluster has no leader".to_owned()))
            }
            CloseReason::Removed => {
                self.last_error = "this node was removed from the cluster".to_owned();
                Some(now + REMOVED_RETRY_DELAY)
            }
            CloseReason::Left => Some(self.back_off(now, 1, "this node left the cluster".to_owned())),
            CloseReason::Failed(error) => Some(self.back_off(now, self.manager_count(), error)),
        }
    }

    /// Ensures that `manager`, whose session has just ended, is not the next one to be tried.
    fn skip_manager(&mut self, manager: &str) {
        let index = self.next_manager_index % self.managers.len().max(1);
        if self.managers.get(index).is_some_and(|next| next == manager) {
            self.next_manager_index = index + 1;
        }
    }

    fn manager_count(&self) -> u32 {
        u32::try_from(self.managers.len().max(1)).unwrap_or(u32::MAX)
    }

    /// Records a failure and returns the time of the next attempt. The delay is divided among `share` managers.
    fn back_off(&mut self, now: Timestamp, share: u32, error: String) -> Timestamp {
        self.last_error = error;
        let rounds = self.failures / self.manager_count();
        self.failures = self.failures.saturating_add(1);
        let longest = swarm_model::backoff(MIN_BACKOFF, MAX_BACKOFF, rounds) / share;
        let micros = u64::try_from(longest.as_micros()).expect("seconds");
        // The jitter spreads out the nodes' attempts. Waiting at least half of the delay prevents rapid retries.
        now + Duration::from_micros(micros / 2 + self.jitter.next_below(micros / 2 + 1))
    }

    /// Returns the current session, including one that is still connecting.
    pub fn current_session(&self) -> Option<SessionId> {
        match &self.state {
            DialerState::Down => None,
            DialerState::Connecting { session, .. } | DialerState::Open { session, .. } => Some(*session),
        }
    }

    pub fn active_session(&self) -> Option<SessionId> {
        match &self.state {
            DialerState::Open { session, welcomed: true, .. } => Some(*session),
            DialerState::Down | DialerState::Connecting { .. } | DialerState::Open { .. } => None,
        }
    }

    /// Returns the session if the registration has been sent.
    pub fn registered_session(&self) -> Option<SessionId> {
        match &self.state {
            DialerState::Open { session, .. } => Some(*session),
            DialerState::Down | DialerState::Connecting { .. } => None,
        }
    }

    pub fn connection_status(&self) -> ConnectionStatus {
        let link = match &self.state {
            DialerState::Down => LinkState::Down,
            DialerState::Connecting { manager, .. } | DialerState::Open { manager, welcomed: false, .. } => {
                LinkState::Connecting { manager: manager.clone() }
            }
            DialerState::Open { manager, welcomed: true, .. } => LinkState::Up { manager: manager.clone() },
        };
        ConnectionStatus { link, last_error: self.last_error.clone() }
    }
}

/// Steele, Lea and Flood's SplitMix64 generator. It is only used for jitter.
#[derive(Debug)]
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `bound`, which must not be 0. The modulo bias is negligible for such small bounds.
    fn next_below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialer() -> Dialer {
        Dialer::new(vec!["a:1".to_owned(), "b:1".to_owned()], 7)
    }

    fn fail(dialer: &mut Dialer, reason: CloseReason) -> Duration {
        let (session, _) = dialer.dial(Timestamp::ZERO).unwrap();
        dialer.record_closed(Timestamp::ZERO, session, reason).unwrap().since(Timestamp::ZERO)
    }

    #[test]
    fn retry_delays_grow_to_a_maximum_and_managers_are_tried_in_turn() {
        let mut dialer = dialer();
        let mut seen = Vec::new();
        for attempt in 0..12 {
            let (session, manager) = dialer.dial(Timestamp::ZERO).unwrap();
            seen.push(manager);
            let at = dialer
                .record_closed(Timestamp::ZERO, session, CloseReason::Failed("refused".to_owned()))
                .unwrap();
            let longest = (MIN_BACKOFF * 2u32.pow(attempt / 2)).min(MAX_BACKOFF) / 2;
            let pause = at.since(Timestamp::ZERO);
            assert!(pause >= longest / 2 && pause <= longest, "{attempt}: {pause:?}");
        }
        assert!(seen.windows(2).all(|pair| pair[0] != pair[1]), "{seen:?}");
    }

    #[test]
    fn only_a_limited_number_of_redirects_is_followed_without_a_delay() {
        let mut dialer = dialer();
        let redirect = || CloseReason::NotLeader { leader: Some("leader:1".to_owned()) };
        for _ in 0..MAX_REDIRECTS {
            assert_eq!(fail(&mut dialer, redirect()), Duration::ZERO);
        }
        assert!(fail(&mut dialer, redirect()) > Duration::ZERO);
        assert_eq!(fail(&mut dialer, redirect()), Duration::ZERO);
        assert_eq!(dialer.dial(Timestamp::ZERO).unwrap().1, "leader:1");
    }

    #[test]
    fn an_unresponsive_leader_is_not_retried_before_the_other_managers() {
        for leader in ["a:1", "b:1"] {
            let mut dialer = dialer();
            fail(&mut dialer, CloseReason::NotLeader { leader: Some(leader.to_owned()) });
            let (session, _) = dialer.dial(Timestamp::ZERO).unwrap();
            assert!(dialer.record_opened(session));
            dialer.record_welcome(&[]);
            dialer.record_closed(Timestamp::ZERO, session, CloseReason::Failed("silent".to_owned()));
            assert_ne!(dialer.dial(Timestamp::ZERO).unwrap().1, leader);
        }
    }

    #[test]
    fn an_unresponsive_leader_is_skipped_until_another_is_elected() {
        let mut dialer = Dialer::new(["a:1", "b:1", "c:1"].map(str::to_owned).to_vec(), 7);
        let named = || CloseReason::NotLeader { leader: Some("a:1".to_owned()) };
        fail(&mut dialer, named());
        let (session, _) = dialer.dial(Timestamp::ZERO).unwrap();
        assert!(dialer.record_opened(session));
        dialer.record_welcome(&[]);
        dialer.record_closed(Timestamp::ZERO, session, CloseReason::Failed("silent".to_owned()));
        // The other managers have not noticed the leader's failure yet.
        for _ in 0..5 {
            let (session, manager) = dialer.dial(Timestamp::ZERO).unwrap();
            assert_ne!(manager, "a:1");
            assert!(dialer.record_closed(Timestamp::ZERO, session, named()) > Some(Timestamp::ZERO));
        }
        let later = Timestamp::ZERO + ELECTION_WAIT;
        let (session, _) = dialer.dial(later).unwrap();
        dialer.record_closed(later, session, named());
        assert_eq!(dialer.dial(later).unwrap().1, "a:1");
    }

    #[test]
    fn events_of_an_old_session_are_ignored() {
        let mut dialer = dialer();
        let (old, _) = dialer.dial(Timestamp::ZERO).unwrap();
        dialer.record_closed(Timestamp::ZERO, old, CloseReason::NotLeader { leader: None });
        let (new, _) = dialer.dial(Timestamp::ZERO).unwrap();
        assert!(!dialer.record_opened(old));
        assert_eq!(dialer.record_closed(Timestamp::ZERO, old, CloseReason::NotLeader { leader: None }), None);
        assert!(dialer.record_opened(new));
    }
}
