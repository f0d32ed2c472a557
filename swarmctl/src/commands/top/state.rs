//! The cluster data and navigation of `swarmctl top`. Events and keys change the state, which alone defines the screen.

use std::collections::VecDeque;

use jiff::tz::TimeZone;
use swarm_proto::v1;

use super::command::CommandLine;
use super::draw;
use super::rows::TerminalFeatures;

/// The maximum number of buffered log lines. No terminal shows more.
const MAX_LOG_LINES: usize = 300;

/// A selectable item. Items are identified by key, so the selection follows an item when the list changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    /// A problem, by ID.
    Problem(String),
    /// An operation in progress, by the ID of the object that it changes.
    InProgress(String),
    /// The heading of the node section. `Services` is the heading of the service section.
    Nodes,
    Services,
    /// A node, by ID.
    Node(String),
    /// A service, by ID.
    Service(String),
    /// A task, by name (`web.2`), so that the selection carries over to the task that replaces it.
    Task(String),
    /// A search result, by index.
    SearchResult(usize),
}

#[derive(Debug, Clone, PartialEq)]
pub enum Screen {
    Overview,
    /// The node list. If `service` is set, the nodes that run the service are highlighted.
    Nodes {
        service: Option<String>,
    },
    /// The details of a service, task, node, stack or other object.
    Object(v1::Subject),
    Search {
        input: String,
    },
    Help,
}

