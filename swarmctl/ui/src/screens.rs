//! The dashboard's screens. Each screen selects and arranges components.

mod actions;
mod capacity;
mod layout;
mod lists;
mod log_search;
mod nodes;
mod object;
mod overview;
mod search;
mod stack;
mod volume;

use maud::{Html, html};

use crate::parts::{LiveElements, RenderContext, StatusMark, headline};

pub use actions::action_screen;
pub use capacity::capacity_screen;
pub use layout::document;
pub use lists::list_screen;
pub use log_search::log_search_screen;
pub use nodes::nodes_screen;
pub use object::{empty_logs, object_screen};
pub use overview::{GettingStarted, overview_screen};
pub use search::{SearchResult, exact_match_url, find, list_results, render_suggestions, search_screen};
pub use stack::stack_screen;
pub use volume::volume_screen;

/// The content of one screen, without the shared page layout.
#[derive(Debug)]
pub struct Screen {
    /// The name of the displayed object, for the tab's title. It is empty for the whole cluster.
    pub name: String,
    pub status_mark: StatusMark,
    /// The name and URL of each breadcrumb after the cluster's name.
    pub breadcrumbs: Vec<(String, String)>,
    /// The `swarmctl` command that is equivalent to this screen.
    pub command: String,
    pub search_text: String,
    pub main: Html,
}

impl Screen {
    /// Returns a screen that is named after its last breadcrumb, and has the status of the whole cluster.
    fn titled(
        ctx: &RenderContext<'_>,
        breadcrumbs: Vec<(String, String)>,
        command: String,
        main: Html,
    ) -> Self {
        let name = breadcrumbs.last().map(|(name, _)| name.clone()).unwrap_or_default();
        let status_mark = StatusMark::from_problems(&ctx.overview.problems);
        Self { name, status_mark, breadcrumbs, command, search_text: String::new(), main }
    }

    /// Returns the tab's title, e.g. `✕ shop_web · prod`.
    pub fn title(&self, cluster: &str) -> String {
        let name = if self.name.is_empty() { String::new() } else { format!("{} · ", self.name) };
        format!("{} {name}{cluster}", self.status_mark.symbol())
    }

    /// Returns a screen that only explains why there is nothing to show.
    pub fn error(live: &mut LiveElements, title: &str, reason: &str) -> Self {
        let main = live.register(headline(None, title, &html! { (reason) }));
        let (name, command) = (String::new(), "swarmctl status".to_owned());
        let status_mark = StatusMark::Error;
        Self { name, status_mark, breadcrumbs: Vec::new(), command, search_text: String::new(), main }
    }
}
