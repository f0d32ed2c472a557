//! Scaling with the load: the replica count of autoscaled services, and waking a service that has scaled to zero.

use std::sync::Arc;

use swarm_model::{Lifecycle, ServiceId, ServiceSpec};

use super::service::UpdateService;
use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::Action;
use crate::views::{ApiError, ServiceView, lookup};

/// A decision of the autoscaler. It passes the same checks as an operator's change of the count.
#[derive(Debug)]
pub struct ScaleService {
    pub service: ServiceId,
    pub replicas: u32,
    pub reason: String,
}

impl ScaleService {
    pub fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { service, replicas, reason } = self;
        let current = lookup::service(admission.store, &service.to_string())?;
        let (base, mut spec) = (current.version, Arc::clone(&current.spec));
        Arc::make_mut(&mut spec).set_autoscaled_replicas(replicas);
        let update = UpdateService { service: service.to_string(), version: base, spec, all_at_once: false };
        Ok(match update.admit(admission)? {
            AdmissionDecision::Propose(admitted) => AdmissionDecision::Propose(AdmittedCommand {
                actions: vec![Action::ScaleService { service, base, replicas, reason }],
                ..admitted
            }),
            done @ AdmissionDecision::AlreadyDone(_) => done,
        })
    }
}

/// Wakes a service and those that it uses. For an awake service, it restarts the idle period.
#[derive(Debug, Clone)]
pub struct WakeService(pub String);

impl Command for WakeService {
    type Response = ServiceView;
    /// A request wakes a service on a full disk too.
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let service = lookup::service(admission.store, &self.0)?;
        if service.lifecycle() == Lifecycle::Stopped {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot wake service {0}: it is stopped; to start it: swarmctl start {0}",
                service.spec.name
            )));
        }
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::SetAsleep { service: service.id, is_asleep: false }],
            claims: Claims { services: vec![service.id], ..Claims::default() },
            subject: CommandSubject::Service(service.id),
        }))
    }
}

/// Clamps the replica count if the autoscaling bounds changed. If only the count left the bounds, it fails.
pub(super) fn clamp_replicas(
    spec: &mut Arc<ServiceSpec>,
    current: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    let Some((autoscale, replicas)) = spec.autoscale.zip(spec.mode.slot_count()) else { return Ok(()) };
    if autoscale.clamp(replicas) == replicas {
        return Ok(());
    }
    if current.is_some_and(|current| current.autoscale == spec.autoscale && current.mode != spec.mode) {
        return Err(ApiError::FailedPrecondition(format!(
            "cannot scale service {0} to {replicas}: it is autoscaled between {1} and {2} replicas; change the bounds, \
             or turn autoscaling off: swarmctl service update --autoscale off {0}",
            spec.name, autoscale.min, autoscale.max
        )));
    }
    Arc::make_mut(spec).set_autoscaled_replicas(replicas);
    Ok(())
}