#[derive(Debug, Clone)]
pub struct View {
    pub screen: Screen,
    /// The selected item. `None` selects the first item.
    pub selection: Option<Selection>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum StatusLine {
    KeyHints,
    Notice(String),
    /// A yes/no prompt before running the command.
    Confirm(CommandLine),
    Input {
        prompt: Prompt,
        input: String,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub enum Prompt {
    /// Prompts for the service to locate on the nodes.
    LocateService,
    /// Prompts for the revision to roll back to.
    Revision { service: String, revisions: Vec<u64> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionState {
    Live,
    /// No cluster status update has arrived for a few seconds.
    Stale,
    /// No cluster status update has arrived for a long time. Holds the lines of the error message.
    Offline(Vec<String>),
}

/// A problem in the list. It keeps its position until the screen changes, even after it is resolved.
#[derive(Debug, Clone)]
pub struct ListedProblem {
    pub problem: v1::Problem,
    pub is_resolved: bool,
}

#[derive(Debug)]
pub enum FeedEvent {
    Overview(Box<v1::ClusterOverview>),
    Connection(ConnectionState),
    /// The managers' detailed report on the displayed object, or an error message.
    Explanation(Result<Box<v1::Explanation>, String>),
    Logs(Vec<v1::LogEntry>),
}

#[derive(Debug)]
pub struct TopState {
    /// The operator's name for the cluster.
    pub cluster_name: String,
    /// False for read-only operators, who are offered no commands to run.
    pub may_run_commands: bool,
    /// The screen is printed once as text, so nothing is selected and every entry is expanded.
    pub is_non_interactive: bool,
    pub terminal_features: TerminalFeatures,
    pub time_zone: TimeZone,
    pub width: usize,
    pub height: usize,
    pub overview: v1::ClusterOverview,
    pub problems: Vec<ListedProblem>,
    pub connection: ConnectionState,
    /// The navigation stack, which is never empty. The last view is displayed.
    pub view_stack: Vec<View>,
    pub status_line: StatusLine,
    /// The managers' detailed report on the displayed object, or an error message.
    pub explanation: Option<Result<Box<v1::Explanation>, String>>,
    pub logs: VecDeque<v1::LogEntry>,
}

impl TopState {
    pub fn new(
        cluster_name: String,
        may_run_commands: bool,
        overview: v1::ClusterOverview,
        terminal_features: TerminalFeatures,
        time_zone: TimeZone,
    ) -> Self {
        let mut state = Self {
            cluster_name,
            may_run_commands,
            is_non_interactive: false,
            terminal_features,
            time_zone,
            width: 80,
            height: 24,
            overview: v1::ClusterOverview::default(),
            problems: Vec::new(),
            connection: ConnectionState::Live,
            view_stack: vec![View { screen: Screen::Overview, selection: None }],
            status_line: StatusLine::KeyHints,
            explanation: None,
            logs: VecDeque::new(),
        };
        state.apply_event(FeedEvent::Overview(Box::new(overview)));
        state
    }

    pub fn view(&self) -> &View {
        self.view_stack.last().expect("there is always one")
    }

    pub fn view_mut(&mut self) -> &mut View {
        self.view_stack.last_mut().expect("there is always one")
    }

    pub fn apply_event(&mut self, event: FeedEvent) {
        match event {
            FeedEvent::Overview(overview) => {
                self.merge_problems(&overview.problems);
                self.overview = *overview;
                self.connection = ConnectionState::Live;
            }
            FeedEvent::Connection(connection) => self.connection = connection,
            // After a failed poll, the object's earlier details stay on the screen.
            FeedEvent::Explanation(Err(_)) if matches!(self.explanation, Some(Ok(_))) => {}
            FeedEvent::Explanation(explanation) => self.explanation = Some(explanation),
            FeedEvent::Logs(lines) => {
                self.logs.extend(lines);
                // Lines from different nodes arrive out of order.
                self.logs.make_contiguous().sort_by_key(|line| line.at);
                let surplus = self.logs.len().saturating_sub(MAX_LOG_LINES);
                self.logs.drain(..surplus);
            }
        }
        self.clear_stale_selection();
    }

    /// Appends new problems, and marks problems that have disappeared as resolved.
    fn merge_problems(&mut self, latest: &[v1::Problem]) {
        for listed in &mut self.problems {
            let current = latest.iter().find(|problem| problem.id == listed.problem.id);
            listed.is_resolved = current.is_none();
            if let Some(current) = current {
                listed.problem = current.clone();
            }
        }
        for problem in latest {
            if !self.problems.iter().any(|listed| listed.problem.id == problem.id) {
                self.problems.push(ListedProblem { problem: problem.clone(), is_resolved: false });
            }
        }
    }

    fn clear_stale_selection(&mut self) {
        let Some(selection) = self.view().selection.clone() else { return };
        if !draw::body_blocks(self).iter().any(|block| block.rows.iter().any(|row| row.has_item(&selection)))
        {
            self.view_mut().selection = None;
        }
    }

    /// Returns the selected item, which defaults to the screen's first item.
    pub fn selection(&self) -> Option<Selection> {
        let View { screen, selection } = self.view();
        if self.is_non_interactive || selection.is_some() {
            return selection.clone();
        }
        match screen {
            Screen::Overview => {
                let problem =
                    self.problems.first().map(|listed| Selection::Problem(listed.problem.id.clone()));
                let subject =
                    self.overview.under_way.first().and_then(|operation| operation.subject.as_ref());
                problem
                    .or(subject.map(|subject| Selection::InProgress(subject.id.clone())))
                    .or(Some(Selection::Nodes))
            }
            Screen::Nodes { .. } => self.overview.nodes.first().map(|node| Selection::Node(node.id.clone())),
            Screen::Object(_) => draw::newest_tasks(self).first().map(|task| Selection::Task(task.name())),
            Screen::Search { .. } => Some(Selection::SearchResult(0)),
            Screen::Help => None,
        }
    }

    /// Opens another screen. Resolved problems are dropped from the list.
    pub fn open(&mut self, screen: Screen) {
        if screen == self.view().screen {
            return;
        }
        self.view_stack.push(View { screen, selection: None });
        self.reset_screen_data();
    }

    /// Returns to the previous screen. Returns `false` if there is none.
    pub fn go_back(&mut self) -> bool {
        let is_open = self.view_stack.len() > 1;
        if is_open {
            self.view_stack.pop();
            self.reset_screen_data();
        }
        is_open
    }

    fn reset_screen_data(&mut self) {
        self.problems.clear();
        self.merge_problems(&self.overview.problems.clone());
        (self.explanation, self.status_line) = (None, StatusLine::KeyHints);
        self.logs.clear();
        self.clear_stale_selection();
    }

    pub fn displayed_object(&self) -> Option<&v1::Subject> {
        match &self.view().screen {
            Screen::Object(subject) => Some(subject),
            Screen::Overview | Screen::Nodes { .. } | Screen::Search { .. } | Screen::Help => None,
        }
    }

    /// Returns the service whose nodes are highlighted on the nodes screen, or an empty string.
    pub fn highlighted_service(&self) -> &str {
        match &self.view().screen {
            Screen::Nodes { service } => service.as_deref().unwrap_or_default(),
            Screen::Overview | Screen::Object(_) | Screen::Search { .. } | Screen::Help => "",
        }
    }

    pub fn service(&self, id: &str) -> Option<&v1::ServiceSummary> {
        self.overview.services.iter().find(|service| service.id == id)
    }

    pub fn node(&self, id: &str) -> Option<&v1::NodeSummary> {
        self.overview.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the commands that fix or undo the selected item. The keys 1 to 9 run them.
    pub fn remedies(&self) -> Vec<v1::Remedy> {
        let undo_for = |id: &str| {
            let matches_id = |operation: &&v1::UnderWay| {
                operation.subject.as_ref().is_some_and(|subject| subject.id == id)
            };
            self.overview.under_way.iter().find(matches_id).and_then(|operation| operation.undo.clone())
        };
        let remedies_of = |problems: &[v1::Problem]| -> Vec<v1::Remedy> {
            problems.iter().flat_map(|problem| problem.remedies.clone()).collect()
        };
        match (&self.view().screen, self.selection()) {
            (Screen::Object(subject), _) => {
                remedies_of(&self.problems_of(&subject.id)).into_iter().chain(undo_for(&subject.id)).collect()
            }
            (_, Some(Selection::Problem(id))) => {
                let listed =
                    self.problems.iter().find(|listed| listed.problem.id == id && !listed.is_resolved);
                listed.map(|listed| listed.problem.remedies.clone()).unwrap_or_default()
            }
            (_, Some(Selection::InProgress(id))) => undo_for(&id).into_iter().collect(),
            (Screen::Nodes { .. }, Some(Selection::Node(id))) => remedies_of(&self.problems_of(&id)),
            _ => Vec::new(),
        }
    }

    pub fn problems_of(&self, id: &str) -> Vec<v1::Problem> {
        if let (Some(Ok(explanation)), Some(subject)) = (&self.explanation, self.displayed_object())
            && subject.id == id
        {
            return explanation.problems.clone();
        }
        let affects_object = |problem: &&v1::Problem| {
            problem.subject.iter().chain(&problem.others).any(|subject| subject.id == id)
        };
        self.overview.problems.iter().filter(affects_object).cloned().collect()
    }
}
