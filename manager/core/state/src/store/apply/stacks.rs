//! Actions on stacks. A deployment is applied atomically.

use std::sync::Arc;

use swarm_model::{
    FileKey, PortSpec, Preview, RestoredPreview, RevisionOutcome, Service, ServiceId, Stack, StackRevision,
    StackState, StackStatus, Timestamp, UpdateState, UpdateStatus,
};

use super::{ApplyError, EntryStamp, Result, StoreChange, check_version};
use crate::store::action::StackDeployment;
use crate::store::stacks::stack_of;
use crate::store::{Action, Store};

impl Store {
    pub(super) fn deploy_stack(&mut self, stamp: EntryStamp, deployment: StackDeployment) -> Result {
        let before = self.clone();
        let done = self.apply_deployment_actions(stamp, deployment);
        if done.is_err() {
            *self = before;
        }
        done
    }

    pub(super) fn set_adoption(
        &mut self,
        stamp: EntryStamp,
        stack: String,
        expected: u64,
        adoption: Option<Arc<swarm_model::Adoption>>,
    ) -> Result {
        check_version(expected, self.adoption(&stack).map_or(0, |it| it.token()))?;
        self.update_cluster(stamp, |cluster| {
            cluster.adoptions.remove(&stack);
            cluster.adoptions.extend(adoption.map(|it| (stack, it)));
        })
    }

    fn apply_deployment_actions(&mut self, stamp: EntryStamp, deployment: StackDeployment) -> Result {
        let StackDeployment { stack: name, base, revision, status, parts, preview } = deployment;
        let current = self.stack(&name).map_or(0, |stack| stack.version);
        check_version(base, current)?;
        self.refresh_rollback_revision(&name);
        self.record_backup_schedules(&name);
        let records_history = self.state_format() >= 14;
        if records_history {
            self.record_revision_outcomes(&name, &status);
            self.record_file_rotations(&name);
        }
        for part in &parts {
            if let Action::UpdateService(update) = part {
                self.release_ports(update.service, &update.ports);
            }
        }
        self.reserve_addresses(revision.iter().flat_map(|revision| revision.services.values()));
        let mut changes: Vec<StoreChange> =
            parts.into_iter().map(|part| self.apply_action(stamp, part)).collect::<Result<_>>()?;
        self.indexes.reserved_addresses.clear();
        if let Some(revision) = revision.as_ref().filter(|_| records_history) {
            changes
                .extend(revision.files.iter().filter_map(|key| self.make_file_version_current(stamp, key)));
            changes.extend(
                revision.project.deliveries.iter().filter_map(|(name, it)| self.record_delivery(name, *it)),
            );
        }
        let mut stack = self.stack(&name).map_or_else(
            || Stack {
                name: name.clone(),
                version: 0,
                created_at: stamp.at,
                updated_at: stamp.at,
                revision: 0,
                revisions: [].into(),
                proven: None,
                status: status.clone(),
                preview: None,
                verification: None,
            },
            |stack| Stack::clone(stack),
        );
        (stack.version, stack.updated_at, stack.status) = (stamp.index, stamp.at, status);
        stack.preview = preview.or(stack.preview);
        match revision {
            Some(revision) => {
                stack.revision += 1;
                stack.revisions.insert(stack.revision, revision);
                prune_stack_revisions(&mut stack);
            }
            // The stack is being removed. Drop its revisions, as they name secrets and configs that will be deleted.
            None => (stack.revisions, stack.proven) = ([].into(), None),
        }
        self.tables.stacks.put(Arc::new(stack));
        // The kinds depend on the new revision, which was not stored when the parts were applied.
        self.record_kinds_where(|it| stack_of(&it.spec.labels) == Some(&name));
        Ok(StoreChange::Stack(changes))
    }

