//! Adjusts a planned deployment where the result depends on which tasks it would replace.
//!
//! Only the managers know that, because they resolve images and file versions. A dry run without scaling tells.

use std::collections::BTreeSet;

use swarm_client::container::replica_count;
use swarm_client::{Container, ProjectState};
use swarm_compose::cluster::Stack;
use swarm_model::{SystemFields, TaskSpec};
use swarm_proto::v1;
use tonic::Code;

use crate::cli::UpOptions;
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

/// Applies `--no-recreate` and `--no-start`, and keeps the tasks of scaled services. Returns whether `request` changed.
pub async fn adjust(
    client: &Client,
    options: &UpOptions,
    stack: &Stack,
    request: &mut v1::DeployStackRequest,
    changes: &[v1::Change],
) -> Result<bool> {
    let is_updated =
        |change: &v1::Change| change.kind == "service" && change.act() == v1::change::Act::Update;
    let Some(planned) = request.spec.clone().filter(|_| options.no_start || changes.iter().any(is_updated))
    else {
        return Ok(false);
    };
    let state = crate::containers::fetch(client, &planned.name).await?;
    let deployed = |spec: &v1::ServiceSpec| state.service(&spec.name)?.spec.as_ref();
    let mut kept = planned.services.clone();
    for spec in &mut kept {
        match (deployed(spec), stack.tasks_at_other_count.get(&spec.name)) {
            (Some(old), _) if options.no_recreate => keep_definition(spec, old),
            (Some(old), Some(other)) if !starts_replacing_unhealthy(&state, spec, old) => {
                keep_count_defaults(spec, old, other)
            }
            _ => {}
        }
    }
    if options.no_recreate {
        reject_outdated_replicas(client, &state, stack, request, &kept).await?;
    }
    let mut replaced = BTreeSet::new();
    if !options.no_recreate && (options.no_start || kept != planned.services) {
        let unscaled = |spec: &v1::ServiceSpec| v1::ServiceSpec {
            mode: deployed(spec).map_or(spec.mode, |old| old.mode),
            ..spec.clone()
        };
        let spec = v1::StackSpec { services: kept.iter().map(unscaled).collect(), ..planned.clone() };
        replaced =
            replaced_services(client, v1::DeployStackRequest { spec: Some(spec), ..request.clone() }, &kept)
                .await?;
    }
    let choose = |(new, kept): (&v1::ServiceSpec, v1::ServiceSpec)| {
        let is_replaced = replaced.contains(&new.name);
        let is_up = |service: &v1::Service| {
            let is_scheduled = service.spec.as_ref().is_some_and(|it| it.schedule.is_some() && !it.stopped);
            service.is_asleep() || is_scheduled || state.containers_of(service).iter().any(Container::is_up)
        };
        let is_recreated = |name: &str| {
            replaced.contains(name)
                && state.service(name).and_then(|it| it.spec.as_ref()).is_some_and(|it| !it.stopped)
        };
        let follows_dependency =
            new.labels.restarts_with().is_some_and(|names| names.split(',').any(is_recreated));
        let keeps_running =
            !is_replaced && !follows_dependency && state.service(&new.name).is_some_and(is_up);
        let spec = if is_replaced { new.clone() } else { kept };
        v1::ServiceSpec { stopped: options.no_start && !keeps_running, ..spec }
    };
    let services: Vec<_> = planned.services.iter().zip(kept).map(choose).collect();
    let has_changed = services != planned.services;
    request.spec = Some(v1::StackSpec { services, ..planned });
    Ok(has_changed)
}

