//! Decides when the node sends a health report, and with which faults.

use std::time::{Duration, Instant};

use swarm_model::NodeFault;

/// An unchanged report is repeated this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct ReportSchedule {
    checks: Round,
    probes: Round,
    last_report: Option<(Instant, Vec<NodeFault>)>,
}

/// The last result of a group of checks.
#[derive(Default)]
struct Round {
    faults: Vec<NodeFault>,
    /// Whether the round ended after the last report.
    is_new: bool,
}

impl ReportSchedule {
    pub fn record_checks(&mut self, faults: Vec<NodeFault>) {
        self.checks = Round { faults, is_new: true };
    }

    pub fn record_probes(&mut self, faults: Vec<NodeFault>) {
        self.probes = Round { faults, is_new: true };
    }

    /// Returns the faults to report now. A change is due at once. Without `urgent` faults, the first report and each
    /// repetition wait for both the checks and the probes, so that the leader notices if either hangs.
    pub fn due_report(&mut self, urgent: &[NodeFault], now: Instant) -> Option<Vec<NodeFault>> {
        // Packet loss makes other probes of the same tunnel fail too, so omit faults with an urgent fault's scope.
        let is_explained = |fault: &NodeFault| urgent.iter().any(|it| it.scope == fault.scope);
        let others = self.probes.faults.iter().chain(&self.checks.faults).filter(|it| !is_explained(it));
        let faults: Vec<NodeFault> = urgent.iter().chain(others).cloned().collect();
        let is_current = !urgent.is_empty() || self.checks.is_new && self.probes.is_new;
        let is_due = self.last_report.as_ref().map_or(is_current, |(at, known)| {
            *known != faults || is_current && now.duration_since(*at) >= REPORT_INTERVAL
        });
        if !is_due {
            return None;
        }
        (self.checks.is_new, self.probes.is_new) = (false, false);
        self.last_report = Some((now, faults.clone()));
        Some(faults)
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{FaultScope, NodeCheck};

    use super::*;

    type Record = fn(&mut ReportSchedule, Vec<NodeFault>);

    fn tunnel_fault(detail: &str) -> Vec<NodeFault> {
        vec![NodeFault { check: NodeCheck::Tunnel, scope: FaultScope::Peer(1), detail: detail.to_owned() }]
    }

    /// Returns a schedule that has sent its first report at `now`, with these failed probes.
    fn reported(probes: Vec<NodeFault>, now: Instant) -> ReportSchedule {
        let mut schedule = ReportSchedule::default();
        schedule.record_probes(probes.clone());
        assert_eq!(schedule.due_report(&[], now), None, "the host has not been checked");
        schedule.record_checks(Vec::new());
        assert_eq!(schedule.due_report(&[], now), Some(probes));
        schedule
    }

    #[test]
    fn a_probe_that_succeeds_again_is_reported_while_the_checks_hang() {
        let now = Instant::now();
        let mut schedule = reported(tunnel_fault(""), now);
        schedule.record_probes(Vec::new());
        assert_eq!(schedule.due_report(&[], now), Some(Vec::new()));
    }

    #[test]
    fn a_report_is_not_repeated_while_the_checks_or_the_probes_hang() {
        let (checks, probes): (Record, Record) =
            (ReportSchedule::record_checks, ReportSchedule::record_probes);
        for (running, hanging) in [(checks, probes), (probes, checks)] {
            let now = Instant::now();
            let mut schedule = reported(Vec::new(), now);
            running(&mut schedule, Vec::new());
            assert_eq!(schedule.due_report(&[], now + REPORT_INTERVAL), None);
            hanging(&mut schedule, Vec::new());
            assert_eq!(schedule.due_report(&[], now + REPORT_INTERVAL / 2), None);
            assert_eq!(schedule.due_report(&[], now + REPORT_INTERVAL), Some(Vec::new()));
        }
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
