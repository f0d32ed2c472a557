//! The readiness rule: a task is running once it passes its health check and listens on its required ports.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Assignment, PortRange, PortSpec, Protocol, ServiceSpec, TaskState, TaskStatus};

/// Longer port ranges are not checked for listeners: servers such as passive FTP open them only on demand.
const MAX_WATCHED_RANGE: u16 = 16;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadinessPolicy {
    /// The time that a deployment gives a new task to become ready. `None`: [`Self::DEFAULT_TIMEOUT`].
    pub timeout: Option<Duration>,
    /// Whether a task can become ready without listening on any port.
    pub skips_ports: bool,
    /// Whether an update succeeds even if its new tasks fail most requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_requests: bool,
}

impl ReadinessPolicy {
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);

    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(Self::DEFAULT_TIMEOUT)
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for ReadinessPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timeout={:?},ports={}", self.timeout(), !self.skips_ports)?;
        f.write_str(if self.ignores_requests { ",requests=false" } else { "" })
    }
}

/// The required ports that a task can become ready without, as long as it serves on another port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaivablePorts {
    /// The ports of routes that did not work before this task. They are waived while another route works.
    pub routes: BTreeSet<u16>,
    /// The ports that are only published. They are waived while a health check passes and any other port is open.
    pub published: BTreeSet<u16>,
}

/// The listeners of a task's container, as its agent reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortStatus {
    /// The checked ports that accepted connections from other hosts at any time since the container started.
    pub open_ports: BTreeSet<u16>,
    /// The required ports that have no listener now. Empty until the container has passed its other checks.
    pub missing_ports: BTreeSet<u16>,
    /// The [`WaivablePorts`] that have no listener now and are waived. They are not among the missing ports.
    pub waived_ports: BTreeSet<u16>,
    /// The ports that accept connections from other hosts now, declared or not. See [`Assignment::reports_listeners`].
    pub listening_ports: BTreeSet<u16>,
    /// Whether the task is kept in the starting state only for its [`Assignment::expected_ports`].
    pub awaits_expected: bool,
    /// The expected ports that have a listener only on a loopback address.
    pub loopback_ports: BTreeSet<u16>,
    /// The undeclared listening ports on which a connection from outside the container was ever seen.
    pub client_ports: BTreeSet<u16>,
}

impl PortStatus {
    pub const MAX_LISTENING_PORTS: usize = 16;
}

/// The ports on which a task gets no new connections, because its health check has started to fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailingCheck {
    /// The check is a command.
    AllPorts,
    Port(u16),
}

impl TaskStatus {
    /// Whether the task would count as running if its required ports had listeners.
    pub fn awaits_ports(&self) -> bool {
        self.state == TaskState::Starting && self.has_missing_port()
    }

    /// Whether the task waits for the ports of its predecessor. Its agent limits that wait, which fails no deployment.
    pub fn awaits_expected_ports(&self) -> bool {
        self.state == TaskState::Starting && self.ports.as_ref().is_some_and(|it| it.awaits_expected)
    }

    /// Returns the ports of the task's predecessor on which it listens only on localhost.
    pub fn loopback_ports(&self) -> impl Iterator<Item = u16> {
        self.ports.iter().flat_map(|it| &it.loopback_ports).copied().take(PortStatus::MAX_LISTENING_PORTS)
    }

    pub fn has_loopback_port(&self) -> bool {
        self.loopback_ports().next().is_some()
    }

    /// Whether the task has a loopback port, and no port that others can reach.
    pub fn is_only_on_loopback(&self) -> bool {
        self.has_loopback_port() && self.listening_ports().next().is_none()
    }

    pub fn client_ports(&self) -> impl Iterator<Item = u16> {
        self.ports.iter().flat_map(|it| &it.client_ports).copied().take(PortStatus::MAX_LISTENING_PORTS)
    }

    pub fn listening_ports(&self) -> impl Iterator<Item = u16> {
        self.ports.iter().flat_map(|it| &it.listening_ports).copied().take(PortStatus::MAX_LISTENING_PORTS)
    }

    /// Whether a required port has no listener now. This can also be true for a task that is already running.
    pub fn has_missing_port(&self) -> bool {
        self.ports.as_ref().is_some_and(|ports| !ports.missing_ports.is_empty())
    }

    /// Whether the agent reported that nothing listens on `port`. Agents before state format 14 never report it.
    pub fn lacks_listener(&self, port: u16) -> bool {
        self.ports
            .as_ref()
            .is_some_and(|ports| !ports.open_ports.contains(&port) || ports.missing_ports.contains(&port))
    }

    /// Whether nothing listens on `port`, and the task is not ready without it.
    pub fn needs_listener(&self, port: u16) -> bool {
        self.lacks_listener(port) && self.ports.as_ref().is_some_and(|it| !it.waived_ports.contains(&port))
    }
}

impl ServiceSpec {
    pub fn checks_ports(&self) -> bool {
        !self.readiness.skips_ports && !self.mode.is_job()
    }

    /// The container ports of the routes.
    pub fn route_ports(&self) -> BTreeSet<u16> {
        self.routes.iter().filter(|route| route.has_backends()).map(|route| route.port).collect()
    }

    /// Returns the container ports that the agent checks for listeners: route targets and published TCP ports.
    pub fn watched_ports(&self) -> BTreeSet<u16> {
        &watched_targets(&self.ports) | &self.route_ports()
    }
}

impl Assignment {
    pub fn watched_ports(&self) -> BTreeSet<u16> {
        let mut ports = watched_targets(&self.ports);
        ports.extend(self.route_ports.iter().chain(&self.required_ports));
        ports
    }
}

fn watched_targets(ports: &[PortSpec]) -> BTreeSet<u16> {
    let tcp = PortRange::group(ports).into_iter().filter(|range| range.first.protocol == Protocol::Tcp);
    let short = tcp.map(|range| range.target_ports()).filter(|it| it.last - it.first < MAX_WATCHED_RANGE);
    short.flat_map(|targets| targets.first..=targets.last).collect()
}
