//! Renders the terminal page and embeds its files. The page omits `live.js`, whose shortcuts would take the shell's keys.

use maud::{DOCTYPE, Html, html};

use crate::parts::AccessLevel;

pub const SCRIPT: &str = include_str!("../../assets/terminal.js");
pub const STYLE: &str = include_str!("../../assets/terminal.css");
/// This file and [`XTERM_STYLE`] are empty if xterm.js was not available at build time.
pub const XTERM_SCRIPT: &str = include_str!(concat!(env!("OUT_DIR"), "/xterm.js"));
pub const XTERM_STYLE: &str = include_str!(concat!(env!("OUT_DIR"), "/xterm.css"));

/// Renders the page of `task`, which is an ID or a name. `name` is for display.
pub fn render_page(cluster: &str, access_level: AccessLevel, task: &str, name: &str) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { "Shell in " (name) " · " (cluster) }
                link rel="icon" href="data:,";
                @for sheet in ["/style.css", "/xterm.css", "/terminal.css"] { link rel="stylesheet" href=(sheet); }
            }
            body {
                header {
                    nav.where aria-label="Breadcrumb" {
                        a href="/" { (cluster) }
                        a href={ "/task/" (task) } { (name) }
                        a href={ "/terminal/" (task) } aria-current="page" { "Shell" }
                    }
                }
                (content(access_level, task, XTERM_SCRIPT))
            }
        }
    }
}

fn content(access_level: AccessLevel, task: &str, xterm_script: &str) -> Html {
    let command = html! { code { "swarmctl exec -it " (task) " sh" } };
    html! {
        @if access_level == AccessLevel::ReadOnly {
            main { div.verdict {
                h1 { "Permission denied" }
                p { "Your role is read-only. A shell needs the deployer or admin role." }
            } }
        } @else if xterm_script.is_empty() {
            main { div.verdict {
                h1 { "This swarmctl was built without xterm.js" }
                p { "Open the shell from your own terminal: " (command) }
                p {
                    "To get the terminal here, install a release package, or install swarmctl again with curl and access "
                    "to an npm registry. Or run " code { "npm ci --ignore-scripts" }
                    " in the source directory " code { "swarmctl/ui/xterm" } " and build swarmctl again."
                }
            } }
        } @else {
            main.shell {
                div.controls {
                    button #start type="button" disabled { "Start shell" }
                    button #stop type="button" hidden { "Stop shell" }
                    p #status role="status" { "The shell runs until you exit it or leave this page." }
                }
                div.screen { div #terminal {} }
            }
            footer { (command) }
            script src="/xterm.js" defer {}
            script src="/terminal.js" type="module" {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_a_terminal_or_explains_why_not() {
        let command = "swarmctl exec -it web.1 sh";
        for (access_level, xterm_script, has_terminal, expected) in [
            (AccessLevel::RunCommands, "code", true, ["Start shell", command]),
            (AccessLevel::RunCommands, "", false, ["npm ci --ignore-scripts", command]),
            (AccessLevel::ReadOnly, "code", false, ["Permission denied", "deployer"]),
        ] {
            let page = content(access_level, "web.1", xterm_script).into_string();
            assert_eq!(page.contains("<script"), has_terminal, "{page}");
            assert!(expected.iter().all(|text| page.contains(text)), "{page}");
        }
    }
}
