//! What screens are put together from: small functions from what is known to HTML. `maud` escapes every text.

mod command;
mod dependency_graph;
mod events;
mod nodes;
mod plot;
mod problems;
mod services;
mod slots;
mod tasks;
mod timeline;
mod traffic;
mod usage;

use std::collections::VecDeque;

use maud::{Markup, html};
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;

use crate::text::Clock;
use crate::view::{View, link};

pub use command::{command, copied};
pub use dependency_graph::graph;
pub use events::{changes, history};
pub use nodes::{map, rows, spread, summed as summed_nodes};
pub use problems::{Seen, problems, under_way};
pub use services::services;
pub use slots::{big, small, summed};
pub use tasks::tasks;
pub use timeline::story;
pub use traffic::traffic;
pub use usage::usage;

/// Who looks at what, and what is known.
pub struct Look<'a> {
    pub view: &'a View,
    pub clock: Clock,
    /// Whether this operator may change anything.
    pub rights: Rights,
    pub overview: &'a v1::ClusterOverview,
    pub events: &'a VecDeque<v1::Event>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rights {
    Look,
    Run,
}

/// The elements of a screen that follow the cluster. Each has an id, and is there also when it has nothing to say.
#[derive(Debug, Default)]
pub struct Live(pub Vec<String>);

impl Live {
    pub fn part(&mut self, part: Markup) -> Markup {
        self.0.push(part.0.clone());
        part
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    Well,
    Warning,
    Bad,
    UnderWay,
}

impl Mark {
    /// The worst of these.
    pub fn of<'a>(problems: impl IntoIterator<Item = &'a v1::Problem>) -> Self {
        let marks =
            problems.into_iter().map(|problem| if problem.is_warning { Self::Warning } else { Self::Bad });
        marks.max_by_key(|mark| *mark == Self::Bad).unwrap_or(Self::Well)
    }

    pub fn class(self) -> &'static str {
        match self {
            Self::Well => "mark ok",
            Self::Warning => "mark warn",
            Self::Bad => "mark bad",
            Self::UnderWay => "mark going",
        }
    }

    /// In titles, where there are no pictures.
    pub fn sign(self) -> &'static str {
        match self {
            Self::Well => "✓",
            Self::Warning => "▲",
            Self::Bad => "✕",
            Self::UnderWay => "◐",
        }
    }
}

/// The first line is the answer.
pub fn verdict(mark: Option<Mark>, verdict: &str, detail: &Markup) -> Markup {
    html! {
        div.verdict #verdict {
            h1 { @if let Some(mark) = mark { i class=(mark.class()) {} } (verdict) }
            p.soft { (detail) }
        }
    }
}

pub fn subject(subject: &v1::Subject) -> Markup {
    named(subject.kind(), &subject.name)
}

/// A name that leads to its page, if it has one.
pub fn named(kind: ObjectKind, name: &str) -> Markup {
    html! {
        @match link(kind, name) {
            Some(address) => a href=(address) { (name) },
            None => (name),
        }
    }
}

/// `web` of `shop_web`: what stands below its stack says the rest.
pub fn short<'a>(service: &'a str, stack: &str) -> &'a str {
    let rest = if stack.is_empty() { None } else { service.strip_prefix(stack) };
    rest.and_then(|rest| rest.strip_prefix('_')).filter(|rest| !rest.is_empty()).unwrap_or(service)
}
