//! The `Volumes` gRPC service.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::{
    AcceptMixedData, CreateVolume, EndRestore, FallbackPlan, GetFile, GetVolume, HoldVolumes,
    ListUnregisteredVolumes, ListVolumes, MountStorage, MoveVolume, PlanFallbackFiles, PlanRestore,
    RecordBackup, RemoveCopy, RemoveVolume, ResumeRestore, SetBackups, SetFallbackFiles, SetVolumeHostPath,
    UpdateHold, UpdateTransientMount, UpdateVolume,
};
use swarm_model::{
    BackupSchedule, FileKind, FirstBackup, Principal, Stack, UndoOptions, VolumeScope, VolumeSpec,
};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::volumes_server::Volumes;
use tonic::{Request, Response, Status};

use super::callers::{principal, split_principal};
use super::grpc_status::from_convert_error;
use super::{Reply, views};
use crate::operations::Operations;

impl Volumes for Operations {
    async fn create(&self, request: Request<v1::CreateVolumeRequest>) -> Reply<v1::Volume> {
        let (by, mut request) = split_principal(request)?;
        let driver_options = std::mem::take(&mut request.driver_options);
        let VolumeSpec { name, labels, scope, warm_copies, max_lag: _, host_path: None } =
            volume_spec(request)?
        else {
            return Err(Status::invalid_argument(
                "a host path is not supported in Volumes.Create; use Volumes.SetDirectory",
            ));
        };
        let volume =
            self.command(by, CreateVolume { name, labels, scope, warm_copies, driver_options }).await?;
        Ok(Response::new(views::wire_volume(&volume)))
    }

    async fn list(&self, request: Request<v1::ListVolumesRequest>) -> Reply<v1::ListVolumesResponse> {
        let by = principal(&request)?;
        let volumes = self.query(&by, ListVolumes).await?.iter().map(views::wire_volume).collect();
        Ok(Response::new(v1::ListVolumesResponse { volumes }))
    }

    async fn get(&self, request: Request<v1::GetVolumeRequest>) -> Reply<v1::Volume> {
        let by = principal(&request)?;
        let volume = self.query(&by, GetVolume(request.into_inner().name)).await?;
        Ok(Response::new(views::wire_volume(&volume)))
    }

    async fn remove(&self, request: Request<v1::RemoveVolumeRequest>) -> Reply<v1::RemoveVolumeResponse> {
        let (by, request) = split_principal(request)?;
        self.command(by, RemoveVolume { name: request.name, undo: undo_options(request.undo)? }).await?;
        Ok(Response::new(v1::RemoveVolumeResponse {}))
    }

    async fn update(&self, request: Request<v1::UpdateVolumeRequest>) -> Reply<v1::Volume> {
        let (by, v1::UpdateVolumeRequest { name, warm_copies }) = split_principal(request)?;
        let volume = self.command(by, UpdateVolume { name, warm_copies }).await?;
        Ok(Response::new(views::wire_volume(&volume)))
    }

    async fn set_directory(&self, request: Request<v1::SetVolumeDirectoryRequest>) -> Reply<v1::Volume> {
        let (by, v1::SetVolumeDirectoryRequest { name, directory, dry_run }) = split_principal(request)?;
        let directory = directory.unwrap_or_default().try_into().map_err(from_convert_error)?;
        let volume =
            self.command(by, SetVolumeHostPath { volume: name, host_path: directory, dry_run }).await?;
        Ok(Response::new(views::wire_volume(&volume)))
    }

    async fn update_transient_mount(
        &self,
        request: Request<v1::UpdateTransientMountRequest>,
    ) -> Reply<v1::Volume> {
        let (by, request) = split_principal(request)?;
        let v1::UpdateTransientMountRequest { name, upload_labels, hold, keep_directory } = request;
        let storage = match (hold.is_empty(), keep_directory) {
            (true, false) => MountStorage::Unchanged,
            (true, true) => MountStorage::HostPath,
            (false, false) => MountStorage::StoredCopy(hold),
            (false, true) => {
                return Err(Status::invalid_argument("hold cannot be combined with keep_directory"));
            }
        };
        let upload = Some(upload_labels).filter(|it| !it.is_empty());
        let volume = self.command(by, UpdateTransientMount { volume: name, upload, storage }).await?;
        Ok(Response::new(views::wire_volume(&volume)))
    }

