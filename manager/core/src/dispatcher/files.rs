//! Sends secrets and configs to the nodes whose tasks need them. Each node's table contains only its own files.
//!
//! Contents are large, so each table version includes only as many files as fit in one message. The next version is
//! sent after the previous one is acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    DesiredState, FileKey, FileObject, FilesDelta, ManagerMessage, NodeId, TableVersion, Task, TaskId,
};

use super::versioned_table::{Recipient, VersionedTable};
use crate::interface::{Effect, SessionId};
use crate::store::Store;

/// The content size per message, which the last file may exceed by the size of one config.
const MESSAGE_CONTENT_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct FileDispatcher {
    epoch: u64,
    nodes: BTreeMap<NodeId, NodeFiles>,
    /// The nodes with unsent changes.
    dirty_nodes: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct NodeFiles {
    session: SessionId,
    table: VersionedTable<FileKey>,
    needed_files: BTreeMap<FileKey, FileDemand>,
    /// The files of each task that needs at least one.
    tasks: BTreeMap<TaskId, BTreeSet<FileKey>>,
}

#[derive(Debug, Default)]
struct FileDemand {
    task_count: usize,
    /// The version that was sent: the requested one, or a newer one that replaced it. 0 if none was sent yet.
    sent_version: u64,
}

/// The files that a task needs on its node. A task that must stop needs none.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TaskFiles {
    pub task: TaskId,
    pub files: BTreeSet<FileKey>,
}

impl FileDispatcher {
    pub fn new(epoch: u64) -> Self {
        Self { epoch, nodes: BTreeMap::new(), dirty_nodes: BTreeSet::new() }
    }

    /// Starts an empty table for a new session.
    pub fn open(&mut self, node: NodeId, session: SessionId, store: &Store) {
        self.reset_table(node, session, 0, store);
    }

    pub fn resend_all(&mut self, node: NodeId, store: &Store) {
        if let Some(NodeFiles { session, table, .. }) = self.nodes.get(&node) {
            self.reset_table(node, *session, table.newest_version().number, store);
        }
    }

    fn reset_table(&mut self, node: NodeId, session: SessionId, after: u64, store: &Store) {
        let mut table = VersionedTable::starting_after(TableVersion { epoch: self.epoch, number: after });
        table.connect(node, session);
        let (needed_files, tasks) = (BTreeMap::new(), BTreeMap::new());
        self.nodes.insert(node, NodeFiles { session, table, needed_files, tasks });
        for task in store.tasks_on_node(node) {
            self.set_task_files(node, TaskFiles::for_task(task, store));
        }
    }

    pub fn close(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.dirty_nodes.remove(&node);
    }

    /// Sets the files of a task that is new on the node or about to stop.
    pub fn set_task_files(&mut self, node: NodeId, TaskFiles { task, files }: TaskFiles) {
        let Some(node_files) = self.nodes.get_mut(&node) else { return };
        let before = node_files.tasks.remove(&task).unwrap_or_default();
        for file in files.difference(&before) {
            let needed = node_files.needed_files.entry(file.clone()).or_default();
            needed.task_count += 1;
            if needed.task_count == 1 {
                node_files.table.mark_dirty(file.clone());
                self.dirty_nodes.insert(node);
            }
        }
        for file in before.difference(&files) {
            let needed = node_files.needed_files.get_mut(file).expect("a task needed it");
            needed.task_count -= 1;
            if needed.task_count == 0 {
                node_files.needed_files.remove(file);
                node_files.table.mark_dirty(file.clone());
                self.dirty_nodes.insert(node);
            }
        }
        if !files.is_empty() {
            node_files.tasks.insert(task, files);
        }
    }

    /// Marks a file for resending wherever its newest version replaces the version that tasks have.
    pub fn file_changed(&mut self, file: &FileObject) {
        let (first, last) = (file.key(0), file.key(u64::MAX));
        for (node, files) in &mut self.nodes {
            for (key, needed) in files.needed_files.range::<FileKey, _>(&first..=&last) {
                if file.resolve_version(key.version).is_some_and(|(number, _)| number != needed.sent_version)
                {
                    files.table.mark_dirty(key.clone());
                    self.dirty_nodes.insert(*node);
                }
            }
        }
    }

    pub fn acknowledge(&mut self, node: NodeId, version: TableVersion) {
        if let Some(files) = self.nodes.get_mut(&node) {
            files.table.acknowledge(node, version);
            self.dirty_nodes.insert(node);
        }
    }

    pub fn flush(&mut self, store: &Store, effects: &mut Vec<Effect>) {
        for node in std::mem::take(&mut self.dirty_nodes) {
            if let Some(files) = self.nodes.get_mut(&node) {
                effects.extend(files.next_delta(store).map(|(session, delta)| Effect::Session {
                    session,
                    message: ManagerMessage::Files(delta),
                }));
            }
        }
    }
}

impl NodeFiles {
    /// Returns the next message for the node, or `None` if nothing changed or the previous message is unacknowledged.
    fn next_delta(&mut self, store: &Store) -> Option<(SessionId, FilesDelta)> {
        if self.table.last_dirty().is_none() || self.table.has_unacknowledged() {
            return None;
        }
        let (mut part, mut files, mut bytes) = (BTreeSet::new(), BTreeMap::new(), 0);
        for file in self.table.take_dirty() {
            if bytes >= MESSAGE_CONTENT_BYTES {
                self.table.mark_dirty(file);
                continue;
            }
            let content = self.needed_files.get_mut(&file).and_then(|needed| {
                if let Some(fallback) = store.fallback_file(&file) {
                    return Some(fallback);
                }
                let (number, version) =
                    store.file_by_name(file.kind, &file.name)?.resolve_version(file.version)?;
                needed.sent_version = number;
                Some(version.clone())
            });
            bytes += content.as_ref().map_or(0, |it| it.content.0.len());
            part.insert(file.clone());
            files.insert(file, content);
        }
        self.table.create_version(part, |file| self.needed_files.contains_key(file));
        let Recipient { session, base_version: base } = self.table.take_recipients().pop()?;
        let base = base.map(|number| self.table.version(number));
        Some((session, FilesDelta { base, version: self.table.newest_version(), files }))
    }
}

impl TaskFiles {
    pub fn for_task(task: &Task, store: &Store) -> Self {
        let runs = task.outcome.is_none() && task.desired <= DesiredState::Running;
        let service = store.service_record(task.service).filter(|_| runs);
        let spec = service.and_then(|record| record.service.task_spec(task.revision));
        let with_fallback =
            spec.zip(task.node).and_then(|(spec, node)| store.with_fallback_files(spec, node));
        let files = with_fallback.as_ref().or(spec).map_or(&[][..], |spec| &spec.container.files);
        Self { task: task.id, files: files.iter().map(|usage| usage.file.clone()).collect() }
    }

    pub fn empty(task: TaskId) -> Self {
        Self { task, files: BTreeSet::new() }
    }
}
