//! Records access sessions (exec, attach, cp) in the audit trail before they start. No other state changes.

use swarm_model::{TaskId, Verb};

use super::{Admission, AdmissionDecision, Command, CommandSubject};
use crate::store::Action;
use crate::views::ApiError;

/// The maximum length of a command and its arguments in the audit trail.
const MAX_COMMAND_CHARS: usize = 512;

#[derive(Debug, Clone)]
pub struct RecordTaskAccess {
    pub task: TaskId,
    /// The kind of access, e.g. `exec`.
    pub verb: Verb,
    pub command: String,
}

impl Command for RecordTaskAccess {
    type Response = ();
    /// Access stays possible on a full disk, because an operator may need `exec` to free space.
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { task, verb, command } = self;
        // Killing a task gives no access to it, so it needs no more permission than scaling its service.
        if verb != Verb::Kill {
            admission.check_task_access(task)?;
        }
        let command = command.chars().take(MAX_COMMAND_CHARS).collect();
        Ok(AdmissionDecision::propose_one(
            Action::RecordTaskAccess { task, verb: verb.name().to_owned(), command },
            CommandSubject::Nothing,
        ))
    }
}
