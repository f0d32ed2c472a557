//! Secrets and configs that this node's tasks need. They are held in memory only, as long as the manager of the session says that
//! they are needed: after a restart of this process, or with another manager, all of them come anew.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    Assignment, Content, FileKey, FileKind, FileTarget, FileVersion, FilesDelta, TableVersion,
};

use crate::table_version::{Table, Verdict};

/// A secret or config as a task finds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFile {
    pub kind: FileKind,
    pub target: FileTarget,
    pub content: Content,
    /// Tells a running task that it is another one now.
    pub signal: Option<String>,
    pub is_template: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Files {
    table: Table,
    files: BTreeMap<FileKey, FileVersion>,
}

impl Files {
    /// Answers what changed, too.
    pub fn receive(&mut self, epoch: u64, delta: FilesDelta) -> (Verdict, BTreeSet<FileKey>) {
        let verdict = self.table.judge(epoch, delta.base, delta.version);
        let mut changed = BTreeSet::new();
        match verdict {
            Verdict::Gap | Verdict::Deposed | Verdict::Stale => return (verdict, changed),
            Verdict::Replace => self.files.clear(),
            Verdict::Advance => {}
        }
        for (key, content) in delta.files {
            match content {
                Some(content) => {
                    changed.insert(key.clone());
                    self.files.insert(key, content);
                }
                None => drop(self.files.remove(&key)),
            }
        }
        (verdict, changed)
    }

    pub fn version(&self) -> Option<TableVersion> {
        self.table.version()
    }

    /// All that the task is to find.
    ///
    /// # Errors
    /// The first one that has not come yet.
    pub fn of(&self, assignment: &Assignment) -> Result<Vec<TaskFile>, FileKey> {
        let files = assignment.spec.container.files.iter().map(|usage| {
            let FileVersion { content, signal, is_template, .. } =
                self.files.get(&usage.file).cloned().ok_or_else(|| usage.file.clone())?;
            Ok(TaskFile { kind: usage.file.kind, target: usage.target.clone(), content, signal, is_template })
        });
        files.collect()
    }
}
