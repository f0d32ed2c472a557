//! The TCP listeners of one run of a container, and what they mean for its readiness.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{Assignment, PortStatus};

/// The time that a container without a health check gets to listen on ports that are not required.
pub(crate) const GRACE: Duration = Duration::from_secs(5);
/// A missing port is named only after this time, so that an ordinary start causes no extra report.
const EXPLAIN_AFTER: Duration = Duration::from_secs(1);
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
/// The longest pause between two scans of a container below each age.
const PAUSES: [(Duration, Duration); 3] = [
    (GRACE, Duration::from_millis(50)),
    (Duration::from_mins(1), Duration::from_millis(250)),
    (Duration::from_mins(10), Duration::from_secs(1)),
];
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// Other ports that a message names.
const MAX_NAMED: usize = 5;

/// The ports with a TCP listener in a container's network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listeners {
    /// Other hosts can connect.
    pub reachable: BTreeSet<u16>,
    pub loopback: BTreeSet<u16>,
}

impl Listeners {
    /// Explains why `port` accepts no connections. `name` describes the port, e.g. `container port 80`.
    pub fn explain(&self, port: u16, name: &str) -> String {
        if self.loopback.contains(&port) {
            return format!("the application listens on {name} only on localhost; make it listen on 0.0.0.0");
        }
        let others: Vec<String> = self.reachable.iter().take(MAX_NAMED).map(u16::to_string).collect();
        match others.join(", ").as_str() {
            "" => format!("nothing listens on {name}"),
            others => format!("nothing listens on {name}; the container listens on {others}"),
        }
    }

    /// Whether published traffic reaches a listener on `port`. The PROXY protocol's relay connects over loopback.
    pub fn accepts(&self, port: u16, assignment: &Assignment) -> bool {
        let is_relayed = || assignment.ports.iter().any(|it| it.target == port && it.proxy_protocol);
        self.reachable.contains(&port) || self.loopback.contains(&port) && is_relayed()
    }
}

/// How far a container is on its way to ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The container has up to [`GRACE`] to listen on all watched ports.
    Grace,
    /// The post-start hook or the health check has yet to pass.
    #[default]
    Checks,
    /// Only the required ports are left, if any.
    Passed,
}

#[derive(Debug, Default)]
pub(crate) struct PortWatch {
    pub stage: Stage,
    /// `None`: an earlier agent process started the container, and the first scan has not ended.
    status: Option<PortStatus>,
    /// Why a required port is not open. Empty if there is nothing to report.
    message: String,
}

impl PortWatch {
    /// For a container that has just started.
    pub fn started() -> Self {
        Self { stage: Stage::Grace, status: Some(PortStatus::default()), message: String::new() }
    }

    pub fn status(&self) -> Option<&PortStatus> {
        self.status.as_ref()
    }

    fn is_open(&self, port: u16) -> bool {
        self.status.as_ref().is_some_and(|status| status.open.contains(&port))
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn has_all(&self, ports: &BTreeSet<u16>) -> bool {
        ports.iter().all(|port| self.is_open(*port))
    }

    /// Takes in a scan of a container that has run for `age`.
    pub fn note(&mut self, found: &Listeners, assignment: &Assignment, age: Duration) {
        let mut open = assignment.watched_ports();
        open.retain(|port| self.is_open(*port) || found.accepts(*port, assignment));
        let missing = &assignment.required_ports - &open;
        let has_passed = self.stage == Stage::Passed;
        let first = missing.first().filter(|_| has_passed || age >= EXPLAIN_AFTER);
        self.message =
            first.map(|port| found.explain(*port, &format!("container port {port}"))).unwrap_or_default();
        self.status = Some(PortStatus { open, missing: if has_passed { missing } else { BTreeSet::new() } });
    }
}

/// The pause until the next scan of a container that has run for `age`.
pub(crate) fn pause(age: Duration) -> Duration {
    let longest = PAUSES.iter().find(|(below, _)| age < *below).map_or(LONGEST_PAUSE, |(_, pause)| *pause);
    age.clamp(SHORTEST_PAUSE, longest)
}
