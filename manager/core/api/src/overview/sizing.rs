//! Suggests memory reservations and limits. All suggested reservations fit together where the tasks run now.

use std::collections::BTreeMap;

use swarm_model::{NodeId, Service};

use crate::views::LeaderView;

/// Sizes are rounded up to multiples of this.
const SIZE_STEP_BYTES: u64 = 16 << 20;
const MAX_RESERVED_PERCENT: u64 = 94;

pub(super) struct Sizing<'a> {
    view: &'a LeaderView<'a>,
    /// For each node, the reservations that its tasks should have, and the memory that is available for them.
    nodes: BTreeMap<NodeId, (u64, u64)>,
}

impl<'a> Sizing<'a> {
    pub fn new(view: &'a LeaderView<'a>) -> Self {
        let store = view.store.whole();
        let nodes = store.nodes().map(|node| {
            let services = store
                .tasks_on_node(node.id)
                .filter(|it| it.is_live())
                .filter_map(|it| store.service(it.service));
            let wanted = services
                .map(|it| peak_bytes(view, it).map_or(it.spec.task.reservations.memory_bytes, with_margin));
            (
                node.id,
                (
                    wanted.fold(0, u64::saturating_add),
                    node.engine.capacity().memory_bytes / 100 * MAX_RESERVED_PERCENT,
                ),
            )
        });
        Self { view, nodes: nodes.collect() }
    }

    /// Returns the reservation and the limit, if the service was measured.
    pub fn suggest(&self, service: &Service) -> Option<(u64, u64)> {
        let peak = peak_bytes(self.view, service)?;
        let wanted = with_margin(peak);
        let nodes = self
            .view
            .store
            .tasks_of_service(service.id)
            .filter(|it| it.is_live())
            .filter_map(|it| self.nodes.get(&it.node?));
        let shares = nodes.filter_map(|(sum, available)| {
            u64::try_from((u128::from(wanted) * u128::from(*available)).checked_div(u128::from(*sum))?).ok()
        });
        let largest_node = self.nodes.values().map(|(_, available)| *available).max();
        let reservation = shares.chain(largest_node).fold(wanted, u64::min);
        Some(((reservation >> 20) << 20, round_up(peak.saturating_mul(2)).max(4 * SIZE_STEP_BYTES)))
    }
}

fn peak_bytes(view: &LeaderView<'_>, service: &Service) -> Option<u64> {
    view.observed.memory.services.get(&service.id).map(|it| it.sizing_bytes())
}

fn with_margin(peak_bytes: u64) -> u64 {
    round_up(peak_bytes.saturating_add(peak_bytes / 5))
}

fn round_up(bytes: u64) -> u64 {
    bytes.div_ceil(SIZE_STEP_BYTES).max(1).saturating_mul(SIZE_STEP_BYTES)
}

pub(super) fn compose_lines(name: &str, (reservation, limit): (u64, u64)) -> String {
    let is_plain =
        name.starts_with(|c: char| c.is_ascii_lowercase()) && !matches!(name, "true" | "false" | "null");
    let name = if is_plain { name.to_owned() } else { format!("{name:?}") };
    let setting = |key: &str, bytes: u64| format!("        {key}: {{memory: {}M}}\n", bytes >> 20);
    format!(
        "  {name}:\n    deploy:\n      resources:\n{}{}",
        setting("reservations", reservation),
        setting("limits", limit)
    )
}
