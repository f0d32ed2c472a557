//! Events: object changes, and state changes of tasks and nodes. They are derived when log entries are applied.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    Actor, ChangeDetail, DowntimeCause, FailureCause, FileKind, MAX_CHANGE_BYTES, NodeId, Scope, ServiceId,
    TaskId, TaskState, Timestamp, Verb, shorten,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    #[serde(rename = "at")]
    pub id: EventId,
    pub time: Timestamp,
    #[serde(rename = "what")]
    pub payload: EventPayload,
    /// The stack that the object belonged to at the time. Events before state format 14 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<Arc<str>>,
}

/// An event's position in the history: the index of its log entry, and its number among that entry's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventId {
    pub index: u64,
    pub position: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventPayload {
    Change(Box<ChangeRecord>),
    Task(TaskRecord),
    Node(NodeRecord),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// The operator who made the change, or `None` for the cluster itself.
    pub by: Option<Actor>,
    pub kind: ObjectKind,
    /// The name of a [`Verb`].
    pub verb: String,
    pub id: String,
    pub name: String,
    /// The change as text, in state formats before 14. Later formats use `detail` instead.
    pub difference: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<ChangeDetail>,
}

impl ChangeRecord {
    pub fn verb(&self) -> Verb {
        Verb::from_name(&self.verb)
    }

    /// Returns a summary for display, e.g. `image nginx:1 -> nginx:2, replicas 3 -> 5`.
    pub fn description(&self) -> String {
        let mut text = self.detail.as_ref().map_or_else(|| self.difference.clone(), ToString::to_string);
        shorten(&mut text, MAX_CHANGE_BYTES);
        text
    }
}

/// A step in a task's lifecycle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRecord {
    pub task: TaskId,
    pub service: ServiceId,
    /// The service's name. It is an `Arc` so that consecutive events of a service share one allocation.
    pub service_name: Arc<str>,
    pub slot: u32,
    pub node: Option<NodeId>,
    pub step: TaskStep,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub node: NodeId,
    pub hostname: Box<str>,
    /// Why the node became unavailable, or `None` if the node has returned.
    #[serde(rename = "absence")]
    pub downtime: Option<DowntimeCause>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskStep {
    /// The task was created. If the record has a node, the task was also placed.
    Created,
    Placed,
    Finished {
        state: TaskState,
        exit_code: Option<i32>,
        /// How long the task ran, or `None` if it never did.
        ran_seconds: Option<u32>,
        /// The failure as text, which state formats before 14 store instead of `cause`. Empty on success.
        reason: Box<str>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Box<FailureCause>>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectKind {
    Cluster,
    Operator,
    Node,
    Service,
    Image,
    Task,
    Secret,
    Config,
    Volume,
    Registry,
    Network,
    Stack,
}

impl ObjectKind {
    pub const ALL: [Self; 12] = [
        Self::Cluster,
        Self::Operator,
        Self::Node,
        Self::Service,
        Self::Image,
        Self::Task,
        Self::Secret,
        Self::Config,
        Self::Volume,
        Self::Registry,
        Self::Network,
        Self::Stack,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Operator => "operator",
            Self::Node => "node",
            Self::Service => "service",
            Self::Image => "image",
            Self::Task => "task",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Volume => "volume",
            Self::Registry => "registry",
            Self::Network => "network",
            Self::Stack => "stack",
        }
    }
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl From<FileKind> for ObjectKind {
    fn from(kind: FileKind) -> Self {
        match kind {
            FileKind::Secret => Self::Secret,
            FileKind::Config => Self::Config,
            FileKind::Registry => Self::Registry,
        }
    }
}

impl EventId {
    /// The position before all events.
    pub const START: Self = Self { index: 0, position: 0 };

    /// Returns the position after all events of the log entry `index`.
    pub fn end_of(index: u64) -> Self {
        Self { index, position: u32::MAX }
    }
}

impl Event {
    /// Whether a caller with this scope may read the event: it concerns a node or an object of an allowed stack.
    pub fn is_visible_to(&self, scope: &Scope) -> bool {
        self.kind() == ObjectKind::Node || self.stack.as_ref().is_some_and(|stack| scope.allows_stack(stack))
    }

    pub fn kind(&self) -> ObjectKind {
        match &self.payload {
            EventPayload::Change(change) => change.kind,
            EventPayload::Task(_) => ObjectKind::Task,
            EventPayload::Node(_) => ObjectKind::Node,
        }
    }
}
