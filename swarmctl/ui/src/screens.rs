//! The screens: what is shown, and in which order.

mod layout;
mod nodes;
mod object;
mod overview;
mod search;
mod stack;

use maud::{Markup, html};

use crate::parts::{Live, Mark, verdict};

pub use layout::document;
pub use nodes::nodes;
pub use object::{empty_logs, object};
pub use overview::{FirstSteps, now};
pub use search::{find, found, named, options};
pub use stack::stack;

/// What stands in the frame.
#[derive(Debug)]
pub struct Screen {
    /// Of what is shown; empty: of the whole cluster.
    pub name: String,
    pub mark: Mark,
    /// Below the cluster: names and addresses.
    pub path: Vec<(String, String)>,
    /// What to type for this.
    pub command: String,
    /// What stands in the search box.
    pub asked: String,
    pub main: Markup,
}

impl Screen {
    /// `✕ shop_web · prod`.
    pub fn title(&self, cluster: &str) -> String {
        let name = if self.name.is_empty() { String::new() } else { format!("{} · ", self.name) };
        format!("{} {name}{cluster}", self.mark.sign())
    }

    /// Where there is nothing to show, and why.
    pub fn nothing(live: &mut Live, what: &str, why: &str) -> Self {
        let main = live.part(verdict(None, what, &html! { (why) }));
        let (name, command) = (String::new(), "swarmctl status".to_owned());
        Self { name, mark: Mark::Bad, path: Vec::new(), command, asked: String::new(), main }
    }
}