/// Fails if `--no-recreate` would add replicas to a service that the files have changed. In Compose, the new replicas have
/// the new definition, and scripts use that to deploy it. Here, all replicas of a service have the same one.
async fn reject_outdated_replicas(
    client: &Client,
    state: &ProjectState,
    stack: &Stack,
    request: &v1::DeployStackRequest,
    kept: &[v1::ServiceSpec],
) -> Result<()> {
    let (mut probe, mut growing) = (request.clone(), Vec::new());
    for (spec, kept) in probe.spec.iter_mut().flat_map(|it| &mut it.services).zip(kept) {
        let Some((service, old)) = state.service(&spec.name).and_then(|it| Some((it, it.spec.as_ref()?)))
        else {
            continue;
        };
        let count = replica_count(&v1::Service { spec: Some(spec.clone()), ..v1::Service::default() });
        if count > replica_count(service) {
            growing.push(spec.name.clone());
            stack
                .tasks_at_other_count
                .get(&spec.name)
                .into_iter()
                .for_each(|it| keep_count_defaults(spec, old, it));
        } else {
            spec.clone_from(kept);
        }
        (spec.mode, spec.stopped) = (old.mode, old.stopped);
    }
    if growing.is_empty() {
        return Ok(());
    }
    let replaced = replaced_services(client, probe, &[]).await?;
    match growing.iter().find(|name| replaced.contains(*name)) {
        Some(name) => Err(Failure::failed(format!(
            "cannot add replicas to {name} with --no-recreate, because its definition has changed"
        ))
        .hint("omit --no-recreate; the replicas are then replaced one at a time")),
        None => Ok(()),
    }
}

/// Returns the services whose tasks `probe` would start or replace. If the managers reject the probe, e.g. because a
/// service is valid only with its new replica count, that is all of them.
async fn replaced_services(
    client: &Client,
    probe: v1::DeployStackRequest,
    all: &[v1::ServiceSpec],
) -> Result<BTreeSet<String>> {
    match client.retry(|| client.plan_stack(&probe)).await {
        Ok(response) => {
            let changes = response.changes.into_iter();
            Ok(changes.filter(|it| it.kind == "service" && it.tasks > 0).map(|it| it.name).collect())
        }
        Err(status) if matches!(status.code(), Code::InvalidArgument | Code::FailedPrecondition) => {
            Ok(all.iter().map(|spec| spec.name.clone()).collect())
        }
        Err(status) => Err(status.into()),
    }
}

/// Whether the new replica count makes the cluster replace unhealthy tasks. A running task cannot take over that setting.
fn starts_replacing_unhealthy(
    state: &ProjectState,
    spec: &v1::ServiceSpec,
    deployed: &v1::ServiceSpec,
) -> bool {
    let keeps_unhealthy = |spec: &v1::ServiceSpec| spec.container().is_some_and(|it| it.keep_unhealthy);
    let is_checked = |it: &Container<'_>| it.health() != v1::HealthState::Unspecified;
    keeps_unhealthy(deployed)
        && !keeps_unhealthy(spec)
        && state
            .service(&spec.name)
            .is_some_and(|service| state.containers_of(service).iter().any(is_checked))
}

fn keep_definition(spec: &mut v1::ServiceSpec, deployed: &v1::ServiceSpec) {
    let is_same_mode =
        crate::cli::flags::Mode::from_spec(spec) == crate::cli::flags::Mode::from_spec(deployed);
    let mode = if is_same_mode { spec.mode } else { deployed.mode };
    *spec = v1::ServiceSpec { mode, depends_on: std::mem::take(&mut spec.depends_on), ..deployed.clone() };
}

/// Keeps the deployed restart and health settings if they are the defaults of the other replica count.
fn keep_count_defaults(spec: &mut v1::ServiceSpec, deployed: &v1::ServiceSpec, other: &TaskSpec) {
    let settings = |task: &v1::TaskSpec| (task.restart, task.container.as_ref().map(|it| it.keep_unhealthy));
    let (Some(task), Some(old)) = (&mut spec.task, &deployed.task) else { return };
    if settings(old) == settings(&other.into()) {
        task.restart = old.restart;
        task.container.get_or_insert_default().keep_unhealthy = other.container.keep_unhealthy;
    }
}
