//! Operators who go into tasks: it changes nothing, and is noted before it happens.

use swarm_model::TaskId;

use super::{Admission, Command, Decision, Subject};
use crate::store::Action;
use crate::views::ApiError;

/// Of the command with its arguments, as much as the trail keeps.
const MAX_COMMAND: usize = 512;

/// What somebody is about to do inside of a task, for the audit trail.
#[derive(Debug, Clone)]
pub struct NoteVisit {
    pub task: TaskId,
    /// `exec` and the like.
    pub verb: &'static str,
    /// With its arguments.
    pub command: String,
}

impl Command for NoteVisit {
    type Answer = ();
    /// A shell is what helps where a disk is full.
    const NEEDS_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<Decision, ApiError> {
        let Self { task, verb, command } = self;
        // Whoever kills it gets into nothing: it is as if its service were scaled.
        if verb != "kill" {
            admission.check_visit(task)?;
        }
        let command = command.chars().take(MAX_COMMAND).collect();
        Ok(Decision::one(Action::NoteVisit { task, verb: verb.to_owned(), command }, Subject::Nothing))
    }
}
