//! The reason why something does not run, with the commands that fix it, as one line or as separate parts.

use std::fmt;

use derive_more::From;
use swarm_model::NodeId;

use super::PlacementRejection;

/// An explanation with suggested fixes. `Display` formats it as one line.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockReason {
    pub message: String,
    /// The suggested fixes, best first.
    pub suggestions: Vec<Suggestion>,
    /// Whether the cause resolves itself within moments.
    pub is_transient: bool,
    /// The drained or paused node that is the cause, if any.
    pub inactive_node: Option<NodeId>,
}

/// A command that resolves a [`BlockReason`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Suggestion {
    /// The effect of the command, e.g. `to make it fit`.
    pub purpose: String,
    /// The complete command, ready to run.
    pub command: String,
    /// A warning about what the command loses, for display without `purpose`. Empty if it loses nothing.
    pub caution: String,
}

#[derive(Debug, Clone, PartialEq, From)]
pub enum UnplacedReason {
    NoSuitableNode(PlacementRejection),
    Other(BlockReason),
}

impl BlockReason {
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), ..Self::default() }
    }

    pub fn suggest(self, purpose: impl Into<String>, command: impl Into<String>) -> Self {
        self.suggest_with_caution(purpose, command, "")
    }

    pub fn suggest_with_caution(
        mut self,
        purpose: impl Into<String>,
        command: impl Into<String>,
        caution: impl Into<String>,
    ) -> Self {
        let (purpose, command, caution) = (purpose.into(), command.into(), caution.into());
        self.suggestions.push(Suggestion { purpose, command, caution });
        self
    }

    pub fn into_transient(self) -> Self {
        Self { is_transient: true, ..self }
    }
}

impl UnplacedReason {
    pub fn reason(&self, service: &str) -> BlockReason {
        match self {
            Self::Other(reason) => reason.clone(),
            Self::NoSuitableNode(rejection) => {
                let reason = BlockReason {
                    is_transient: rejection.is_transient(),
                    ..BlockReason::new(rejection.to_string())
                };
                let fixes = rejection.fixes.iter().map(|fix| fix.command(service));
                fixes.fold(reason, |reason, command| reason.suggest("to fix", command))
            }
        }
    }
}

/// Prints only the best of several suggestions with the same purpose.
impl fmt::Display for BlockReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        let mut last_purpose = "";
        for Suggestion { purpose, command, .. } in &self.suggestions {
            if purpose != last_purpose {
                write!(f, "; {purpose}: {command}")?;
            }
            last_purpose = purpose;
        }
        Ok(())
    }
}
