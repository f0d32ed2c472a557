//! The problems of services that have no tasks on purpose, but could not start: blocked wakes and interrupted restores.

use std::collections::BTreeSet;

use swarm_model::{
    HeldData, Holder, NodeState, ObjectKind, Service, Timestamp, VolumeHold, VolumeOperation, shell_quote,
};

use super::{Activity, Problem, Remedy, Subject};
use crate::scheduler::reason::{BlockReason, UnplacedReason};
use crate::views::LeaderView;

/// Tries to place the tasks of an asleep service, and reports the obstacle that a request would meet.
pub(super) fn blocked_wake(view: &LeaderView<'_>, service: &Service, now: Timestamp) -> Option<Problem> {
    let (store, name) = (view.store.whole(), &service.spec.name);
    // The scheduler does not know the free capacity while nodes reconnect, or while the service's own tasks stop.
    let is_unknown = store.nodes().any(|node| view.observed.fleet.state(node.id) == NodeState::Unknown);
    if is_unknown || store.tasks_of_service(service.id).any(|task| task.outcome.is_none()) {
        return None;
    }
    let obstacle = |slot| -> Option<BlockReason> {
        view.missing_data_reason(service, service.revision, slot).or_else(|| {
            let rejection = view.plan_state.explain_placement(service, service.revision, slot, store)?;
            let excluded: usize = rejection.excluded.iter().map(|it| it.node_count).sum();
            let is_blocked = excluded == rejection.node_count && !rejection.is_transient();
            is_blocked.then(|| UnplacedReason::NoSuitableNode(rejection).reason(name))
        })
    };
    let slots = store.tasks_of_service(service.id).map(|task| task.slot).collect::<BTreeSet<u32>>();
    let reason = slots.into_iter().find_map(obstacle)?;
    let subject = Subject::service(service.id, name);
    let cause = format!("{name} is asleep and cannot wake: {}", reason.message);
    let problem = Problem::new(Problem::id_for_service(&subject.id), subject, "cannot wake", now, cause);
    Some(Problem { remedies: reason.suggestions.iter().map(Remedy::from).collect(), ..problem })
}

/// Returns the held services, followed by the volumes.
fn subjects(view: &LeaderView<'_>, hold: &VolumeHold) -> Vec<Subject> {
    let services = view.store.services().filter(|service| view.store.is_held_by(service, hold));
    let volume = |name: &String| Subject { kind: ObjectKind::Volume, id: name.clone(), name: name.clone() };
    services.map(|it| Subject::service(it.id, &it.spec.name)).chain(hold.volumes.keys().map(volume)).collect()
}

pub(super) fn hold_activities<'a>(view: &'a LeaderView<'_>) -> impl Iterator<Item = Activity> + 'a {
    let held = view.store.services().filter(|it| it.lifecycle().awaits_data() && !it.lifecycle().is_off());
    let is_done = |service: &Service| {
        let done = view.store.restore_runs().filter(|it| it.state == swarm_model::RestoreState::Done);
        done.filter_map(|it| view.store.hold(it.hold_id()?)).any(|hold| view.store.is_held_by(service, hold))
    };
    held.map(move |service| Activity {
        subject: Subject::service(service.id, &service.spec.name),
        description: format!(
            "is {}{}",
            service.lifecycle().label(),
            if is_done(service) { ", which has finished; it starts shortly" } else { "" }
        ),
        since: service.desired_since(),
        progress: Vec::new(),
        expected_end: None,
        undo: None,
    })
}

pub(super) fn interrupted_holds<'a>(view: &'a LeaderView<'_>) -> impl Iterator<Item = Problem> + 'a {
    view.store.holds().filter(|hold| hold.renewal.is_none()).filter_map(|hold| {
        let states = hold.volumes.iter().map(|(name, data)| match data {
            HeldData::Old => format!("{name} was not replaced"),
            HeldData::Unknown => format!("{name} may have been replaced"),
            HeldData::New => format!("{name} was replaced"),
        });
        let cause = format!(
            "the services stay stopped, so that none runs on mixed data: {}",
            states.collect::<Vec<_>>().join(", ")
        );
        let mut subjects = subjects(view, hold).into_iter();
        let subject = subjects.next()?;
        let remedies = remedies(view, hold, &subject);
        let problem =
            Problem::new(format!("hold {}", hold.id), subject, "restore interrupted", hold.since, cause);
        Some(Problem {
            affected: subjects.filter(|it| it.kind == ObjectKind::Service).collect(),
            remedies,
            ..problem
        })
    })
}

fn remedies(view: &LeaderView<'_>, hold: &VolumeHold, subject: &Subject) -> Vec<Remedy> {
    let mut remedies = Vec::new();
    // A scoped caller's arguments are not offered to operators with more permissions.
    if let Holder::Client { arguments, is_scoped, .. } = &hold.holder
        && (!is_scoped || view.store.is_limited())
    {
        let is_undo = hold.operation == VolumeOperation::Undo;
        let command = if is_undo { "volume undo" } else { "stack restore" };
        let remaining =
            hold.volumes.iter().filter(|(_, data)| is_undo && **data != HeldData::New).map(|(name, _)| name);
        let arguments: Vec<String> = arguments.iter().chain(remaining).map(|it| shell_quote(it)).collect();
        remedies.push(Remedy::on_any_host(format!("swarmctl {command} {}", arguments.join(" "))));
    }
    let undo = Remedy::on_any_host(format!("swarmctl volume undo --id {}", hold.id));
    remedies.push(undo.with_caution("returns to the data from before the restore"));
    if subject.kind == ObjectKind::Service {
        remedies.push(
            Remedy::on_any_host(format!("swarmctl start {}", subject.name))
                .with_caution("starts on MIXED data"),
        );
    }
    remedies
}
