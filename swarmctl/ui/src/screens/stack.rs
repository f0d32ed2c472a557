//! The screen of a stack: its summary, actions, services, live logs, history and definition.

use maud::{Html, html};
use swarm_model::Verb;
use swarm_proto::v1;
use swarm_proto::v1::{ObjectKind, ServiceSummary};

use super::{Screen, empty_logs};
use crate::applications::{Application, ApplicationDetails};
use crate::parts::{
    LiveElements, RenderContext, SeenProblems, StatusMark, application_facts, command_line, compact_slots,
    copyable_command, headline, health_label, latest_changes, log_search_form, object_link,
    operations_in_progress, problem_list, render_graph, replica_summary, rollback_link, stack_actions,
    stack_definition,
};
use crate::text::{sanitize, sanitize_changes, without_service_revision};
use crate::view::{Action, LogScope, url_encode};

/// The list of a large stack consists of this many live elements, so that one change does not resend all services.
const LIST_PARTS: usize = 20;

pub fn stack_screen(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    seen: &SeenProblems,
    application: &Application<'_>,
    details: &ApplicationDetails,
) -> Screen {
    let name = application.name;
    let (mark, _) = health_label(application.health(ctx.overview));
    let revisions = application.stack.map_or(&[][..], |it| &it.revisions);
    // The history covers deployments. A service's rollbacks and progress would name the service's revision numbers.
    let is_direct_change = |event: &v1::Event| {
        event.kind() == ObjectKind::Service
            && event.verb() == Verb::Update
            && application.has_service(&event.name)
    };
    let main = html! {
        section.title {
            (live.register(headline(mark, name, &html! {})))
            (live.register(stack_actions(ctx, application)))
            (live.register(application_facts(ctx, application, details)))
        }
        (problem_list(ctx, live, seen, |it| application.has_problem(it)))
        div.split {
            div.column.stacked {
                section { h2 { "Services" } (graph_or_list(ctx, live, &application.services)) }
                section { h2 { "Live logs" } (empty_logs()) (log_search_form(ctx, LogScope::Stack, name)) }
                section { h2 { "Update the stack" } (copyable_command("", &command_line("stack deploy -c compose.yaml", &[], name))) }
            }
            div.column {
                (operations_in_progress(ctx, live, |it| application.has_operation(it)))
                (live.register_unless_loading(revisions.is_empty(), revision_history(ctx, name, revisions)))
                (live.register(stack_definition(application, details)))
                (latest_changes(ctx, live, is_direct_change))
            }
        }
    };
    let status_mark = mark.unwrap_or(StatusMark::Healthy);
    let breadcrumbs = vec![(name.to_owned(), format!("/stack/{}", url_encode(name)))];
    let command = command_line("stack ps", &[], name);
    Screen { name: name.to_owned(), status_mark, breadcrumbs, command, search_text: String::new(), main }
}

fn graph_or_list(ctx: &RenderContext<'_>, live: &mut LiveElements, services: &[&ServiceSummary]) -> Html {
    let graph = render_graph(ctx, services);
    let listed = if graph.is_some() { &[] } else { services };
    let mut parts = listed.chunks(listed.len().div_ceil(LIST_PARTS).max(1));
    html! {
        div #members {
            (live.register(html! { div.graph #graph { @if let Some(graph) = &graph { (graph) } } }))
            div.plain.counts role="list" {
                @for number in 0..LIST_PARTS {
                    @let part = parts.next().unwrap_or_default();
                    (live.register(html! {
                        ul id={ "members-" (number) } role="none" {
                            @for it in part { li role="listitem" { (object_link(ObjectKind::Service, &it.name)) span { (compact_slots(it)) " " (replica_summary(it)) } } }
                        }
                    }))
                }
            }
        }
    }
}

/// Renders the stack's revisions, like `swarmctl stack history`.
fn revision_history(ctx: &RenderContext<'_>, name: &str, revisions: &[v1::stack::Revision]) -> Html {
    html! {
        section #revisions hidden[revisions.is_empty()] {
            h2 { "History" }
            ol.history {
                @for (age, revision) in revisions.iter().rev().enumerate() {
                    li.bad[revision.outcome() == v1::stack::revision::Outcome::Failed] {
                        p { "Revision " (revision.number) ": " (sanitize(&without_service_revision(&revision.status()))) }
                        @if age > 0 { (rollback_link(ctx, Action::RollBackStack, name, revision.number)) }
                        small {
                            time { (ctx.clock.format_time(revision.at)) } " by " (revision.author())
                            @if !revision.summary.is_empty() { ": " (sanitize_changes(&revision.summary)) }
                        }
                    }
                }
            }
        }
    }
}
