//! The cluster overview as the API returns it. Its texts are for people, are the same in every client, and give times
//! as durations.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{NodeId, ObjectKind, Resources, ServiceId, TaskId, Timestamp};

use crate::scheduler::reason::Suggestion;
use crate::views::{EventView, NodeView, TaskView};

/// The result of [`crate::api::GetOverview`]. It is cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverviewView {
    /// The time at which the overview was last known to be current.
    pub at: Timestamp,
    /// The time of the overview's last change. A client that has this version needs no update.
    pub changed_at: Timestamp,
    pub overview: Arc<ClusterOverview>,
    pub tasks_by_node: BTreeMap<NodeId, u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterOverview {
    /// The one-line summary, e.g. `Two services and one node need attention`.
    pub headline: String,
    pub detail: String,
    /// The current problems, oldest first.
    pub problems: Vec<Problem>,
    /// Recent automatic rollbacks. The webhook announces them, but they are not problems: the previous revision runs.
    pub rollbacks: Vec<Problem>,
    /// Notices about nearly full nodes and ejected tasks. The webhook announces them, but they are not problems.
    pub announced_notices: Vec<Problem>,
    /// The other notices, which are only displayed.
    pub notices: Vec<Problem>,
    pub activities: Vec<Activity>,
    /// The services, sorted by name.
    pub services: Vec<ServiceOverview>,
    /// The nodes, sorted by hostname.
    pub nodes: Vec<NodeOverview>,
    /// The free resources of the active node with the most free memory.
    pub largest_free_resources: Resources,
}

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

/// One cause of failure, with all objects that it affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// An ID that stays the same while the problem lasts.
    pub id: String,
    pub subject: Subject,
    pub affected: Vec<Subject>,
    /// Whether this is only a warning, because nothing has failed yet.
    pub is_warning: bool,
    /// The subject's state in a few words, e.g. `4 of 6 run`.
    pub state: String,
    pub since: Timestamp,
    pub cause: String,
    /// The change that was made just before the problem started, and by whom. Empty if there was none.
    pub preceding_change: String,
    /// The suggested fixes, best first.
    pub remedies: Vec<Remedy>,
    /// Whether the subject is a node that only has to join again, which keeps its data.
    pub can_rejoin: bool,
}

impl Problem {
    pub const WEBHOOK_ID: &str = "cluster webhook";

    /// Creates a failure that affects only its subject and has no remedy or preceding change.
    pub fn new(id: String, subject: Subject, state: &str, since: Timestamp, cause: String) -> Self {
        Self {
            id,
            subject,
            affected: Vec::new(),
            is_warning: false,
            state: state.to_owned(),
            since,
            cause,
            preceding_change: String::new(),
            can_rejoin: false,
            remedies: Vec::new(),
        }
    }

    /// The ID of the problem that reports a service's missing or failing tasks.
    pub fn id_for_service(service_id: &str) -> String {
        format!("service {service_id}")
    }
}

/// A command that fixes a problem, ready to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remedy {
    pub command: String,
    /// The host on which to run the command. Empty if it can run anywhere.
    pub host: String,
    /// A warning about what the command loses, e.g. `starts WITHOUT its data`. Empty if it loses nothing.
    pub caution: String,
}

/// An operation in progress, such as an update, a drain or a volume move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Activity {
    pub subject: Subject,
    pub description: String,
    pub since: Timestamp,
    /// Progress messages, most important first.
    pub progress: Vec<String>,
    /// The estimated time at which the operation finishes, if there is an estimate.
    pub expected_end: Option<Timestamp>,
    pub undo: Option<Remedy>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceOverview {
    pub summary: Arc<ServiceSummary>,
    pub has_problem: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceSummary {
    pub id: String,
    pub name: String,
    /// The name of the service's stack, or an empty string if it has none.
    pub stack: String,
    /// The image's version in a short form for display.
    pub image_version: String,
    pub running: u32,
    pub desired: u32,
    /// The state of each slot, sorted by number. Empty if there are more than [`ServiceSummary::MAX_SLOTS`].
    pub slots: Vec<(u32, SlotState)>,
    pub depends_on: Vec<String>,
    /// The service's routes and published ports, e.g. `:443 on every node`.
    pub endpoints: String,
    /// A job's next run or progress. Empty if the service is not a job.
    pub job_status: String,
    pub lifecycle: swarm_model::Lifecycle,
}

impl ServiceSummary {
    pub const MAX_SLOTS: usize = 40;

    /// Whether the service is not a job and all its tasks have completed, like those of a migration.
    pub(super) fn has_completed(&self) -> bool {
        self.job_status.is_empty()
            && !self.slots.is_empty()
            && self.slots.iter().all(|(_, state)| *state == SlotState::Completed)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotState {
    Running,
    Waiting,
    Failing,
    /// During an update, the slot runs the new version and is monitored for failures.
    Monitored,
    /// During an update, the slot runs the new version and has passed its monitor period.
    Updated,
    Completed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeOverview {
    pub view: NodeView,
    /// The services on the node, largest first. Empty if there are more than [`NodeOverview::MAX_DETAILED_NODES`] nodes.
    pub usage: Vec<ServiceUsage>,
    pub has_problem: bool,
}

impl NodeOverview {
    pub const MAX_DETAILED_NODES: usize = 40;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceUsage {
    pub service: String,
    pub task_count: u32,
    pub reserved: Resources,
    pub has_failure: bool,
}

/// The detailed status and history of one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub subject: Subject,
    pub state: String,
    pub problems: Vec<Problem>,
    pub facts: Vec<Fact>,
    /// The rules that exclude nodes, if a task cannot be placed.
    pub exclusions: Vec<ExcludedNodes>,
    /// The object's tasks, failing tasks first.
    pub tasks: Vec<TaskView>,
    /// The object's recent events, newest first.
    pub history: Vec<EventView>,
    /// The task that failed last, if its node may still have its logs.
    pub last_failed_task: Option<TaskId>,
}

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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExcludedNodes {
    pub node_count: usize,
    pub rule: String,
    /// The node that is closest to having enough resources. Empty if the rule is not about resources.
    pub closest_node: String,
}

impl Remedy {
    pub(super) fn on_any_host(command: impl Into<String>) -> Self {
        Self { command: command.into(), host: String::new(), caution: String::new() }
    }

    pub(super) fn on_host(host: &str, command: &str) -> Self {
        Self { host: host.to_owned(), ..Self::on_any_host(command) }
    }

    pub(super) fn with_caution(self, caution: &str) -> Self {
        Self { caution: caution.to_owned(), ..self }
    }
}

impl From<&Suggestion> for Remedy {
    fn from(suggestion: &Suggestion) -> Self {
        Self::on_any_host(&suggestion.command).with_caution(&suggestion.caution)
    }
}
