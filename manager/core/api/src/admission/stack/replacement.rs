//! Removes the stack and the volumes that Docker's project replaces, and deploys that stack again. See ADR 55.

use std::sync::Arc;

use swarm_model::{NodeState, ProjectRecord, ReplacedObjects, StackRevision, UndoOptions, Volume};

use super::trial::{DeploymentBuilder, FinishOptions};
use super::{RemoveStack, TaskIntent};
use crate::admission::adoption::ReplacementRequest;
use crate::admission::remove_volume::RemoveVolume;
use crate::admission::{Admission, AdmissionDecision, AdmittedCommand};
use crate::store::{Action, stack_of};
use crate::views::ApiError;

impl Admission<'_> {
    /// Returns the removals, and the record that reverses them.
    pub(in crate::admission) fn remove_replaced(
        &mut self,
        stack: &str,
        request: &ReplacementRequest,
    ) -> Result<(AdmittedCommand, ReplacedObjects), ApiError> {
        let (store, by) = (self.store, self.caller.actor().cloned());
        let trash_id = request.undo_id.clone().unwrap_or_else(|| format!("{:x}", self.now.as_micros()));
        let has_trash = !store.trash_retention().is_zero();
        if store.stack(stack).is_some_and(|it| it.preview.is_some()) {
            return Err(ApiError::FailedPrecondition(format!("stack {stack} is a preview; remove it first")));
        }
        let mut trial = DeploymentBuilder::new(self, stack.to_owned());
        if store.stack(stack).is_some() {
            trial.admit(RemoveStack { name: stack.to_owned(), remove_volumes: None })?;
        }
        for name in &request.volumes {
            let undo = UndoOptions { id: Some(trash_id.clone()), purge: false };
            trial.admit(RemoveVolume { name: name.clone(), undo })?;
        }
        let removals = trial.into_parts();
        let unregistered = removals.actions.iter().filter_map(|action| match action {
            Action::CreateVolume(volume) => Some(&**volume),
            _ => None,
        });
        let registered = request.volumes.iter().filter_map(|name| store.volume(name)).map(|it| &**it);
        let mut volumes = Vec::new();
        for volume in registered.chain(unregistered).filter(|it| !it.removed) {
            self.check_nodes_ready(volume)?;
            // A volume without data leaves no entry in the trash.
            let is_unwritten = volume.is_unwritten
                || volume.nodes.iter().all(|it| self.volume_reports.lacks_volume(*it, &volume.name));
            volumes.extend(has_trash.then(|| Volume {
                fallback_files: None,
                is_unwritten,
                ..volume.clone()
            }));
        }
        let stack = self.running_revision(stack).map(Arc::new);
        Ok((removals, ReplacedObjects { by, removed_at: self.now, trash_id, volumes, stack }))
    }

    /// The name of a removed volume is taken until all of its nodes have confirmed the removal.
    fn check_nodes_ready(&self, volume: &Volume) -> Result<(), ApiError> {
        let mut nodes = volume.nodes.iter().filter_map(|id| self.store.node(*id));
        match nodes.find(|it| (self.node_state)(it.id) != NodeState::Ready) {
            Some(node) => Err(ApiError::FailedPrecondition(format!(
                "cannot replace volume {} while its node {} is not ready",
                volume.name, node.engine.hostname
            ))),
            None => Ok(()),
        }
    }

    /// Returns the current revision, with the changes that commands have made since its deployment.
    fn running_revision(&self, stack: &str) -> Option<StackRevision> {
        let store = self.store;
        let mut revision = StackRevision::clone(store.stack(stack)?.current_revision()?);
        let services = store.services().filter(|it| stack_of(&it.spec.labels) == Some(stack));
        revision.services = services.map(|it| (it.spec.name.clone(), Arc::clone(&it.spec))).collect();
        let files = store.files().filter(|it| stack_of(&it.labels) == Some(stack));
        revision.files = files.map(|it| it.key(it.current_version())).collect();
        Some(revision)
    }

    pub(in crate::admission) fn restore_replaced_stack(
        &mut self,
        stack: String,
        old: &StackRevision,
    ) -> Result<AdmissionDecision, ApiError> {
        let mut trial = DeploymentBuilder::new(self, stack);
        trial.is_rollback = true;
        let mut services = Vec::from_iter(old.services.values().map(|it| (**it).clone()));
        // A port that Docker has taken again must not keep the other services down.
        trial.set_intent(
            TaskIntent { replaces_docker: true, ..TaskIntent::default() },
            false,
            &mut services,
        )?;
        let networks = trial.deploy_networks(old.networks.values().cloned().collect())?;
        let volumes = trial.deploy_volumes(old.volumes.values().cloned().collect())?;
        let files = trial.restore_files(&old.files, &services);
        let revision = StackRevision {
            services: trial.deploy_services(services, &[])?,
            networks,
            volumes,
            files,
            project: ProjectRecord { deliveries: [].into(), ..old.project.clone() },
            ..trial.new_revision()
        };
        trial.finish(FinishOptions { keep_failed: true, ..FinishOptions::for_deployment(revision) })
    }
}
