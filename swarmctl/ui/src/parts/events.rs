//! Renders cluster events as lists of changes, each with its time and author.

use maud::{Html, html};
use swarm_model::Verb;
use swarm_proto::v1;
use swarm_proto::v1::{ObjectKind, TaskState};

use super::{LiveElements, RenderContext, object_link};
use crate::text::{sanitize, sanitize_changes, without_service_revision};

const MAX_LATEST_CHANGES: usize = 7;
const MAX_HISTORY_LINES: usize = 20;

/// Renders the latest changes that `is_relevant` accepts.
pub fn latest_changes(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    is_relevant: impl Fn(&v1::Event) -> bool,
) -> Html {
    let relevant = ctx.events.iter().filter(|it| is_noteworthy(it) && is_relevant(it));
    let events: Vec<&v1::Event> = relevant.take(MAX_LATEST_CHANGES).collect();
    live.register(html! {
        section #events hidden[events.is_empty()] {
            h2 { "Latest changes" }
            ol.events {
                @for event in events { (render_event(ctx, event, &html! { (object_link(event.kind(), display_name(event))) (describe_event(event, ": ")) })) }
            }
        }
    })
}

fn display_name(event: &v1::Event) -> &str {
    let name = event.name.strip_prefix("docker.io/").unwrap_or(&event.name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    if name.is_empty() { "the cluster" } else { name }
}

/// Renders the history of one object, newest first. Consecutive task failures are collapsed into one line.
pub fn render_history(ctx: &RenderContext<'_>, live: &mut LiveElements, events: &[v1::Event]) -> Html {
    let mut shown: Vec<(&v1::Event, usize)> = Vec::new();
    let is_failure = |it: &v1::Event| it.kind() == ObjectKind::Task && it.state() > TaskState::Shutdown;
    for event in
        events.iter().filter(|it| is_failure(it) || (it.kind() != ObjectKind::Task && is_noteworthy(it)))
    {
        match shown.last_mut() {
            Some((last, more)) if is_failure(last) && is_failure(event) => *more += 1,
            _ => shown.push((event, 0)),
        }
    }
    live.register(html! {
        section #history hidden[shown.is_empty()] {
            h2 { "Change history" }
            ol.events {
                @for (event, more) in shown.into_iter().take(MAX_HISTORY_LINES) {
                    (render_event(ctx, event, &html! {
                        @if event.kind() == ObjectKind::Task { (object_link(ObjectKind::Task, &event.name)) }
                        (describe_event(event, ""))
                        @if more > 0 { span.soft { ", and " (more) " more task failures before that" } }
                    }))
                }
            }
        }
    })
}

fn render_event(ctx: &RenderContext<'_>, event: &v1::Event, text: &Html) -> Html {
    let actor = if event.actor.is_empty() { "system" } else { &event.actor };
    html! { li { time { (ctx.clock.format_time(event.time)) } span title=(actor) { (actor) } span { (text) } } }
}

/// Whether an event is worth listing. Progress events of an update are listed only if they report a problem.
fn is_noteworthy(event: &v1::Event) -> bool {
    event.verb() != Verb::Progress || event.details.as_ref().is_some_and(|it| it.is_setback)
}

/// Returns the text that follows the object's name, e.g. `: image 2.14.0 → 2.15.0` or ` created: image nginx:1`.
pub fn describe_event(event: &v1::Event, colon: &str) -> String {
    let brief = event.details.as_ref().map_or("", |it| &it.brief);
    let difference = match event.kind() {
        ObjectKind::Stack => sanitize_changes(&without_service_revision(brief)),
        ObjectKind::Service => sanitize_changes(brief),
        _ => sanitize(brief),
    };
    let is_task_end = event.verb() == Verb::Finish && event.kind() == ObjectKind::Task;
    let verb = match event.verb() {
        Verb::Update
        | Verb::Progress
        | Verb::Down
        | Verb::Return
        | Verb::Restart
        | Verb::Shutdown
        | Verb::Deploy => "",
        Verb::Create => "created",
        Verb::Remove => "removed",
        Verb::Join => "joined",
        _ if is_task_end => "ended,",
        _ => event.verb.as_str(),
    };
    match (verb, difference.as_str()) {
        ("", "") => format!(" {}", event.verb),
        ("", _) if event.verb() == Verb::Down => format!(" is down: {difference}"),
        ("", _) if event.verb() == Verb::Return => format!(" {difference}"),
        ("", _) => format!("{colon}{difference}"),
        (_, "") => format!(" {verb}"),
        (_, _) if is_task_end => format!(" {verb} {difference}"),
        (_, _) => format!(" {verb}: {difference}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_read_as_sentences() {
        let event = |kind: ObjectKind, verb: &str, difference: &str| {
            let details = Some(v1::EventDetails { brief: difference.to_owned(), ..Default::default() });
            describe_event(
                &v1::Event { kind: kind as i32, verb: verb.to_owned(), details, ..Default::default() },
                ": ",
            )
        };
        let service = ObjectKind::Service;
        assert_eq!(
            event(service, "update", "image 2.14.0 → 2.15.0, replicas 2 → 3"),
            ": image 2.14.0 → 2.15.0, replicas 2 → 3"
        );
        assert_eq!(event(service, "create", "image nginx, replicas 3"), " created: image nginx, replicas 3");
        assert_eq!(event(ObjectKind::Node, "down", "host is unreachable"), " is down: host is unreachable");
        assert_eq!(event(ObjectKind::Secret, "remove", ""), " removed");
    }

    #[test]
    fn progress_is_shown_by_its_details_and_not_by_its_text() {
        let event = |difference: &str, is_setback| v1::Event {
            verb: "progress".to_owned(),
            difference: difference.to_owned(),
            details: Some(v1::EventDetails { is_setback, ..Default::default() }),
            ..Default::default()
        };
        assert!(is_noteworthy(&event("any text", true)));
        assert!(!is_noteworthy(&event("failed", false)));
    }
}
