//! Notices about ejected tasks. The other replicas serve the visitors, so the cluster's verdict does not change.

use swarm_model::Task;

use super::view::{Problem, Remedy, Subject};
use crate::observed::ejections::EjectedTask;
use crate::placement::replacement_obstacle;
use crate::views::LeaderView;
use crate::views::wording::{Precision, duration_in_words};

const MAX_NOTICES: usize = 100;

pub(super) fn ejection_notices(view: &LeaderView<'_>) -> impl Iterator<Item = Problem> {
    view.observed
        .ejections
        .tasks(view.store)
        .filter_map(|(task, ejected)| notice(view, task, ejected))
        .take(MAX_NOTICES)
}

fn notice(view: &LeaderView<'_>, task: &Task, ejected: &EjectedTask) -> Option<Problem> {
    let service = view.store.service(task.service)?;
    let (name, host, evidence) = (&service.spec.name, view.hostname(task.node?), ejected.evidence().next()?);
    let mut cause = format!("{name}.{} on {host} is ejected until it recovers: {evidence}", task.slot);
    let mut remedies = vec![Remedy::on_any_host(format!("swarmctl service logs --tail 50 {}", task.id))];
    match (
        service.spec.replace_outliers,
        replacement_obstacle(task, service, view.store.whole(), view.observed),
    ) {
        (None, None) => remedies
            .push(Remedy::on_any_host(format!("swarmctl service update --replace-outliers 3m {name}"))),
        (None, Some(_)) => {}
        (Some(_), Some(obstacle)) => cause += &format!("; the task is not replaced, because {obstacle}"),
        (Some(delay), None) => {
            cause += &format!(
                "; the task is replaced after at least {}, if the other replicas are well",
                duration_in_words(delay, Precision::Exact)
            );
        }
    }
    let (id, subject) = (format!("ejected {} {}", service.id, task.slot), Subject::service(service.id, name));
    Some(Problem {
        is_warning: true,
        remedies,
        ..Problem::new(id, subject, "replica ejected", ejected.since, cause)
    })
}
