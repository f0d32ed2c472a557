//! Finds a scoped caller's own objects, and decides which names and owner labels their new objects may have.

use swarm_model::{FileKind, Id, Scope, Stack, SystemFields};

use super::{Labels, ScopeCheck, Verdict, not_found};
use crate::store::Store;
use crate::views::{ApiError, ResourceKind, lookup};

const MAX_LISTED_MATCHES: usize = 5;

/// The name and labels of an object.
pub(super) type Identity<'a> = (&'a str, &'a Labels);

pub(super) fn add_owner(labels: &mut Labels, owner: Option<String>) {
    if let Some(stack) = owner {
        labels.set_scope_owner(Some(&stack));
    }
}

impl<'a> ScopeCheck<'a, '_> {
    /// Returns the ID and name of each own service, network, secret or config.
    fn own_objects(&self, kind: ResourceKind) -> Vec<(Id, &'a str)> {
        let own = |id, name: &'a String, labels| self.scope.owns(labels).then_some((id, name.as_str()));
        match kind {
            ResourceKind::Service => {
                self.store.services().filter_map(|it| own(it.id.0, &it.spec.name, &it.spec.labels)).collect()
            }
            ResourceKind::Network => {
                self.store.networks().filter_map(|it| own(it.id.0, &it.spec.name, &it.spec.labels)).collect()
            }
            ResourceKind::Secret | ResourceKind::Config => {
                let files = self.store.files().filter(|it| ResourceKind::from(it.kind) == kind);
                files.filter_map(|it| own(it.id.0, &it.name, &it.labels)).collect()
            }
            _ => Vec::new(),
        }
    }

    pub(super) fn own_names(&self, kind: ResourceKind) -> Vec<&'a str> {
        match kind {
            ResourceKind::Stack => {
                let names = self.store.stacks().map(|it| it.name.as_str());
                names.filter(|name| self.scope.allows_stack(name)).collect()
            }
            ResourceKind::Volume => {
                let names = self.store.volumes().map(|it| it.name.as_str());
                names.filter(|name| self.owns_volume(name)).collect()
            }
            _ => self.own_objects(kind).into_iter().map(|(_, name)| name).collect(),
        }
    }

    /// Replaces an ID, name or ID prefix with the ID of the own object that it selects. A foreign object can then neither
    /// match nor make the query ambiguous.
    pub(super) fn resolve(&self, kind: ResourceKind, query: &mut String) -> Verdict {
        let (own, id) = (self.own_objects(kind), query.parse::<Id>().ok());
        let exact = own.iter().find(|it| Some(it.0) == id).or_else(|| own.iter().find(|it| it.1 == *query));
        let has_prefix = |it: &&(Id, &str)| !query.is_empty() && it.0.to_string().starts_with(query.as_str());
        let matches: Vec<&(Id, &str)> = match exact {
            Some(exact) => vec![exact],
            None => own.iter().filter(has_prefix).take(MAX_LISTED_MATCHES).collect(),
        };
        *query = match matches[..] {
            [] => return Err(not_found(kind, query)),
            [(id, _)] => id.to_string(),
            _ => {
                let matches = matches.iter().map(|(id, name)| format!("{id} ({name})")).collect();
                return Err(ApiError::Ambiguous { kind, query: lookup::truncate_query(query), matches });
            }
        };
        Ok(())
    }

    fn labels_of(&self, kind: ResourceKind, name: &str) -> Option<&'a Labels> {
        match kind {
            ResourceKind::Service => self.store.service_by_name(name).map(|it| &it.spec.labels),
            ResourceKind::Network => self.store.network_by_name(name).map(|it| &it.spec.labels),
            ResourceKind::Volume => self.store.volume(name).map(|it| &it.labels),
            ResourceKind::Secret => self.store.file_by_name(FileKind::Secret, name).map(|it| &it.labels),
            ResourceKind::Config => self.store.file_by_name(FileKind::Config, name).map(|it| &it.labels),
            _ => None,
        }
    }

    /// The earlier parts of a deployment may have removed the services that make a volume an own one.
    pub(super) fn owns_volume(&self, name: &str) -> bool {
        self.store.owns_volume(self.scope, name)
            || self.admission.is_stack_part && self.admission.committed_store.owns_volume(self.scope, name)
    }

    /// Returns whether the object with this name is an own one, or `None` if it does not exist.
    pub(super) fn ownership(&self, kind: ResourceKind, name: &str) -> Option<bool> {
        let labels = self.labels_of(kind, name);
        if kind != ResourceKind::Volume {
            return labels.map(|labels| self.scope.owns(labels));
        }
        let exists = labels.is_some()
            || self.admission.volume_reports.nodes_with_volume(name).next().is_some()
            || self.store.slot_of_volume(name).is_some();
        exists.then(|| self.owns_volume(name))
    }

    pub(super) fn check_own(&self, kind: ResourceKind, name: &str) -> Verdict {
        if self.ownership(kind, name) == Some(true) { Ok(()) } else { Err(not_found(kind, name)) }
    }

    /// Returns the own stack that the name starts with. Existing stacks are preferred, as a pattern may match several.
    pub(super) fn stack_for_name<'n>(&self, name: &'n str) -> Option<&'n str> {
        let allowed = || Store::stack_prefixes(name).filter(|stack| self.scope.allows_stack(stack));
        allowed().filter(|stack| self.store.stack(stack).is_some()).last().or_else(|| allowed().next())
    }

    /// Checks that the name is of an own object, or could be given to a new object of `stack` or else of any own stack.
    pub(super) fn check_name(&self, kind: ResourceKind, name: &str, stack: Option<&str>) -> Verdict {
        match self.ownership(kind, name) {
            Some(true) => Ok(()),
            Some(false) => Err(self.name_error(kind, name, stack)),
            None => self.check_prefix(kind, name, stack),
        }
    }

    /// Stack `a` may not take the name `a_b_c` while a foreign stack `a_b` could need it.
    fn check_prefix(&self, kind: ResourceKind, name: &str, stack: Option<&str>) -> Verdict {
        let owner = stack.or_else(|| self.stack_for_name(name)).filter(|it| self.scope.allows_stack(it));
        let mut prefixes = Store::stack_prefixes(name).skip_while(|prefix| Some(*prefix) != owner);
        let is_free = prefixes.next().is_some_and(|owner| {
            !prefixes.any(|it| self.store.is_foreign_stack(self.scope, it) || self.is_reserved(it, owner))
        });
        if is_free { Ok(()) } else { Err(self.name_error(kind, name, stack)) }
    }

    /// Whether `stack`, which need not exist yet, belongs to another account that has no access to `owner`.
    fn is_reserved(&self, stack: &str, owner: &str) -> bool {
        let mut scopes = self.store.operators().accounts().filter_map(|account| account.scope.as_ref());
        !self.scope.allows_stack(stack) && scopes.any(|it| it.allows_stack(stack) && !it.allows_stack(owner))
    }

    /// The text does not depend on whether a foreign object has the name.
    fn name_error(&self, kind: ResourceKind, name: &str, stack: Option<&str>) -> ApiError {
        let prefix = match stack.filter(|it| self.scope.allows_stack(it)) {
            Some(stack) => format!("{stack}_"),
            None => "the name of one of your stacks and _".to_owned(),
        };
        self.denied(&format!(
            "the {kind} name {:?} is outside your scope: a name must start with {prefix}, and must not belong to \
             another stack",
            lookup::truncate_query(name)
        ))
    }

    /// Checks the name and labels of an object that is created or that replaces `current`. If the labels name no stack,
    /// returns the value for [`SystemFields::scope_owner`]. The stack label would not do, as it makes the leader remove an
    /// object that the stack's Compose files lack.
    pub(super) fn check_identity(
        &self,
        kind: ResourceKind,
        (name, labels): Identity<'_>,
        current: Option<Identity<'_>>,
    ) -> Result<Option<String>, ApiError> {
        let declared = Scope::owner(labels);
        if let Some(stack) = declared {
            self.check_stack_name(stack)?;
        }
        let before = current.map(|(_, labels)| labels);
        if declared.is_none() && before.is_some_and(|it| it.contains_key(Stack::LABEL)) {
            return Err(self.denied(&format!(
                "without the label {}, {kind} {name} would leave your scope",
                Stack::LABEL
            )));
        }
        self.check_name(kind, name, declared)?;
        let kept = before.or_else(|| self.labels_of(kind, name)).and_then(Scope::owner);
        let owner = declared.or(kept).or_else(|| self.stack_for_name(name));
        if current.is_some_and(|(old_name, _)| old_name != name || kept != owner) {
            self.check_prefix(kind, name, owner)?;
        }
        Ok(owner.filter(|_| declared.is_none()).map(str::to_owned))
    }

    pub(super) fn check_stack_name(&self, stack: &str) -> Verdict {
        match self.scope.allows_stack(stack) {
            true => Ok(()),
            false => Err(self.denied(&format!(
                "stack {:?} is outside your scope; check the name, or ask an admin to add it with --stack",
                lookup::truncate_query(stack)
            ))),
        }
    }
}
