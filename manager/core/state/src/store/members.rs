//! Guesses the members of a replicated database: replicas with one image and separate data. The guess also matches
//! unrelated databases, so it may only delay, rank or warn.

use std::collections::BTreeSet;

use swarm_model::{DesiredState, Mount, Service, ServiceKind, ServiceMode};

use super::Store;

impl Store {
    /// Returns the other services of the stack that may be members together with `service`.
    pub fn fellow_members<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Service> + Clone {
        let siblings = may_be_member(service).then(|| self.with_siblings(service)).into_iter().flatten();
        siblings.filter(move |other| {
            other.spec.task.container.image.name == service.spec.task.container.image.name
                && may_be_member(other)
                && has_own_data(service, other)
                && has_own_data(other, service)
        })
    }

    /// Returns the slots of `service` and of its fellow members, by name. Replicas that share a volume count once.
    pub fn member_slots<'a>(&'a self, service: &'a Service) -> Vec<(&'a Service, u32)> {
        let mut services: Vec<_> =
            self.fellow_members(service).chain(may_be_member(service).then_some(service)).collect();
        services.sort_by_key(|it| &it.spec.name);
        let slots = |service: &'a Service| {
            let is_per_slot = service.spec.volumes_of_slot(1).next().is_some();
            let wanted = self.tasks_of_service(service.id).filter(|it| it.desired <= DesiredState::Shutdown);
            let slots: BTreeSet<u32> = wanted.map(|it| it.slot).collect();
            slots.into_iter().take(if is_per_slot { usize::MAX } else { 1 }).map(move |slot| (service, slot))
        };
        services.into_iter().flat_map(slots).collect()
    }
}

fn may_be_member(service: &Service) -> bool {
    matches!(service.spec.mode, ServiceMode::Replicated { replicas: 1.. })
        && service.kind == Some(ServiceKind::Server)
        && data_mounts(service).next().is_some()
}

fn has_own_data(service: &Service, other: &Service) -> bool {
    data_mounts(service).any(|own| data_mounts(other).all(|it| it.kind != own.kind))
}

fn data_mounts(service: &Service) -> impl Iterator<Item = &Mount> {
    service.spec.task.container.mounts.iter().filter(|it| it.holds_data())
}
