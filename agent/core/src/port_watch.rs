//! The TCP listeners of one run of a container, and what they mean for its readiness.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{Assignment, PortStatus, WaivablePorts};

use crate::expected_ports::ListenerProgress;

/// The time that a container without a health check gets to listen on ports that are not required.
pub(crate) const LISTEN_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The time that a starting task, which already serves on another port, still gets to open a waivable port.
const WAIVER_DELAY: Duration = Duration::from_secs(5);
/// A missing port is reported only after this time, so that an ordinary start causes no extra report.
const REPORT_MISSING_AFTER: Duration = Duration::from_secs(1);
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(2);
/// Requests may be waiting for a service that can sleep, so its scan interval is only this fraction of its age.
const WAKE_SCAN_DIVISOR: u32 = 16;
/// Pairs of a container age and the longest scan interval for containers below that age.
const SCAN_INTERVALS: [(Duration, Duration); 3] = [
    (LISTEN_GRACE_PERIOD, Duration::from_millis(50)),
    (Duration::from_mins(1), Duration::from_millis(250)),
    (Duration::from_mins(10), Duration::from_secs(1)),
];
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The scan interval for `FAST_SCAN_PERIOD` after a port opens or closes, which outlasts an update's monitoring.
const FAST_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const FAST_SCAN_PERIOD: Duration = Duration::from_secs(10);
/// The bounds of the interval for a container whose listeners are only reported. It is half of the container's age.
pub(crate) const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(250);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// With the interval of the scans, this gives a search for clients at least every 30 s.
const MAX_CLIENT_SEARCH_INTERVAL: Duration = Duration::from_secs(25);
const FIRST_LISTENER_INTERVAL: Duration = Duration::from_millis(100);
const FIRST_LISTENER_PERIOD: Duration = Duration::from_secs(60);
/// The maximum number of listening ports that the error about a closed port lists.
const MAX_LISTED_PORTS: usize = 5;

/// The ports with a TCP listener in a container's network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listeners {
    /// The ports that other hosts can connect to.
    pub reachable_ports: BTreeSet<u16>,
    pub loopback_ports: BTreeSet<u16>,
    /// The reachable ports with a current or recent connection from outside. Empty unless the scan asked for them.
    pub client_ports: BTreeSet<u16>,
}

impl Listeners {
    /// Explains why `port` accepts no connections. `name` describes the port, e.g. `container port 80`.
    pub fn explain_closed_port(&self, port: u16, name: &str) -> String {
        if self.loopback_ports.contains(&port) {
            return format!("the application listens on {name} only on localhost; make it listen on 0.0.0.0");
        }
        let others: Vec<String> =
            self.reachable_ports.iter().take(MAX_LISTED_PORTS).map(u16::to_string).collect();
        match others.join(", ").as_str() {
            "" => format!("nothing listens on {name}"),
            others => format!("nothing listens on {name}; the container listens on {others}"),
        }
    }

    /// Whether published traffic reaches a listener on `port`. The PROXY protocol's relay connects over loopback.
    pub fn accepts(&self, port: u16, assignment: &Assignment) -> bool {
        let is_relayed = || assignment.ports.iter().any(|it| it.target == port && it.proxy_protocol);
        self.reachable_ports.contains(&port) || self.loopback_ports.contains(&port) && is_relayed()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum StartupStage {
    /// The container has up to [`LISTEN_GRACE_PERIOD`] to start listening on its expected ports.
    ListenGrace,
    /// The post-start hook or the health check has yet to pass.
    #[default]
    Checks,
    /// The hook and health check have passed. The task counts as running once its required ports are open.
    Passed,
}

/// The state of a container at the time of a scan.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScanContext {
    pub age: Duration,
    /// Whether the container has a health check that passes.
    pub is_healthy: bool,
    /// Whether the task has yet to count as running for the first time.
    pub is_starting: bool,
}

#[derive(Debug, Default)]
pub(crate) struct PortWatch {
    pub stage: StartupStage,
    status: PortStatus,
    /// The open ports that the last scan did not find. A port counts as closed only after two such scans.
    vanished_ports: BTreeSet<u16>,
    closed_ports: BTreeSet<u16>,
    /// The container's age when a scan last found a change.
    last_change_age: Duration,
    /// The container's age when a closed port first met the conditions for a waiver.
    waivable_since: Option<Duration>,
    /// The container's age when its listening ports last changed.
    listeners_changed_age: Duration,
    /// The container's age from which a scan may look for clients again.
    next_client_search: Duration,
    /// Whether the expected ports have opened, or the wait for them has ended.
    has_awaited_expected: bool,
    /// Why a required port is not open. Empty if there is nothing to report.
    message: String,
}

impl PortWatch {
    pub fn for_new_container() -> Self {
        Self { stage: StartupStage::ListenGrace, ..Self::default() }
    }

