//! Draws a node's measured use as a bar with one segment per application, and its reservations as a line below.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use maud::{Html, html};
use swarm_proto::node_usage::usage_text;
use swarm_proto::v1::{NodeSummary, ObjectKind, Resources, ServiceSummary};

use super::{RenderContext, StatusMark, object_link};
use crate::applications::Application;
use crate::text::{format_cpus, format_memory, format_size};
use crate::view::{ResourceKind, object_url};

/// Further applications count as other use.
const MAX_SEGMENTS: usize = 12;

pub fn resource_amount(of: Option<&Resources>, by: ResourceKind) -> u64 {
    of.map_or(0, |it| if by == ResourceKind::Memory { it.memory_bytes } else { it.cpu_nanos })
}

pub fn format_amount(value: u64, by: ResourceKind) -> String {
    match by {
        ResourceKind::Memory if value == 0 => format_memory(value),
        ResourceKind::Memory => format_size(value),
        ResourceKind::Cpu => format_cpus(value),
    }
}

/// A part of the capacity of one or more nodes.
#[derive(Clone, Copy)]
pub struct Load {
    pub amount: u64,
    pub total: u64,
}

impl Load {
    /// Returns `None` without a measurement. Memory is measured for the whole host, and CPU only for tasks.
    pub fn used(node: &NodeSummary, by: ResourceKind) -> Option<Self> {
        let usage = node.usage.as_ref()?;
        let (amount, total) = match by {
            ResourceKind::Memory => (usage.memory_used_bytes, usage.memory_total_bytes),
            ResourceKind::Cpu => {
                let measured = node.shares.iter().filter_map(|it| Some(it.used?.cpu_nanos));
                (
                    measured.reduce(u64::saturating_add).or((node.tasks == 0).then_some(0))?,
                    node.total?.cpu_nanos,
                )
            }
        };
        (total > 0).then_some(Self { amount, total })
    }

    pub fn reserved(node: &NodeSummary, by: ResourceKind) -> Self {
        Self {
            amount: resource_amount(node.reserved.as_ref(), by),
            total: resource_amount(node.total.as_ref(), by),
        }
    }

    pub fn sum(loads: impl Iterator<Item = Self>) -> Option<Self> {
        loads.reduce(|a, b| Self {
            amount: a.amount.saturating_add(b.amount),
            total: a.total.saturating_add(b.total),
        })
    }

    #[expect(clippy::cast_precision_loss, reason = "a percentage")]
    pub fn percent(self) -> f64 {
        (self.amount as f64 / self.total.max(1) as f64 * 100.0).min(100.0)
    }

    pub fn text(load: Option<Self>, by: ResourceKind) -> String {
        let text = load.and_then(|it| usage_text(it.amount, it.total, |value| format_amount(value, by)));
        text.unwrap_or_else(|| "not measured".to_owned())
    }
}

#[derive(Default)]
struct Segment {
    used: Option<u64>,
    has_problem: bool,
    is_selected: bool,
}

pub type ServicesByName<'a> = HashMap<&'a str, &'a ServiceSummary>;

/// Renders the bar and its legend, which also names the applications that are too small to see.
pub fn node_bar(ctx: &RenderContext<'_>, node: &NodeSummary, services: &ServicesByName<'_>) -> Html {
    let by = ctx.view.resource;
    let mut segments = segments(ctx, node, services);
    let omitted = segments.len().saturating_sub(MAX_SEGMENTS);
    segments.truncate(MAX_SEGMENTS);
    let reserved = Load::reserved(node, by);
    let used = Load::used(node, by).unwrap_or(Load { amount: 0, ..reserved });
    let in_segments = segments.iter().filter_map(|(_, it)| it.used).fold(0, u64::saturating_add);
    let other = used.amount.saturating_sub(in_segments);
    // Tasks count caches that the host does not, so segments are shares of the filled part and never exceed it.
    let width = |amount| format!("--w:{:.2}", Load { amount, total: used.amount.max(in_segments) }.percent());
    html! {
        div.bar aria-hidden="true" style=(format!("--used:{:.1};--reserved:{:.1}", used.percent(), reserved.percent())) {
            div {
                @for ((name, kind), it) in &segments {
                    @if let Some(amount) = it.used {
                        a.bad[it.has_problem].here[it.is_selected] href=[object_url(*kind, name)] tabindex="-1"
                            style=(width(amount)) title=(name) { span { (name) } }
                    }
                }
            }
        }
        p.shares {
            @for ((name, kind), it) in &segments {
                span aria-current=[it.is_selected.then_some("true")] {
                    @if it.has_problem { i class=(StatusMark::Error.class()) {} " " }
                    (object_link(*kind, name))
                    @if let Some(amount) = it.used { " " (format_amount(amount, by)) }
                }
            }
            @if omitted > 0 { span { (omitted) " more" } }
            @if other > 0 && in_segments > 0 { span { "other " (format_amount(other, by)) } }
            @if reserved.amount > 0 { span.reserved { (format_amount(reserved.amount, by)) " reserved" } }
        }
    }
}

/// Returns the applications on a node: the selected one, then the largest.
fn segments<'a>(
    ctx: &RenderContext<'_>,
    node: &'a NodeSummary,
    services: &ServicesByName<'a>,
) -> Vec<((&'a str, ObjectKind), Segment)> {
    let mut segments: BTreeMap<_, Segment> = BTreeMap::new();
    for share in &node.shares {
        let name = share.service.as_str();
        let key = services.get(name).copied().map_or((name, ObjectKind::Service), Application::key_of);
        let segment = segments.entry(key).or_default();
        let used = share.used.map(|it| resource_amount(Some(&it), ctx.view.resource));
        segment.used = segment.used.into_iter().chain(used).reduce(u64::saturating_add);
        segment.has_problem |= share.is_bad;
        segment.is_selected |= ctx.view.selected_service == name;
    }
    let mut segments = Vec::from_iter(segments);
    segments.sort_by_key(|(_, it)| Reverse((it.is_selected, it.used)));
    segments
}
