//! Decides on which platforms a service runs, and for which its image is built.

use std::collections::BTreeSet;

use swarm_model::{
    Availability, MountKind, Node, Platform, PortMode, ServiceMode, ServiceSpec, SystemFields,
};

use super::Store;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildPlatforms {
    /// The platforms of the nodes that a service cannot leave.
    pub required: BTreeSet<Platform>,
    pub optional: BTreeSet<Platform>,
    /// Those of both sets that no node can build now.
    pub unavailable: BTreeSet<Platform>,
}

fn is_available(node: &Node) -> bool {
    node.spec.availability == Availability::Active && node.downtime.is_none()
}

impl Store {
    fn allowed_nodes<'a>(&'a self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Node> {
        self.nodes()
            .map(|it| &**it)
            .filter(|node| spec.task.placement.constraints.iter().all(|it| it.matches(node)))
    }

    /// Returns the nodes with the service's data, or with tasks that it must run beside.
    fn bound_nodes(&self, spec: &ServiceSpec) -> Vec<&Node> {
        let mut nodes = BTreeSet::from_iter(self.single_node_volumes(spec).filter_map(|it| it.owner.node));
        let (group, primary) = (&spec.task.placement.group, &spec.task.container.network_of);
        let own = self.service_by_name(&spec.name).filter(|_| spec.has_local_data());
        nodes.extend(own.iter().flat_map(|it| it.data.values()).filter_map(|it| it.node));
        let members =
            group.iter().flat_map(|_| self.services()).filter(|it| it.spec.task.placement.group == *group);
        for service in members.chain(own).chain(primary.iter().filter_map(|it| self.service_by_name(it))) {
            nodes
                .extend(self.tasks_of_service(service.id).filter(|it| it.is_live()).filter_map(|it| it.node));
        }
        nodes.into_iter().filter_map(|it| self.node(it)).map(|it| &**it).collect()
    }

    /// Returns why the service cannot follow its `platform`, whatever its image supports.
    fn platform_obstacle(&self, spec: &ServiceSpec, wanted: &[Platform]) -> Option<String> {
        if let Some(node) = self.bound_nodes(spec).iter().find(|it| !it.engine.platform.is_among(wanted)) {
            return Some(format!(
                "its data or its group is on {}, which is {}",
                node.engine.hostname, node.engine.platform
            ));
        }
        let (reserved, has_host_port) =
            (spec.task.reservations, spec.ports.iter().any(|it| it.mode == PortMode::Host));
        let slots = |node: &Node| {
            let total = node.engine.capacity();
            let limits = [
                total.memory_bytes.checked_div(reserved.memory_bytes),
                total.cpu_nanos.checked_div(reserved.cpu_nanos),
                spec.task.placement.max_replicas_per_node.map(u64::from),
                has_host_port.then_some(1),
            ];
            limits.into_iter().flatten().min().unwrap_or(u64::MAX)
        };
        let (matching, others): (Vec<_>, Vec<_>) =
            self.allowed_nodes(spec).partition(|it| it.engine.platform.is_among(wanted));
        let needed = if let ServiceMode::Replicated { replicas } = spec.mode { replicas.max(1) } else { 1 };
        let lacks_capacity =
            matching.into_iter().filter(|it| is_available(it)).map(slots).fold(0, u64::saturating_add)
                < u64::from(needed);
        (lacks_capacity && others.into_iter().any(is_available))
            .then(|| "too few nodes of that platform are available".to_owned())
    }

    /// Narrows the image's platforms to the service's `platform`. Returns a warning if the service could then not run.
    pub fn apply_platform(&self, spec: &mut ServiceSpec) -> Option<String> {
        let wanted = [spec.labels.requested_platform()?];
        let offered = &spec.task.placement.platforms;
        let lacks_image = || {
            (!wanted[0].is_among(offered))
                .then(|| "the image lacks it, or that of a service that shares its data".to_owned())
        };
        if let Some(reason) =
            self.platform_obstacle(spec, &wanted).or_else(lacks_image).filter(|_| *offered != wanted)
        {
            return Some(format!("{}: platform {} is ignored, because {reason}", spec.name, wanted[0]));
        }
        // A change of the list replaces the tasks, so it waits for another change while it excludes no node.
        let keeps_tasks = self.service_by_name(&spec.name).is_some_and(|it| it.spec.task == spec.task);
        if !keeps_tasks || self.allowed_nodes(spec).any(|it| !it.engine.platform.is_among(&wanted)) {
            spec.task.placement.platforms = wanted.into();
        }
        None
    }