    /// Stores the stack's backup schedules in its current revision, before the next deployment changes them.
    fn record_backup_schedules(&mut self, name: &String) {
        let schedules = self.volumes().filter_map(|it| Some((&it.name, it.backups.as_ref()?)));
        let own = schedules.filter(|(_, it)| it.declared_by.as_ref() == Some(name));
        let backups = own.map(|(volume, it)| (volume.clone(), it.clone())).collect();
        if self.state_format() >= 15
            && let Some(stack) = self.tables.stacks.get_mut(name).map(Arc::make_mut)
            && let Some(revision) = stack.revisions.get_mut(&stack.revision)
        {
            Arc::make_mut(revision).backups = backups;
        }
    }

    /// Stores in each stack revision how its deployment ended, before the `next` status overwrites that information.
    fn record_revision_outcomes(&mut self, name: &str, next: &StackStatus) {
        let Some(before) = self.stack(name).cloned() else { return };
        let mut stack = Stack::clone(&before);
        super::migrations::infer_history(&mut stack);
        if let Some(revision) = stack.revisions.get_mut(&before.revision).filter(|it| it.outcome.is_none()) {
            let revision = Arc::make_mut(revision);
            revision.outcome = if next.state == StackState::RollingBack {
                Some(RevisionOutcome::Failed { reason: next.message.clone() })
            } else {
                let mut services = revision.services.keys().filter_map(|name| self.service_by_name(name));
                let during_canary = services.any(|service| service.canary_step().is_some());
                before.outcome(before.revision).or(Some(RevisionOutcome::Superseded { during_canary }))
            };
        }
        self.tables.stacks.put(Arc::new(stack));
    }

    /// Flags the stack's secrets and configs that were updated after its last deployment, before that time is lost.
    fn record_file_rotations(&mut self, name: &str) {
        let own = self.files().filter(|file| stack_of(&file.labels) == Some(name));
        let rotated: Vec<_> =
            own.filter(|file| !file.is_rotated && self.is_file_rotated(file)).cloned().collect();
        for mut file in rotated {
            Arc::make_mut(&mut file).is_rotated = true;
            self.tables.files.put(file);
        }
    }

    /// Makes a deployed version the current version of its secret or config.
    fn make_file_version_current(&mut self, stamp: EntryStamp, key: &FileKey) -> Option<StoreChange> {
        let mut file = Arc::clone(self.file_by_name(key.kind, &key.name)?);
        let (version, _) =
            file.resolve_version(key.version).filter(|(version, _)| *version != file.current_version())?;
        let changed = Arc::make_mut(&mut file);
        changed.restored = Some(version).filter(|version| *version != changed.newest_version());
        (changed.version, changed.updated_at) = (stamp.index, stamp.at);
        let id = changed.id;
        self.tables.files.put(file);
        Some(StoreChange::File(id))
    }

    /// Copies later changes to the services, e.g. a new password, into the rollback target, so a rollback keeps them.
    fn refresh_rollback_revision(&mut self, name: &str) {
        let stack = self.stack(name).filter(|stack| stack.proven == Some(stack.revision));
        let Some((number, current)) =
            stack.and_then(|stack| Some((stack.revision, stack.current_revision()?)))
        else {
            return;
        };
        let mut revision = StackRevision::clone(current);
        // Include the services that an operator has added to the stack since.
        let is_in_stack = |it: &&Arc<Service>| stack_of(&it.spec.labels) == Some(name);
        let is_stable = |it: &&Arc<Service>| it.update.as_ref().is_none_or(has_succeeded);
        let present = self.services().filter(is_in_stack).filter(is_stable);
        revision.services.extend(present.map(|it| (it.spec.name.clone(), Arc::clone(&it.spec))));
        for file in &mut revision.files {
            file.version =
                self.file_by_name(file.kind, &file.name).map_or(file.version, |it| it.current_version());
        }
        if let Some(stack) = self.tables.stacks.get_mut(&name.to_owned()) {
            Arc::make_mut(stack).revisions.insert(number, Arc::new(revision));
        }
    }

