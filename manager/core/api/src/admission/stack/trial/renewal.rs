//! Renews anonymous volumes. Their services are created again in the same entry, and wait until the old data is gone.

use std::sync::Arc;

use swarm_model::{FieldChange, NodeState, SystemFields, Volume, VolumeScope};

use super::DeploymentBuilder;
use crate::admission::remove_volume::RemoveVolume;
use crate::admission::{AdmissionDecision, Command};
use crate::store::Action;
use crate::views::{ApiError, ChangeAction, ResourceKind, StackChange};

impl DeploymentBuilder<'_, '_> {
    pub fn renew_anonymous_volumes(&mut self) -> Result<(), ApiError> {
        let before = self.admission.store;
        let selected: Vec<_> = before.volumes().filter(|it| self.is_renewed(it)).cloned().collect();
        for volume in selected {
            let users: Vec<_> = self.store.services_mounting(&volume.name).map(Arc::clone).collect();
            users.iter().try_for_each(|service| self.remove_service(service))?;
            self.renew(&volume).map_err(|error| error.for_object(ResourceKind::Volume, &volume.name))?;
        }
        Ok(())
    }

    /// Whether the volume is anonymous, its owner mounts it, and only selected services of this stack do.
    fn is_renewed(&self, volume: &Volume) -> bool {
        let (selected, users) =
            (&self.intent.renew_anonymous_volumes, || self.admission.store.services_mounting(&volume.name));
        volume.labels.anonymous_owner().is_some_and(|owner| users().any(|it| it.spec.name == *owner))
            && users().all(|it| selected.contains(&it.spec.name) && self.belongs_to_stack(&it.spec.labels))
            && volume.scope == VolumeScope::Single
            && volume.host_path.is_none()
    }

    fn renew(&mut self, volume: &Volume) -> Result<(), ApiError> {
        let name = &volume.name;
        self.admission.check_scope(|check| check.check_volume(name))?;
        let owner = volume.owner.node.and_then(|it| self.store.node(it));
        if let Some(node) = owner.filter(|it| (self.admission.node_state)(it.id) == NodeState::Down) {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot renew the volume while its node {} is down",
                node.engine.hostname
            )));
        }
        let removal = self.with_admission(|admission| RemoveVolume::new(name.clone()).admit(admission))?;
        let AdmissionDecision::Propose(removal) = removal else { return Ok(()) };
        let mut change = StackChange::new(ChangeAction::Update, ResourceKind::Volume, name.clone());
        change.fields.push(FieldChange::new("data", "present", "empty"));
        for action in removal.actions {
            if let Action::RemoveVolume { name, trash } = action {
                let kept = trash.iter().filter(|it| !self.is_dry_run && !it.retention.is_zero());
                change.fields.extend(kept.map(|it| FieldChange::new("undo-id", "", it.id.clone())));
                self.add_action(Action::RenewVolume { name, trash }, &removal.subject)?;
            }
        }
        self.changes.push(change);
        let backups = if volume.backups.is_some() {
            ". Its backups stop while they would replace earlier ones"
        } else {
            ""
        };
        self.warnings.push(format!(
            "volume {name} starts empty, and a rollback does not bring its data back{backups}"
        ));
        Ok(())
    }
}
