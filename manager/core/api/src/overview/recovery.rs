//! Notices about what a restore would lack. They leave the cluster's verdict unchanged.

use swarm_model::{ObjectKind, Verification};

use super::cluster::cluster_subject;
use super::view::{Problem, Remedy, Subject};
use crate::store::{Store, stack_of};
use crate::views::LeaderView;

const MAX_NOTICES: usize = 100;

pub(super) fn recovery_notices(view: &LeaderView<'_>) -> impl Iterator<Item = Problem> {
    let failed = view.store.stacks().filter_map(|stack| {
        let (name, at) = (&stack.name, stack.verification.as_ref().filter(|it| !it.has_passed)?.at);
        let subject = Subject { kind: ObjectKind::Stack, id: name.clone(), name: name.clone() };
        let cause = "the last verification could not start the stack from its backups".to_owned();
        let notice = Problem::new(
            format!("verification {name}"),
            subject,
            "backup failed its verification",
            at,
            cause,
        );
        Some(Problem {
            is_warning: true,
            remedies: vec![Remedy::on_any_host(format!("swarmctl stack verify {name}"))],
            ..notice
        })
    });
    missing_images_notice(view)
        .or_else(|| damaged_images_notice(view))
        .into_iter()
        .chain(failed.chain(super::restores::unseen_failures(view)).take(MAX_NOTICES))
}

fn damaged_images_notice(view: &LeaderView<'_>) -> Option<Problem> {
    let schedule = view.store.cluster()?.backups.as_deref().filter(|_| !view.store.is_limited())?;
    let cause = format!(
        "no manager has intact data of {}, so no older cluster backup is deleted; build, load or remove those images",
        schedule.inconsistency.as_ref()?
    );
    let notice = Problem::new(
        "backup images".to_owned(),
        cluster_subject(view),
        "backups lack images",
        schedule.last_success_at,
        cause,
    );
    Some(Problem { is_warning: true, remedies: vec![Remedy::on_any_host("swarmctl image ls")], ..notice })
}

fn missing_images_notice(view: &LeaderView<'_>) -> Option<Problem> {
    let store = view.store;
    let schedule = store.cluster()?.backups.as_deref().filter(|it| !it.has_images && !it.is_paused)?;
    store.images().next().filter(|_| !store.is_limited())?;
    let cause =
        "the scheduled cluster backups do not contain the images that the cluster built or loaded".to_owned();
    let notice = Problem::new(
        "backup images".to_owned(),
        cluster_subject(view),
        "backups lack images",
        schedule.last_success_at,
        cause,
    );
    let remedy = Remedy::on_any_host(format!("swarmctl cluster backup --images {}", schedule.every_flag()));
    Some(Problem { is_warning: true, remedies: vec![remedy], ..notice })
}

/// Whether a problem affects only the temporary copy of a stack, whose failure the verification reports.
pub(super) fn affects_only_copy(store: &Store, problem: &Problem) -> bool {
    problem.affected.iter().chain([&problem.subject]).all(|subject| {
        let stack = match subject.kind {
            ObjectKind::Stack => Some(subject.name.as_str()),
            ObjectKind::Service => {
                store.service_by_name(&subject.name).and_then(|it| stack_of(&it.spec.labels))
            }
            ObjectKind::Volume => store.volume(&subject.name).and_then(|it| stack_of(&it.labels)),
            _ => None,
        };
        stack
            .and_then(|name| store.stack(name)?.preview.as_ref())
            .is_some_and(|it| it.name == Verification::PREVIEW_NAME)
    })
}
