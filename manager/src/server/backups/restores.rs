//! Performs the steps of the restores that the core orders, and reports their state to clients.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{FinishRestore, GetRestore, GetVolume, SetBackups, StartRestore};
use swarm_manager_core::background::WorkResult;
use swarm_model::{
    BackupSchedule, OldDataOutcome, Principal, RestoreFailure, RestoreFailureKind, RestoreRun, RestoreState,
    RestoreStep, RestoreTarget,
};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::start_restore_request::Target;
use tonic::{Code, Extensions, Status};

use crate::operations::{OperationError, Operations};
use crate::server::grpc_status::from_convert_error;

const MAX_REQUEST_BYTES: usize = 256 << 10;
/// A key is kept only once its request is committed, which also starts the step. This is the time to wait for it.
const KEY_DELAY: Duration = Duration::from_millis(20);
const KEY_ATTEMPTS: u32 = 50;

/// A wrong key fails at the start of a backup, so the check need not read all of it.
const KEY_CHECK_TIME: Duration = Duration::from_secs(3);

fn caller_of(run: &RestoreRun) -> Extensions {
    let mut caller = Extensions::new();
    run.by.clone().map(|it| caller.insert(it));
    run.scope.clone().map(|it| caller.insert(Arc::new(it)));
    caller
}

impl Operations {
    /// Fails if the node cannot read the next backup with this key. The restore then still waits for the right one.
    pub(in crate::server) async fn check_restore_key(
        &self,
        by: &Principal,
        id: &str,
        identity: &str,
    ) -> Result<(), Status> {
        let Some(run) = self.query(by, GetRestore(id.to_owned())).await? else { return Ok(()) };
        let Some(step) = run.next_step() else { return Ok(()) };
        let v1::RestoreVolume { of: name, node, place, backup: verify, .. } =
            v1::RestoreStep::from(step).into();
        let request = v1::ListBackups {
            name,
            node,
            place,
            verify,
            identity: identity.to_owned(),
            ..Default::default()
        };
        let mut has_begun = false;
        let check = self.request_on_node(caller_of(&run), What::ListBackups(request), |_| has_begun = true);
        match tokio::time::timeout(KEY_CHECK_TIME, check).await {
            Ok(Err(status)) if has_begun && status.code() == Code::FailedPrecondition => Err(status),
            _ => Ok(()),
        }
    }

    pub(in crate::server) async fn submit_restore(
        &self,
        by: Principal,
        request: v1::StartRestoreRequest,
    ) -> Result<v1::RestoreStatus, Status> {
        if prost::Message::encoded_len(&request) > MAX_REQUEST_BYTES {
            return Err(Status::invalid_argument("the plan of the restore exceeds 256 KiB"));
        }
        let v1::StartRestoreRequest { id, steps, undo, identity, target } = request;
        let target = match target {
            None => RestoreTarget::Unused,
            Some(Target::StopTimeout(micros)) => {
                RestoreTarget::Held { stop_timeout: Duration::from_micros(micros) }
            }
            Some(Target::NewOwner(owner)) => {
                RestoreTarget::OtherNode(owner.try_into().map_err(from_convert_error)?)
            }
        };
        let steps = WireField::from_wire(steps, "step").map_err(from_convert_error)?;
        let undo = crate::server::volumes::undo_options(undo)?;
        self.command(by.clone(), StartRestore { id: id.clone(), steps, target, undo }).await?;
        self.with_local_restore(&id, |it| it.identity = identity);
        self.restore_status(&by, id).await
    }

    pub(in crate::server) async fn restore_status(
        &self,
        by: &Principal,
        id: String,
    ) -> Result<v1::RestoreStatus, Status> {
        let missing = || {
            Status::not_found(
                "restore not found: it has ended, was cancelled, or was replaced by another command",
            )
        };
        let run = self.query(by, GetRestore(id)).await?.ok_or_else(missing)?;
        let receipt = |(step, outcome): (&RestoreStep, &OldDataOutcome)| v1::TrashReceipt {
            volume: if outcome.existed { step.volume.clone() } else { String::new() },
            is_kept: outcome.is_kept,
            retention_ms: outcome.retention_ms,
        };
        Ok(v1::RestoreStatus {
            finished_steps: run.steps.iter().zip(&run.outcomes).map(receipt).collect(),
            done_bytes: self.restores.lock().get(&run.id).map_or(0, |it| it.done_bytes),
            awaits_key: run.state == RestoreState::AwaitsKey,
            is_done: run.state == RestoreState::Done,
            failure: if let RestoreState::Failed(failure) = &run.state { Some(failure.into()) } else { None },
            undo_id: run.undo_id.clone(),
        })
    }

