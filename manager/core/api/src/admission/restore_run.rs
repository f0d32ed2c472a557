//! Admission of the restores that the leader runs. Each step is authorized again when it starts.

use swarm_model::{
    HoldEvent, OldDataOutcome, RestoreRun, RestoreState, RestoreStep, RestoreTarget, SpecError, TrashTerms,
    UndoOptions, check_volume_name,
};

use super::hold::{UpdateHold, ended_hold_error};
use super::{Admission, AdmissionDecision, Command, CommandSubject};
use crate::store::Action;
use crate::views::ApiError;

const MAX_RESTORES: usize = 1_000;
const MAX_REASON_BYTES: usize = 1_024;

#[derive(Debug, Clone)]
pub struct StartRestore {
    pub id: String,
    pub steps: Vec<RestoreStep>,
    pub target: RestoreTarget,
    pub undo: UndoOptions,
}

impl Command for StartRestore {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let (Self { id, steps, target, undo }, store) = (self, admission.store);
        let run = RestoreRun {
            undo_id: undo.id.unwrap_or_else(|| id.clone()),
            id,
            steps,
            target,
            purge: undo.purge,
            by: admission.caller.actor().cloned(),
            scope: admission.caller.scope().map(|it| (**it).clone()),
            since: admission.now,
            outcomes: Vec::new(),
            state: RestoreState::Running,
        };
        admission.check_restore_scope(Some(&run))?;
        let invalid = |reason: &str| {
            Err(ApiError::Invalid(SpecError::Invalid { field: "restore", reason: reason.to_owned() }))
        };
        let is_valid_id = (1..=TrashTerms::MAX_ID_BYTES).contains(&run.id.len())
            && run.id.bytes().all(|it| it.is_ascii_alphanumeric());
        match store.restore_run(&run.id) {
            Some(it) if (&it.steps, &it.by) == (&run.steps, &run.by) => {
                return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
            }
            Some(_) => return invalid("the ID is already in use"),
            None if !is_valid_id => return invalid("the ID must have 1 to 32 letters and digits"),
            None if run.volumes().next().is_none() || run.steps.iter().any(|it| it.backup.is_empty()) => {
                return invalid("a volume is required, and each step must name its backup");
            }
            None if store.restore_runs().len() >= MAX_RESTORES => {
                return invalid("too many restores are unfinished");
            }
            None => {}
        }
        run.volumes()
            .try_for_each(|it| check_volume_name(it))
            .map_err(|it| ApiError::Invalid(SpecError::Name(it)))?;
        if let Some(id) = run.hold_id() {
            let hold = store.hold(id).filter(|it| it.renewal.is_some()).ok_or_else(ended_hold_error)?;
            if !run.volumes().collect::<std::collections::BTreeSet<_>>().into_iter().eq(hold.volumes.keys()) {
                return invalid("the hold must have the same volumes");
            }
        }
        Ok(AdmissionDecision::propose_one(Action::StartRestore(Box::new(run)), CommandSubject::Nothing))
    }
}

/// Continues a restore whose key the caller gives to the leader's shell.
#[derive(Debug, Clone)]
pub struct ResumeRestore(pub String);

impl Command for ResumeRestore {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let run = admission.store.restore_run(&self.0).map(|it| &**it);
        admission.check_restore_scope(run)?;
        match run.filter(|it| it.state == RestoreState::AwaitsKey) {
            Some(_) => RecordRestore { id: self.0, finished_step: None, state: RestoreState::Running }
                .admit(admission),
            None => Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing)),
        }
    }
}

/// Cancels or forgets a restore, and finishes its hold. After a success, the client first starts the dependencies.
#[derive(Debug, Clone)]
pub struct EndRestore(pub String);

impl Command for EndRestore {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let run = admission.store.restore_run(&self.0).map(|it| &**it);
        admission.check_restore_scope(run)?;
        let Some(run) = run else { return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing)) };
        let removal = Action::RemoveRestore { id: self.0 };
        let finish = |id: &str| {
            UpdateHold { id: id.to_owned(), event: HoldEvent::Finish, volume: String::new() }.admit(admission)
        };
        let Some(AdmissionDecision::Propose(mut admitted)) =
            run.hold_id().filter(|_| run.state != RestoreState::Done).map(finish).transpose()?
        else {
            return Ok(AdmissionDecision::propose_one(removal, CommandSubject::Nothing));
        };
        admitted.actions.push(removal);
        Ok(AdmissionDecision::Propose(admitted))
    }
}

#[derive(Debug, Clone)]
pub struct RecordRestore {
    pub id: String,
    pub finished_step: Option<OldDataOutcome>,
    pub state: RestoreState,
}

impl Command for RecordRestore {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, _: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { id, finished_step, mut state } = self;
        if let RestoreState::Failed(failure) = &mut state {
            failure.reason.truncate(failure.reason.floor_char_boundary(MAX_REASON_BYTES));
        }
        Ok(AdmissionDecision::propose_one(
            Action::AdvanceRestore { id, finished_step, state },
            CommandSubject::Nothing,
        ))
    }
}

impl Admission<'_> {
    fn check_restore_scope(&self, run: Option<&RestoreRun>) -> Result<(), ApiError> {
        match self.caller.scope() {
            Some(scope)
                if !run.is_some_and(|run| run.volumes().all(|it| self.store.owns_volume(scope, it))) =>
            {
                Err(ApiError::Denied(format!(
                    "the restore has ended, or affects volumes outside your scope ({scope})"
                )))
            }
            Some(_) | None => Ok(()),
        }
    }
}
