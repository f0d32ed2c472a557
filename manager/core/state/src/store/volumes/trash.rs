//! Decides for how long and for whom a node keeps removed data, and which host paths no replacement may destroy.

use std::collections::BTreeSet;
use std::path::{Component, Path};
use std::time::Duration;

use swarm_model::{
    BackupLocation, MountKind, NodeId, Principal, ProtectedPath, Scope, Stack, SystemFields, Timestamp,
    TrashMetadata, TrashTerms, UndoOptions, VolumeScope,
};

use crate::store::{Store, stack_of};

impl Store {
    pub fn trash_retention(&self) -> Duration {
        self.cluster().and_then(|it| it.trash_retention).unwrap_or(TrashTerms::DEFAULT_RETENTION)
    }

    /// Returns `None` if the data of the volume is to be deleted at once.
    ///
    /// The terms list accounts, not stack names, because an admin can give the name of a stack to another team later.
    pub fn trash_terms(
        &self,
        volume: &str,
        by: &Principal,
        undo: UndoOptions,
        at: Timestamp,
    ) -> Option<TrashTerms> {
        let stack = self.stack_of_volume(volume);
        let is_preview = stack.and_then(|name| self.stack(name)).is_some_and(|it| it.preview.is_some());
        if undo.purge || is_preview || self.state_format() < 15 {
            return None;
        }
        let may_recover = |scope: &Scope| {
            self.owns_volume(scope, volume) && by.scope().is_none_or(|own| own.stacks == scope.stacks)
        };
        let accounts = self.operators().accounts().filter(|it| it.scope.as_ref().is_some_and(may_recover));
        Some(TrashTerms {
            id: undo.id.unwrap_or_else(|| format!("{:x}", at.as_micros())),
            at,
            retention: self.trash_retention(),
            stack: stack.map(str::to_owned),
            accounts: accounts.map(|account| account.id.to_string()).collect(),
        })
    }

    /// Whether a recovered schedule lacks its secret until its stack is deployed again.
    pub fn awaits_secret(&self, schedule: &swarm_model::BackupSchedule) -> bool {
        schedule.declared_by.as_ref().is_some_and(|it| self.stack(it).is_none())
            && schedule
                .location
                .secret()
                .is_some_and(|it| self.file_by_name(swarm_model::FileKind::Secret, it).is_none())
    }

    fn stack_of_volume(&self, name: &str) -> Option<&str> {
        let Some(volume) = self.volume(name) else {
            return Scope::owner(&self.slot_of_volume(name)?.0.spec.labels);
        };
        let of_compose = || volume.labels.get(Stack::COMPOSE_PROJECT_LABEL).map(String::as_str);
        Scope::owner(&volume.labels).or_else(|| self.only_mounting_stack(volume)).or_else(of_compose)
    }

    pub fn trash_metadata(&self, volume: &str, node: NodeId, terms: TrashTerms) -> TrashMetadata {
        let volume = self.volume(volume);
        let scope = volume.map_or(VolumeScope::Single, |it| it.scope);
        TrashMetadata {
            terms,
            labels: volume.map(|it| it.labels.clone()).unwrap_or_default(),
            scope,
            warm_copies: volume.map_or(0, |it| it.warm_copies),
            backups: volume.and_then(|it| it.backups.clone()),
            is_old_copy: scope == VolumeScope::Single
                && volume.is_some_and(|it| it.owner.node.or(it.renewed_from) != Some(node)),
        }
    }

    /// Returns the host paths that are not the data of `volume` or of the volumes that are replaced `together` with it.
    /// The node ignores the paths that it does not have.
    pub fn protected_paths(&self, volume: &str, together: &[String], node: NodeId) -> Vec<ProtectedPath> {
        let mut paths = BTreeSet::new();
        let mut protect = |path: &str, description: String| {
            paths.insert(ProtectedPath { path: path.to_owned(), description });
        };
        let volumes = || self.volumes().filter(|it| !it.removed);
        for other in volumes() {
            let (name, Some(host)) = (&other.name, other.host_path_on(node)) else { continue };
            let is_project =
                |path: &String| !Path::new(path).components().any(|it| matches!(it, Component::Normal(_)));
            if other.labels.project_path().is_some_and(is_project) {
                protect(&host.path, "a project with its Compose file".to_owned());
            } else if name != volume && !together.contains(name) {
                protect(&host.path, format!("volume {name}"));
            }
        }
        for (stack, file) in self.compose_files() {
            protect(file, format!("the Compose file of stack {stack}"));
            protect(
                &Path::new(file).with_file_name(".git").to_string_lossy(),
                format!("the repository of stack {stack}"),
            );
        }
        let of_cluster = self.cluster().and_then(|it| Some(&it.backups.as_ref()?.location));
        for location in volumes().filter_map(|it| Some(&it.backups.as_ref()?.location)).chain(of_cluster) {
            if let BackupLocation::Directory { path } = location {
                protect(path, "a backup location".to_owned());
            }
        }
        let stack = self.stack_of_volume(volume);
        for spec in
            self.services().map(|it| &it.spec).filter(|it| stack.is_none() || stack_of(&it.labels) != stack)
        {
            for mount in spec.task.container.mounts.iter().filter(|mount| mount.holds_data()) {
                if let MountKind::Bind { source, .. } = &mount.kind {
                    protect(source, format!("the data of service {}", spec.name));
                }
            }
        }
        paths.into_iter().filter(|it| it.path.starts_with('/')).collect()
    }

    /// Returns pairs of a stack and a Compose file. Only the origin label is left of a stack that is down.
    fn compose_files(&self) -> BTreeSet<(&str, &str)> {
        let labels = self.services().map(|it| &it.spec.labels).chain(self.volumes().map(|it| &it.labels));
        let origins = labels.filter_map(|it| Some((stack_of(it)?, it.origin()?.split_once(':')?.1)));
        let recorded = self.stacks().flat_map(|stack| {
            let files = stack.current_revision().into_iter().flat_map(|it| &it.project.files);
            files.map(|file| (stack.name.as_str(), file.as_str()))
        });
        origins.chain(recorded).collect()
    }
}
