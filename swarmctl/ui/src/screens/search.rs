//! The search box, which finds objects and suggests commands. It also accepts any `swarmctl` command.

use std::collections::HashSet;

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::{NodeAvailability, ObjectKind};

use super::Screen;
use super::layout::PAGES;
use super::lists::Listed;
use crate::parts::{AccessLevel, RenderContext, StatusMark, copyable_command, headline, runnable_command};
use crate::run_command::CommandRunner;
use crate::text::is_printable;
use crate::view::object_url;

const MAX_RESULTS: usize = 10;

/// One search result: a link or a suggested command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SearchResult {
    name: String,
    description: String,
    action: SearchAction,
    /// Whether the object has a problem or a change in progress. Urgent results are listed first.
    is_urgent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum SearchAction {
    Link(String),
    /// A command for the user to complete.
    Command(String),
}

/// Returns a result for each of `items`, for [`find`].
pub fn list_results<T: Listed>(items: &[T]) -> impl Iterator<Item = SearchResult> {
    items.iter().map(|it| SearchResult {
        name: it.name(),
        description: T::NOUN.trim_end_matches('s').to_owned(),
        action: SearchAction::Link(it.url()),
        is_urgent: false,
    })
}

/// Returns the results from `overview` and `listed` that contain every word of `query`, best match first.
pub fn find(overview: &v1::ClusterOverview, listed: Vec<SearchResult>, query: &str) -> Vec<SearchResult> {
    let query = query.trim().to_lowercase();
    let words: Vec<&str> = query.split_whitespace().collect();
    let mut found = all_results(overview);
    found.extend(listed);
    found.retain(|it| {
        let text = match &it.action {
            SearchAction::Link(_) => format!("{} {}", it.name, it.description),
            SearchAction::Command(line) => format!("{} {line}", it.name),
        };
        let text = text.to_lowercase();
        words.iter().all(|word| text.contains(word))
    });
    found.sort_by_key(|it| (it.name != query, !it.name.starts_with(&query), !it.is_urgent));
    found.truncate(MAX_RESULTS);
    found
}

/// Returns the URL of the only object whose name equals `query`. Enter goes straight to that page.
pub fn exact_match_url<'a>(found: &'a [SearchResult], query: &str) -> Option<&'a str> {
    let mut urls = found.iter().filter_map(|it| match &it.action {
        SearchAction::Link(to) if it.name == query.trim() => Some(to.as_str()),
        _ => None,
    });
    urls.next().filter(|_| urls.next().is_none())
}

fn all_results(overview: &v1::ClusterOverview) -> Vec<SearchResult> {
    let mut found = Vec::new();
    let mut stacks: Vec<&str> =
        overview.services.iter().map(|it| it.stack.as_str()).filter(|it| !it.is_empty()).collect();
    stacks.sort_unstable();
    stacks.dedup();
    let in_progress: HashSet<&str> =
        overview.under_way.iter().filter_map(|it| Some(it.subject.as_ref()?.id.as_str())).collect();
    for service in &overview.services {
        add_service_results(service, in_progress.contains(service.id.as_str()), &mut found);
    }
    found.extend(stacks.into_iter().map(|name| link_result(ObjectKind::Stack, name, "stack", false)));
    found.extend(overview.nodes.iter().flat_map(node_results));
    found.extend(PAGES.map(|(title, url)| SearchResult {
        name: title.to_lowercase(),
        description: "page".to_owned(),
        action: SearchAction::Link(url.to_owned()),
        is_urgent: false,
    }));
    found.push(command_result("Add a server", "swarmctl cluster join-token worker", false));
    found.push(command_result("Add a manager", "swarmctl cluster join-token manager", false));
    found.push(command_result("Start a service", "swarmctl service create --name NAME IMAGE", false));
    found
}

fn add_service_results(service: &v1::ServiceSummary, in_progress: bool, found: &mut Vec<SearchResult>) {
    let (name, urgent) = (&service.name, in_progress || service.has_problem);
    let about = match (service.has_problem, in_progress) {
        (true, _) => "service, needs attention",
        (_, true) => "service, change in progress",
        _ => "service",
    };
    found.push(link_result(ObjectKind::Service, name, about, urgent));
    let rollback_title = if in_progress {
        format!("Roll back the update of {name}")
    } else {
        format!("Roll back {name} to its previous revision")
    };
    found.push(command_result(&rollback_title, &format!("swarmctl service rollback {name}"), urgent));
    if service.job.is_empty() {
        let title = format!("Scale {name} to …");
        found.push(command_result(&title, &format!("swarmctl service scale {name}="), urgent));
    }
    let title = format!("Restart {name}");
    found.push(command_result(&title, &format!("swarmctl service update --force {name}"), false));
}

