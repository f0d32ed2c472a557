//! Admission of the steps of an adoption. See ADR 55.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{Adoption, AdoptionPhase, AdoptionPlan, StackState, SystemFields, VolumeScope, shorten};

use super::{Admission, AdmissionDecision, AdmittedCommand, Command, CommandSubject};
use crate::store::{Action, stack_of};
use crate::views::ApiError;

const MAX_RECORDS: usize = 200;
const MAX_PLAN_BYTES: usize = 64 << 10;
const MAX_REPLACED_BYTES: usize = 4 << 20;
/// Each volume has a stream of its own.
const MAX_VOLUMES: usize = 64;
const MAX_FAILURE_BYTES: usize = 2_000;

#[derive(Debug, Clone)]
pub struct ChangeAdoption {
    pub stack: String,
    pub step: AdoptionStep,
}

/// A `request` is chosen at random.
#[derive(Debug, Clone)]
pub enum AdoptionStep {
    Replace(ReplacementRequest),
    Start {
        request: u64,
        plan: AdoptionPlan,
    },
    Undo {
        request: u64,
        copies_back: bool,
    },
    Forget,
    /// The result of the work for the record with this token.
    Record {
        token: u64,
        failure: Option<String>,
    },
    /// Deploys the replaced stack again, for the record with this token.
    RestoreStack {
        token: u64,
    },
}

#[derive(Debug, Clone, Default)]
pub struct ReplacementRequest {
    pub request: u64,
    pub volumes: BTreeSet<String>,
    pub undo_id: Option<String>,
    /// Accepts that the trash is turned off.
    pub force: bool,
}

impl Command for ChangeAdoption {
    type Response = ();
    /// A full disk must not leave the project stopped on both sides.
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let Self { stack, step } = self;
        let current = admission.store.adoption(&stack).map(|it| &**it);
        let next = match (step, current) {
            (AdoptionStep::Replace(request), _) => return admission.begin_replacement(stack, &request),
            (AdoptionStep::Start { request, plan }, _) => {
                Some(admission.start_adoption(&stack, request, plan)?)
            }
            (_, None) => return Err(rejection(format!("project {stack} was not adopted from Docker"))),
            (AdoptionStep::Forget, Some(it)) if !it.phase.is_finished() && it.obstacle.is_empty() => {
                return Err(in_progress(&stack, it));
            }
            (AdoptionStep::Forget, Some(_)) => None,
            (AdoptionStep::Undo { request, copies_back }, Some(it)) => {
                Some(admission.undo_adoption(&stack, it, request, copies_back)?)
            }
            (AdoptionStep::Record { token, .. } | AdoptionStep::RestoreStack { token }, Some(it))
                if token != it.token() =>
            {
                return Err(in_progress(&stack, it));
            }
            (AdoptionStep::RestoreStack { .. }, Some(it)) => return admission.restore_stack(stack, it),
            (AdoptionStep::Record { failure, .. }, Some(it)) => {
                Some(admission.record_phase(&stack, it, failure))
            }
        };
        if next.as_ref() == current {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
        }
        let (expected, adoption) = (current.map_or(0, Adoption::token), next.map(Arc::new));
        Ok(AdmissionDecision::propose_one(
            Action::SetAdoption { stack, expected, adoption },
            CommandSubject::Nothing,
        ))
    }
}

fn rejection(text: String) -> ApiError {
    ApiError::FailedPrecondition(text)
}

fn in_progress(stack: &str, adoption: &Adoption) -> ApiError {
    rejection(format!(
        "project {stack} is moving between Docker and the cluster ({}); see: swarmctl status",
        adoption.phase.description()
    ))
}

fn check_size(subject: &'static str, size: usize, limit: usize) -> Result<(), ApiError> {
    if size > limit {
        return Err(ApiError::TooLarge { subject, size: size as u64, limit: limit as u64 });
    }
    Ok(())
}

fn encoded_size(value: &impl serde::Serialize) -> usize {
    rmp_serde::to_vec_named(value).map_or(usize::MAX, |it| it.len())
}