    async fn set_fallback_files(
        &self,
        request: Request<v1::SetFallbackFilesRequest>,
    ) -> Reply<v1::SetFallbackFilesResponse> {
        let (by, v1::SetFallbackFilesRequest { name, files, dry_run, pin }) = split_principal(request)?;
        let files = files.into_iter().map(|(path, v1::FallbackFile { content, uid, gid, mode })| {
            (path, swarm_model::FallbackFile { content: swarm_model::FileContent(content), uid, gid, mode })
        });
        let files: BTreeMap<_, _> = files.collect();
        let FallbackPlan { is_outdated, had_files } =
            self.query(&by, PlanFallbackFiles { volume: name.clone(), files: files.clone() }).await?;
        if !dry_run {
            self.command(by, SetFallbackFiles { volume: name, files, pin }).await?;
        }
        Ok(Response::new(v1::SetFallbackFilesResponse { is_outdated, had_files }))
    }

    async fn set_backups(&self, request: Request<v1::SetBackupsRequest>) -> Reply<v1::Volume> {
        let (by, v1::SetBackupsRequest { name, backups, is_recovered }) = split_principal(request)?;
        if backups.as_ref().is_some_and(|it| !it.knows_format_14) {
            return Err(Status::failed_precondition(
                "this client would remove the keys of a backup schedule; upgrade swarmctl",
            ));
        }
        let mut schedule =
            backups.map(BackupSchedule::try_from).transpose().map_err(from_convert_error)?.map(Box::new);
        // `down` has removed the secret, so the stack's next deployment takes the schedule over.
        if let Some(schedule) = schedule.as_mut().filter(|_| is_recovered)
            && let Some(secret) = schedule.location.secret()
            && self.query(&by, GetFile(FileKind::Secret, secret.to_owned())).await.is_err()
        {
            schedule.declared_by =
                self.query(&by, GetVolume(name.clone())).await?.volume.labels.get(Stack::LABEL).cloned();
            (schedule.first_backup, schedule.last_success_at) =
                (Some(FirstBackup::Unconditional), self.engine.clock().now());
        }
        let volume = self.command(by, SetBackups { volume: name, schedule }).await?;
        Ok(Response::new(views::wire_volume(&volume)))
    }

    async fn record_backup(
        &self,
        request: Request<v1::RecordBackupRequest>,
    ) -> Reply<v1::RecordBackupResponse> {
        let (by, v1::RecordBackupRequest { name, inconsistency }) = split_principal(request)?;
        // A manual backup does not release a held schedule, whose next runs would delete the earlier volume's backups.
        if let Some(schedule) = &self.query(&by, GetVolume(name.clone())).await?.volume.backups {
            self.check_replaces_nothing(&name, schedule).await.map_err(Status::failed_precondition)?;
        }
        let inconsistency = Some(inconsistency).filter(|reason| !reason.is_empty());
        self.command(by, RecordBackup { volume: name, failure: None, inconsistency }).await?;
        Ok(Response::new(v1::RecordBackupResponse {}))
    }

    async fn plan_restore(&self, request: Request<v1::PlanRestoreRequest>) -> Reply<v1::RestorePlan> {
        let by = principal(&request)?;
        let v1::PlanRestoreRequest { name, node, empty } = request.into_inner();
        let node = Some(node).filter(|node| !node.is_empty());
        let plan = self
            .query(&by, PlanRestore { volume: name, node, empty_volumes: empty.into_iter().collect() })
            .await?;
        Ok(Response::new(v1::RestorePlan {
            node_id: plan.to.id.to_string(),
            node_hostname: plan.to.engine.hostname.clone(),
            volumes: plan.volumes.into_iter().collect(),
            lost_hostname: plan.from_hostname.unwrap_or_default(),
            left_behind: plan.unrestored_data,
        }))
    }

    async fn start_restore(&self, request: Request<v1::StartRestoreRequest>) -> Reply<v1::RestoreStatus> {
        let (by, request) = split_principal(request)?;
        self.submit_restore(by, request).await.map(Response::new)
    }

    async fn get_restore(&self, request: Request<v1::RestoreSelector>) -> Reply<v1::RestoreStatus> {
        let (by, request) = split_principal(request)?;
        self.restore_status(&by, request.id).await.map(Response::new)
    }

    async fn resume_restore(&self, request: Request<v1::ResumeRestoreRequest>) -> Reply<v1::RestoreStatus> {
        let (by, v1::ResumeRestoreRequest { id, identity }) = split_principal(request)?;
        self.check_restore_key(&by, &id, &identity).await?;
        self.command(by.clone(), ResumeRestore(id.clone())).await?;
        self.with_local_restore(&id, |it| it.identity = identity);
        self.restore_status(&by, id).await.map(Response::new)
    }

