//! The secrets and configs of a deployment. A new version is created only if no stored version has the content.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{FileKey, FileObject, ServiceSpec};

use super::DeploymentBuilder;
use crate::admission::CommandSubject;
use crate::admission::file::{CreateFile, UpdateFile};
use crate::store::{Action, NewContent};
use crate::views::lookup::{is_route_secret, uses_file};
use crate::views::{ApiError, ChangeAction, FieldChange, StackChange};

/// The signal that marks a file version as uploaded by `swarmctl restart` or `swarmctl kill`.
const REFRESH_SIGNAL: &str = "CONT";

impl DeploymentBuilder<'_, '_> {
    /// The version number for the spec of `service`. After an update with a signal, the deployed number already stands for
    /// the `wanted` version, and a new number would replace the tasks for no reason.
    pub(super) fn file_version_for(&self, service: &str, wanted: &FileKey) -> u64 {
        let file = self.store.file_by_name(wanted.kind, &wanted.name);
        let usages =
            self.store.service_by_name(service).into_iter().flat_map(|it| &it.spec.task.container.files);
        let is_same = |key: &&FileKey| {
            (key.kind, &key.name) == (wanted.kind, &wanted.name)
                && file
                    .and_then(|file| file.resolve_version(key.version))
                    .is_some_and(|(version, _)| version == wanted.version)
        };
        usages.map(|usage| &usage.file).find(is_same).unwrap_or(wanted).version
    }

    /// Creates or updates the secrets and configs, and returns the versions that have the wanted content.
    pub fn deploy_files(
        &mut self,
        wanted: Vec<CreateFile>,
        services: &[ServiceSpec],
    ) -> Result<Vec<FileKey>, ApiError> {
        let mut files = Vec::new();
        for mut create in wanted {
            self.add_stack_label(&mut create.labels);
            let (kind, name) = (create.kind, create.name.clone());
            let version = match self.store.file_by_name(kind, &name).cloned() {
                Some(existing) => {
                    self.check_owner(kind.into(), &name, &existing.labels)?;
                    self.change_file(&existing, create, services)
                        .map_err(|error| error.for_object(kind.into(), &name))?
                }
                None => {
                    self.admit(create).map_err(|error| error.for_object(kind.into(), &name))?;
                    self.changes.push(StackChange::new(ChangeAction::Create, kind.into(), name.clone()));
                    1
                }
            };
            files.push(FileKey { kind, name, version });
        }
        Ok(files)
    }

    fn change_file(
        &mut self,
        existing: &FileObject,
        wanted: CreateFile,
        services: &[ServiceSpec],
    ) -> Result<u64, ApiError> {
        let CreateFile { kind, name, labels, content, is_template } = wanted;
        let has_content = |version: &u64| {
            let version = existing.versions.get(version);
            version.is_some_and(|it| it.content == content && it.is_template == is_template)
        };
        let stack = self.store.stack(&self.stack).and_then(|stack| stack.current_revision());
        let in_use = stack.iter().flat_map(|revision| &revision.files);
        let in_use = in_use.filter(|key| key.kind == kind && key.name == name).map(|key| key.version);
        let mut candidates = [existing.current_version()]
            .into_iter()
            .chain(in_use)
            .chain(existing.versions.keys().rev().copied());
        if let Some(version) = candidates.find(has_content) {
            if existing.labels != labels {
                let update = UpdateFile {
                    kind,
                    file: name.clone(),
                    version: existing.version,
                    labels,
                    content: None,
                    signal: None,
                };
                self.admit(update)?;
                self.changes.push(StackChange::new(ChangeAction::Update, kind.into(), name));
            }
            // Keep the current version if only services outside this deployment use the file, as with `compose run`.
            let is_untouched =
                self.is_in_use(existing) && !services.iter().any(|spec| needs_file(spec, existing));
            return Ok(if is_untouched {
                existing.current_version()
            } else {
                self.restore_version(existing, version, services)
            });
        }
        self.with_admission(|admission| admission.check_content(existing, &content, is_template, &labels))?;
        let content = Some(NewContent { content, signal: None, is_template });
        let update = Action::UpdateFile { file: existing.id, base: existing.version, labels, content };
        self.add_action(update, &CommandSubject::File(kind, existing.id))?;
        self.claims.files.push((kind, name));
        let next = existing.newest_version() + 1;
        self.warn_of_lost_rotation(existing);
        self.report_version_change(existing, next);
        Ok(next)
    }