    pub async fn continue_restore(&self, run: &RestoreRun, may_be_repeated: bool) -> WorkResult {
        let result = match run.next_step() {
            Some(step) => {
                let Some(identity) = self.restore_key(run, step).await else { return WorkResult::KeyMissing };
                self.restore_volume(
                    run,
                    &RestoreStep { replaces: step.replaces || may_be_repeated, ..step.clone() },
                    identity,
                )
                .await
            }
            None => {
                self.complete_restore(run).await.map(|()| OldDataOutcome::default()).map_err(Status::from)
            }
        };
        let fail = |status: Status| {
            let kind = match status.code() {
                Code::PermissionDenied | Code::Unauthenticated => RestoreFailureKind::Denied,
                Code::FailedPrecondition | Code::InvalidArgument | Code::NotFound => {
                    RestoreFailureKind::Rejected
                }
                _ => RestoreFailureKind::Interrupted,
            };
            WorkResult::RestoreFailed(RestoreFailure { kind, reason: status.message().to_owned() })
        };
        result.map_or_else(fail, WorkResult::Restored)
    }

    async fn restore_key(&self, run: &RestoreRun, step: &RestoreStep) -> Option<String> {
        for _ in 0..KEY_ATTEMPTS {
            let identity = self.with_local_restore(&run.id, |it| it.identity.clone());
            if !(step.is_encrypted && identity.is_empty()) {
                return Some(identity);
            }
            tokio::time::sleep(KEY_DELAY).await;
        }
        None
    }

    async fn restore_volume(
        &self,
        run: &RestoreRun,
        step: &RestoreStep,
        identity: String,
    ) -> Result<OldDataOutcome, Status> {
        let request = v1::RestoreVolume {
            identity,
            staged: matches!(run.target, RestoreTarget::OtherNode(_)),
            undo: Some(v1::UndoOptions { id: run.undo_id.clone(), purge: run.purge }),
            hold: run.hold_id().unwrap_or_default().to_owned(),
            ..v1::RestoreStep::from(step).into()
        };
        let mut outcome = OldDataOutcome::default();
        let set_progress = |bytes| self.with_local_restore(&run.id, |it| it.done_bytes = bytes);
        set_progress(0);
        let record = |reply| match reply {
            TaskReply::BackupProgress(progress) => set_progress(progress.done_bytes),
            TaskReply::TrashReceipt(it) => {
                outcome = OldDataOutcome { existed: true, is_kept: it.is_kept, retention_ms: it.retention_ms }
            }
            _ => {}
        };
        self.request_on_node(caller_of(run), What::RestoreVolume(request), record).await?;
        Ok(outcome)
    }

    async fn complete_restore(&self, run: &RestoreRun) -> Result<(), OperationError> {
        if let Some(finish) = FinishRestore::after(run) {
            return self.command(run.principal(), finish).await;
        }
        for volume in run.volumes() {
            // A schedule that stays held is a problem in `status`.
            if let Err(error) = self.resume_schedule(run.principal(), volume.clone()).await {
                tracing::warn!(volume, %error, "cannot resume the backups of a restored volume");
            }
        }
        Ok(())
    }

    /// The volume now has the data that is worth a backup.
    async fn resume_schedule(&self, by: Principal, volume: String) -> Result<(), OperationError> {
        let schedule = self.query(&by, GetVolume(volume.clone())).await?.volume.backups.clone();
        let Some(held) = schedule.filter(|it| it.is_paused || it.first_backup.is_some()) else {
            return Ok(());
        };
        self.command(
            by,
            SetBackups { volume, schedule: Some(Box::new(BackupSchedule { is_paused: false, ..held })) },
        )
        .await
        .map(drop)
    }
}
