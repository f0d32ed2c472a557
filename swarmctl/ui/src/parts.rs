//! The components of screens: small functions that render cluster state as HTML. `maud` escapes all text.

mod actions;
mod applications;
mod backups;
mod command;
mod definition;
mod dependency_graph;
mod events;
mod listing;
mod node_bar;
mod nodes;
mod plot;
mod problems;
mod slots;
mod tasks;
mod timeline;
mod traffic;
mod usage;

use std::collections::VecDeque;

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;

use crate::text::Clock;
use crate::view::{View, object_url};

pub use actions::{log_search_form, rollback_link, service_actions, service_revisions, stack_actions};
pub use applications::{application_facts, application_list, health_label};
pub use backups::backup_status;
pub use command::{command_line, copyable_command, runnable_command};
pub use definition::stack_definition;
pub use dependency_graph::render_graph;
pub use events::{latest_changes, render_history};
pub use listing::{marked, object_table, query_status, service_links};
pub use nodes::{node_grid, node_rows, task_distribution, usage_summary};
pub use problems::{SeenProblems, failure_log, notice_list, operations_in_progress, problem_list};
pub use slots::{compact_slots, numbered_slots, replica_summary};
pub use tasks::task_table;
pub use timeline::version_timeline;
pub use traffic::traffic_plots;
pub use usage::usage_plots;

/// The inputs for rendering a screen: the requested view, the operator's permissions and the cluster state.
pub struct RenderContext<'a> {
    pub view: &'a View,
    pub clock: Clock,
    /// Whether the operator may run commands.
    pub access_level: AccessLevel,
    pub overview: &'a v1::ClusterOverview,
    pub events: &'a VecDeque<v1::Event>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessLevel {
    ReadOnly,
    RunCommands,
}

/// The HTML of the elements that are updated without a page reload. Each has an ID and exists even if empty.
#[derive(Debug, Default)]
pub struct LiveElements(pub Vec<String>);

impl LiveElements {
    pub fn register(&mut self, part: Html) -> Html {
        self.0.push(part.clone().into_string());
        part
    }

    /// Sends no update while the element is loading, because the page may already show its content.
    pub fn register_unless_loading(&mut self, is_loading: bool, part: Html) -> Html {
        if is_loading { part } else { self.register(part) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusMark {
    Healthy,
    Warning,
    Error,
    InProgress,
}

impl StatusMark {
    pub fn from_problems<'a>(problems: impl IntoIterator<Item = &'a v1::Problem>) -> Self {
        let marks =
            problems.into_iter().map(|problem| if problem.is_warning { Self::Warning } else { Self::Error });
        marks.max_by_key(|mark| *mark == Self::Error).unwrap_or(Self::Healthy)
    }

    pub fn class(self) -> &'static str {
        match self {
            Self::Healthy => "mark ok",
            Self::Warning => "mark warn",
            Self::Error => "mark bad",
            Self::InProgress => "mark going",
        }
    }

    /// Returns a text symbol for tab titles, which cannot contain images.
    pub fn symbol(self) -> &'static str {
        match self {
            Self::Healthy => "✓",
            Self::Warning => "▲",
            Self::Error => "✕",
            Self::InProgress => "◐",
        }
    }
}

/// Renders a screen's headline, which summarizes the status.
pub fn headline(mark: Option<StatusMark>, verdict: &str, detail: &Html) -> Html {
    html! {
        div.verdict #verdict {
            h1 { @if let Some(mark) = mark { i class=(mark.class()) {} } (verdict) }
            p.soft { (detail) }
        }
    }
}

pub fn subject_link(subject: &v1::Subject) -> Html {
    object_link(subject.kind(), &subject.name)
}

/// Renders an object's name, as a link if the object has a page.
pub fn object_link(kind: ObjectKind, name: &str) -> Html {
    html! {
        @match object_url(kind, name) {
            Some(address) => a href=(address) { (name) },
            None => (name),
        }
    }
}

/// Strips the stack's prefix from a service name, e.g. `shop_web` becomes `web`.
pub fn short_name<'a>(service: &'a str, stack: &str) -> &'a str {
    let rest = if stack.is_empty() { None } else { service.strip_prefix(stack) };
    rest.and_then(|rest| rest.strip_prefix('_')).filter(|rest| !rest.is_empty()).unwrap_or(service)
}
