//! Decides when the node sends a health report, and with which faults.

use std::time::{Duration, Instant};

use swarm_model::NodeFault;

/// An unchanged report is repeated this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// If the checks or the probes take this long for a round, they hang. Changes are then no longer reported, because every
/// report delays the moment at which the leader shows the node's health as unknown.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct ReportSchedule {
    checks: Round,
    probes: Round,
    last_report: Option<Report>,
}

/// The last result of a group of checks.
#[derive(Default)]
struct Round {
    faults: Vec<NodeFault>,
    ended_at: Option<Instant>,
}

struct Report {
    faults: Vec<NodeFault>,
    sent_at: Instant,
    has_urgent_faults: bool,
}

impl ReportSchedule {
    pub fn record_checks(&mut self, faults: Vec<NodeFault>, now: Instant) {
        self.checks = Round { faults, ended_at: Some(now) };
    }

    pub fn record_probes(&mut self, faults: Vec<NodeFault>, now: Instant) {
        self.probes = Round { faults, ended_at: Some(now) };
    }

    /// Returns the faults to report now. A change is due at once. Without `urgent` faults, the first report and each
    /// repetition wait for both the checks and the probes, so that the leader notices if either hangs.
    pub fn due_report(&mut self, urgent: &[NodeFault], now: Instant) -> Option<Vec<NodeFault>> {
        // Packet loss makes other probes of the same tunnel fail too, so omit faults with an urgent fault's scope.
        let is_explained = |fault: &NodeFault| urgent.iter().any(|it| it.scope == fault.scope);
        let others = self.probes.faults.iter().chain(&self.checks.faults).filter(|it| !is_explained(it));
        let faults: Vec<NodeFault> = urgent.iter().chain(others).cloned().collect();
        let has_urgent_faults = !urgent.is_empty();
        let oldest_round = self.checks.ended_at.min(self.probes.ended_at);
        let is_due = match &self.last_report {
            None => has_urgent_faults || oldest_round.is_some(),
            Some(last) if last.faults != faults => {
                let is_running = oldest_round.is_some_and(|at| now.duration_since(at) < HANG_TIMEOUT);
                is_running || has_urgent_faults || last.has_urgent_faults
            }
            Some(last) => {
                let is_current = has_urgent_faults || oldest_round.is_some_and(|at| at > last.sent_at);
                is_current && now.duration_since(last.sent_at) >= REPORT_INTERVAL
            }
        };
        if !is_due {
            return None;
        }
        self.last_report = Some(Report { faults: faults.clone(), sent_at: now, has_urgent_faults });
        Some(faults)
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{FaultScope, NodeCheck};

    use super::*;

    type Record = fn(&mut ReportSchedule, Vec<NodeFault>, Instant);
    /// Each pair has the group that still runs, and the group that hangs.
    const HANGS: [(Record, Record); 2] = [
        (ReportSchedule::record_checks, ReportSchedule::record_probes),
        (ReportSchedule::record_probes, ReportSchedule::record_checks),
    ];
    const SECOND: Duration = Duration::from_secs(1);

    fn tunnel_fault(detail: &str) -> Vec<NodeFault> {
        vec![NodeFault { check: NodeCheck::Tunnel, scope: FaultScope::Peer(1), detail: detail.to_owned() }]
    }

    /// Returns a schedule that has sent its first report at `now`, with these failed probes.
    fn reported(probes: Vec<NodeFault>, now: Instant) -> ReportSchedule {
        let mut schedule = ReportSchedule::default();
        schedule.record_probes(probes.clone(), now);
        assert_eq!(schedule.due_report(&[], now), None, "the host has not been checked");
        schedule.record_checks(Vec::new(), now);
        assert_eq!(schedule.due_report(&[], now), Some(probes));
        schedule
    }

    #[test]
    fn a_probe_that_succeeds_again_is_reported_while_the_checks_hang() {
        let now = Instant::now();
        let mut schedule = reported(tunnel_fault(""), now);
        let later = now + HANG_TIMEOUT - SECOND;
        schedule.record_probes(Vec::new(), later);
        assert_eq!(schedule.due_report(&[], later), Some(Vec::new()));
    }

    #[test]
    fn a_report_is_not_repeated_while_the_checks_or_the_probes_hang() {
        for (running, hanging) in HANGS {
            let now = Instant::now();
            let mut schedule = reported(Vec::new(), now);
            running(&mut schedule, Vec::new(), now + SECOND);
            assert_eq!(schedule.due_report(&[], now + REPORT_INTERVAL), None);
            hanging(&mut schedule, Vec::new(), now + SECOND);
            assert_eq!(schedule.due_report(&[], now + REPORT_INTERVAL / 2), None);
            assert_eq!(schedule.due_report(&[], now + REPORT_INTERVAL), Some(Vec::new()));
        }
    }

    #[test]
    fn changing_results_do_not_hide_a_hang() {
        for (running, hanging) in HANGS {
            for period in 1..=120 {
                let start = Instant::now();
                let mut schedule = reported(Vec::new(), start);
                for second in 1..=600 {
                    let now = start + SECOND * second;
                    running(&mut schedule, tunnel_fault(&(second / period).to_string()), now);
                    let is_sent = schedule.due_report(&[], now).is_some();
                    let has_changed = second == 1 || second % period == 0;
                    assert_eq!(is_sent, has_changed && now < start + HANG_TIMEOUT, "{second} s, {period} s");
                }
                let end = start + SECOND * 601;
                hanging(&mut schedule, Vec::new(), end);
                assert_eq!(schedule.due_report(&[], end), Some(tunnel_fault(&(600 / period).to_string())));
            }
        }
    }

    #[test]
    fn the_start_and_the_end_of_an_urgent_fault_are_reported_during_a_hang() {
        let (start, loss) = (Instant::now(), tunnel_fault("20% of packets"));
        let (mut schedule, now) = (reported(Vec::new(), start), start + HANG_TIMEOUT);
        assert_eq!(schedule.due_report(&loss, now), Some(loss.clone()));
        assert_eq!(schedule.due_report(&[], now), Some(Vec::new()));
        schedule.record_probes(tunnel_fault(""), now);
        assert_eq!(schedule.due_report(&[], now + REPORT_INTERVAL), None);
    }

    #[test]
    fn an_urgent_fault_replaces_others_of_its_scope_and_is_repeated_while_everything_hangs() {
        let (now, loss) = (Instant::now(), tunnel_fault("20% of packets"));
        let mut schedule = reported(tunnel_fault(""), now);
        assert_eq!(schedule.due_report(&loss, now), Some(loss.clone()));
        assert_eq!(schedule.due_report(&loss, now + REPORT_INTERVAL / 2), None);
        assert_eq!(schedule.due_report(&loss, now + REPORT_INTERVAL), Some(loss.clone()));
    }
}