    /// Disables the stack's automatic rollback after an operator changed one of its services during a deployment. A
    /// failure of that change is not the deployment's failure.
    pub(super) fn record_manual_change(&mut self, service: ServiceId) {
        let stack = self.service(service).and_then(|service| self.stack(stack_of(&service.spec.labels)?));
        let deploying = stack.filter(|stack| stack.status.state == StackState::Deploying);
        let name = deploying.map(|stack| stack.name.clone());
        if let Some(stack) = name.and_then(|name| self.tables.stacks.get_mut(&name)) {
            Arc::make_mut(stack).status.keep_failed = true;
        }
    }

    /// Frees a service's dropped ports, so that another service of the deployment can take them in any update order.
    pub fn release_ports(&mut self, service: ServiceId, kept: &[PortSpec]) {
        if let Some(service) = self.service(service).cloned() {
            self.indexes.release_ports(&service, kept);
        }
    }

    /// Applies one action of a deployment to a temporary copy of the store.
    pub fn dry_run(&mut self, at: Timestamp, action: Action) -> Result<()> {
        self.apply_action(EntryStamp { index: self.applied + 1, at }, action).map(|_| ())
    }

    /// Sets the status of the deployment that created this version of the stack.
    pub(super) fn set_stack_status(&mut self, name: String, version: u64, status: StackStatus) -> Result {
        let stack = self.tables.stacks.get_mut(&name).ok_or(ApplyError::NotFound("stack"))?;
        check_version(version, stack.version)?;
        let stack = Arc::make_mut(stack);
        match status.state {
            StackState::Done | StackState::RolledBack => stack.proven = Some(stack.revision),
            StackState::Deploying | StackState::Failed | StackState::RollingBack | StackState::Removing => {}
        }
        stack.status = status;
        Ok(StoreChange::Stack(Vec::new()))
    }

    fn preview_mut(&mut self, name: &String) -> Result<&mut Preview> {
        let stack = self.tables.stacks.get_mut(name).filter(|it| it.status.state != StackState::Removing);
        stack.and_then(|stack| Arc::make_mut(stack).preview.as_mut()).ok_or(ApplyError::NotFound("preview"))
    }

    pub(super) fn renew_preview(&mut self, name: &String, expires_at: Timestamp) -> Result {
        let preview = self.preview_mut(name)?;
        preview.restored.take_if(|_| preview.expires_at != expires_at);
        preview.expires_at = expires_at;
        Ok(StoreChange::Stack(Vec::new()))
    }

    pub(super) fn record_verification(
        &mut self,
        stamp: EntryStamp,
        name: &String,
        has_passed: bool,
    ) -> Result {
        let volumes = (has_passed && self.state_format() >= 16).then(|| self.verified_volumes(name));
        let stack = self.tables.stacks.get_mut(name).ok_or(ApplyError::NotFound("stack"))?;
        Arc::make_mut(stack).verification =
            Some(swarm_model::Verification { at: stamp.at, has_passed, volumes });
        Ok(StoreChange::Nothing)
    }

    pub(super) fn expire_preview(&mut self, name: &String) -> Result {
        self.preview_mut(name)?.restored.iter_mut().for_each(|it| *it = RestoredPreview::Expired);
        Ok(StoreChange::Stack(Vec::new()))
    }

    pub(super) fn forget_stack(&mut self, name: String) -> Result {
        let is_removed = self.stack(&name).is_some_and(|stack| stack.status.state == StackState::Removing);
        if !is_removed {
            return Err(ApplyError::NotFound("removed stack"));
        }
        self.tables.stacks.remove_row(&name);
        Ok(StoreChange::Stack(Vec::new()))
    }
}

fn has_succeeded(update: &UpdateStatus) -> bool {
    matches!(update.state, UpdateState::Completed | UpdateState::RollbackCompleted)
}

/// Drops the revisions beyond the history limit, except the revision that a failed deployment would restore.
fn prune_stack_revisions(stack: &mut Stack) {
    let excess = stack.revisions.len().saturating_sub(Stack::MAX_REVISIONS);
    let old: Vec<u64> = stack.revisions.keys().copied().take(excess).collect();
    for revision in old.into_iter().filter(|revision| Some(*revision) != stack.proven) {
        stack.revisions.remove(&revision);
    }
}