    async fn end_restore(&self, request: Request<v1::RestoreSelector>) -> Reply<v1::HoldResponse> {
        let (by, request) = split_principal(request)?;
        self.command(by, EndRestore(request.id)).await?;
        Ok(Response::new(v1::HoldResponse {}))
    }

    async fn hold(&self, request: Request<v1::HoldVolumesRequest>) -> Reply<v1::HoldResponse> {
        let (by, request) = split_principal(request)?;
        let operation = request.checked_operation().map_err(from_convert_error)?;
        let v1::HoldVolumesRequest { id, volumes, arguments, undone_ids, .. } = request;
        let [volumes, undone_ids] = [volumes, undone_ids].map(|it| it.into_iter().collect());
        self.command(by, HoldVolumes { id, operation, volumes, arguments, undone_ids }).await?;
        Ok(Response::new(v1::HoldResponse {}))
    }

    async fn update_hold(&self, request: Request<v1::UpdateHoldRequest>) -> Reply<v1::HoldResponse> {
        let (by, request) = split_principal(request)?;
        let event = request.checked_event().map_err(from_convert_error)?;
        self.command(by, UpdateHold { id: request.id, event, volume: String::new() }).await?;
        Ok(Response::new(v1::HoldResponse {}))
    }

    async fn report_to_hold(&self, request: Request<v1::UpdateHoldRequest>) -> Reply<v1::HoldResponse> {
        let event = request.get_ref().checked_event().map_err(from_convert_error)?;
        let v1::UpdateHoldRequest { id, volume, .. } = request.into_inner();
        self.command(Principal::Manager, UpdateHold { id, event, volume }).await?;
        Ok(Response::new(v1::HoldResponse {}))
    }

    async fn accept_mixed_data(
        &self,
        request: Request<v1::AcceptMixedDataRequest>,
    ) -> Reply<v1::HoldResponse> {
        let (by, request) = split_principal(request)?;
        self.command(by, AcceptMixedData(request.service)).await?;
        Ok(Response::new(v1::HoldResponse {}))
    }

    async fn list_unregistered(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Reply<v1::ListVolumesResponse> {
        let by = principal(&request)?;
        let volumes = self.query(&by, ListUnregisteredVolumes).await?;
        Ok(Response::new(v1::ListVolumesResponse {
            volumes: volumes.iter().map(views::wire_volume).collect(),
        }))
    }

    async fn remove_copy(&self, request: Request<v1::RemoveCopyRequest>) -> Reply<v1::Volume> {
        let (by, v1::RemoveCopyRequest { name, node, undo }) = split_principal(request)?;
        Ok(Response::new(views::wire_volume(
            &self.command(by, RemoveCopy { volume: name, node, undo: undo_options(undo)? }).await?,
        )))
    }

    async fn r#move(&self, request: Request<v1::MoveVolumeRequest>) -> Reply<v1::Volume> {
        let (by, v1::MoveVolumeRequest { name, node, max_pause_ms, force, max_rate_bytes, adopt }) =
            split_principal(request)?;
        let max_rate_bytes = (max_rate_bytes > 0).then_some(max_rate_bytes);
        let max_pause = (max_pause_ms > 0).then(|| Duration::from_millis(max_pause_ms));
        let volume = self
            .command(
                by,
                MoveVolume { volume: name, node, max_pause, max_rate_bytes, force, adopt_copy: adopt },
            )
            .await?;
        Ok(Response::new(views::wire_volume(&volume)))
    }
}

pub(super) fn volume_spec(request: v1::CreateVolumeRequest) -> Result<VolumeSpec, Status> {
    let scope = VolumeScope::from_wire(request.scope, "scope")
        .map_err(|_| Status::invalid_argument("the request has no volume scope (single or per-node)"))?;
    let v1::CreateVolumeRequest { name, labels, warm_copies, max_lag, directory, driver_options, .. } =
        request;
    if !driver_options.is_empty() {
        return Err(Status::invalid_argument("driver options are not supported for a stack's volume"));
    }
    let directory = directory.map(TryInto::try_into).transpose().map_err(from_convert_error)?;
    Ok(VolumeSpec {
        name,
        labels,
        scope,
        warm_copies,
        max_lag: max_lag.map(std::time::Duration::from_micros),
        host_path: directory,
    })
}

pub(super) fn undo_options(undo: Option<v1::UndoOptions>) -> Result<UndoOptions, Status> {
    undo.unwrap_or_default().try_into().map_err(from_convert_error)
}
