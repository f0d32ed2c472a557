//! The screen that lists all nodes, and optionally shows where one service runs.

use maud::{Html, html};
use swarm_proto::v1::{ObjectKind, Problem, ServiceSummary};

use super::Screen;
use super::overview::MAX_NODE_ROWS;
use crate::parts::{
    LiveElements, RenderContext, StatusMark, headline, node_grid, node_rows, object_link, task_distribution,
    usage_summary,
};
use crate::text::{format_count, pluralize, sanitize};
use crate::view::url_encode;

const MAX_OFFERED_SERVICES: usize = 5;
const MAX_FULLEST_DISKS: usize = 10;

pub fn nodes_screen(ctx: &RenderContext<'_>, live: &mut LiveElements) -> Screen {
    let node_problems: Vec<&Problem> =
        ctx.overview.problems.iter().filter(|it| is_node_problem(it)).collect();
    let status_mark = StatusMark::from_problems(node_problems.iter().copied());
    let main = html! {
        div.split {
            section.column { (live.register(render_headline(ctx, status_mark, node_problems.len()))) (live.register(render_problems(ctx, &node_problems))) }
            (live.register(service_selector(ctx)))
        }
        (live.register(html! {
            div.fleet #nodes {
                @if ctx.overview.nodes.len() > MAX_NODE_ROWS { (node_grid(ctx)) (render_fullest_disks(ctx)) }
                @else { section { (usage_summary(ctx)) (node_rows(ctx, &ctx.overview.nodes)) } }
            }
        }))
    };
    let breadcrumbs = vec![("nodes".to_owned(), "/nodes".to_owned())];
    let name = "nodes".to_owned();
    let command = "swarmctl node ls".to_owned();
    Screen { name, status_mark, breadcrumbs, command, search_text: String::new(), main }
}

/// Lists the nodes with the fullest disks, which the grid does not show.
fn render_fullest_disks(ctx: &RenderContext<'_>) -> Html {
    let measured = ctx.overview.nodes.iter();
    let mut nodes: Vec<_> =
        measured.filter_map(|it| Some((it.usage.as_ref()?.fullest_disk()?.percent()?, it))).collect();
    nodes.sort_by_key(|(percent, _)| std::cmp::Reverse(*percent));
    html! {
        @if !nodes.is_empty() {
            section { h2 { "Fullest disks" } (node_rows(ctx, nodes.iter().take(MAX_FULLEST_DISKS).map(|(_, node)| *node))) }
        }
    }
}

fn is_node_problem(problem: &Problem) -> bool {
    problem.subject.as_ref().is_some_and(|subject| subject.kind() == ObjectKind::Node)
}

fn render_headline(ctx: &RenderContext<'_>, mark: StatusMark, node_problems: usize) -> Html {
    let nodes = ctx.overview.nodes.len();
    let service = ctx.view.selected_service.as_str();
    if !service.is_empty() {
        let (tasks, here, max_per_node) = task_distribution(ctx.overview);
        let title = format!("{service} runs on {} of {}", format_count(here), pluralize(nodes, "node"));
        let detail = html! {
            (pluralize(tasks, "task")) ", at most " (max_per_node) " per node. " a href="/nodes" { "Show all tasks" }
        };
        return headline(None, &title, &detail);
    }
    let tasks: usize = ctx.overview.nodes.iter().map(|node| node.tasks as usize).sum();
    let title = match node_problems {
        0 => format!("No problems on {}", pluralize(nodes, "node")),
        _ => format!("Problems on {} of {}", format_count(node_problems), pluralize(nodes, "node")),
    };
    headline(Some(mark), &title, &html! { (pluralize(tasks, "task")) " in total." })
}

fn render_problems(ctx: &RenderContext<'_>, unwell: &[&Problem]) -> Html {
    let going = ctx.overview.under_way.iter().filter_map(|it| Some((it, it.subject.as_ref()?)));
    let going: Vec<_> = going.filter(|(_, subject)| subject.kind() == ObjectKind::Node).collect();
    html! {
        ul.plain #unwell hidden[unwell.is_empty() && going.is_empty()] {
            @for problem in unwell.iter().take(ctx.view.max_problems) {
                li {
                    i class=(StatusMark::from_problems([*problem]).class()) {} " "
                    (object_link(ObjectKind::Node, problem.subject.as_ref().map_or("", |it| &it.name)))
                    ": " (problem.label()) " since " (ctx.clock.format_time(problem.since)) ". " (sanitize(&problem.cause))
                }
            }
            @for (it, subject) in going.iter().take(ctx.view.max_problems) {
                li {
                    i class=(StatusMark::InProgress.class()) {} " " (object_link(ObjectKind::Node, &subject.name)) " " (it.what)
                    @if !it.progress.is_empty() { ", " (it.progress) }
                }
            }
        }
    }
}

/// Renders links to the largest services, with the selected service first.
fn service_selector(look: &RenderContext<'_>) -> Html {
    let mut services: Vec<&ServiceSummary> = look.overview.services.iter().collect();
    services.sort_by_key(|it| (it.name != look.view.selected_service, std::cmp::Reverse(it.running)));
    html! {
        section #where hidden[services.is_empty()] {
            h2 { "Show where a service runs" }
            ul.plain.counts {
                @for service in services.iter().take(MAX_OFFERED_SERVICES) {
                    li {
                        a href={ "/nodes?where=" (url_encode(&service.name)) }
                            aria-current=[(service.name == look.view.selected_service).then_some("true")] { (service.name) }
                        span { (format_count(service.running as usize)) }
                    }
                }
            }
        }
    }
}
