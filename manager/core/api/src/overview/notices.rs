//! Notices about memory and capacity. Unlike problems, they leave the cluster's verdict unchanged.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{Node, NodeState, ServiceId, Timestamp};

use super::nodes::node_subject;
use super::shortfalls::describe_losses;
use super::view::{Problem, Remedy, Subject};
use crate::observed::memory::NEARLY_FULL_PERCENT;
use crate::placement::TrialPlacement;
use crate::scheduler::MemoryAmount;
use crate::store::{FOREIGN_SERVICE, Store};
use crate::views::LeaderView;
use crate::views::wording::join_names;

const NEARLY_FULL_DELAY: Duration = Duration::from_secs(60);
const OOM_NOTICE_PERIOD: Duration = Duration::from_hours(1);
const MAX_RESERVED_PERCENT: u64 = 95;
const MAX_NAMED_USERS: usize = 3;
const MAX_AFFECTED_SERVICES: usize = 100;
/// The result of a trial is reused for this long per task and node, so trials take a bounded share of the leader's time.
const TRIAL_REUSE: Duration = Duration::from_micros(200);

/// The cached notice about the loss of a node.
#[derive(Default)]
pub(super) struct NodeLossNotice {
    pub notice: Option<Problem>,
    valid_until: Timestamp,
}

fn notice(id: String, subject: Subject, state: &str, since: Timestamp, cause: String) -> Problem {
    let remedies = vec![Remedy::on_any_host("swarmctl capacity")];
    Problem { is_warning: true, remedies, ..Problem::new(id, subject, state, since, cause) }
}

impl NodeLossNotice {
    pub fn refresh(&mut self, view: &LeaderView<'_>, now: Timestamp) {
        let whole = view.store.whole();
        if whole.nodes().len() < 2 || !TrialPlacement::is_affordable(whole, view.plan_state) {
            self.notice = None;
        } else if now >= self.valid_until && TrialPlacement::is_reliable(whole, view.observed) {
            let size = whole.nodes().len() * view.plan_state.scheduler.task_count();
            self.valid_until = now + TRIAL_REUSE * u32::try_from(size).unwrap_or(u32::MAX);
            self.notice = node_loss_notice(view, now);
        }
    }
}

fn node_loss_notice(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let store = view.store;
    let losses = TrialPlacement::new(store.whole(), view.observed, view.plan_state, now).critical_nodes();
    let cause = describe_losses(&losses, |it| Some(store.service(it.service)?.spec.name.clone()))?;
    let services =
        losses.iter().flat_map(|(_, shortfalls)| shortfalls).filter_map(|it| store.service(it.service));
    let affected: BTreeSet<Subject> = services.map(|it| Subject::service(it.id, &it.spec.name)).collect();
    let subject = Subject {
        kind: swarm_model::ObjectKind::Cluster,
        id: store.cluster()?.id.to_string(),
        name: "cluster".to_owned(),
    };
    let notice = notice("cluster capacity".to_owned(), subject, "no spare capacity", now, cause);
    Some(Problem { affected: affected.into_iter().take(MAX_AFFECTED_SERVICES).collect(), ..notice })
}

pub(super) fn nearly_full_notice(view: &LeaderView<'_>, node: &Node, now: Timestamp) -> Option<Problem> {
    let memory = view.observed.memory.node(node.id, now)?;
    let since = memory.nearly_full_since.filter(|since| now.since(*since) >= NEARLY_FULL_DELAY)?;
    if view.observed.fleet.state(node.id) == NodeState::Down {
        return None;
    }
    let users = memory.tasks.iter().filter_map(|(id, used)| {
        let task = view.store.whole().task(*id)?;
        let spec = view.store.whole().service(task.service)?.task_spec(task.revision)?;
        Some(((task.service, task.slot), (used.bytes, spec.reservations.memory_bytes)))
    });
    let cause = format!(
        "the node's memory use rose above {NEARLY_FULL_PERCENT}%, and is {}% of {}: {}",
        memory.used_percent(),
        MemoryAmount::floor(memory.total_bytes),
        describe_users(view.store, &users.collect(), memory.outside_bytes, memory.total_bytes)
    );
    Some(notice(format!("memory {}", node.id), node_subject(node), "memory is nearly full", since, cause))
}

