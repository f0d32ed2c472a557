//! Renders problems with their causes and remedies, and the operations that are in progress.

use std::collections::{HashMap, HashSet};

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;

use super::{
    LiveElements, RenderContext, StatusMark, copyable_command, numbered_slots, runnable_command, subject_link,
};
use crate::failure_logs::FailureLogs;
use crate::polled::Fetched;
use crate::text::{pluralize, sanitize, sanitize_changes, without_service_revision};

const MAX_RESOLVED_PROBLEMS: usize = 20;
const MAX_LISTED_OPERATIONS: usize = 5;

/// The problems that a tab has shown, in a stable order so that the list does not move while the user reads it.
#[derive(Debug, Default)]
pub struct SeenProblems {
    problems: Vec<v1::Problem>,
    pub logs: Fetched<FailureLogs>,
}

impl SeenProblems {
    fn log_lines(&self, problem: &v1::Problem) -> &[String] {
        self.logs.value.as_ref().and_then(|logs| logs.get(&problem.id)).map_or(&[], Vec::as_slice)
    }

    /// Merges in the current problems: known ones keep their position, new ones are appended, resolved ones stay.
    pub fn update(&mut self, now: &[v1::Problem]) {
        let positions: HashMap<String, usize> =
            self.problems.iter().enumerate().map(|(at, seen)| (seen.id.clone(), at)).collect();
        for problem in now {
            match positions.get(&problem.id) {
                Some(at) => self.problems[*at].clone_from(problem),
                None => self.problems.push(problem.clone()),
            }
        }
        let current: HashSet<&str> = now.iter().map(|problem| problem.id.as_str()).collect();
        let is_resolved = |seen: &v1::Problem| !current.contains(seen.id.as_str());
        let mut excess = self
            .problems
            .iter()
            .filter(|seen| is_resolved(seen))
            .count()
            .saturating_sub(MAX_RESOLVED_PROBLEMS);
        self.problems.retain(|seen| {
            let is_dropped = excess > 0 && is_resolved(seen);
            excess -= usize::from(is_dropped);
            !is_dropped
        });
    }
}

pub fn problem_list(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    seen: &SeenProblems,
    about: impl Fn(&v1::Problem) -> bool,
) -> Html {
    let all: Vec<&v1::Problem> = seen.problems.iter().filter(|problem| about(problem)).collect();
    let more = all.len().saturating_sub(ctx.view.max_problems);
    live.register(html! {
        ol.column #problems hidden[all.is_empty()] {
            @for problem in all.iter().take(ctx.view.max_problems) { (render_problem(ctx, problem, seen.log_lines(problem))) }
            @if more > 0 { li.problem #more { a href="?problems=all" { "and " (more) " more" } } }
        }
    })
}

pub fn notice_list(ctx: &RenderContext<'_>, live: &mut LiveElements) -> Html {
    live.register(html! {
        section #advice hidden[ctx.overview.notices.is_empty()] {
            h2 { a href="/capacity" { "Notices" } }
            @for notice in ctx.overview.notices.iter().take(ctx.view.max_problems) {
                p {
                    @if let Some(subject) = &notice.subject { (subject_link(subject)) ": " }
                    (notice.state) br; span.soft { (sanitize(&notice.cause)) }
                }
            }
        }
    })
}

fn render_problem(ctx: &RenderContext<'_>, problem: &v1::Problem, log_lines: &[String]) -> Html {
    let is_solved = !ctx.overview.problems.iter().any(|now| now.id == problem.id);
    let mark = if is_solved { StatusMark::Healthy } else { StatusMark::from_problems([problem]) };
    let about = problem.subject.clone().unwrap_or_default();
    html! {
        li.problem.solved[is_solved] id={ "problem-" (problem.id) } {
            i class=(mark.class()) {}
            div {
                h2 {
                    (subject_link(&about)) " "
                    @if is_solved { span { "resolved" } } @else {
                        span { (problem.label()) } " " time { "since " (ctx.clock.format_time(problem.since)) }
                    }
                }
                p {
                    (sanitize(&without_service_revision(&problem.cause)))
                    @if !problem.change.is_empty() { br; span.soft { (sanitize_changes(&problem.change)) } }
                    @if !problem.others.is_empty() { br; span.soft { "Also affects " (render_affected(&problem.others)) } }
                }
                @if !is_solved { @for (at, remedy) in problem.remedies.iter().enumerate() { (render_remedy(ctx, at, remedy)) } }
            }
            @if !is_solved { (failure_log(log_lines)) }
        }
    }
}

