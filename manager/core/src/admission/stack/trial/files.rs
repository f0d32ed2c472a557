//! Secrets and configs of a deployment. A new version is made only for what no version has.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{FileKey, FileObject, ServiceSpec};

use super::Trial;
use crate::admission::Subject;
use crate::admission::file::{CreateFile, UpdateFile};
use crate::store::{Action, NewContent};
use crate::views::lookup::uses_file;
use crate::views::{ApiError, ChangeAct, FieldChange, StackChange};

impl Trial<'_, '_> {
    /// With the versions that have what is wanted: a new one is made only for what no version has.
    pub fn files(&mut self, wanted: Vec<CreateFile>) -> Result<Vec<FileKey>, ApiError> {
        let mut files = Vec::new();
        for mut create in wanted {
            self.mark(&mut create.labels);
            let (kind, name) = (create.kind, create.name.clone());
            let version = match self.store.file_called(kind, &name).cloned() {
                Some(known) => {
                    self.check_owner(kind.into(), &name, &known.labels)?;
                    self.change_file(&known, create).map_err(|error| error.of(kind.into(), &name))?
                }
                None => {
                    self.admit(create).map_err(|error| error.of(kind.into(), &name))?;
                    self.changes.push(StackChange::of(ChangeAct::Create, kind.into(), name.clone()));
                    1
                }
            };
            files.push(FileKey { kind, name, version });
        }
        Ok(files)
    }

    fn change_file(&mut self, known: &FileObject, wanted: CreateFile) -> Result<u64, ApiError> {
        let CreateFile { kind, name, labels, content, is_template } = wanted;
        let has_it = |version: &u64| {
            let version = known.versions.get(version);
            version.is_some_and(|it| it.content == content && it.is_template == is_template)
        };
        let stack = self.store.stack(&self.stack).and_then(|stack| stack.current());
        let in_use = stack.iter().flat_map(|revision| &revision.files);
        let in_use = in_use.filter(|key| key.kind == kind && key.name == name).map(|key| key.version);
        if let Some(version) = in_use.chain(known.versions.keys().rev().copied()).find(has_it) {
            if known.labels != labels {
                let update = UpdateFile {
                    kind,
                    file: name.clone(),
                    version: known.version,
                    labels,
                    content: None,
                    signal: None,
                };
                self.admit(update)?;
                self.changes.push(StackChange::of(ChangeAct::Update, kind.into(), name));
            }
            return Ok(version);
        }
        self.look(|admission| admission.check_content(known, &content, is_template, &labels))?;
        let content = Some(NewContent { content, signal: None, is_template });
        let update = Action::UpdateFile { file: known.id, base: known.version, labels, content };
        self.take(update, &Subject::File(kind, known.id))?;
        self.claims.files.push((kind, name.clone()));
        let next = known.newest() + 1;
        let field = FieldChange::new("version", known.newest(), next);
        let change = StackChange::of(ChangeAct::Update, kind.into(), name);
        self.changes.push(StackChange { fields: vec![field], ..change });
        Ok(next)
    }

    /// Services that are not deployed now and use a secret or config of which there is a new version, with that.
    pub(super) fn following(
        &self,
        deployed: &BTreeMap<String, Arc<ServiceSpec>>,
        files: &[FileKey],
    ) -> BTreeMap<String, Arc<ServiceSpec>> {
        let mut following: BTreeMap<String, Arc<ServiceSpec>> = BTreeMap::new();
        let newest = |key: &FileKey| {
            self.admission.store.file_called(key.kind, &key.name).map_or(key.version, |known| known.newest())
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