    /// Returns the file versions to deploy in a rollback to a revision that had the files `old`.
    pub fn restore_files(&mut self, old: &[FileKey], services: &[ServiceSpec]) -> Vec<FileKey> {
        let mut files = old.to_vec();
        for key in &mut files {
            let Some(existing) = self.store.file_by_name(key.kind, &key.name).cloned() else { continue };
            let version = existing.resolve_version(key.version).map_or(key.version, |(version, _)| version);
            key.version = self.restore_version(&existing, version, services);
        }
        files
    }

    /// Adds the secrets and configs of services that this deployment omits, so that a rollback restores them too.
    pub fn with_kept_files(&self, mut files: Vec<FileKey>) -> Vec<FileKey> {
        let is_listed =
            |file: &FileObject| files.iter().any(|key| key.kind == file.kind && key.name == file.name);
        let own = self.store.files().filter(|file| self.belongs_to_stack(&file.labels));
        let kept = own.filter(|file| !is_listed(file) && self.is_in_use(file));
        let kept: Vec<FileKey> = kept.map(|file| file.key(file.current_version())).collect();
        files.extend(kept);
        files
    }

    /// Restores an existing `version`, and returns the version to deploy. A rotated file that no task mounts is kept,
    /// because it is usually a renewed certificate or a changed password.
    fn restore_version(&mut self, existing: &FileObject, version: u64, services: &[ServiceSpec]) -> u64 {
        let (kind, name, current) = (existing.kind, &existing.name, existing.current_version());
        if version == current {
            return version;
        }
        if self.store.is_file_rotated(existing) && !services.iter().any(|spec| uses_file(spec, kind, name)) {
            self.warnings.push(format!(
                "keeping version {current} of {kind} {name}, which was set with `swarmctl {kind} update`; this \
                 deployment has the older version {version}"
            ));
            return current;
        }
        self.warn_of_lost_rotation(existing);
        self.report_version_change(existing, version);
        version
    }

    fn warn_of_lost_rotation(&mut self, existing: &FileObject) {
        let (kind, name, current) = (existing.kind, &existing.name, existing.current_version());
        let is_refreshed =
            existing.resolve_version(0).is_some_and(|(_, it)| it.signal.as_deref() == Some(REFRESH_SIGNAL));
        if self.admission.store.is_file_rotated(existing) && !is_refreshed {
            self.warnings.push(format!(
                "this deployment undoes `swarmctl {kind} update {name}`: it replaces version {current} with other \
                 contents. To keep the update, put its contents in the Compose project and run `swarmctl up`"
            ));
        }
    }

    fn report_version_change(&mut self, existing: &FileObject, version: u64) {
        let field = FieldChange::new("version", existing.current_version(), version);
        let change = StackChange::new(ChangeAction::Update, existing.kind.into(), existing.name.clone());
        self.changes.push(StackChange { fields: vec![field], ..change });
    }

    fn is_in_use(&self, file: &FileObject) -> bool {
        self.store.services_with_file(file.kind, &file.name).any(|service| needs_file(&service.spec, file))
    }

    /// Returns updated specs for the services outside this deployment that use a secret or config with a new version.
    pub(super) fn other_file_users(
        &self,
        deployed: &BTreeMap<String, Arc<ServiceSpec>>,
        files: &[FileKey],
    ) -> BTreeMap<String, Arc<ServiceSpec>> {
        let mut following: BTreeMap<String, Arc<ServiceSpec>> = BTreeMap::new();
        let newest = |key: &FileKey| {
            self.admission
                .store
                .file_by_name(key.kind, &key.name)
                .map_or(key.version, |existing| existing.newest_version())
        };
        for key in files.iter().filter(|key| newest(key) < key.version) {
            let users = self.store.services_with_file(key.kind, &key.name);
            for service in users.filter(|service| uses_file(&service.spec, key.kind, &key.name)) {
                let name = &service.spec.name;
                if deployed.contains_key(name) {
                    continue;
                }
                let spec = following.entry(name.clone()).or_insert_with(|| Arc::clone(&service.spec));
                for usage in &mut Arc::make_mut(spec).task.container.files {
                    if (usage.file.kind, &usage.file.name) == (key.kind, &key.name) {
                        usage.file.version = key.version;
                    }
                }
            }
        }
        following
    }
}

fn needs_file(spec: &ServiceSpec, file: &FileObject) -> bool {
    uses_file(spec, file.kind, &file.name) || is_route_secret(spec, file.kind, &file.name)
}