    /// Limits the services that share a new volume to their common platforms, because the first task decides the volume's node.
    pub fn align_platforms(&self, services: &mut [ServiceSpec]) {
        let present = BTreeSet::from_iter(self.nodes().map(|it| &it.engine.platform));
        let mut groups: Vec<(BTreeSet<String>, Vec<usize>)> = Vec::new();
        for (index, spec) in services.iter().enumerate().filter(|_| present.len() > 1) {
            let new = self.single_node_volumes(spec).filter(|it| it.owner.node.is_none());
            let (mut volumes, mut users) = (BTreeSet::from_iter(new.map(|it| it.name.clone())), vec![index]);
            for linked in Vec::from_iter(groups.extract_if(.., |it| !it.0.is_disjoint(&volumes))) {
                volumes.extend(linked.0);
                users.extend(linked.1);
            }
            groups.push((volumes, users));
        }
        for (_, users) in groups.into_iter().filter(|it| it.1.len() > 1) {
            let specs = || users.iter().map(|it| &services[*it]);
            let suits_all = |it: &Platform| {
                specs().all(|spec| {
                    it.is_among(&spec.task.placement.platforms)
                        && self.platform_obstacle(spec, std::slice::from_ref(it)).is_none()
                })
            };
            let mut common = Vec::from_iter(present.iter().copied().filter(|it| suits_all(it)).cloned());
            if let Some(wanted) =
                specs().filter_map(|it| it.labels.requested_platform()).find(|it| common.contains(it))
            {
                common = vec![wanted];
            }
            if (1..present.len()).contains(&common.len()) {
                users.iter().for_each(|it| services[*it].task.placement.platforms.clone_from(&common));
            }
        }
    }

    /// Warns if the image does not run on a node that the service needs.
    pub fn image_platform_warning(&self, spec: &ServiceSpec) -> Option<String> {
        let offered = &spec.task.placement.platforms;
        let is_excluded = |it: &&Node| !it.engine.platform.is_among(offered);
        let first = self.allowed_nodes(spec).find(is_excluded)?;
        let effect = if self.allowed_nodes(spec).all(|it| is_excluded(&it)) {
            "no eligible node can run it".to_owned()
        } else {
            let needs_all = spec.mode == ServiceMode::Global && spec.labels.requested_platform().is_none();
            let node = self.bound_nodes(spec).into_iter().find(is_excluded).or(needs_all.then_some(first))?;
            format!("it cannot run on {}, which is {}", node.engine.hostname, node.engine.platform)
        };
        let offered = Vec::from_iter(offered.iter().map(Platform::to_string)).join(", ");
        Some(format!(
            "{}: image {} is only for {offered}, so {effect}",
            spec.name, spec.task.container.image.name
        ))
    }

    /// Without services, the image is for all nodes.
    pub fn build_platforms(&self, services: &[ServiceSpec]) -> BuildPlatforms {
        let mut plan = BuildPlatforms::default();
        for spec in services {
            let mut wanted = Vec::from_iter(spec.labels.requested_platform());
            wanted.retain(|it| self.platform_obstacle(spec, std::slice::from_ref(it)).is_none());
            // Only the deployment finds out whether other services or a host path rule that platform out.
            let has_bind =
                spec.task.container.mounts.iter().any(|it| matches!(it.kind, MountKind::Bind { .. }));
            if has_bind || spec.task.container.volumes().next().is_some() {
                plan.required.extend(
                    wanted.drain(..).filter(|wanted| self.nodes().any(|it| it.engine.platform == *wanted)),
                );
            }
            plan.required.extend(self.bound_nodes(spec).iter().map(|it| it.engine.platform.clone()));
            let usable = BTreeSet::from_iter(
                self.allowed_nodes(spec)
                    .map(|it| it.engine.platform.clone())
                    .filter(|it| it.is_among(&wanted)),
            );
            // The success of another service's platform would not help this one.
            if usable.len() == 1 && services.len() > 1 { &mut plan.required } else { &mut plan.optional }
                .extend(usable);
        }
        if plan.optional.is_empty() && plan.required.is_empty() {
            plan.optional.extend(self.nodes().map(|it| it.engine.platform.clone()));
        }
        plan.optional.retain(|it| !it.arch.is_empty() && !plan.required.contains(it));
        let can_build =
            |platform: &Platform| self.nodes().any(|it| it.engine.platform == *platform && is_available(it));
        plan.unavailable = plan.required.union(&plan.optional).filter(|it| !can_build(it)).cloned().collect();
        plan
    }
}
