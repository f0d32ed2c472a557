//! The value of `--wait-until`, which contexts can store too.

use clap::ValueEnum;

/// When a command that starts tasks returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum WaitUntil {
    /// All replicas have been ready for 250ms; the managers keep monitoring them
    Ready,
    /// The new tasks have run without failure for their update monitor period
    #[default]
    Monitored,
}

impl WaitUntil {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Monitored => "monitored",
        }
    }
}
