//! The screen that compares the use of services with their sizes, and shows whether the cluster can lose a node.

use maud::{Html, html};
use swarm_proto::v1::{CapacityReport, NodeCapacity, ObjectKind, ServiceSize};

use super::Screen;
use crate::parts::{LiveElements, RenderContext, headline, object_link, object_table, query_status};
use crate::polled::Fetched;
use crate::text::{format_memory, sanitize};

pub fn capacity_screen(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    fetched: &Fetched<Vec<CapacityReport>>,
) -> Screen {
    let main = html! {
        section { (headline(None, "Capacity", &html! { "The figures of services are per task." })) }
        (live.register(html! {
            div.column #capacity {
                (query_status(fetched, "capacity figures", &html! {}))
                @for report in fetched.items() { (render_report(report)) }
            }
        }))
    };
    Screen::titled(
        ctx,
        vec![("capacity".to_owned(), "/capacity".to_owned())],
        "swarmctl capacity".to_owned(),
        main,
    )
}

fn render_report(report: &CapacityReport) -> Html {
    let (services, nodes) = (Vec::from_iter(&report.services), Vec::from_iter(&report.nodes));
    html! {
        section {
            p { (sanitize(&report.summary.join(" "))) }
            @if nodes.len() > 1 {
                @for sentence in report.nodes.iter().flat_map(NodeCapacity::loss_sentences) {
                    p.soft { (sanitize(&sentence)) }
                }
            }
        }
        (object_table(&ServiceSize::COLUMNS, &services, |it| row(ObjectKind::Service, &it.cells(format_memory))))
        (object_table(&NodeCapacity::COLUMNS, &nodes, |it| row(ObjectKind::Node, &it.cells(format_memory))))
        @for (stack, yaml) in &report.compose {
            section {
                h2 {
                    "Suggested sizes for "
                    @if stack.is_empty() { "services outside stacks" } @else { (object_link(ObjectKind::Stack, stack)) }
                }
                pre { (yaml) }
            }
        }
    }
}

fn row(kind: ObjectKind, cells: &[String]) -> Html {
    html! {
        th scope="row" { (object_link(kind, &cells[0])) }
        @for cell in &cells[1..] { td { (cell) } }
    }
}
