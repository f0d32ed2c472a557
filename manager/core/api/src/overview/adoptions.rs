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
    let stuck = view.store.adoptions().filter(|it| !it.1.obstacle.is_empty() && !view.store.is_limited());
    let stuck = stuck.map(|(name, it)| {
        let cause = format!("{} has failed, and is retried: {}", it.phase.description(), it.obstacle);
        let forget = Remedy::on_any_host(format!("swarmctl adopt --forget {name}"));
        Problem {
            remedies: vec![forget.with_caution("only ends the retries; you must start the project yourself")],
            ..Problem::new(
                format!("adoption {name}"),
                subject(ObjectKind::Stack, name),
                "move is stuck",
                it.since,
                cause,
            )
        }
    });
    let replaced = view.store.adoptions().filter(|(name, it)| {
        it.replaced.as_ref().is_some_and(|it| it.stack.is_some())
            && it.obstacle.is_empty()
            && view.store.stack(name).is_none_or(|it| it.current_revision().is_none())
            && !view.store.is_limited()
    });
    let replaced = replaced.map(|(name, it)| {
        let cause = format!("adopt --replace has removed it; now {}", it.phase.description());
        Problem::new(
            format!("adoption {name}"),
            subject(ObjectKind::Stack, name),
            "is down in the cluster",
            it.since,
            cause,
        )
    });
    stuck.chain(replaced).chain(second_instances(view).into_iter().filter(|it| !it.is_warning))
}

/// Finds the stacks with data that Docker runs too. Unless the stack was adopted from there, that may be intended.
fn second_instances(view: &LeaderView<'_>) -> Vec<Problem> {
    let (store, facts) = (view.store, view.observed.node_facts.iter());
    let in_docker = facts.flat_map(|(node, it)| it.docker.projects.iter().map(move |name| (*node, name)));
    let found = in_docker.filter(|it| store.stack(it.1).is_some()).filter_map(|(node, name)| {
        let mut services = store.services().filter(|it| stack_of(&it.spec.labels) == Some(name.as_str()));
        let since = services.find(|it| !it.spec.stopped && it.spec.keeps_data())?.created_at;
        let (record, host) = (store.whole().adoption(name), &store.node(node)?.engine.hostname);
        let is_adopted = record.is_some_and(|it| it.phase == AdoptionPhase::Adopted && it.plan.engines.iter().any(|it| it.node == node));
        let cause = format!("Docker also runs {name} on {host}. The two have separate volumes, and can corrupt the data in a shared bind mount");
        let stop = Remedy::on_any_host(format!("docker compose -p {name} stop"));
        record.is_none_or(|it| it.phase.is_finished()).then(|| Problem {
            is_warning: !is_adopted,
            remedies: vec![stop.with_caution("on that node; for a Swarm stack, scale its services to 0")],
            ..Problem::new(format!("docker project {node} {name}"), subject(ObjectKind::Stack, name), "also runs in Docker", since, cause)
        })
    });
    found.chain(super::docker_binds::findings(view)).collect()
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
        let is_restored = it.phase == AdoptionPhase::Returned
            && store.stack(name).is_some_and(|it| it.current_revision().is_some());
        let place =
            if is_restored { "the cluster has its own stack of that name" } else { it.phase.description() };
        let cause = format!("{}; {place}", it.failure);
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
        .flat_map(|(node, it)| it.docker.volumes.iter().map(move |name| (node, name)));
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
                adopt.with_caution("only if Docker's data is the newer; moves the cluster's to the trash"),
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
    let second = second_instances(view).into_iter().filter(|it| it.is_warning);
    failed
        .chain(second)
        .chain(left.take(MAX_VOLUME_NOTICES))
        .map(|it| Problem { is_warning: true, ..it })
        .collect()
}
