//! Placement groups: services whose tasks are placed on one node. The node is derived from the members' data and tasks, and
//! is not stored. A task's own data and a sidecar's primary task take precedence.

use std::sync::Arc;

use swarm_model::{Availability, Constraint, DowntimeCause, NodeId, Service, ServiceId, ShutdownNotice};

use super::Store;

impl Store {
    /// Returns the services of a group, sorted by name. Global services are never members.
    pub fn group_members<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a Arc<Service>> {
        self.indexes
            .placement_groups
            .get(group)
            .into_iter()
            .flatten()
            .filter_map(|name| self.service_by_name(name))
    }

    pub fn grouped_services(&self) -> impl Iterator<Item = ServiceId> {
        let names = self.indexes.placement_groups.values().flatten();
        names.filter_map(|name| self.indexes.services_by_name.get(name)).copied()
    }

    /// Returns the constraints of all members. The group's node must satisfy all of them.
    pub fn group_constraints<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a Constraint> {
        self.group_members(group).flat_map(|member| &member.spec.task.placement.constraints)
    }

    /// Returns the node for new tasks of a group: the node with a member's data, or else the usable node with the
    /// newest task. If there is none, the placement of the next task determines the node.
    pub fn group_node(&self, group: &str) -> Option<NodeId> {
        let with_data = self.group_members(group).find_map(|member| {
            let mut slots = [1].into_iter().chain(member.data.keys().copied());
            slots.find_map(|slot| self.pinned_data_node(member, member.revision, slot))
        });
        with_data.or_else(|| {
            let tasks = self.group_members(group).flat_map(|member| self.tasks_of_service(member.id));
            let mut with_paths = self.path_nodes(&self.group_members(group).next()?.spec);
            with_paths.retain(|node| self.can_host_group(*node, group));
            let is_usable = |node| {
                with_paths.contains(&node) || with_paths.is_empty() && self.can_host_group(node, group)
            };
            let usable = tasks.filter(|task| task.node.is_some_and(is_usable));
            usable.max_by_key(|task| (task.is_live(), task.created_at, task.id))?.node
        })
    }

    fn can_host_group(&self, node: NodeId, group: &str) -> bool {
        self.node(node).is_some_and(|node| {
            node.spec.availability == Availability::Active
                && !node.has_dead_disk
                && node
                    .downtime
                    .as_ref()
                    .is_none_or(|it| it.cause == DowntimeCause::ShutdownNotice(ShutdownNotice::Restart))
                && self.group_constraints(group).all(|constraint| constraint.matches(node))
        })
    }
}
