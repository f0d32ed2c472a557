//! Renders the controls that change a service or a stack, and the log search form. Each form leads to a confirmation
//! page or to search results, and changes nothing itself.

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::stack::revision::Outcome;

use super::{AccessLevel, RenderContext, command_line, query_status, runnable_command};
use crate::applications::Application;
use crate::polled::Fetched;
use crate::text::{sanitize, sanitize_changes};
use crate::view::{Action, LogScope};

/// The choices of how far back a log search goes: the value of `--since`, and its label.
const SEARCH_PERIODS: [(&str, &str); 4] =
    [("", "All history"), ("1h", "Last hour"), ("24h", "Last 24 hours"), ("168h", "Last 7 days")];

pub fn service_actions(ctx: &RenderContext<'_>, service: Option<&v1::ServiceSummary>) -> Html {
    let service = service.filter(|_| ctx.access_level == AccessLevel::RunCommands);
    html! {
        section #actions hidden[service.is_none()] {
            @if let Some(service) = service {
                h2 { "Actions" }
                (runnable_command(ctx, "restart", &command_line("service update --force", &[], &service.name)))
                @if service.job.is_empty() {
                    form.fields action=(Action::Scale.url(&service.name)) {
                        label { "Replicas" input name="replicas" type="number" min="0" required value=[(!service.current_lifecycle().stops_tasks()).then_some(service.desired)]; }
                        button { "Scale…" }
                    }
                }
            }
        }
    }
}

/// Renders the actions that would change the stack. The managers send a scoped operator only the stacks of the scope.
pub fn stack_actions(ctx: &RenderContext<'_>, application: &Application<'_>) -> Html {
    let stopped = application.stopped_services();
    let url = |action: Action| action.url(application.name);
    html! {
        div.buttons #actions {
            @if ctx.access_level == AccessLevel::RunCommands {
                @if stopped > 0 { a href=(url(Action::StartStack)) { "Start…" } }
                @if stopped < application.services.len() { a href=(url(Action::StopStack)) { "Stop…" } }
                @if let Some(number) = application.stack.and_then(undo_target) {
                    a href={ (url(Action::RollBackStack)) "?to=" (number) } { "Undo last deployment…" }
                }
            }
        }
    }
}

/// The command names this revision, so that a deployment before the confirmation cannot change its result.
fn undo_target(stack: &v1::Stack) -> Option<u64> {
    let (_, earlier) = stack.revisions.split_last().filter(|(last, _)| !last.is_automatic_rollback)?;
    let target =
        earlier.iter().rfind(|it| !matches!(it.outcome(), Outcome::Failed | Outcome::SupersededDuringCanary));
    // The first revision of a preview has no services.
    target.map(|it| it.number).filter(|number| stack.preview.is_none() || *number > 1)
}

pub fn service_revisions(
    ctx: &RenderContext<'_>,
    name: &str,
    revisions: &Fetched<Vec<v1::ServiceRevision>>,
) -> Html {
    html! {
        section #revisions {
            h2 { "Revisions" }
            (query_status(revisions, "revisions", &html! {}))
            ol.plain.counts {
                @for revision in revisions.items().iter().rev() {
                    li {
                        span.soft { "Revision " (revision.number) }
                        span {
                            @if revision.changes.is_empty() { "image " (sanitize(&revision.image)) }
                            @else { (revision.changes.iter().map(|it| sanitize_changes(it)).collect::<Vec<_>>().join(", ")) }
                            @if revision.is_current { span.soft { " (current)" } }
                            @else { (rollback_link(ctx, Action::RollBackService, name, revision.number)) }
                        }
                    }
                }
            }
        }
    }
}

pub fn rollback_link(ctx: &RenderContext<'_>, action: Action, name: &str, revision: u64) -> Html {
    html! {
        @if ctx.access_level == AccessLevel::RunCommands {
            " " a.action href={ (action.url(name)) "?to=" (revision) } { "Roll back" span.sr { " to revision " (revision) } "…" }
        }
    }
}

/// Renders the log search form, filled in with the current search, if any.
pub fn log_search_form(ctx: &RenderContext<'_>, scope: LogScope, name: &str) -> Html {
    let since = ctx.view.field("since");
    html! {
        form.fields #log-search role="search" action=(scope.url(name)) {
            label.wide {
                "Search logs (regular expression)"
                input name="grep" type="search" required spellcheck="false" value=(ctx.view.field("grep"));
            }
            label {
                "Period"
                select name="since" {
                    @for (value, title) in SEARCH_PERIODS { option value=(value) selected[since == value] { (title) } }
                }
            }
            label.check { input name="case" type="checkbox" checked[!ctx.view.field("case").is_empty()]; "Match case" }
            button { "Search" }
        }
    }
}
