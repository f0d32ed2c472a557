//! Creates the volumes of a deployment, and sets their host paths.

use std::collections::BTreeMap;

use swarm_model::{Scope, SystemFields, VolumeSpec};

use super::DeploymentBuilder;
use crate::admission::CommandSubject;
use crate::admission::volume::CreateVolume;
use crate::store::{Action, stack_of};
use crate::views::{ApiError, ChangeAction, ResourceKind, StackChange};

impl DeploymentBuilder<'_, '_> {
    /// Creates missing volumes. A deployment never removes data.
    pub fn deploy_volumes(
        &mut self,
        wanted: Vec<VolumeSpec>,
    ) -> Result<BTreeMap<String, VolumeSpec>, ApiError> {
        let mut volumes = BTreeMap::new();
        for mut spec in wanted {
            self.add_stack_label(&mut spec.labels);
            let directory = spec.host_path.take();
            let VolumeSpec { name, labels, scope, warm_copies, max_lag, host_path: _ } = spec.clone();
            let warm_copies = if max_lag.is_some() { 0 } else { warm_copies };
            let existing = self.store.volume(&name).filter(|existing| !existing.removed).cloned();
            if let Some(existing) = existing {
                if Scope::owner(&existing.labels).is_some_and(|owner| owner != self.stack) {
                    self.check_owner(ResourceKind::Volume, &name, &existing.labels)?;
                } else if stack_of(&existing.labels).is_none() && !self.has_volume(&name) {
                    self.warnings.push(format!(
                        "using existing volume {name}, which belongs to no stack and will be kept \
                         when this stack is removed"
                    ));
                }
                if existing.scope != scope {
                    return Err(ApiError::FailedPrecondition(format!(
                        "volume {name} already exists with a different scope (one volume for the \
                         cluster, or one per node), which cannot be changed; choose another name"
                    )));
                }
            } else if directory.is_none() && labels.host_path_kind().is_some() {
                return Err(ApiError::FailedPrecondition(format!(
                    "volume {name} was backed by a host path and has been removed, so it would be empty; \
                     deploy that revision's Compose file with swarmctl up instead"
                )));
            } else {
                let driver_options = BTreeMap::new();
                self.admit(CreateVolume { name: name.clone(), labels, scope, warm_copies, driver_options })
                    .map_err(|error| error.for_object(ResourceKind::Volume, &name))?;
                self.changes.push(StackChange::new(ChangeAction::Create, ResourceKind::Volume, name.clone()));
            }
            if let Some(directory) = directory {
                self.set_host_path(&name, directory)
                    .map_err(|error| error.for_object(ResourceKind::Volume, &name))?;
            }
            volumes.insert(name, spec);
        }
        Ok(volumes)
    }

    /// Backs a volume with a host path, unless that would hide data that a node stores for the volume.
    fn set_host_path(&mut self, name: &str, host_path: swarm_model::VolumeHostPath) -> Result<(), ApiError> {
        let Some(volume) = self.store.volume(name) else { return Ok(()) };
        match volume.current_host_path() {
            Some(current) if *current == host_path => return Ok(()),
            Some(_) => self.changes.push(StackChange::new(
                ChangeAction::Update,
                ResourceKind::Volume,
                name.to_owned(),
            )),
            None if volume.nodes.is_empty() => {}
            None => {
                self.warnings.push(format!(
                    "volume {name} already has data on a node, so services use that data instead of {}; \
                     see: swarmctl volume convert --help",
                    host_path.path
                ));
                return Ok(());
            }
        }
        self.admit(crate::admission::volume_directory::SetVolumeHostPath {
            volume: name.to_owned(),
            host_path,
            dry_run: false,
        })
        .map(drop)
    }

    /// Removes the fallback files that no service needs. They may be as confidential as the stack's secrets.
    pub fn remove_fallback_files(&mut self) -> Result<(), ApiError> {
        let volumes = self.store.volumes().filter(|it| it.fallback_files.is_some() && !it.removed);
        let own = volumes.filter(|it| self.belongs_to_stack(&it.labels)).map(|it| it.name.clone());
        let unused: Vec<String> =
            own.filter(|name| self.store.services_mounting(name).next().is_none()).collect();
        unused.into_iter().try_for_each(|volume| {
            self.add_action(
                Action::SetFallbackFiles { volume, files: BTreeMap::new(), is_pinned: false },
                &CommandSubject::Nothing,
            )
        })
    }

    pub(super) fn has_volume(&self, name: &str) -> bool {
        let current = self.store.stack(&self.stack).and_then(|stack| stack.current_revision());
        current.is_some_and(|revision| revision.volumes.contains_key(name))
    }
}
