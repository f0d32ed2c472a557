//! Applies `x-swarm.warm_copies`: gives the volumes their copies, and lets the services that mount them fail over.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{OnNodeLoss, ServiceSpec, SpecError, SystemFields, VolumeScope, VolumeSpec, WarmGroup};

use super::DeploymentBuilder;
use crate::admission::CommandSubject;
use crate::admission::volume::check_warm_copies;
use crate::store::Action;
use crate::views::{ApiError, ChangeAction, FieldChange, ResourceKind, StackChange};

type Volumes = BTreeMap<String, VolumeSpec>;

impl DeploymentBuilder<'_, '_> {
    /// Volumes that services mount together follow together or not at all. `volumes` gets the resulting settings.
    pub fn protect_volumes(
        &mut self,
        volumes: &mut Volumes,
        services: &mut [ServiceSpec],
    ) -> Result<(), ApiError> {
        let mut pending = declared_volumes(volumes)?;
        let is_declared = !pending.is_empty();
        while let Some(first) = pending.pop_first() {
            let linked = linked_volumes(first, services);
            pending.retain(|it| !linked.contains(it));
            self.protect_linked(&linked, volumes, services);
        }
        let without_volumes = services.iter().filter(|it| {
            is_declared
                && it.keeps_data()
                && !it.mode.is_global()
                && it.task.container.volumes().next().is_none()
        });
        let reasons: Vec<_> = without_volumes.filter_map(|it| self.service_obstacle(it)).collect();
        self.warnings.extend(
            reasons.into_iter().map(|it| format!("x-swarm.warm_copies does not protect all data: {it}")),
        );
        if self.store.managers().count() < 3
            && services.iter().any(|it| it.on_node_loss() == OnNodeLoss::Warm)
        {
            self.warnings.push("the cluster has fewer than three managers: while one is down, nothing fails over, and the services with \
                 warm copies lose their leases and are paused, even on a healthy node".to_owned());
        }
        self.set_warm_copies(volumes)
    }

    fn protect_linked(
        &mut self,
        linked: &BTreeSet<String>,
        volumes: &mut Volumes,
        services: &mut [ServiceSpec],
    ) {
        // The data rule keeps anonymous volumes that the request omits.
        for volume in linked
            .iter()
            .filter_map(|it| self.store.volume(it))
            .filter(|it| it.labels.anonymous_owner().is_some())
        {
            let (name, labels, scope) = (volume.name.clone(), volume.labels.clone(), volume.scope);
            volumes.entry(name.clone()).or_insert(VolumeSpec {
                name,
                labels,
                scope,
                warm_copies: 0,
                max_lag: None,
                host_path: None,
            });
        }
        let is_user = |spec: &ServiceSpec| spec.task.container.volumes().any(|it| linked.contains(it));
        let obstacle = services
            .iter()
            .filter(|it| is_user(it))
            .find_map(|it| self.service_obstacle(it))
            .or_else(|| linked.iter().find_map(|it| self.volume_obstacle(it, volumes)));
        let specs = linked.iter().filter_map(|it| volumes.get(it));
        let (copies, max_lag) =
            (specs.clone().map(|it| it.warm_copies).max(), specs.filter_map(|it| it.max_lag).min());
        // A partial deployment must not contradict the policy of a service that it leaves as it is.
        let revision = self.store.stack(&self.stack).and_then(|it| it.current_revision());
        let omitted =
            linked.iter().flat_map(|it| self.store.services_mounting(it)).map(|it| &it.spec).find(|spec| {
                revision.is_some_and(|it| it.services.contains_key(&spec.name))
                    && services.iter().all(|it| it.name != spec.name)
                    && (spec.on_node_loss() == OnNodeLoss::Warm) == obstacle.is_some()
            });
        for spec in volumes.values_mut().filter(|it| linked.contains(&it.name)) {
            let stored = self
                .store
                .volume(&spec.name)
                .and_then(|it| Some((it.warm_copies, Some(it.warm_group.as_ref()?.max_lag))));
            (spec.warm_copies, spec.max_lag) = match (omitted, &obstacle) {
                (Some(_), _) => stored.unwrap_or_default(),
                // Copies that an operator has set stay.
                (None, Some(_)) => (0, stored.and(max_lag)),
                (None, None) => (copies.unwrap_or(0), max_lag),
            };
        }
        let obstacle = obstacle
            .or(omitted
                .map(|it| format!("{} does not fail over, and is not part of this deployment", it.name)));
        match obstacle {
            None => services
                .iter_mut()
                .filter(|it| is_user(it))
                .for_each(|it| it.on_node_loss = Some(OnNodeLoss::Warm)),
            Some(reason) => self.warnings.push(format!(
                "x-swarm.warm_copies does not protect {}: {reason}",
                Vec::from_iter(linked.clone()).join(", ")
            )),
        }
    }