pub(super) fn reservation_notice(view: &LeaderView<'_>, node: &Node, now: Timestamp) -> Option<Problem> {
    let (reserved, capacity) =
        (view.plan_state.reserved_on_node(node.id).0.memory_bytes, node.engine.capacity().memory_bytes);
    (reserved > capacity / 100 * MAX_RESERVED_PERCENT).then(|| {
        let cause = format!(
            "tasks reserve {} of the node's {} of memory, which leaves too little for the system",
            MemoryAmount::floor(reserved),
            MemoryAmount::floor(capacity)
        );
        notice(
            format!("reservations {}", node.id),
            node_subject(node),
            "memory is fully reserved",
            now,
            cause,
        )
    })
}

pub(super) fn oom_notice(view: &LeaderView<'_>, node: &Node, now: Timestamp) -> Option<Problem> {
    let shortage =
        view.observed.memory_shortage(node.id).filter(|it| now.since(it.at) < OOM_NOTICE_PERIOD)?;
    let killed: BTreeSet<String> =
        shortage.killed.values().filter_map(|slot| task_name(view.store, *slot)).collect();
    let killed = Some(Vec::from_iter(killed)).filter(|it| !it.is_empty())?;
    let capacity = node.engine.capacity().memory_bytes;
    let measured =
        shortage.users.values().map(|(bytes, _)| *bytes).fold(shortage.outside_bytes, u64::saturating_add);
    let mut cause = format!("the kernel killed {}", join_names(&killed, killed.len()));
    if measured < capacity / 5 * 4 {
        cause += "; the use rose faster than it was measured";
    }
    let users = describe_users(view.store, &shortage.users, shortage.outside_bytes, capacity);
    if !users.is_empty() {
        cause += &format!("; last measured use: {users}");
    }
    let mut notice = notice(
        format!("out of memory {} {}", node.id, shortage.at.as_micros()),
        node_subject(node),
        "ran out of memory",
        shortage.at,
        cause,
    );
    // A container that restarts in place never leaves its node by itself.
    let mut victims = shortage
        .killed
        .keys()
        .filter_map(|id| view.store.task(*id))
        .filter(|it| it.is_live())
        .filter_map(|it| view.store.service(it.service));
    if let Some(service) = victims
        .find(|it| view.store.nodes().len() > 1 && !it.spec.has_local_data() && !it.spec.is_standalone())
    {
        let remedy = Remedy::on_any_host(format!("swarmctl service update --force {}", service.spec.name));
        notice
            .remedies
            .push(remedy.with_caution("places the service again, and discards its files outside volumes"));
    }
    Some(notice)
}

fn task_name(store: &Store, (service, slot): (ServiceId, u32)) -> Option<String> {
    Some(format!("{}.{slot}", store.service(service)?.spec.name))
}

/// Lists the notable users of memory, starting with the one that is furthest above its reservation.
fn describe_users(
    store: &Store,
    users: &BTreeMap<(ServiceId, u32), (u64, u64)>,
    outside_bytes: u64,
    total_bytes: u64,
) -> String {
    let mut users: Vec<_> =
        users.iter().map(|(slot, sizes)| (Some(*slot), *sizes)).chain([(None, (outside_bytes, 0))]).collect();
    users.sort_by_key(|(_, (bytes, _))| Reverse(*bytes));
    users.truncate(MAX_NAMED_USERS);
    users.retain(|(_, (bytes, _))| *bytes > total_bytes / 1_000);
    users.sort_by_key(|(_, (bytes, reserved))| Reverse(bytes.saturating_sub(*reserved)));
    let describe = |(slot, (bytes, reserved)): (Option<(ServiceId, u32)>, (u64, u64))| {
        let used = MemoryAmount::floor(bytes);
        match slot.map(|slot| task_name(store, slot)) {
            None => format!("{used} outside tasks"),
            Some(None) => format!(
                "{used} by {}",
                if store.is_limited() { FOREIGN_SERVICE } else { "a removed service" }
            ),
            Some(Some(name)) if reserved == 0 => format!("{used} by {name} (no reservation)"),
            Some(Some(name)) => format!("{used} by {name} ({} reserved)", MemoryAmount::floor(reserved)),
        }
    };
    users.into_iter().map(describe).collect::<Vec<_>>().join(", ")
}
