//! Stops, starts and edits services. Each function begins with the service as its caller has last read it.

use std::collections::BTreeSet;

use swarm_model::{STATE_FORMAT, SystemFields};
use swarm_proto::v1;
use tonic::{Code, Status};

use crate::api::Api;

/// The maximum number of attempts at an update that conflicts with concurrent changes to the service.
const MAX_UPDATE_ATTEMPTS: u32 = 20;

pub struct Edited {
    pub before: v1::ServiceSpec,
    pub service: v1::Service,
    pub warnings: Vec<String>,
}

pub async fn get(api: &Api, name: &str) -> Result<v1::Service, Status> {
    Ok(api.services().get(v1::GetServiceRequest { service: name.to_owned() }).await?.into_inner())
}

pub async fn wake(api: &Api, name: &str) -> Result<v1::Service, Status> {
    Ok(api.services().wake(v1::GetServiceRequest { service: name.to_owned() }).await?.into_inner())
}

/// Applies `change` to the spec. After a concurrent change, it reads the service and tries again.
pub async fn try_edit<E: From<Status>>(
    api: &Api,
    mut service: v1::Service,
    at_once: bool,
    mut change: impl FnMut(&mut v1::ServiceSpec) -> Result<(), E>,
) -> Result<Edited, E> {
    let mut attempts = 1;
    loop {
        let before = service.spec.unwrap_or_default();
        let mut spec = before.clone();
        change(&mut spec)?;
        let request = v1::UpdateServiceRequest {
            service_id: service.id.clone(),
            version: service.meta.map_or(0, |meta| meta.version),
            spec: Some(spec),
            knows_format: STATE_FORMAT,
            at_once,
        };
        match api.services().update(request).await {
            Err(status) if status.code() == Code::Aborted && attempts < MAX_UPDATE_ATTEMPTS => attempts += 1,
            response => {
                let v1::UpdateServiceResponse { service, warnings, .. } = response?.into_inner();
                let service = service.ok_or_else(|| Status::internal("the manager returned no service"))?;
                return Ok(Edited { before, service, warnings });
            }
        }
        service = get(api, &service.id).await?;
    }
}

pub(crate) async fn edit(
    api: &Api,
    service: &v1::Service,
    change: impl Fn(&mut v1::ServiceSpec),
) -> Result<Edited, Status> {
    try_edit(api, service.clone(), false, |spec| {
        change(spec);
        Ok(())
    })
    .await
}

/// Marks the service as stopped. The managers then stop its tasks, after those of dependants that were marked earlier.
pub async fn stop(api: &Api, service: &v1::Service) -> Result<Edited, Status> {
    edit(api, service, |spec| spec.stopped = true).await
}

/// Lets a stopped service run, and applies `prepare` in the same update.
pub async fn start(
    api: &Api,
    service: &v1::Service,
    prepare: impl Fn(&mut v1::ServiceSpec),
) -> Result<Edited, Status> {
    edit(api, service, |spec| {
        spec.stopped = false;
        spec.labels.set_held(false);
        spec.labels.set_stopped_slots([].into());
        prepare(spec);
    })
    .await
}

/// Stops or starts one replica. `slots` has all slots of the service, which is stopped when none of them runs.
pub fn set_slot_stopped(spec: &mut v1::ServiceSpec, slots: &BTreeSet<u32>, slot: u32, is_stopped: bool) {
    let mut stopped = if spec.stopped { slots.clone() } else { spec.labels.stopped_slots() };
    stopped.retain(|it| *it != slot && slots.contains(it));
    stopped.extend(is_stopped.then_some(slot));
    spec.labels.set_held(false);
    spec.stopped = stopped.is_superset(slots);
    spec.labels.set_stopped_slots(if spec.stopped { BTreeSet::new() } else { stopped });
}