    /// Applies the declared numbers of copies. Other volumes keep theirs.
    fn set_warm_copies(&mut self, volumes: &Volumes) -> Result<(), ApiError> {
        for VolumeSpec { name, warm_copies, max_lag, .. } in volumes.values() {
            let volume = self
                .store
                .volume(name)
                .filter(|it| it.scope == VolumeScope::Single && it.current_host_path().is_none());
            let (Some(volume), Some(max_lag), copies) = (volume, *max_lag, *warm_copies) else { continue };
            let group = (copies > 0).then(|| WarmGroup { stack: self.stack.clone(), max_lag });
            if (volume.warm_copies, &volume.warm_group) == (copies, &group) {
                continue;
            }
            let describe = |copies: u32, group: &Option<WarmGroup>| {
                group.as_ref().map_or(copies.to_string(), |it| format!("{copies} (max_lag {:?})", it.max_lag))
            };
            let field = FieldChange::new(
                "warm_copies",
                describe(volume.warm_copies, &volume.warm_group),
                describe(copies, &group),
            );
            match self.changes.iter_mut().find(|it| it.kind == ResourceKind::Volume && it.name == *name) {
                Some(change) => change.fields.push(field),
                None => self.changes.push(StackChange {
                    fields: vec![field],
                    ..StackChange::new(ChangeAction::Update, ResourceKind::Volume, name.clone())
                }),
            }
            self.claims.services.extend(self.store.services_mounting(name).map(|it| it.id));
            self.add_action(
                Action::SetWarmCopies { volume: name.clone(), copies, group },
                &CommandSubject::Volume(name.clone()),
            )?;
        }
        Ok(())
    }

    fn service_obstacle(&self, spec: &ServiceSpec) -> Option<String> {
        let (name, mut mounts) = (&spec.name, spec.task.container.mounts.iter());
        if let Some(mount) = mounts.find(|it| it.holds_data() && !self.store.is_single_node_volume(it)) {
            let source = match &mount.kind {
                swarm_model::MountKind::Bind { source, .. } => format!("the host path {source}"),
                _ => format!("a per-node or per-slot volume at {}", mount.target),
            };
            Some(format!(
                "{name} writes to {source}, which cannot follow; use a named volume, or mount it read-only"
            ))
        } else if spec.task.container.volumes().next().is_none() {
            Some(format!(
                "{name} waits for its node; if every node has its host paths, set its x-swarm.on_node_loss to replace"
            ))
        } else if spec.on_node_loss.is_some_and(|it| it != OnNodeLoss::Warm) {
            Some(format!("{name} has another x-swarm.on_node_loss than warm"))
        } else {
            let warm = ServiceSpec { on_node_loss: Some(OnNodeLoss::Warm), ..spec.clone() };
            warm.validate().err().map(|it| format!("{name} cannot fail over: {}", swarm_errors::chain(&it)))
        }
    }

    fn volume_obstacle(&self, name: &str, volumes: &Volumes) -> Option<String> {
        let Some(spec) = volumes.get(name) else { return Some(format!("volume {name} is external")) };
        if let Some(directory) = self.store.volume(name)?.current_host_path() {
            Some(format!(
                "the host path {} cannot follow; mount it with :ro or run `swarmctl volume move {name} OTHER_NODE`, then deploy again",
                directory.path
            ))
        } else {
            (spec.max_lag.is_some() && spec.warm_copies == 0)
                .then(|| format!("volume {name} has warm_copies: 0"))
        }
    }
}

fn declared_volumes(volumes: &Volumes) -> Result<BTreeSet<String>, ApiError> {
    let mut declared = BTreeSet::new();
    for spec in volumes.values().filter(|it| it.warm_copies > 0) {
        let Some(max_lag) = spec.max_lag else { continue };
        check_warm_copies(spec.scope, spec.warm_copies)?;
        if !WarmGroup::MAX_LAG_RANGE.contains(&max_lag) {
            let reason = "must be between 15 seconds and 24 hours".to_owned();
            return Err(ApiError::Invalid(SpecError::Invalid { field: "x-swarm.max_lag", reason }));
        }
        declared.insert(spec.name.clone());
    }
    let (size, limit) = (declared.len() as u64, WarmGroup::MAX_VOLUMES as u64);
    if size > limit {
        Err(ApiError::TooLarge {
            subject: "the number of volumes with warm copies in the stack",
            size,
            limit,
        })
    } else {
        Ok(declared)
    }
}

fn linked_volumes(first: String, services: &[ServiceSpec]) -> BTreeSet<String> {
    let (mut linked, mut rest) = (BTreeSet::from([first]), Vec::from_iter(services));
    while let Some(index) =
        rest.iter().position(|it| it.task.container.volumes().any(|it| linked.contains(it)))
    {
        linked.extend(rest.swap_remove(index).task.container.volumes().map(str::to_owned));
    }
    linked
}