impl Admission<'_> {
    /// Rejects any deployment but the adoption's own while data is on its way.
    pub(super) fn check_no_adoption(&self, stack: &str, replaces_docker: bool) -> Result<(), ApiError> {
        match self.store.adoption(stack).filter(|it| !it.phase.is_finished()) {
            Some(it)
                if !(replaces_docker
                    && matches!(it.phase, AdoptionPhase::Replacing | AdoptionPhase::Deploying)) =>
            {
                Err(in_progress(stack, it))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn is_deployed(&self, stack: &str) -> bool {
        self.store.stack(stack).is_some_and(|it| it.status.state != StackState::Removing)
    }

    fn new_adoption(&self, stack: &str, request: u64, phase: AdoptionPhase) -> Result<Adoption, ApiError> {
        self.check_no_adoption(stack, false)?;
        let others = self.store.adoptions().filter(|it| it.0 != stack).count();
        check_size("the number of adoption records (see swarmctl adopt --forget)", others + 1, MAX_RECORDS)?;
        Ok(Adoption {
            plan: AdoptionPlan::default(),
            phase,
            request,
            since: self.now,
            failure: String::new(),
            obstacle: String::new(),
            copies_back: false,
            stopped_services: Vec::new(),
            has_docker_failed: false,
            replaced: None,
        })
    }

    /// The record and the removals are one log entry, so that no failure comes between them.
    fn begin_replacement(
        &mut self,
        stack: String,
        request: &ReplacementRequest,
    ) -> Result<AdmissionDecision, ApiError> {
        let record = self.new_adoption(&stack, request.request, AdoptionPhase::Replacing)?;
        check_size("the number of replaced volumes", request.volumes.len(), MAX_VOLUMES)?;
        if self.store.trash_retention().is_zero() && !request.force && !request.volumes.is_empty() {
            return Err(rejection(
                "the trash is turned off, so a failed move could not restore the volumes; first run swarmctl \
                 cluster update --trash-retention 24h, or add --force"
                    .to_owned(),
            ));
        }
        let (mut entry, replaced) = self.remove_replaced(&stack, request)?;
        check_size("the size in bytes of the replaced stack", encoded_size(&replaced), MAX_REPLACED_BYTES)?;
        let expected = self.store.adoption(&stack).map_or(0, |it| it.token());
        let adoption = Some(Arc::new(Adoption { replaced: Some(Arc::new(replaced)), ..record }));
        entry.actions.insert(0, Action::SetAdoption { stack, expected, adoption });
        Ok(AdmissionDecision::Propose(entry))
    }

    fn restore_stack(&mut self, stack: String, record: &Adoption) -> Result<AdmissionDecision, ApiError> {
        let is_due = record.phase == AdoptionPhase::RestoringReplaced && !self.is_deployed(&stack);
        let replaced = record.replaced.as_ref().filter(|_| is_due);
        let Some((volumes, revision)) = replaced.and_then(|it| Some((&it.volumes, it.stack.as_ref()?)))
        else {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
        };
        if let Some(lost) = volumes.iter().find(|it| self.store.volume(&it.name).is_none_or(|it| it.removed))
        {
            return Err(rejection(format!(
                "the trash no longer has volume {0}; restore it from a backup, or start without its data: swarmctl volume create {0}",
                lost.name
            )));
        }
        let mut decision = self.restore_replaced_stack(stack, revision)?;
        match &mut decision {
            AdmissionDecision::Propose(AdmittedCommand { subject, .. })
            | AdmissionDecision::AlreadyDone(subject) => {
                *subject = CommandSubject::Nothing;
            }
        }
        Ok(decision)
    }

    fn start_adoption(&self, stack: &str, request: u64, plan: AdoptionPlan) -> Result<Adoption, ApiError> {
        let phase = AdoptionPhase::Copying;
        let record = match self.store.adoption(stack).filter(|it| it.phase == AdoptionPhase::Replacing) {
            Some(it) => Adoption { phase, request, since: self.now, ..Adoption::clone(it) },
            None => self.new_adoption(stack, request, phase)?,
        };
        if self.is_deployed(stack) {
            return Err(rejection(format!("stack {stack} already exists in the cluster")));
        }
        check_size("the size in bytes of the adoption's plan", encoded_size(&plan), MAX_PLAN_BYTES)?;
        check_size("the number of adopted volumes", plan.volumes().count(), MAX_VOLUMES)?;
        // A failure removes these volumes.
        for (_, name) in plan.volumes() {
            if self.store.volume(name).is_some_and(|it| !it.nodes.is_empty())
                || !self.store.volume_users(name).is_empty()
            {
                return Err(rejection(format!("volume {name} already has data or users in the cluster")));
            }
        }
        Ok(Adoption { plan, ..record })
    }

    fn undo_adoption(
        &self,
        stack: &str,
        current: &Adoption,
        request: u64,
        copies_back: bool,
    ) -> Result<Adoption, ApiError> {
        use AdoptionPhase::*;
        let phase = match current.phase {
            Replacing | Copying => Cleaning,
            AwaitingTasks | Adopted => CopyingBack,
            StoppingDocker | Deploying | ResumingTasks => return Err(in_progress(stack, current)),
            CopyingBack | StoppingTasks if copies_back != current.copies_back => {
                return Err(in_progress(stack, current));
            }
            CopyingBack | StoppingTasks | StartingDocker | CheckingDocker | Cleaning | RestoringReplaced
            | Returned => {
                return Ok(current.clone());
            }
        };
        let copies_back = copies_back && phase == CopyingBack;
        if copies_back {
            self.check_way_back(stack, &current.plan)?;
        }
        Ok(Adoption {
            phase,
            request,
            copies_back,
            since: self.now,
            failure: String::new(),
            ..current.clone()
        })
    }

    /// Fails if Docker would not get the newest data.
    fn check_way_back(&self, stack: &str, plan: &AdoptionPlan) -> Result<(), ApiError> {
        let fail = |cause: String| {
            Err(rejection(format!("{cause}. To return to Docker's older data instead, add --no-copy-back")))
        };
        for (node, name) in plan.volumes() {
            let Some(volume) = self.store.volume(name).filter(|it| !it.removed) else {
                return fail(format!("volume {name} was removed; restore it: swarmctl volume undo {name}"));
            };
            if volume.scope == VolumeScope::Single
                && (volume.owner.node != Some(node) || volume.moving.is_some())
            {
                let node = self.hostname(node);
                return fail(format!(
                    "volume {name} has left its node; first run: swarmctl volume move {name} {node}"
                ));
            }
        }
        let is_copied = |name: &String| plan.volumes().any(|it| it.1 == name);
        for volume in
            self.store.volumes().filter(|it| is_copied(&it.name) || stack_of(&it.labels) == Some(stack))
        {
            let (name, mut users) = (&volume.name, self.store.services_mounting(&volume.name));
            if let Some(other) = users.find(|it| stack_of(&it.spec.labels) != Some(stack) && !it.spec.stopped)
            {
                return fail(format!("{} also uses volume {name}; stop it first", other.spec.name));
            }
            if volume.labels.host_path_kind().is_some()
                && volume.current_host_path().is_none()
                && !volume.removed
            {
                return fail(format!(
                    "volume {name} has left its directory; move it back to that node, then run: swarmctl volume convert {name}"
                ));
            }
        }
        Ok(())
    }

    fn record_phase(&self, stack: &str, current: &Adoption, failure: Option<String>) -> Adoption {
        let mut next = Adoption { obstacle: String::new(), since: self.now, ..current.clone() };
        let Some(mut failure) = failure else {
            next.phase = current.phase.after_success(current.replaced.is_some());
            next.replaced.take_if(|_| next.phase.is_finished());
            if next.phase == AdoptionPhase::StoppingTasks {
                let running = self
                    .store
                    .services()
                    .filter(|it| stack_of(&it.spec.labels) == Some(stack) && !it.spec.stopped);
                next.stopped_services = running.map(|it| it.spec.name.clone()).collect();
            }
            return next;
        };
        shorten(&mut failure, MAX_FAILURE_BYTES);
        next.phase = current.phase.after_failure(self.is_deployed(stack));
        next.replaced.take_if(|_| next.phase.is_finished());
        next.has_docker_failed |= current.phase == AdoptionPhase::CheckingDocker;
        next.copies_back |= next.phase == AdoptionPhase::CopyingBack;
        match current.failure.as_str() {
            _ if next.phase == current.phase => (next.obstacle, next.since) = (failure, current.since),
            "" => next.failure = failure,
            first => next.failure = format!("{first}; the way back failed too: {failure}"),
        }
        next
    }
}
