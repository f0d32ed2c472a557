//! What is done in a running container to learn whether it does its work, and the hooks at both ends of its life.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{PortSpec, Protocol};

/// A command that is run in a container, beside its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The program and its arguments.
    Exec(Vec<String>),
    /// One line for the image's shell.
    Shell(String),
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exec(arguments) => f.write_str(&arguments.join(" ")),
            Self::Shell(line) => f.write_str(line),
        }
    }
}

/// How it is found out whether a task does its work. What is absent is as the image says, else Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    pub test: Option<HealthTest>,
    /// Between two tries once it was healthy.
    pub interval: Option<Duration>,
    /// For one try.
    pub timeout: Option<Duration>,
    /// Failures in a row that make it unhealthy.
    pub retries: Option<u32>,
    /// Time to start in which failures do not count.
    pub start_period: Option<Duration>,
    /// Longest pause between two tries until it is healthy for the first time.
    pub start_interval: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthTest {
    /// None, whatever the image says.
    Off,
    /// Healthy if it exits with 0.
    Command(Command),
    /// Healthy if the answer's status is 2xx or 3xx.
    Http {
        /// `None`: the only TCP port that the service publishes.
        port: Option<u16>,
        /// With its query, from the first `/` on.
        path: String,
    },
    /// Healthy if it takes connections.
    Tcp { port: u16 },
}

/// A command that belongs to the start or the end of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    pub command: Command,
    pub timeout: Duration,
}

/// What a task's health checks say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HealthState {
    /// Not healthy yet.
    Starting,
    Healthy,
    /// Too many checks failed. The task is replaced unless [`crate::ContainerSpec::keep_unhealthy`] is set.
    Unhealthy,
}

impl HealthState {
    /// As Docker has it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

impl HealthCheck {
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
    pub const DEFAULT_RETRIES: u32 = 3;
    pub const DEFAULT_START_INTERVAL: Duration = Duration::from_secs(5);
    /// Shortest of the times that can be set.
    pub const MIN_TIME: Duration = Duration::from_millis(1);
}

impl Hook {
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
}

/// The container's port where only one is published over TCP: what a check means that names none.
pub fn only_tcp_port(ports: &[PortSpec]) -> Option<u16> {
    let tcp = ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    let targets: BTreeSet<u16> = tcp.map(|port| port.target).collect();
    targets.first().copied().filter(|_| targets.len() == 1)
}
