//! Updates the members of a replicated database in turn, so that they keep their quorum.

use std::time::Duration;

use swarm_model::{Service, UpdateState};

use super::PlanDraft;
use super::dependencies::{WaitingDependants, is_updating};
use crate::orchestrator::{DependencyWaits, UnmetDependency};
use crate::store::Store;

/// The longest wait for each member that goes first.
const TURN_TIME: Duration = Duration::from_secs(120);
const REASON: &str =
    "that service has the same image and its own data, so it may be a member of the same database";

/// Delays the service's update while a member before it is being updated, or another one is down for its update.
pub(super) fn await_turn(
    service: &Service,
    draft: &PlanDraft<'_>,
    waiting: &mut WaitingDependants,
    waits: &mut DependencyWaits,
) {
    let (observed, store) = (&*draft.observed, draft.store);
    let is_down = |it: &Service| observed.serving.running_count(it.id) == 0;
    let Some(update) = service
        .update
        .as_ref()
        .filter(|it| !it.at_once && is_updating(service, observed) && !is_down(service))
    else {
        return;
    };
    let mut members = store.fellow_members(service).filter(|it| !it.lifecycle().stops_tasks());
    let goes_first = |other: &Service| turn_order(other, store) < turn_order(service, store);
    let turns = members.clone().filter(|it| goes_first(it)).map(|_| TURN_TIME).sum::<Duration>();
    let deadline = update.started_at + turns.max(TURN_TIME / 2);
    let is_busy = |other: &&Service| {
        let is_paused = other.update.as_ref().is_some_and(|it| it.state == UpdateState::Paused);
        let is_waiting = other.spec.depends_on.contains_key(&service.spec.name) && !goes_first(other);
        let is_updating = is_updating(other, observed);
        is_updating && goes_first(other) || is_down(other) && !is_waiting && (is_updating || is_paused)
    };
    if let Some(other) =
        members.find(is_busy).filter(|_| draft.now < deadline && waits.update_blocker.is_none())
    {
        waiting.add(&other.spec.name, service.id);
        waits.update_blocker =
            Some(UnmetDependency { service: other.spec.name.clone(), reason: REASON.to_owned() });
        waits.recheck_at = Some(waits.recheck_at.map_or(deadline, |it| it.min(deadline)));
    }
}

/// A service has more direct and indirect dependencies than any of them, so it comes later.
fn turn_order<'a>(service: &'a Service, store: &'a Store) -> (usize, &'a str) {
    let (mut found, mut next) = (vec![service], 0);
    while let Some(spec) = found.get(next).map(|it| &it.spec) {
        for other in spec.depends_on.keys().filter_map(|name| store.service_by_name(name)) {
            found.extend(found.iter().all(|it| it.id != other.id).then_some(&**other));
        }
        next += 1;
    }
    (found.len(), &service.spec.name)
}
