//! Compares the directories that Docker's containers write to with the mounts of the services of the same name.

use std::collections::BTreeMap;
use std::path::Path;

use swarm_model::{AdoptionPhase, DockerBind, MountKind, NodeId, ObjectKind, Service, SystemFields};

use super::view::{Problem, Remedy, Subject};
use crate::store::{Store, stack_of};
use crate::views::LeaderView;

/// Returns problems for second writers, and warnings for data that was left behind. The record of an adoption covers both.
pub(super) fn findings(view: &LeaderView<'_>) -> impl Iterator<Item = Problem> {
    let binds = view
        .observed
        .node_facts
        .iter()
        .flat_map(|(node, it)| it.docker.binds.iter().map(move |bind| (*node, bind)));
    let found = binds.filter_map(|(node, bind)| compare(view.store, node, bind));
    BTreeMap::from_iter(found.map(|it| (it.id.clone(), it))).into_values()
}

fn compare(store: &Store, node: NodeId, bind: &DockerBind) -> Option<Problem> {
    let service = store.service_by_name(&bind.service).filter(|it| !it.spec.stopped)?;
    let (spec, stack, host) =
        (&service.spec, stack_of(&service.spec.labels)?, &store.node(node)?.engine.hostname);
    if store.whole().adoption(stack).is_some_and(|it| it.phase != AdoptionPhase::Returned) {
        return None;
    }
    let DockerBind { service: name, source, .. } = bind;
    let problem = |title: &'static str, cause: String, remedies| {
        let subject = Subject { kind: ObjectKind::Service, id: service.id.to_string(), name: name.clone() };
        Problem {
            remedies,
            ..Problem::new(format!("{title} {node} {name}"), subject, title, service.created_at, cause)
        }
    };
    if !uses_directory(store, service, node, bind)? {
        let adopt = Remedy::on_any_host(format!("swarmctl adopt --replace {stack}"));
        let remove = Remedy::on_any_host(format!("docker compose -p {stack} down"));
        let remedies = vec![
            adopt.with_caution("only if Docker's data is the newer; moves the cluster's to the trash"),
            remove.with_caution("on that node, if its data is outdated; keeps the directory"),
        ];
        let cause = format!(
            "Docker's container has its data in {source} on {host}; the service does not use that directory"
        );
        return Some(Problem { is_warning: true, ..problem("has other data in Docker", cause, remedies) });
    }
    let is_allowed = spec.labels.allows_second_writer() || spec.task.container.labels.allows_second_writer();
    let cause = format!(
        "Docker's container also writes to {source} on {host}, which can corrupt the data. If that is intended, deploy with \
         --allow-second-writer"
    );
    let stop = Remedy::on_any_host(format!("docker compose -p {stack} stop"));
    let remedies = vec![stop.with_caution("on that node; for a Swarm stack, scale its services to 0")];
    (bind.is_running && !is_allowed).then(|| problem("has a second writer", cause, remedies))
}

/// Returns `None` if the service writes nothing at the bind's target, or has a bind mount there but no task on the node.
fn uses_directory(store: &Store, service: &Service, node: NodeId, bind: &DockerBind) -> Option<bool> {
    let mut mounts = service.spec.task.container.mounts.iter();
    let mount = mounts.find(|it| it.holds_data() && Path::new(&it.target) == Path::new(&bind.target))?;
    let is_source = |path: &Path| [&bind.source, &bind.real_source].iter().any(|it| Path::new(it) == path);
    match &mount.kind {
        MountKind::Bind { source, .. } => {
            let is_there = store.tasks_of_service(service.id).any(|it| it.is_live() && it.node == Some(node));
            is_there.then(|| is_source(Path::new(source)))
        }
        MountKind::Volume { name, subpath, .. } => {
            let volume = store.volume(name)?;
            let is_same = volume
                .host_path
                .iter()
                .any(|it| it.node == node && is_source(&Path::new(&it.path).join(subpath)));
            // A volume that has left its directory took the data along.
            (!is_same || volume.current_host_path().is_some()).then_some(is_same)
        }
        MountKind::Anonymous { .. } | MountKind::Nfs { .. } | MountKind::Tmpfs { .. } => None,
    }
}