    pub fn status(&self) -> &PortStatus {
        &self.status
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    /// Whether no port keeps the task from running. The expected ports delay only its first start.
    pub fn is_ready(&self, assignment: &Assignment, is_starting: bool) -> bool {
        self.has_required_ports(assignment)
            && (!is_starting || self.has_awaited_expected || assignment.expected_ports.is_empty())
    }

    /// Whether each required port is open or waived.
    fn has_required_ports(&self, assignment: &Assignment) -> bool {
        let needed = &assignment.required_ports - &self.status.waived_ports;
        needed.is_subset(&self.status.open_ports) && needed.is_disjoint(&self.closed_ports)
    }

    pub fn record_scan(&mut self, found: &Listeners, assignment: &Assignment, context: ScanContext) {
        let age = context.age;
        let mut open_ports = assignment.watched_ports();
        open_ports.retain(|port| self.status.open_ports.contains(port) || found.accepts(*port, assignment));
        let vanished: BTreeSet<u16> =
            open_ports.iter().copied().filter(|it| !found.accepts(*it, assignment)).collect();
        if (&open_ports, &vanished) != (&self.status.open_ports, &self.vanished_ports) {
            self.last_change_age = age;
        }
        (self.closed_ports, self.vanished_ports) = (&vanished & &self.vanished_ports, vanished);
        self.status.open_ports = open_ports;
        let serving = &self.status.open_ports - &self.closed_ports;
        let closed = &assignment.required_ports - &serving;
        let waived = self.waive(&closed, &serving, assignment, context);
        let missing = &closed - &waived;
        let has_passed = self.stage == StartupStage::Passed;
        let first = missing.first().or(waived.first()).filter(|_| has_passed || age >= REPORT_MISSING_AFTER);
        self.message = first
            .map(|port| found.explain_closed_port(*port, &format!("container port {port}")))
            .unwrap_or_default();
        self.status.missing_ports = if has_passed { missing } else { BTreeSet::new() };
        self.status.waived_ports = waived;
        self.record_listeners(found, assignment, age);
        self.check_expected_ports(found, assignment, context);
    }

    /// Returns whether the next scan should look for clients, which costs a walk over all connections of the host. A
    /// declared port needs none, because the task's replacement must open it.
    pub fn start_client_search(&mut self, assignment: &Assignment, age: Duration) -> bool {
        let is_due = age >= self.next_client_search && !self.ports_without_clients(assignment).is_empty();
        if is_due {
            self.next_client_search = age + (age / 3).min(MAX_CLIENT_SEARCH_INTERVAL);
        }
        is_due
    }

    fn ports_without_clients(&self, assignment: &Assignment) -> BTreeSet<u16> {
        &(&self.status.listening_ports - &self.status.client_ports) - &assignment.watched_ports()
    }

    pub fn record_listeners(&mut self, found: &Listeners, assignment: &Assignment, age: Duration) {
        if !found.client_ports.is_empty() {
            let capacity = PortStatus::MAX_LISTENING_PORTS - self.status.client_ports.len();
            let added = &self.ports_without_clients(assignment) & &found.client_ports;
            self.status.client_ports.extend(added.into_iter().take(capacity));
        }
        let count = if assignment.reports_listeners { PortStatus::MAX_LISTENING_PORTS } else { 0 };
        let listening = found.reachable_ports.iter().copied().take(count).collect();
        let loopback = &(&found.loopback_ports - &found.reachable_ports) & &assignment.expected_ports;
        if self.status.listening_ports != listening || self.status.loopback_ports != loopback {
            self.status.loopback_ports = loopback;
            (self.status.listening_ports, self.listeners_changed_age) = (listening, age);
        }
    }

    fn check_expected_ports(&mut self, found: &Listeners, assignment: &Assignment, context: ScanContext) {
        let progress = ListenerProgress {
            expected: &assignment.expected_ports,
            listening: &found.reachable_ports,
            declared: &assignment.watched_ports(),
            age: context.age,
            unchanged_for: context.age.saturating_sub(self.listeners_changed_age),
            is_healthy: context.is_healthy,
            is_on_loopback: !self.status.loopback_ports.is_empty(),
        };
        let awaited = progress.awaited_port().filter(|_| context.is_starting);
        self.has_awaited_expected = awaited.is_none();
        self.status.awaits_expected =
            awaited.is_some() && self.stage == StartupStage::Passed && self.has_required_ports(assignment);
        if let Some(port) =
            awaited.filter(|_| self.status.awaits_expected && context.age >= REPORT_MISSING_AFTER)
        {
            self.message = found.explain_closed_port(port, &format!("the previous task's port {port}"));
        }
    }

    /// Returns the `closed` ports that the task is ready without.
    fn waive(
        &mut self,
        closed: &BTreeSet<u16>,
        serving: &BTreeSet<u16>,
        assignment: &Assignment,
        context: ScanContext,
    ) -> BTreeSet<u16> {
        let WaivablePorts { routes, published } = &assignment.waivable_ports;
        let mut waived = BTreeSet::new();
        let is_route = |port| assignment.route_ports.contains(port) && !published.contains(port);
        if serving.intersection(&assignment.required_ports).any(is_route) {
            // A route that has worked in this container is not waived either.
            waived.extend(&(closed & routes) - &self.status.open_ports);
        }
        if context.is_healthy && !serving.is_empty() {
            waived.extend(closed & published);
        }
        if self.stage != StartupStage::Passed || waived.is_empty() {
            self.waivable_since = None;
            return BTreeSet::new();
        }
        let since = *self.waivable_since.get_or_insert(context.age);
        if context.is_starting && context.age < since + WAIVER_DELAY { BTreeSet::new() } else { waived }
    }

    /// Returns the delay until the next scan of a container that has run for `age`, or `None` if no scan is needed.
    pub fn next_scan_delay(&self, assignment: &Assignment, age: Duration) -> Option<Duration> {
        let awaits_expected = !self.has_awaited_expected && !assignment.expected_ports.is_empty();
        if awaits_expected || !assignment.watched_ports().is_subset(&self.status.open_ports) {
            let longest = SCAN_INTERVALS
                .iter()
                .find(|(below, _)| age < *below)
                .map_or(MAX_SCAN_INTERVAL, |(_, it)| *it);
            let interval = if assignment.can_sleep { age / WAKE_SCAN_DIVISOR } else { age };
            return Some(interval.clamp(MIN_SCAN_INTERVAL, longest));
        }
        let is_recent = age.saturating_sub(self.last_change_age) < FAST_SCAN_PERIOD;
        let interval = if is_recent { FAST_SCAN_INTERVAL } else { MAX_SCAN_INTERVAL };
        let for_report = assignment.reports_listeners.then(|| self.report_interval(assignment, age));
        (!assignment.required_ports.is_empty()).then_some(interval).or(for_report)
    }

    /// An update starts with the first replica, so the leader must learn soon that this one has begun to listen.
    fn report_interval(&self, assignment: &Assignment, age: Duration) -> Duration {
        if assignment.slot == 1 && self.status.listening_ports.is_empty() && age < FIRST_LISTENER_PERIOD {
            (age / 50).max(FIRST_LISTENER_INTERVAL)
        } else {
            (age / 2).clamp(MIN_REPORT_INTERVAL, MAX_REPORT_INTERVAL)
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{DesiredState, TaskId};

    use super::*;

    #[test]
    fn the_first_listener_of_the_first_replica_is_reported_soon() {
        let mut assignment = crate::fake::test_assignment(TaskId::from_u128(1), DesiredState::Running);
        assignment.reports_listeners = true;
        for (slot, delay_ms) in [(1, 100), (2, 2_000)] {
            assignment.slot = slot;
            let delay = PortWatch::for_new_container().next_scan_delay(&assignment, Duration::from_secs(4));
            assert_eq!(delay, Some(Duration::from_millis(delay_ms)));
        }
    }

    #[test]
    fn clients_are_sought_twice_a_minute_until_each_undeclared_port_has_had_one() {
        let mut assignment = crate::fake::test_assignment(TaskId::from_u128(1), DesiredState::Running);
        (assignment.reports_listeners, assignment.required_ports) = (true, [80].into());
        let (mut watch, mut searches) = (PortWatch::for_new_container(), Vec::new());
        for second in (100..300).step_by(5) {
            let age = Duration::from_secs(second);
            let mut found = Listeners { reachable_ports: [80, 81, 82].into(), ..Listeners::default() };
            if watch.start_client_search(&assignment, age) {
                searches.push(second);
                found.client_ports = if second < 170 { [80, 81].into() } else { [82].into() };
            }
            watch.record_listeners(&found, &assignment, age);
        }
        assert_eq!(searches, [105, 130, 155, 180]);
        assert_eq!(watch.status().client_ports, [81, 82].into());
    }

    #[test]
    fn the_port_of_a_waking_service_is_found_soon_after_it_opens() {
        let mut assignment = crate::fake::test_assignment(TaskId::from_u128(1), DesiredState::Running);
        (assignment.can_sleep, assignment.required_ports) = (true, [80].into());
        for (opens_ms, late_ms) in [(5, 2), (30, 2), (300, 20), (4_000, 50)] {
            let (watch, mut age) = (PortWatch::for_new_container(), Duration::ZERO);
            while age < Duration::from_millis(opens_ms) {
                age += watch.next_scan_delay(&assignment, age).unwrap();
            }
            assert!(age <= Duration::from_millis(opens_ms + late_ms), "{opens_ms} ms: found at {age:?}");
        }
    }
}
