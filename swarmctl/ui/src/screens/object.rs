//! The detail screen of one service, task or node.

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::{NodeAvailability, ObjectKind};

use super::Screen;
use crate::parts::{
    LiveElements, RenderContext, SeenProblems, StatusMark, copyable_command, failure_log, headline,
    log_search_form, node_rows, numbered_slots, object_link, operations_in_progress, problem_list,
    render_history, runnable_command, service_actions, service_revisions, short_name, task_table,
    traffic_plots, usage_plots, version_timeline,
};
use crate::polled::Fetched;
use crate::text::{pluralize, sanitize};
use crate::view::{LogScope, object_url, url_encode};

pub fn object_screen(
    look: &RenderContext<'_>,
    live: &mut LiveElements,
    seen: &SeenProblems,
    explanation: &v1::Explanation,
    revisions: &Fetched<Vec<v1::ServiceRevision>>,
) -> Screen {
    let about = explanation.subject.clone().unwrap_or_default();
    let kind = about.kind();
    let is_relevant = |problem: &v1::Problem| {
        explanation.problems.iter().any(|it| it.id == problem.id)
            || problem.subject.iter().chain(&problem.others).any(|it| it.kind() == kind && it.id == about.id)
    };
    let is_in_progress =
        |it: &v1::UnderWay| it.subject.as_ref().is_some_and(|it| it.kind() == kind && it.id == about.id);
    let status_mark = match StatusMark::from_problems(&explanation.problems) {
        StatusMark::Healthy if look.overview.under_way.iter().any(is_in_progress) => StatusMark::InProgress,
        status_mark => status_mark,
    };
    let service = look.overview.services.iter().find(|it| kind == ObjectKind::Service && it.id == about.id);
    let slots = service.filter(|_| !look.overview.under_way.iter().any(is_in_progress));
    let stack = service.map_or("", |service| service.stack.as_str());
    let main = html! {
        div.split {
            section.column {
                (live.register(headline(Some(status_mark), &explanation.label(), &html! { @if let Some(it) = slots { (numbered_slots(it)) } })))
                (problem_list(look, live, seen, is_relevant))
                (live.register(html! { div #words hidden[explanation.last_words.is_empty()] { (failure_log(&explanation.last_words)) } }))
                (operations_in_progress(look, live, is_in_progress))
                (live.register(render_exclusions(explanation)))
                @if kind == ObjectKind::Service {
                    (live.register(service_actions(look, service)))
                    (live.register_unless_loading(revisions.is_loading(), service_revisions(look, &about.name, revisions)))
                }
            }
            (live.register(render_facts(look, explanation)))
        }
        @if kind == ObjectKind::Node { (live.register(node_capacity(look, &about))) }
        @if kind == ObjectKind::Service { (live.register(usage_plots(explanation.usage.as_ref(), look.overview.at))) }
        @if kind == ObjectKind::Service { (live.register(traffic_plots(explanation.traffic.as_ref(), look.overview.at))) }
        @if kind == ObjectKind::Service { (version_timeline(look, live, &explanation.history)) }
        div.split.even {
            (live.register(html! {
                section #tasks hidden[explanation.tasks.is_empty()] { h2 { "Tasks" } (task_table(look, stack, &explanation.tasks)) }
            }))
            (render_history(look, live, &explanation.history))
        }
        @if kind != ObjectKind::Node || !look.view.log_task_id.is_empty() { (logs_section(look, &about)) }
    };
    let command = match kind {
        ObjectKind::Node => format!("swarmctl node ps {}", about.name),
        ObjectKind::Task => format!("swarmctl task inspect {}", about.name),
        _ => format!("swarmctl service ps {}", about.name),
    };
    Screen {
        name: about.name.clone(),
        status_mark,
        breadcrumbs: breadcrumb_trail(&about, stack),
        command,
        search_text: String::new(),
        main,
    }
}

fn breadcrumb_trail(about: &v1::Subject, stack: &str) -> Vec<(String, String)> {
    let url = object_url(about.kind(), &about.name).unwrap_or_default();
    let parent = match about.kind() {
        ObjectKind::Node => Some(("nodes".to_owned(), "/nodes".to_owned())),
        ObjectKind::Task => about
            .name
            .rsplit_once('.')
            .map(|(name, _)| (name.to_owned(), format!("/service/{}", url_encode(name)))),
        _ if stack.is_empty() => None,
        _ => Some((stack.to_owned(), format!("/stack/{}", url_encode(stack)))),
    };
    parent.into_iter().chain([(short_name(&about.name, stack).to_owned(), url)]).collect()
}

/// Renders why a task cannot be placed: each rule that excludes nodes, and the node that came closest.
fn render_exclusions(explanation: &v1::Explanation) -> Html {
    html! {
        section #exclusions hidden[explanation.exclusions.is_empty()] {
            h2 { "Nodes that cannot run the task" }
            ul.plain.counts {
                @for it in &explanation.exclusions {
                    li {
                        span { (pluralize(it.nodes as usize, "node")) }
                        span {
                            (it.rule)
                            @if !it.closest.is_empty() { span.soft { ", closest match is " (it.closest) } }
                        }
                    }
                }
            }
        }
    }
}

fn render_facts(ctx: &RenderContext<'_>, explanation: &v1::Explanation) -> Html {
    let kind = |name: &str| {
        let service = ctx.overview.services.iter().any(|it| it.name == name).then_some(ObjectKind::Service);
        service
            .or_else(|| ctx.overview.nodes.iter().any(|it| it.hostname == name).then_some(ObjectKind::Node))
    };
    html! {
        dl.facts #facts {
            @for fact in &explanation.facts {
                dt { (fact.label()) }
                dd {
                    @if fact.items.iter().all(|name| kind(name).is_some()) {
                        @for (at, name) in fact.items.iter().enumerate() {
                            @if at > 0 { ", " }
                            @if let Some(kind) = kind(name) { (object_link(kind, name)) }
                        }
                    } @else { (sanitize(&fact.value)) }
                }
            }
        }
    }
}

/// Renders a node's use, and the command that drains or reactivates the node.
fn node_capacity(ctx: &RenderContext<'_>, about: &v1::Subject) -> Html {
    let node = ctx.overview.nodes.iter().find(|node| node.id == about.id);
    let is_active = node.is_some_and(|node| node.availability() == NodeAvailability::Active);
    let (before, availability) =
        if is_active { ("drain for maintenance", "drain") } else { ("reactivate the node", "active") };
    html! {
        section #vessel {
            (node_rows(ctx, node))
            (runnable_command(ctx, before, &format!("swarmctl node update --availability {availability} {}", about.name)))
        }
    }
}

/// Renders the logs section. The event stream fills in the lines.
fn logs_section(ctx: &RenderContext<'_>, about: &v1::Subject) -> Html {
    let one = ctx.view.log_task_id.as_str();
    html! {
        section {
            h2 {
                @if !one.is_empty() { "Logs of one task " a.soft href="?#logs" { "show all" } }
                @else if about.kind() == ObjectKind::Task { "Logs" }
                @else { "Logs of all tasks" }
            }
            @if about.kind() == ObjectKind::Service { (log_search_form(ctx, LogScope::Service, &about.name)) }
            (empty_logs())
            (copyable_command("", &format!("swarmctl service logs -f {}", if one.is_empty() { &about.name } else { one })))
            @if about.kind() == ObjectKind::Task { (copyable_command("open a shell", &format!("swarmctl exec -it {} sh", about.name))) }
            @else if about.kind() == ObjectKind::Service { p.soft { a href={ "/nodes?where=" (url_encode(&about.name)) } { "Show the nodes that run this service" } } }
        }
    }
}

pub fn empty_logs() -> Html {
    html! { pre #logs tabindex="0" {} }
}
