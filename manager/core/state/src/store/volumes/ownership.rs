//! Decides which scopes include a volume. Labels decide for other objects, but many volumes have none.

use swarm_model::{Scope, Volume};

use crate::store::Store;

impl Store {
    /// Returns the stacks that could have an object with this name, shortest first. Compose objects are named `STACK_NAME`
    /// and project files `STACK.PATH`, and the name of a stack may itself contain both separators.
    pub fn stack_prefixes(name: &str) -> impl Iterator<Item = &str> {
        name.match_indices(['_', '.']).map(|(at, _)| &name[..at])
    }

    /// Whether the scope includes the volume with this name, which need not be registered or exist.
    pub fn owns_volume(&self, scope: &Scope, name: &str) -> bool {
        // A copy that a failover set aside belongs to its volume.
        let name = name.rsplit_once(".aside-").map_or(name, |(volume, _)| volume);
        if let Some(volume) = self.volume(name) {
            let owner = Scope::owner(&volume.labels).or_else(|| self.only_mounting_stack(volume));
            return owner.is_some_and(|stack| scope.allows_stack(stack));
        }
        if let Some((service, _)) = self.slot_of_volume(name) {
            return scope.owns(&service.spec.labels);
        }
        // Only the name is left. The longest prefix decides, so that two scopes never get the same name.
        Self::stack_prefixes(name).last().is_some_and(|stack| scope.allows_stack(stack))
            && !Self::stack_prefixes(name).any(|stack| self.is_foreign_stack(scope, stack))
    }

    /// Whether a stack outside the scope exists, or has left objects behind that are named after it.
    pub fn is_foreign_stack(&self, scope: &Scope, stack: &str) -> bool {
        let services = self.services().map(|it| (&it.spec.name, &it.spec.labels));
        let networks = self.networks().map(|it| (&it.spec.name, &it.spec.labels));
        let volumes = self.volumes().map(|it| (&it.name, &it.labels));
        let files = self.files().map(|it| (&it.name, &it.labels));
        let mut objects = services.chain(networks).chain(volumes).chain(files);
        !scope.allows_stack(stack)
            && (self.stack(stack).is_some()
                || objects
                    .any(|(name, labels)| name.starts_with(stack) && Scope::owner(labels) == Some(stack)))
    }

    /// Returns the stack of a volume that a mount created without labels, as `docker stack deploy` does. The volume must
    /// be named after that stack, and have no other users.
    pub(super) fn only_mounting_stack<'a>(&'a self, volume: &'a Volume) -> Option<&'a str> {
        let mut stacks: Vec<Option<&str>> =
            self.services_mounting(&volume.name).map(|it| Scope::owner(&it.spec.labels)).collect();
        if stacks.is_empty() {
            stacks.extend(volume.unmounts.iter().map(|it| it.stack.as_deref()));
        }
        stacks.dedup();
        let [Some(stack)] = stacks[..] else { return None };
        Self::stack_prefixes(&volume.name).any(|prefix| prefix == stack).then_some(stack)
    }
}
