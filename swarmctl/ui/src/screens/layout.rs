//! The layout around every screen: breadcrumbs, navigation, search box, connection status and the equivalent command.

use maud::{DOCTYPE, Html, html};

use super::Screen;
use crate::cluster_watch::ClusterSnapshot;
use crate::parts::{LiveElements, StatusMark};
use crate::text::Clock;

const TICK_ICON: &str = "M2 9l4 4 8-10' fill='none' stroke='%230a8ca8' stroke-width='3";
const CROSS_ICON: &str = "M3 3l10 10M13 3L3 13' fill='none' stroke='%23d9480f' stroke-width='3";
const TRIANGLE_ICON: &str = "M8 2l7 12H1z' fill='%23c98500";
const HALF_CIRCLE_ICON: &str = "M8 1a7 7 0 0 0 0 14z' fill='%230a8ca8";

/// The title and the URL of each page in the navigation.
pub const PAGES: [(&str, &str); 7] = [
    ("Applications", "/"),
    ("Nodes", "/nodes"),
    ("Capacity", "/capacity"),
    ("Volumes", "/volumes"),
    ("Routes", "/routes"),
    ("Images", "/images"),
    ("Secrets", "/secrets"),
];

pub fn icon(mark: StatusMark) -> Html {
    let path = match mark {
        StatusMark::Healthy => TICK_ICON,
        StatusMark::Warning => TRIANGLE_ICON,
        StatusMark::Error => CROSS_ICON,
        StatusMark::InProgress => HALF_CIRCLE_ICON,
    };
    let picture =
        format!("<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'><path d='{path}'/></svg>");
    html! { link rel="icon" #icon href={ "data:image/svg+xml," (picture) }; }
}

/// Renders the number of problems, which is the only status that screen readers announce.
pub fn problem_count(snapshot: &ClusterSnapshot) -> Html {
    let problems = snapshot.overview.as_ref().map(|overview| &overview.problems);
    html! {
        a #sum href="/" {
            @match problems {
                None => "no data yet",
                Some(problems) => {
                    i class=(StatusMark::from_problems(problems).class()) {} " "
                    @match problems.len() { 0 => "no problems", 1 => "1 problem", number => { (number) " problems" } }
                }
            }
        }
    }
}

/// Renders the banner that is shown while the data is stale. The page's script fills in the time.
pub fn stale_notice(reason: Option<&str>) -> Html {
    html! {
        p #notice role="alert" {
            @match reason {
                Some(reason) => { "No manager is responding: " (reason) "." },
                None => { "swarmctl ui is not responding; it may have exited." }
            }
            " Showing the cluster state as of " span { "the last page load" } "."
            @if reason.is_some() { " Reconnecting automatically." }
        }
    }
}

pub fn document(cluster: &str, snapshot: &ClusterSnapshot, screen: &Screen, live: &mut LiveElements) -> Html {
    let link = if snapshot.connection_error.is_some() { "offline" } else { "live" };
    html! {
        (DOCTYPE)
        html lang="en" data-link=(link) {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (screen.title(cluster)) }
                (live.register(icon(screen.status_mark)))
                link rel="stylesheet" href="/style.css";
                script src="/live.js" defer {}
            }
            body {
                (header(cluster, snapshot, screen, live))
                (live.register(stale_notice(snapshot.connection_error.as_deref())))
                main { (screen.main) }
                footer {
                    code #type data-page=(screen.command) { (screen.command) }
                    span {
                        kbd { "c" } " copy command " kbd { "j" } kbd { "k" } " move " kbd { "/" } " search or run"
                    }
                }
            }
        }
    }
}

fn header(cluster: &str, snapshot: &ClusterSnapshot, screen: &Screen, live: &mut LiveElements) -> Html {
    let last = screen.breadcrumbs.len();
    // The page's JavaScript updates this timestamp. Without JavaScript, it shows when the page was rendered.
    let clock = Clock::local();
    let as_of = format!("as of {}", clock.format_seconds(clock.now_micros()));
    let section = screen.breadcrumbs.first().map(|(_, address)| address.as_str());
    let section = section.filter(|it| PAGES.iter().any(|(_, address)| address == it)).unwrap_or("/");
    html! {
        header {
            nav.where aria-label="Breadcrumb" {
                a href="/" aria-current=[(last == 0).then_some("page")] { (cluster) }
                @for (at, (name, address)) in screen.breadcrumbs.iter().enumerate() {
                    a href=(address) aria-current=[(at + 1 == last).then_some("page")] { (name) }
                }
            }
            form #find role="search" action="/find" {
                input name="q" type="search" role="combobox" aria-expanded="false" aria-controls="found" aria-label="Search or run a command"
                    placeholder="Search or run a command" autocomplete="off" spellcheck="false" value=(screen.search_text);
                kbd { "/" }
                ul #found role="listbox" aria-label="Found" hidden {}
            }
            div.now { span role="status" { (live.register(problem_count(snapshot))) } " " span #link { (as_of) } }
            nav.pages aria-label="Pages" {
                @for (title, address) in PAGES { a href=(address) aria-current=[(address == section).then_some("true")] { (title) } }
            }
        }
    }
}
