//! Why something does not run, with the commands that would change that: told in one line, or taken apart.

use std::fmt;

use derive_more::From;
use swarm_model::NodeId;

use super::Refusal;

/// `Display` is the one line.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reason {
    pub why: String,
    /// The best one first.
    pub ways: Vec<Way>,
    /// It ends by itself within moments.
    pub passes: bool,
    /// The node that an operator has drained or paused, if that is why.
    pub closed_node: Option<NodeId>,
}

/// One way out.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Way {
    /// As `to make it fit`.
    pub purpose: String,
    /// To be run as it is.
    pub command: String,
    /// What is lost by it, for where the command stands without its purpose. Empty: nothing.
    pub caution: String,
}

/// Why a service's tasks have no node.
#[derive(Debug, Clone, PartialEq, From)]
pub(crate) enum Refused {
    ByNodes(Refusal),
    ByOther(Reason),
}

impl Reason {
    pub fn of(why: impl Into<String>) -> Self {
        Self { why: why.into(), ..Self::default() }
    }

    pub fn or(self, purpose: impl Into<String>, command: impl Into<String>) -> Self {
        self.or_at_a_loss(purpose, command, "")
    }

    pub fn or_at_a_loss(
        mut self,
        purpose: impl Into<String>,
        command: impl Into<String>,
        caution: impl Into<String>,
    ) -> Self {
        self.ways.push(Way { purpose: purpose.into(), command: command.into(), caution: caution.into() });
        self
    }

    pub fn passing(self) -> Self {
        Self { passes: true, ..self }
    }
}

impl Refused {
    pub fn reason(&self, service: &str) -> Reason {
        match self {
            Self::ByOther(reason) => reason.clone(),
            Self::ByNodes(refusal) => {
                let reason = Reason { passes: refusal.passes(), ..Reason::of(refusal.to_string()) };
                let fixes = refusal.fixes.iter().map(|fix| fix.command(service));
                fixes.fold(reason, |reason, command| reason.or("to fix", command))
            }
        }
    }
}

/// Of several ways to the same end, the best one is enough.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)?;
        let mut told = "";
        for Way { purpose, command, .. } in &self.ways {
            if purpose != told {
                write!(f, "; {purpose}: {command}")?;
            }
            told = purpose;
        }
        Ok(())
    }
}
