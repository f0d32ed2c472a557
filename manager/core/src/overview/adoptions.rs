//! What `status` says about adoptions, and about data that was left in Docker.

use std::time::Duration;

use swarm_model::{AdoptionPhase, ObjectKind, Timestamp};

use super::view::{Activity, Problem, Remedy, Subject};
use crate::store::stack_of;
use crate::views::LeaderView;

const FAILURE_NOTICE_PERIOD: Duration = Duration::from_hours(1);
const MAX_VOLUME_NOTICES: usize = 20;

fn subject(kind: ObjectKind, name: &str) -> Subject {
    Subject { kind, id: name.to_owned(), name: name.to_owned() }
}

pub(super) fn activities<'a>(view: &'a LeaderView<'_>) -> impl Iterator<Item = Activity> + 'a {
    view.store.adoptions().filter(|it| !it.1.phase.is_finished() && !view.store.is_limited()).map(
        |(name, it)| Activity {
            subject: subject(ObjectKind::Stack, name),
            description: format!("is moving between Docker and the cluster: {}", it.phase.description()),
            since: it.since,
            progress: Vec::new(),
            expected_end: None,
            undo: None,
        },
    )
}

pub(super) fn obstacles<'a>(view: &'a LeaderView<'_>) -> impl Iterator<Item = Problem> + 'a {
    view.store.adoptions().filter(|it| !it.1.obstacle.is_empty() && !view.store.is_limited()).map(
        |(name, it)| {
            let cause = format!("{} has failed, and is retried: {}", it.phase.description(), it.obstacle);
            let forget = Remedy::on_any_host(format!("swarmctl adopt --forget {name}"));
            Problem {
                remedies: vec![
                    forget.with_caution("only ends the retries; you must start the project yourself"),
                ],
                ..Problem::new(
                    format!("adoption {name}"),
                    subject(ObjectKind::Stack, name),
                    "move is stuck",
                    it.since,
                    cause,
                )
            }
        },
    )
}

pub(super) fn notices(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let store = view.store;
    let failed = store.adoptions().filter(|(_, it)| {
        it.phase.is_finished()
            && !it.failure.is_empty()
            && now.since(it.since) < FAILURE_NOTICE_PERIOD
            && !store.is_limited()
    });
    let failed = failed.map(|(name, it)| {
        let cause = format!("{}; {}", it.failure, it.phase.description());
        Problem::new(
            format!("adoption {name}"),
            subject(ObjectKind::Stack, name),
            "move failed",
            it.since,
            cause,
        )
    });
    let is_adopted = |name: &String| {
        let adopted = store.whole().adoptions().filter(|it| it.1.phase != AdoptionPhase::Returned);
        adopted.flat_map(|it| it.1.plan.volumes()).any(|it| it.1 == name)
    };
    let in_docker = view
        .observed
        .node_facts
        .iter()
        .flat_map(|(node, it)| it.docker_volumes.iter().map(move |name| (node, name)));
    let left = in_docker.filter_map(|(node, name)| {
        let stack = store
            .services_mounting(name)
            .find_map(|it| stack_of(&it.spec.labels))
            .filter(|_| !is_adopted(name))?;
        let host = &store.node(*node)?.engine.hostname;
        let cause = format!(
            "Docker has a volume {name} with data on {host}; the stack uses a separate volume of that name"
        );
        let adopt = Remedy::on_any_host(format!("swarmctl adopt --replace {stack}"));
        let remove = Remedy::on_any_host(format!("docker volume rm {name}"));
        Some(Problem {
            remedies: vec![
                adopt.with_caution("uses Docker's data, and moves the cluster's to the trash"),
                remove.with_caution("on that node, if its data is outdated; deletes the data"),
            ],
            ..Problem::new(
                format!("docker volume {node} {name}"),
                subject(ObjectKind::Volume, name),
                "has other data in Docker",
                now,
                cause,
            )
        })
    });
    failed.chain(left.take(MAX_VOLUME_NOTICES)).map(|it| Problem { is_warning: true, ..it }).collect()
}