/// Renders the last log lines of a failed task, if there are any.
pub fn failure_log(lines: &[String]) -> Html {
    html! {
        @if !lines.is_empty() {
            figure.failure-log {
                figcaption { "Last log lines of the most recently failed task" }
                pre tabindex="0" { @for line in lines { (sanitize(line)) "\n" } }
            }
        }
    }
}

fn render_affected(others: &[v1::Subject]) -> Html {
    const MAX_SHOWN: usize = 5;
    html! {
        @for (at, other) in others.iter().take(MAX_SHOWN).enumerate() { @if at > 0 { ", " } (subject_link(other)) }
        @if others.len() > MAX_SHOWN { " and " (others.len() - MAX_SHOWN) " more" }
    }
}

fn render_remedy(ctx: &RenderContext<'_>, at: usize, remedy: &v1::Remedy) -> Html {
    let or = if at > 0 { "or" } else { "" };
    html! {
        @if remedy.host.is_empty() { (runnable_command(ctx, or, &remedy.command)) }
        @else { (copyable_command(format!("{or} on {}", remedy.host).trim_start(), &remedy.command)) }
        @if !remedy.caution.is_empty() { p.soft { "Caution: " (sanitize(&remedy.caution)) "." } }
    }
}

pub fn operations_in_progress(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    about: impl Fn(&v1::UnderWay) -> bool,
) -> Html {
    let all: Vec<&v1::UnderWay> = ctx.overview.under_way.iter().filter(|it| about(it)).collect();
    live.register(html! {
        section #going hidden[all.is_empty()] {
            h2 { "In progress" }
            @for it in all.iter().take(MAX_LISTED_OPERATIONS) { (render_operation(ctx, it)) }
            @if all.len() > MAX_LISTED_OPERATIONS { p.soft { "and " (pluralize(all.len() - MAX_LISTED_OPERATIONS, "other")) } }
        }
    })
}

fn render_operation(ctx: &RenderContext<'_>, it: &v1::UnderWay) -> Html {
    let about = it.subject.clone().unwrap_or_default();
    let service = ctx
        .overview
        .services
        .iter()
        .find(|service| about.kind() == ObjectKind::Service && service.id == about.id);
    html! {
        div.going {
            p {
                (subject_link(&about)) " " (it.what) ", since " (ctx.clock.format_time(it.since))
                @if it.expected_end > 0 { ", ETA " (ctx.clock.format_time(it.expected_end)) }
            }
            @if let Some(service) = service { (numbered_slots(service)) }
            @if !it.progress.is_empty() { p.soft { (it.progress) } }
            @if let Some(undo) = &it.undo && !undo.command.is_empty() { (runnable_command(ctx, "", &undo.command)) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(id: &str) -> v1::Problem {
        v1::Problem { id: id.to_owned(), ..Default::default() }
    }

    fn ids(seen: &SeenProblems) -> Vec<&str> {
        seen.problems.iter().map(|problem| problem.id.as_str()).collect()
    }

    #[test]
    fn problems_keep_their_order_across_updates() {
        let mut seen = SeenProblems::default();
        seen.update(&["a", "b"].map(problem));
        seen.update(&["x", "b"].map(problem));
        assert_eq!(ids(&seen), ["a", "b", "x"], "a is solved, and stays");
        for number in 0..100 {
            seen.update(&[problem("b"), problem(&number.to_string())]);
        }
        assert_eq!((seen.problems.len(), ids(&seen)[0]), (MAX_RESOLVED_PROBLEMS + 2, "b"));
    }
}
