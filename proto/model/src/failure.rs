//! The cause of a task's end, and its display text.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::stored_text;

/// The reason why a task ended without success. An `error` is the agent's own text, and may be empty.
///
/// `Stopped` is any other end that the agent explained. `PrimaryStopped` is the end of a sidecar whose primary task
/// is gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureCause {
    Failed { exit_code: Option<i32>, oom_killed: bool, error: String },
    Rejected { denied_registry: Option<String>, error: String },
    Stopped { error: String },
    NodeDown,
    NodeRemoved,
    PrimaryStopped,
    Evicted,
}

impl FailureCause {
    /// Returns the display text. It includes the exit code only if no more specific cause is known.
    pub fn summary(&self) -> String {
        let text = match self {
            Self::Failed { exit_code, oom_killed, error } if error.is_empty() => {
                return match (exit_code, explain_exit(*exit_code, *oom_killed)) {
                    (Some(code), "") => format!("exit code {code}"),
                    (None, "") => "failed for an unknown reason".to_owned(),
                    (_, text) => text.to_owned(),
                };
            }
            Self::Rejected { error, .. } if error.is_empty() => "the node could not prepare the task",
            Self::Failed { error, .. } | Self::Rejected { error, .. } | Self::Stopped { error } => error,
            Self::NodeDown => "node down",
            Self::NodeRemoved => "node removed from the cluster",
            Self::PrimaryStopped => {
                "the primary service's task, whose network this sidecar shared, has stopped"
            }
            Self::Evicted => "evicted: the node no longer meets the task's placement requirements",
        };
        text.to_owned()
    }

    pub fn error_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Failed { error, .. } | Self::Rejected { error, .. } | Self::Stopped { error } => {
                Some(error)
            }
            Self::NodeDown | Self::NodeRemoved | Self::PrimaryStopped | Self::Evicted => None,
        }
    }
}

impl fmt::Display for FailureCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Failed { exit_code: Some(code), oom_killed, error } = self {
            let cause = if error.is_empty() { explain_exit(Some(*code), *oom_killed) } else { error };
            return f.write_str(&stored_text::exit_reason(*code, cause));
        }
        f.write_str(&self.summary())
    }
}

/// Describes an out-of-memory kill, or the signal that an exit code above 128 stands for. Empty for other exits.
fn explain_exit(exit_code: Option<i32>, oom_killed: bool) -> &'static str {
    match exit_code {
        _ if oom_killed => "killed by the kernel: out of memory",
        Some(129) => "terminated by SIGHUP",
        Some(130) => "terminated by SIGINT",
        Some(131) => "terminated by SIGQUIT",
        Some(132) => "illegal instruction (SIGILL)",
        Some(134) => "aborted (SIGABRT)",
        Some(135) => "bus error (SIGBUS)",
        Some(136) => "arithmetic error (SIGFPE)",
        Some(137) => "killed (SIGKILL)",
        Some(139) => "segmentation fault (SIGSEGV)",
        Some(141) => "broken pipe (SIGPIPE)",
        Some(143) => "terminated by SIGTERM",
        _ => "",
    }
}
