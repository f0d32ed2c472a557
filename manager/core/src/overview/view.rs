//! The cluster at a glance, as doors show it. Texts are for people, and the same in every view; times in them are durations.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{NodeId, ObjectKind, Resources, ServiceId, TaskId, Timestamp};

use crate::scheduler::reason::Way;
use crate::views::{EventView, NodeView, TaskView};

/// What [`crate::api::GetOverview`] answers. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverviewView {
    /// When it was so.
    pub at: Timestamp,
    /// Since when it is so, to the letter: who has that one needs no other.
    pub changed_at: Timestamp,
    pub overview: Arc<ClusterOverview>,
    /// Tasks of the service that was asked for, by node.
    pub of_service: BTreeMap<NodeId, u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterOverview {
    /// As `Two services and one node need you`.
    pub verdict: String,
    pub detail: String,
    /// In the order in which they began.
    pub problems: Vec<Problem>,
    /// Recent automatic rollbacks. The webhook announces them, but they are not problems: the previous revision runs.
    pub rollbacks: Vec<Problem>,
    pub under_way: Vec<UnderWay>,
    /// By name.
    pub services: Vec<ServiceGlance>,
    /// By name.
    pub nodes: Vec<NodeGlance>,
    /// Most that one node has free.
    pub largest_free: Resources,
}

/// What something is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub kind: ObjectKind,
    pub id: String,
    pub name: String,
}

impl Subject {
    pub(super) fn service(id: ServiceId, name: &str) -> Self {
        Self { kind: ObjectKind::Service, id: id.to_string(), name: name.to_owned() }
    }
}

/// One cause, with all that suffers from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The same as long as it lasts.
    pub id: String,
    pub subject: Subject,
    pub others: Vec<Subject>,
    /// Nothing is missing yet.
    pub is_warning: bool,
    /// As `4 of 6 run`.
    pub state: String,
    pub since: Timestamp,
    pub cause: String,
    /// Who changed what just before; empty: nobody.
    pub change: String,
    /// The best one first.
    pub remedies: Vec<Remedy>,
}

impl Problem {
    /// The ID of the problem that reports a failing alert webhook.
    pub const WEBHOOK_ID: &str = "cluster webhook";

    /// The ID of the problem that reports a service's missing or failing tasks.
    pub fn id_for_service(service_id: &str) -> String {
        format!("service {service_id}")
    }
}

/// A command that would mend it, to be run as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remedy {
    pub command: String,
    /// The host on which to type it; empty: anywhere.
    pub host: String,
    /// What is lost by it, as `starts WITHOUT its data`; empty: nothing.
    pub caution: String,
}

/// Something that was asked for, and is not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderWay {
    pub subject: Subject,
    pub what: String,
    pub since: Timestamp,
    /// The most important part first.
    pub progress: Vec<String>,
    /// `None`: nobody knows.
    pub expected_end: Option<Timestamp>,
    /// To take it back.
    pub undo: Option<Remedy>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceGlance {
    pub summary: Arc<ServiceSummary>,
    pub has_problem: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceSummary {
    pub id: String,
    pub name: String,
    /// Empty: it belongs to none.
    pub stack: String,
    /// Of its image, as people call it.
    pub version: String,
    pub running: u32,
    pub desired: u32,
    /// By number; none where there are more than [`ServiceSummary::MAX_SLOTS`].
    pub slots: Vec<(u32, SlotState)>,
    /// Services that it waits for.
    pub needs: Vec<String>,
    /// As `:443 of every node`.
    pub answers_on: String,
    /// What it does next; empty: it is no job.
    pub job: String,
    pub is_stopped: bool,
}

impl ServiceSummary {
    pub const MAX_SLOTS: usize = 40;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotState {
    Runs,
    /// On its way.
    Waits,
    Bad,
    /// Of an update: runs the new version, and is watched for failures.
    Watched,
    /// Of an update: done.
    Updated,
    /// Did its work.
    Done,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeGlance {
    pub view: NodeView,
    /// Largest first; none where there are more than [`NodeGlance::MAX_DETAILED`] nodes.
    pub shares: Vec<Share>,
    pub has_problem: bool,
}

impl NodeGlance {
    pub const MAX_DETAILED: usize = 40;
}

/// What a service has on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    pub service: String,
    pub tasks: u32,
    pub reserved: Resources,
    /// One of them is in trouble.
    pub is_bad: bool,
}

/// The whole story of one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub subject: Subject,
    pub verdict: String,
    pub problems: Vec<Problem>,
    /// What is worth to know beside that.
    pub facts: Vec<Fact>,
    /// Where a task has no place.
    pub exclusions: Vec<Excluded>,
    /// Those in trouble first.
    pub tasks: Vec<TaskView>,
    /// Newest first.
    pub history: Vec<EventView>,
    /// The one that failed last, if its node may still have what it wrote.
    pub failed: Option<TaskId>,
}

/// A named value, or a named list of values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fact {
    pub name: String,
    pub items: Vec<String>,
}

impl Fact {
    pub(super) fn new(name: &str, value: String) -> Self {
        Self { name: name.to_owned(), items: vec![value] }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.iter().all(String::is_empty)
    }
}

/// Nodes that a rule takes away.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Excluded {
    pub nodes: usize,
    pub rule: String,
    /// The one that has the most of what is needed; empty: that is not the question.
    pub closest: String,
}

impl Remedy {
    pub(super) fn anywhere(command: impl Into<String>) -> Self {
        Self { command: command.into(), host: String::new(), caution: String::new() }
    }

    pub(super) fn on(host: &str, command: &str) -> Self {
        Self { host: host.to_owned(), ..Self::anywhere(command) }
    }

    pub(super) fn with_caution(self, caution: &str) -> Self {
        Self { caution: caution.to_owned(), ..self }
    }
}

impl From<&Way> for Remedy {
    fn from(way: &Way) -> Self {
        Self::anywhere(&way.command).with_caution(&way.caution)
    }
}
