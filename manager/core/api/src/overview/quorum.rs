//! Warns before the loss of a node takes a second member of a replicated database down.

use std::collections::BTreeSet;

use swarm_model::{NodeId, Service};

use crate::views::LeaderView;
use crate::views::wording::join_names;

/// Two databases on one node are usually unrelated.
const MIN_COLOCATED_GROUP: usize = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuorumRisks {
    /// One sentence for each database that would lack two or more members.
    pub sentences: BTreeSet<String>,
    /// Whether one of those members is down already, so that waiting may help.
    pub has_member_down: bool,
}

impl QuorumRisks {
    pub(super) fn without_node(view: &LeaderView<'_>, node: NodeId) -> Self {
        let mut risks = Self::default();
        let services: BTreeSet<_> =
            view.store.tasks_on_node(node).filter(|it| it.is_live()).map(|it| it.service).collect();
        for members in
            services.into_iter().filter_map(|id| view.store.service(id)).map(|it| view.store.member_slots(it))
        {
            let names_on = |place: Option<NodeId>| -> Vec<String> {
                let found =
                    members.iter().filter(|(service, slot)| working_node(view, service, *slot) == place);
                found.map(|(service, slot)| format!("{}.{slot}", service.spec.name)).collect()
            };
            let (here, down) = (names_on(Some(node)), names_on(None));
            if here.is_empty() || down.is_empty() && (here.len() < 2 || members.len() < MIN_COLOCATED_GROUP) {
                continue;
            }
            let already = if down.is_empty() {
                String::new()
            } else {
                format!(" (already down: {})", join_names(&down, down.len()))
            };
            risks.has_member_down |= !down.is_empty();
            risks.sentences.insert(format!(
                "stopping {} leaves {} of {} replicas with the same image and separate data{already}; if they are one \
                 replicated database, it may lose its quorum",
                join_names(&here, here.len()),
                members.len() - here.len() - down.len(),
                members.len()
            ));
        }
        risks
    }
}

fn working_node(view: &LeaderView<'_>, service: &Service, slot: u32) -> Option<NodeId> {
    let mut tasks = view.store.tasks_of_slot(service.id, slot);
    tasks.find(|it| view.observed.serving.is_running(it.id) && !view.observed.tasks.is_unhealthy(it.id))?.node
}