fn node_results(node: &v1::NodeSummary) -> [SearchResult; 2] {
    let name = &node.hostname;
    let about = if node.has_problem { "node, needs attention" } else { "node" };
    let (title, availability) = match node.availability() {
        NodeAvailability::Active | NodeAvailability::Unspecified => {
            (format!("Drain {name} for maintenance"), "drain")
        }
        NodeAvailability::Pause | NodeAvailability::Drain | NodeAvailability::DrainWithData => {
            (format!("Activate {name}"), "active")
        }
    };
    let line = format!("swarmctl node update --availability {availability} {name}");
    [link_result(ObjectKind::Node, name, about, node.has_problem), command_result(&title, &line, false)]
}

fn link_result(kind: ObjectKind, name: &str, about: &str, is_urgent: bool) -> SearchResult {
    let action = SearchAction::Link(object_url(kind, name).unwrap_or_default());
    SearchResult { name: name.to_owned(), description: about.to_owned(), action, is_urgent }
}

fn command_result(name: &str, line: &str, is_urgent: bool) -> SearchResult {
    SearchResult {
        name: name.to_owned(),
        description: "command".to_owned(),
        action: SearchAction::Command(line.to_owned()),
        is_urgent,
    }
}

pub fn render_suggestions(found: &[SearchResult]) -> Html {
    html! {
        @for (at, it) in found.iter().enumerate() {
            @let (to, line) = match &it.action { SearchAction::Link(to) => (Some(to), None), SearchAction::Command(line) => (None, Some(line)) };
            li role="option" id=(format!("found-{at}")) data-go=[to] {
                span { (it.name) } " " span.soft { (it.description) }
                @if let Some(line) = line { code { (line) } }
            }
        }
    }
}

/// Asks whether to run a command, or explains why the dashboard cannot run it.
pub fn command_offer(ctx: &RenderContext<'_>, runner: &CommandRunner, line: &str, effect: &str) -> Html {
    let obstacle = match runner.parse_arguments(line) {
        Err(reason) => Some(reason),
        Ok(_) if !is_printable(line) => Some("the command contains control characters".to_owned()),
        Ok(_) if ctx.access_level == AccessLevel::ReadOnly => {
            Some("read-only operators run no commands here".to_owned())
        }
        Ok(_) => None,
    };
    html! {
        @match obstacle {
            None => { (headline(None, "Run this command?", &html! { (effect) })) div { (runnable_command(ctx, "", line)) } },
            Some(reason) => {
                (headline(None, "This command cannot run in the dashboard", &html! { (reason) }))
                div { (copyable_command("", line)) }
            },
        }
    }
}

/// Renders the screen for a submitted search: an offer to run a command, or else a list of results.
pub fn search_screen(
    ctx: &RenderContext<'_>,
    runner: &CommandRunner,
    query: &str,
    found: &[SearchResult],
) -> Screen {
    let query = query.trim();
    let main = if query.starts_with("swarmctl") {
        command_offer(ctx, runner, query, "")
    } else {
        let title = if found.is_empty() { "No results" } else { "Search results" };
        html! {
            (headline(None, title, &html! { "Search for a service, stack, node, volume, route, image or secret by name, or enter a swarmctl command." }))
            ul.plain.found {
                @for it in found {
                    li {
                        @match &it.action {
                            SearchAction::Link(to) => { a href=(to) { (it.name) } " " span.soft { (it.description) } },
                            SearchAction::Command(line) => (copyable_command(&it.name, line)),
                        }
                    }
                }
            }
        }
    };
    let command = if query.starts_with("swarmctl") { query.to_owned() } else { "swarmctl status".to_owned() };
    let status_mark = StatusMark::from_problems(&ctx.overview.problems);
    let name = "find".to_owned();
    Screen { name, status_mark, breadcrumbs: Vec::new(), command, search_text: query.to_owned(), main }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overview() -> v1::ClusterOverview {
        let service = |name: &str, has_problem| v1::ServiceSummary {
            name: name.to_owned(),
            stack: "shop".to_owned(),
            has_problem,
            ..Default::default()
        };
        let node = v1::NodeSummary { hostname: "ams-04".to_owned(), ..Default::default() };
        let services =
            vec![service("shop_api", false), service("shop_web", false), service("shop_worker", true)];
        v1::ClusterOverview { services, nodes: vec![node], ..Default::default() }
    }

    fn names(query: &str) -> Vec<String> {
        find(&overview(), Vec::new(), query).into_iter().map(|found| found.name).collect()
    }

    #[test]
    fn problems_rank_first_and_word_order_is_ignored() {
        assert_eq!(names("")[0], "shop_worker");
        assert_eq!(names("shop_web")[0], "shop_web");
        assert_eq!(names("web scale"), ["Scale shop_web to …"]);
        assert_eq!(names("drain"), ["Drain ams-04 for maintenance"]);
        assert_eq!(names("shop")[0], "shop");
        assert!(names("no such thing").is_empty());
        let leads = |query| exact_match_url(&find(&overview(), Vec::new(), query), query).map(str::to_owned);
        assert_eq!(leads("shop_web ").as_deref(), Some("/service/shop_web"));
        assert_eq!(leads("shop_w"), None);
    }
}
