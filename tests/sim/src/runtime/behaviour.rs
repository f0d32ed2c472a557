//! The behaviours of simulated containers, encoded in their arguments.

use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    Serves,
    /// Exits by itself after a while.
    Exits {
        code: i32,
        after: Duration,
    },
    MissingImage,
    /// An image pull fails with a chance of 50%, a limited number of times.
    FlakyImage,
    CannotStart,
    /// Exits only on SIGKILL.
    IgnoresStop,
    /// The health check fails until the container has run for `after`.
    WarmsUp {
        after: Duration,
    },
    /// The health check fails once the container has run for `after`.
    TurnsUnhealthy {
        after: Duration,
    },
    /// Listens only on `port`, once the container has run for `after`.
    Listens {
        port: u16,
        after: Duration,
    },
    /// Listens on port 80 + N for each bit N of `ports`. With `has_check`, the image has a health check that passes.
    Opens {
        ports: u8,
        has_check: bool,
    },
    /// Listens on `port`, and exits with an error after a while.
    Crashes {
        port: u16,
        after: Duration,
    },
    ListensOnLoopback,
    /// Closes its listeners after two seconds.
    StopsListening,
    /// Exits by itself after a while, and never listens.
    ExitsUnready {
        code: i32,
        after: Duration,
    },
}

impl Behaviour {
    /// Returns the exit code and run time of a container that exits by itself.
    pub fn exit(self) -> Option<(i32, Duration)> {
        match self {
            Self::Exits { code, after } | Self::ExitsUnready { code, after } => Some((code, after)),
            Self::Crashes { after, .. } => Some((1, after)),
            _ => None,
        }
    }

    pub fn arguments(self) -> Vec<String> {
        let words = match self {
            Self::Serves => return Vec::new(),
            Self::Exits { code, after } => format!("exit {code} {}", after.as_millis()),
            Self::MissingImage => "no-image".to_owned(),
            Self::FlakyImage => "flaky-image".to_owned(),
            Self::CannotStart => "no-start".to_owned(),
            Self::IgnoresStop => "stubborn".to_owned(),
            Self::WarmsUp { after } => format!("warms-up {}", after.as_millis()),
            Self::Listens { port, after } => format!("listens {port} {}", after.as_millis()),
            Self::Opens { ports, has_check } => format!("opens {ports} {has_check}"),
            Self::Crashes { port, after } => format!("crashes {port} {}", after.as_millis()),
            Self::StopsListening => "stops-listening".to_owned(),
            Self::ListensOnLoopback => "loopback".to_owned(),
            Self::ExitsUnready { code, after } => format!("exit-unready {code} {}", after.as_millis()),
            Self::TurnsUnhealthy { after } => format!("sickens {}", after.as_millis()),
        };
        words.split(' ').map(str::to_owned).collect()
    }

    pub fn from_arguments(arguments: &[String]) -> Self {
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let millis = |text: &str| Duration::from_millis(text.parse().unwrap_or(100));
        match words[..] {
            ["exit", code, after] => Self::Exits { code: code.parse().unwrap_or(1), after: millis(after) },
            ["warms-up", after] => Self::WarmsUp { after: millis(after) },
            ["sickens", after] => Self::TurnsUnhealthy { after: millis(after) },
            ["listens", port, after] => {
                Self::Listens { port: port.parse().unwrap_or(1), after: millis(after) }
            }
            ["opens", ports, has_check] => {
                Self::Opens { ports: ports.parse().unwrap_or(0), has_check: has_check == "true" }
            }
            ["crashes", port, after] => {
                Self::Crashes { port: port.parse().unwrap_or(1), after: millis(after) }
            }
            ["stops-listening"] => Self::StopsListening,
            ["loopback"] => Self::ListensOnLoopback,
            ["exit-unready", code, after] => {
                Self::ExitsUnready { code: code.parse().unwrap_or(1), after: millis(after) }
            }
            ["no-image"] => Self::MissingImage,
            ["flaky-image"] => Self::FlakyImage,
            ["no-start"] => Self::CannotStart,
            ["stubborn"] => Self::IgnoresStop,
            _ => Self::Serves,
        }
    }
}
