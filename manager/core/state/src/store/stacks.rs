//! Lookups of stacks and their objects. An object belongs to the stack that its label names.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{FileKey, FileKind, FileObject, Network, Service, Stack, StackRevision};

use super::Store;

pub fn stack_of(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(Stack::LABEL).map(String::as_str)
}

/// Returns the secrets and configs that a stack revision defines or uses, including external ones.
pub(crate) fn files_of(revision: &StackRevision) -> impl Iterator<Item = &FileKey> {
    let used = revision.services.values().flat_map(|spec| &spec.task.container.files);
    revision.files.iter().chain(used.map(|usage| &usage.file))
}

impl Store {
    pub fn adoptions(&self) -> impl Iterator<Item = (&String, &Arc<swarm_model::Adoption>)> {
        self.cluster().into_iter().flat_map(|it| &it.adoptions)
    }

    pub fn adoption(&self, stack: &str) -> Option<&Arc<swarm_model::Adoption>> {
        self.cluster()?.adoptions.get(stack)
    }

    /// Returns the stacks that a failed `adopt --replace` would restore.
    fn replaced_revisions(&self) -> impl Iterator<Item = &Arc<StackRevision>> {
        self.adoptions().filter_map(|it| it.1.replaced.as_ref()?.stack.as_ref())
    }

    /// Returns every revision that may be deployed again.
    pub fn restorable_revisions(&self) -> impl Iterator<Item = &Arc<StackRevision>> {
        self.stacks().flat_map(|stack| stack.revisions.values()).chain(self.replaced_revisions())
    }

    pub fn stack(&self, name: &str) -> Option<&Arc<Stack>> {
        self.tables.stacks.get(name)
    }

    pub fn stacks(&self) -> impl ExactSizeIterator<Item = &Arc<Stack>> {
        self.tables.stacks.values()
    }

    pub fn stack_of_service(&self, service: &Service) -> Option<&Arc<Stack>> {
        self.stack(stack_of(&service.spec.labels)?)
    }

    /// Returns the existing services of the stack's current revision.
    pub fn services_of_stack<'a>(&'a self, stack: &'a Stack) -> impl Iterator<Item = &'a Service> + Clone {
        let names = stack.current_revision().into_iter().flat_map(|revision| revision.services.keys());
        names.filter_map(|name| self.service_by_name(name)).map(|it| &**it)
    }

    /// Returns the service and the other services of its stack.
    pub fn with_siblings<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Service> + Clone {
        let all = self.stack_of_service(service).into_iter().flat_map(|it| self.services_of_stack(it));
        all.filter(|it| it.id != service.id).chain([service])
    }

    /// Returns the versions of a secret or config that a stack may roll back to.
    pub fn versions_in_stacks<'a>(&'a self, file: &'a FileObject) -> impl Iterator<Item = u64> {
        let files = self.restorable_revisions().flat_map(|it| files_of(it));
        files.filter(|key| key.kind == file.kind && key.name == file.name).map(|key| key.version)
    }

    /// Whether `secret update` or `config update` set the current version of a stack's file.
    pub fn is_file_rotated(&self, file: &FileObject) -> bool {
        let is_newer = |stack: &Arc<Stack>| {
            file.version > stack.version
                && file.resolve_version(0).is_some_and(|(_, it)| it.created_at > stack.updated_at)
        };
        let stack = stack_of(&file.labels).and_then(|name| self.stack(name));
        file.restored.is_none() && (file.is_rotated || stack.is_some_and(is_newer))
    }

    /// Returns the removed services that still have tasks.
    pub fn terminating_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.tables.services.values().filter(|record| record.removed).map(|record| &record.service)
    }

    /// Returns the networks that their stack's current revision no longer contains.
    pub fn obsolete_networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks().filter(|network| {
            let stack = stack_of(&network.spec.labels).and_then(|name| self.stack(name));
            let is_needed_by = |it: &Arc<StackRevision>| it.networks.contains_key(&network.spec.name);
            stack.is_some_and(|stack| !stack.current_revision().is_some_and(is_needed_by))
        })
    }

    /// Returns the secrets and configs that their stack can no longer roll back to.
    pub fn obsolete_files(&self) -> impl Iterator<Item = &Arc<FileObject>> {
        self.files().filter(|file| {
            let stack = stack_of(&file.labels).and_then(|name| self.stack(name));
            let names = |it: &FileKey| it.kind == file.kind && it.name == file.name;
            let is_needed_by = |stack: &Stack| stack.revisions.values().any(|it| files_of(it).any(names));
            stack.is_some_and(|stack| stack.current_revision().is_none() || !is_needed_by(stack))
                && !self.outlives_stack(file)
        })
    }

    pub fn outlives_stack(&self, file: &FileObject) -> bool {
        let mut replaced = self.replaced_revisions().flat_map(|it| files_of(it));
        replaced.any(|it| it.kind == file.kind && it.name == file.name) || self.is_backup_secret(file)
    }

    /// Whether a backup schedule reads its S3 credentials from this file. A schedule outlives its stack.
    pub fn is_backup_secret(&self, file: &FileObject) -> bool {
        let of_volumes = self.volumes().filter(|it| !it.removed).filter_map(|it| it.backups.as_ref());
        let mut schedules = of_volumes.chain(self.cluster().and_then(|it| it.backups.as_deref()));
        file.kind == FileKind::Secret && schedules.any(|it| it.location.secret() == Some(file.name.as_str()))
    }
}
