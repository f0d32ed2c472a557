//! Actions on secrets and configs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{FileId, FileObject, FileVersion};

use super::{ApplyError, EntryStamp, Result, StoreChange, check_version};
use crate::store::Store;
use crate::store::action::NewContent;

impl Store {
    pub(super) fn create_file(&mut self, stamp: EntryStamp, file: FileObject, new: NewContent) -> Result {
        if self.tables.files.contains_key(&file.id) {
            return Err(ApplyError::IdTaken("secret or config"));
        }
        if self.file_by_name(file.kind, &file.name).is_some() {
            return Err(ApplyError::NameTaken(file.name));
        }
        let (id, first) = (file.id, file_version(stamp, new));
        let file = Arc::new(FileObject {
            version: stamp.index,
            created_at: stamp.at,
            updated_at: stamp.at,
            versions: [(1, first)].into(),
            ..file
        });
        self.indexes.add_file(&file);
        self.tables.files.put(file);
        Ok(StoreChange::File(id))
    }

    /// Updates a secret or config. Separate actions update the services that use it. Earlier versions are kept while a
    /// service or stack revision uses them, unless the new version replaces them in running tasks.
    pub(super) fn update_file(
        &mut self,
        stamp: EntryStamp,
        id: FileId,
        base: u64,
        labels: BTreeMap<String, String>,
        new: Option<NewContent>,
    ) -> Result {
        let current = self.file(id).ok_or(ApplyError::NotFound("secret or config"))?;
        check_version(base, current.version)?;
        let mut file = FileObject::clone(current);
        if let Some(new) = new {
            let number = file.newest_version() + 1;
            let used = if new.signal.is_some() { BTreeSet::new() } else { self.versions_in_use(&file) };
            file.versions.retain(|number, _| used.contains(number));
            file.versions.insert(number, file_version(stamp, new));
            (file.restored, file.is_rotated) = (None, false);
        }
        let file = FileObject { version: stamp.index, updated_at: stamp.at, labels, ..file };
        self.tables.files.put(Arc::new(file));
        Ok(StoreChange::File(id))
    }

    fn versions_in_use(&self, file: &FileObject) -> BTreeSet<u64> {
        let services = self.services_with_file(file.kind, &file.name);
        let revisions = services.flat_map(|service| service.revisions.values());
        let uses = revisions.flat_map(|spec| &spec.task.container.files);
        let own = uses.filter(|usage| usage.file.kind == file.kind && usage.file.name == file.name);
        let versions = own.map(|usage| usage.file.version).chain(self.versions_in_stacks(file));
        versions.filter_map(|version| Some(file.resolve_version(version)?.0)).collect()
    }

    pub(super) fn remove_file(&mut self, id: FileId) -> Result {
        let file = self.tables.files.remove_row(&id).ok_or(ApplyError::NotFound("secret or config"))?;
        self.indexes.remove_file(&file);
        Ok(StoreChange::FileRemoved)
    }
}

fn file_version(stamp: EntryStamp, NewContent { content, signal, is_template }: NewContent) -> FileVersion {
    FileVersion { content, signal, created_at: stamp.at, is_template }
}
