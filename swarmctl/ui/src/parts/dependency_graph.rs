//! Draws a stack's dependency graph, with dependents above their dependencies. Long edges get spacer cells.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};
use swarm_proto::v1::ServiceSummary;

use super::{RenderContext, StatusMark, compact_slots, replica_summary, short_name};
use crate::view::object_url;

/// Stacks with more services are shown as a list.
const MAX_GRAPH_SERVICES: usize = 24;
const MAX_SERVICES_PER_ROW: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cell {
    /// A service, by its index in the stack.
    Service(usize),
    /// A gap through which the edges to the service with this index pass.
    PassThrough(usize),
}

impl Cell {
    fn service(self) -> usize {
        let (Self::Service(at) | Self::PassThrough(at)) = self;
        at
    }
}

/// Renders the dependency graph. Returns `None` if the stack has too many services.
pub fn render_graph(ctx: &RenderContext<'_>, services: &[&ServiceSummary]) -> Option<Html> {
    if services.len() > MAX_GRAPH_SERVICES {
        return None;
    }
    let needs = dependency_indices(services);
    let rows = arrange_rows(&needs);
    Some(html! {
        @for (at, row) in rows.iter().enumerate() {
            @if at > 0 { (render_edges(&rows[at - 1], row, &needs, services)) }
            div { @for cell in row { (render_cell(ctx, services, *cell)) } }
        }
    })
}

fn dependency_indices(services: &[&ServiceSummary]) -> Vec<BTreeSet<usize>> {
    let at: BTreeMap<&str, usize> =
        services.iter().enumerate().map(|(at, it)| (it.name.as_str(), at)).collect();
    services
        .iter()
        .map(|it| it.needs.iter().filter_map(|name| at.get(name.as_str()).copied()).collect())
        .collect()
}

/// Arranges the services in rows. Each service is in the lowest possible row above its dependencies.
fn arrange_rows(needs: &[BTreeSet<usize>]) -> Vec<Vec<Cell>> {
    let mut placed: Vec<Vec<usize>> = Vec::new();
    let mut remaining: BTreeSet<usize> = (0..needs.len()).collect();
    while !remaining.is_empty() {
        let below = |at: &&usize| needs[**at].iter().all(|need| !remaining.contains(need));
        let mut row: Vec<usize> =
            remaining.iter().filter(below).copied().take(MAX_SERVICES_PER_ROW).collect();
        if row.is_empty() {
            // The remaining services are blocked by a dependency cycle, so no order is correct.
            row = remaining.iter().copied().take(MAX_SERVICES_PER_ROW).collect();
        }
        remaining.retain(|at| !row.contains(at));
        placed.insert(0, row);
    }
    let mut rows: Vec<Vec<Cell>> = Vec::new();
    for (depth, row) in placed.iter().enumerate() {
        let below: BTreeSet<usize> = placed[depth + 1..].iter().flatten().copied().collect();
        let above = placed[..depth].iter().flatten();
        let passing: BTreeSet<usize> = above.flat_map(|at| &needs[*at]).copied().collect();
        let mut cells: Vec<Cell> = row.iter().copied().map(Cell::Service).collect();
        cells.extend(passing.intersection(&below).copied().map(Cell::PassThrough));
        if let Some(before) = rows.last() {
            cells.sort_by_key(|cell| barycenter(before, needs, *cell));
        }
        rows.push(cells);
    }
    rows
}

/// Returns the average position at which the edges to `cell` start. Sorting by it reduces edge crossings.
fn barycenter(before: &[Cell], needs: &[BTreeSet<usize>], cell: Cell) -> usize {
    let from: Vec<usize> = (0..before.len()).filter(|at| has_edge(before[*at], cell, needs)).collect();
    if from.is_empty() { usize::MAX } else { from.iter().sum::<usize>() * 100 / from.len() }
}

fn has_edge(from: Cell, to: Cell, needs: &[BTreeSet<usize>]) -> bool {
    match from {
        Cell::Service(from) => needs[from].contains(&to.service()),
        Cell::PassThrough(target) => to.service() == target,
    }
}

#[expect(clippy::cast_precision_loss, reason = "at most some dozens")]
fn render_edges(
    above: &[Cell],
    below: &[Cell],
    needs: &[BTreeSet<usize>],
    services: &[&ServiceSummary],
) -> Html {
    let x = |row: &[Cell], at: usize| (at as f64 + 0.5) / row.len() as f64 * 100.0;
    html! {
        svg viewBox="0 0 100 10" preserveAspectRatio="none" aria-hidden="true" {
            @for (from, upper) in above.iter().enumerate() {
                @for (to, lower) in below.iter().enumerate() {
                    @if has_edge(*upper, *lower, needs) {
                        @let (a, b) = (x(above, from), x(below, to));
                        path.bad[services[lower.service()].has_problem] d=(format!("M{a:.1} 0C{a:.1} 6 {b:.1} 4 {b:.1} 10")) {}
                    }
                }
            }
        }
    }
}

fn render_cell(ctx: &RenderContext<'_>, services: &[&ServiceSummary], cell: Cell) -> Html {
    let service = services[cell.service()];
    if let Cell::PassThrough(_) = cell {
        return html! { i.pass aria-hidden="true" {} };
    }
    let needs: Vec<&str> = service.needs.iter().map(|name| short_name(name, &service.stack)).collect();
    let in_progress =
        ctx.overview.under_way.iter().find(|it| it.subject.as_ref().is_some_and(|it| it.id == service.id));
    html! {
        a.box.bad[service.has_problem] href=[object_url(swarm_proto::v1::ObjectKind::Service, &service.name)] {
            b { (short_name(&service.name, &service.stack)) } " " span.soft { (service.version) }
            (compact_slots(service))
            span {
                @if service.has_problem { i class=(StatusMark::Error.class()) {} " " (replica_summary(service)) }
                @else if let Some(in_progress) = in_progress { i class=(StatusMark::InProgress.class()) {} " " (in_progress.what) }
                @else { (replica_summary(service)) }
            }
            @if !service.answers_on.is_empty() { span.soft { "published on " (service.answers_on) } }
            span.sr { ", depends on " (if needs.is_empty() { "nothing".to_owned() } else { needs.join(" and ") }) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout_of(needs: &[&[usize]]) -> Vec<Vec<Cell>> {
        arrange_rows(&needs.iter().map(|needs| needs.iter().copied().collect()).collect::<Vec<_>>())
    }

    #[test]
    fn each_service_is_above_its_dependencies() {
        use Cell::{PassThrough, Service};
        // web depends on api and db; api depends on cache and db.
        let rows = layout_of(&[&[1, 3], &[2, 3], &[], &[]]);
        assert_eq!(rows, [vec![Service(0)], vec![Service(1), PassThrough(3)], vec![Service(2), Service(3)]]);
    }

    #[test]
    fn layout_terminates_for_cycles_and_wide_stacks() {
        assert_eq!(layout_of(&[&[1], &[0]]).len(), 1);
        assert_eq!(layout_of(&[&[][..]; 13]).iter().map(Vec::len).collect::<Vec<_>>(), [1, 6, 6]);
    }
}
