//! The last step of `volume restore` for a lost node: the node with the restored data becomes the owner.
//!
//! The lost node owns the volumes until this entry is applied, so no task can start on an incomplete restore.

use std::collections::BTreeSet;

use swarm_model::DesiredState;

use super::{Admission, Admitted, Command, Decision, Subject};
use crate::placement::Destinations;
use crate::store::{Action, VolumeVisit};
use crate::views::{ApiError, VolumeView, lookup};

/// Makes `node` the owner of a lost volume and of the volumes that are mounted with it. The lost node keeps its data.
#[derive(Debug, Clone)]
pub struct FinishRestore {
    pub volume: String,
    pub node: String,
    /// The volumes that the caller has restored on `node`.
    pub restored: BTreeSet<String>,
    /// The volumes that start empty.
    pub empty: BTreeSet<String>,
    /// The owner's epoch when the restore began.
    pub epoch: u64,
}

impl Command for FinishRestore {
    type Answer = VolumeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<Decision, ApiError> {
        let store = admission.store;
        let (volume, to) = (lookup::volume(store, &self.volume)?, lookup::node(store, &self.node)?);
        admission.check_is_kept(volume)?;
        let (node, subject) = (to.id, Subject::Volume(volume.name.clone()));
        if volume.owner.node == Some(node) {
            return Ok(Decision::AlreadyDone(subject));
        }
        let destinations =
            Destinations { store, node_state: admission.node_state, volumes: admission.volumes };
        let plan =
            destinations.plan_restore(volume, Some(to), &self.empty).map_err(ApiError::FailedPrecondition)?;
        if volume.owner.epoch != self.epoch || plan.volumes != self.restored {
            return Err(ApiError::FailedPrecondition(format!(
                "volume {} or its services changed during the restore",
                volume.name
            )));
        }
        let is_reported = |name: &str| {
            admission.volumes.has(node, name) && store.volume(name).is_some_and(|it| it.nodes.contains(&node))
        };
        if let Some(name) = self.restored.iter().find(|name| !is_reported(name)) {
            let hostname = &to.engine.hostname;
            return Err(ApiError::FailedPrecondition(format!("{hostname} has not reported volume {name}")));
        }
        let all = &self.restored | &self.empty;
        let writers = store.writers_on(plan.from, all.iter().map(String::as_str).collect());
        let stop = |task| Action::SetDesired { task, desired: DesiredState::Shutdown };
        let mut actions: Vec<Action> = writers.map(|task| stop(task.id)).collect();
        actions.extend(self.empty.into_iter().map(|volume| Action::NoteCopy { volume, node }));
        actions.push(Action::TakeUpVolumes { volumes: all.iter().cloned().collect(), node });
        let visit = |volume| Action::VisitVolume { volume, node, visit: VolumeVisit::Restore };
        actions.extend(self.restored.into_iter().map(visit));
        Ok(Decision::Propose(Admitted { actions, claims: admission.claim_users(&all), subject }))
    }
}
