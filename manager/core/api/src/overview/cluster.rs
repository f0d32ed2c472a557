//! Problems of the cluster, its volumes and its stacks, and warnings about running services.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{
    Availability, BackupSchedule, FirstBackup, HostPort, NodeRole, NodeState, ObjectKind, Service, ServiceId,
    Stack, StackState, Timestamp, Volume,
};

use super::view::{Activity, Problem, Remedy, Subject};
use crate::scheduler::reason::BlockReason;
use crate::views::{LeaderView, MetricsEndpoint, wording};

/// How long an operation on all nodes, such as certificate renewal, may take before it counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The age at which a volume's standby copy counts as outdated. Copies are normally refreshed every few seconds.
const MAX_WARM_COPY_AGE: Duration = Duration::from_secs(60);

fn new_warning(id: &str, subject: Subject, state: &str, since: Timestamp, cause: String) -> Problem {
    Problem { is_warning: true, ..Problem::new(id.to_owned(), subject, state, since, cause) }
}

pub(super) fn cluster_subject(view: &LeaderView<'_>) -> Subject {
    let id = view.store.cluster().map_or_else(String::new, |cluster| cluster.id.to_string());
    Subject { kind: ObjectKind::Cluster, id, name: "the cluster".to_owned() }
}

pub(super) fn cluster_problems(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let volumes = view.store.volumes().filter(|volume| !volume.removed);
    let volumes = volumes.flat_map(|volume| {
        let outdated = outdated_volume_problem(view, volume);
        [outdated, backup_problem(view, volume, now), warm_copy_problem(view, volume, now)]
    });
    let cluster_wide = [
        unreported_nodes_problem(view),
        two_managers_problem(view, now),
        stalled_rotation_problem(view, now),
        stalled_upgrade_problem(view, now),
        webhook_problem(view, now),
        no_proxy_problem(view, now),
        super::failovers::dns_problem(view, now),
        cluster_backup_problem(view, now),
    ];
    cluster_wide
        .into_iter()
        .chain(volumes)
        .flatten()
        .chain(outdated_slot_problems(view))
        .chain(lost_successor_problems(view))
        .chain(subnet_overlaps(view))
        .chain(super::certificates::certificate_problems(view, now))
        .chain(port_conflicts(view, now))
        .chain(constraint_problems(view, now))
        .chain(view.store.services().filter_map(|service| metrics_label_problem(service)))
        .collect()
}

fn webhook_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let failure = view.store.cluster()?.alert_failure.as_ref()?;
    let cause = format!(
        "cannot deliver alerts to the webhook: {failure}; fix the receiver and run `swarmctl cluster \
         test-alert`, or set another URL with `swarmctl cluster update --alert-webhook URL`"
    );
    Some(new_warning(Problem::WEBHOOK_ID, cluster_subject(view), "alert webhook failing", now, cause))
}

/// Reports routes that no node serves, because the proxy has no node or all its nodes are down.
fn no_proxy_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    view.store.routed_hosts().next()?;
    let placement = view.store.proxy_placement();
    if placement.nodes().any(|node| view.observed.fleet.state(node.id) != NodeState::Down) {
        return None;
    }
    let cause = match placement.obstacle() {
        Some((node, exclusion)) => {
            format!(
                "no node can run the HTTP proxy, e.g. not {}, because {exclusion}",
                wording::node_name(node)
            )
        }
        None => {
            let names: Vec<String> = placement.nodes().map(|node| wording::node_name(node)).collect();
            format!(
                "every node that runs the HTTP proxy is down: {}",
                wording::join_names(&names, names.len())
            )
        }
    };
    let cause =
        format!("{cause}; choose nodes with `swarmctl cluster update --proxy-constraint`, or with labels");
    Some(Problem {
        remedies: vec![Remedy::on_any_host("swarmctl route ls")],
        ..Problem::new("cluster proxy".to_owned(), cluster_subject(view), "routes are not served", now, cause)
    })
}

fn metrics_label_problem(service: &Service) -> Option<Problem> {
    let cause =
        format!("{}; Prometheus cannot discover the tasks", MetricsEndpoint::from_spec(&service.spec).err()?);
    let (id, subject) = (format!("metrics {}", service.id), Subject::service(service.id, &service.spec.name));
    Some(new_warning(&id, subject, "invalid metrics label", service.updated_at, cause))
}

/// Warns about published ports on which a host program also listens.
fn port_conflicts(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let mut by_port: BTreeMap<(ServiceId, HostPort), Vec<String>> = BTreeMap::new();
    for (node, port, program) in view.observed.listening_programs() {
        if let Some(service) = view.store.port_holder(port) {
            by_port.entry((service, port)).or_default().push(format!("{program} on {}", view.hostname(node)));
        }
    }
    let problem = |((service, port), programs): ((ServiceId, HostPort), Vec<String>)| {
        let subject = Subject::service(service, &view.store.service(service)?.spec.name);
        let cause = format!(
            "published port {port} is also used by {}; if that program bound the port first, it \
             receives that node's traffic instead of the service. Stop the program, or publish \
             another port",
            wording::join_names(&programs, programs.len())
        );
        Some(new_warning(&format!("port {port}"), subject, "shares a port", now, cause))
    };
    by_port.into_iter().filter_map(problem).collect()
}

/// Warns about running tasks that could not start again, because their placement rules exclude their data's node.
fn constraint_problems(view: &LeaderView<'_>, now: Timestamp) -> Vec<Problem> {
    let problem = |service: &std::sync::Arc<Service>| {
        let (slot, reason) = view.store.tasks_of_service(service.id).find_map(|task| {
            let owner = view.store.data_node(service, task.revision, task.slot);
            let node = view
                .store
                .node(owner.filter(|_| owner == task.node && view.observed.serving.is_running(task.id))?)?;
            Some((task.slot, view.exclusion_reason(service, task, node)?))
        })?;
        let cause = format!("{}.{slot}: {}", wording::short_service_name(&service.spec), reason.message);
        let remedies = reason.suggestions.iter().map(Remedy::from).collect();
        let id = format!("constraint {}", service.id);
        let subject = Subject::service(service.id, &service.spec.name);
        Some(Problem { remedies, ..new_warning(&id, subject, "would not start again", now, cause) })
    };
    let is_constrained = |it: &&std::sync::Arc<Service>| {
        let rules = &it.spec.task.placement;
        (!rules.constraints.is_empty() || rules.max_replicas_per_node.is_some())
            && (it.spec.keeps_data() || view.store.single_node_volumes(&it.spec).next().is_some())
    };
    view.store.services().filter(is_constrained).filter_map(problem).collect()
}

/// Warns about overlay subnets that contain a node's address, e.g. because the node joined later.
fn subnet_overlaps(view: &LeaderView<'_>) -> Vec<Problem> {
    let hosts: BTreeMap<_, _> = view.store.nodes().map(|node| (node.engine.data_address, node)).collect();
    let problem = |network: &std::sync::Arc<swarm_model::Network>| {
        let (name, subnet) = (&network.spec.name, network.subnet);
        let (address, node) = hosts.range(subnet.network()..=subnet.broadcast()).next()?;
        let cause = format!(
            "subnet {subnet} of network {name} contains the address of node {} ({address}), so \
             tasks on the network cannot reply to hosts in that range; move the services to a \
             network with a different --subnet",
            wording::node_name(node)
        );
        let remedies = vec![Remedy::on_any_host(format!("swarmctl network inspect {name}"))];
        let id = format!("subnet {name}");
        Some(Problem {
            remedies,
            ..new_warning(&id, cluster_subject(view), "subnets overlap", network.created_at, cause)
        })
    };
    view.store.networks().filter_map(problem).collect()
}

fn unreported_nodes_problem(view: &LeaderView<'_>) -> Option<Problem> {
    let fleet = &view.observed.fleet;
    let nodes = view.store.nodes().filter(|node| fleet.state(node.id) == NodeState::Unknown);
    let names: Vec<String> = nodes.map(|node| wording::node_name(node)).collect();
    let is_one = names.len() == 1;
    let cause = format!(
        "{} {} not reported to the newly elected leader yet, so this status may be incomplete",
        wording::join_names(&names, names.len()),
        if is_one { "has" } else { "have" }
    );
    (!names.is_empty()).then(|| Problem {
        is_warning: false,
        ..new_warning(
            "cluster nodes",
            cluster_subject(view),
            "not all known",
            view.observed.elected_at,
            cause,
        )
    })
}

fn two_managers_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let managers = view.store.managers().filter(|node| node.spec.role == NodeRole::Manager).count();
    let is_free = |node: &&std::sync::Arc<swarm_model::Node>| {
        node.spec.role == NodeRole::Worker
            && node.spec.availability == Availability::Active
            && view.observed.fleet.state(node.id) == NodeState::Ready
            && !view.observed.is_outdated(node.id, view.store)
    };
    let third = view.store.nodes().find(is_free);
    let third = third.map_or_else(
        || "swarmctl cluster join-token manager".to_owned(),
        |node| format!("swarmctl node promote {}", view.store.node_argument(node)),
    );
    let cause = "if either manager fails, the cluster loses quorum and accepts no changes; add a third \
         manager"
        .to_owned();
    (managers == 2).then(|| Problem {
        remedies: vec![Remedy::on_any_host(third)],
        ..new_warning("cluster managers", cluster_subject(view), "two managers", now, cause)
    })
}

fn stalled_rotation_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let started_at = view.store.cluster()?.rotation.as_ref()?.started_at;
    let rotation = view.root_rotation_progress().filter(|_| now.since(started_at) >= STALL_TIMEOUT)?;
    let waiting = rotation.pending_nodes.iter().map(|it| format!("{} ({})", it.hostname, it.reason));
    let waiting: Vec<String> = waiting.collect();
    let cause = format!(
        "root CA rotation is complete on {} of {} nodes; waiting for {}",
        rotation.renewed_nodes,
        rotation.total_nodes,
        wording::join_names(&waiting, (rotation.total_nodes - rotation.renewed_nodes) as usize)
    );
    let first = view.store.node(rotation.pending_nodes.first()?.node)?;
    let remedies = vec![Remedy::on_host(&wording::command_host(view.store, first), "swarmctl cluster renew")];
    Some(Problem {
        remedies,
        ..new_warning("cluster root", cluster_subject(view), "rotation stands still", started_at, cause)
    })
}

/// Warns about a stalled upgrade, in which nodes keep running different versions.
fn stalled_upgrade_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    let mut versions: BTreeMap<&str, Vec<&std::sync::Arc<swarm_model::Node>>> = BTreeMap::new();
    for node in view.store.nodes().filter(|node| view.observed.fleet.state(node.id) == NodeState::Ready) {
        versions.entry(&node.engine.version).or_default().push(node);
    }
    let last = versions.values().flatten().map(|node| node.updated_at).max()?;
    let (version, behind) = versions.iter().min_by_key(|(_, nodes)| nodes.len())?;
    let names: Vec<String> = behind.iter().map(|node| wording::node_name(node)).collect();
    let cause = format!(
        "{} {} swarmd {version}, but other nodes run a different version; new features are \
         available once all nodes are upgraded",
        wording::join_names(&names, names.len()),
        if names.len() == 1 { "runs" } else { "run" }
    );
    let remedies = vec![Remedy::on_any_host("swarmctl node ls")];
    let is_mixed = versions.len() > 1 && now.since(last) >= STALL_TIMEOUT;
    is_mixed.then(|| Problem {
        remedies,
        ..new_warning("cluster versions", cluster_subject(view), "upgrade stands still", last, cause)
    })
}

pub(super) fn volume_subject(volume: &Volume) -> Subject {
    Subject { kind: ObjectKind::Volume, id: volume.name.clone(), name: volume.name.clone() }
}

/// Reports a volume with outdated data, unless a task waits for it, in which case its service is reported.
fn outdated_volume_problem(view: &LeaderView<'_>, volume: &Volume) -> Option<Problem> {
    let reason = view.outdated_volume_reason(volume)?;
    let mut tasks =
        view.store.services_mounting(&volume.name).flat_map(|it| view.store.tasks_of_service(it.id));
    if tasks.any(|task| task.is_live() && task.node.is_none()) {
        return None;
    }
    Some(outdated_data_problem(view, &volume.name, reason))
}

fn outdated_slot_problems(view: &LeaderView<'_>) -> impl Iterator<Item = Problem> {
    let outdated = view.observed.volumes.newer_slot_copies(view.store).into_iter();
    let is_awaited = |name: &str| {
        view.store.slot_of_volume(name).is_some_and(|(service, slot)| {
            view.store.tasks_of_slot(service.id, slot).any(|it| it.is_live() && it.node.is_none())
        })
    };
    outdated.filter(move |it| !is_awaited(&it.0)).filter_map(|(name, node)| {
        Some(outdated_data_problem(view, &name, view.newer_data_reason(&name, node)?))
    })
}

/// Warns of volumes that are in use although a node outside the cluster has newer data.
fn lost_successor_problems(view: &LeaderView<'_>) -> impl Iterator<Item = Problem> {
    view.observed.volumes.with_lost_successors(view.store).into_iter().filter_map(|(name, owner)| {
        let owner = view.store.node_argument(view.store.node(owner)?);
        let cause = format!(
            "volume {name} on node {owner} is outdated: after the cluster backup was made, a node that is \
             not in the cluster now took over the volume"
        );
        let adopt = |node: &str| Remedy::on_any_host(format!("swarmctl volume move --adopt {name} {node}"));
        let remedies = vec![
            adopt("NODE").with_caution("to use the newer data, after that node has joined again"),
            adopt(&owner).with_caution("to keep the outdated data; may restart its tasks"),
        ];
        let problem = outdated_data_problem(view, &name, BlockReason::new(cause));
        Some(Problem { is_warning: true, remedies, ..problem })
    })
}

fn outdated_data_problem(view: &LeaderView<'_>, volume: &str, reason: BlockReason) -> Problem {
    let subject = Subject { kind: ObjectKind::Volume, id: volume.to_owned(), name: volume.to_owned() };
    let (id, remedies) =
        (format!("outdated {volume}"), reason.suggestions.iter().map(Remedy::from).collect());
    let problem = new_warning(&id, subject, "data is outdated", view.observed.elected_at, reason.message);
    Problem { is_warning: false, remedies, ..problem }
}

/// Returns the start and the cause of a schedule's problem, if the schedule is paused, failing or overdue.
fn missed_backup(
    schedule: &BackupSchedule,
    age: Option<Duration>,
    paused_message: &str,
) -> Option<(Timestamp, String)> {
    let (since, cause) = match &schedule.failure {
        _ if schedule.is_paused => (schedule.last_success_at, paused_message.to_owned()),
        Some(failure) => (failure.at, format!("the scheduled backup failed: {}", failure.reason)),
        None if age > Some(schedule.every * 2) => {
            (schedule.last_success_at + schedule.every, "the scheduled backup is overdue".to_owned())
        }
        None => return None,
    };
    Some(match schedule.last_backup_at().and(age) {
        Some(age) => (
            since,
            format!(
                "{cause}; the last complete backup is {} old",
                wording::duration_in_words(age, wording::Precision::Rounded)
            ),
        ),
        None => (since, format!("{cause}; the schedule has made no backup yet")),
    })
}

fn cluster_backup_problem(view: &LeaderView<'_>, now: Timestamp) -> Option<Problem> {
    if let Some(rebuild) = view.store.rebuild() {
        let (cause, remedy) = match rebuild.awaits_nodes() {
            true => (
                "the rebuild has not finished, so no task can start",
                Remedy::on_any_host("swarmctl cluster rebuild --help")
                    .with_caution("repeat the interrupted command"),
            ),
            false => (
                "all backup schedules are paused, because this cluster was rebuilt and would delete the backups of the original",
                Remedy::on_any_host("swarmctl cluster confirm-rebuild")
                    .with_caution("only if the original no longer runs"),
            ),
        };
        let problem = new_warning(
            "rebuild",
            cluster_subject(view),
            "rebuild is not confirmed",
            rebuild.started_at,
            cause.to_owned(),
        );
        return Some(Problem { remedies: vec![remedy], ..problem });
    }
    let schedule = view.store.cluster()?.backups.as_deref()?;
    let age = Some(now.since(schedule.last_success_at));
    let (since, cause) = missed_backup(schedule, age, BackupSchedule::CLUSTER_PAUSED_MESSAGE)?;
    let resume = if schedule.is_paused { format!(" {}", schedule.every_flag()) } else { String::new() };
    Some(Problem {
        remedies: vec![Remedy::on_any_host(format!("swarmctl cluster backup{resume}"))],
        ..new_warning("cluster backup", cluster_subject(view), "no new backup", since, cause)
    })
}

fn backup_problem(view: &LeaderView<'_>, volume: &Volume, now: Timestamp) -> Option<Problem> {
    let schedule = volume.backups.as_ref().filter(|_| view.store.rebuild().is_none())?;
    let age = view.backup_age(volume, now);
    let Some((since, cause)) = missed_backup(schedule, age, BackupSchedule::PAUSED_MESSAGE) else {
        return inconsistent_backup_problem(volume, schedule);
    };
    // A new backup is no remedy if it could replace the backups of the lost data.
    let is_held = schedule.is_paused || schedule.first_backup == Some(FirstBackup::UnlessReplacing);
    let verb = if is_held { "backups" } else { "backup" };
    let remedies = vec![Remedy::on_any_host(format!("swarmctl volume {verb} {}", volume.name))];
    let id = format!("backup {}", volume.name);
    Some(Problem { remedies, ..new_warning(&id, volume_subject(volume), "no new backup", since, cause) })
}

/// A pre-backup command makes the data usable without a snapshot, so its schedule has no such problem.
fn inconsistent_backup_problem(volume: &Volume, schedule: &BackupSchedule) -> Option<Problem> {
    let reason = schedule.inconsistency.as_ref().filter(|_| schedule.pre_command.is_none())?;
    let cause = format!(
        "a database may not start from the last backup, because {reason}. Remove the cause, or have the \
         schedule write a dump with --pre-backup"
    );
    let remedies = vec![Remedy::on_any_host(format!("swarmctl volume backup {}", volume.name))];
    let (id, since) = (format!("backup {}", volume.name), schedule.last_success_at);
    Some(Problem {
        remedies,
        ..new_warning(&id, volume_subject(volume), "backup is not consistent", since, cause)
    })
}

fn warm_copy_problem(view: &LeaderView<'_>, volume: &Volume, now: Timestamp) -> Option<Problem> {
    let missing = view.observed.volumes.placement_errors.get(&volume.name);
    let late = (volume.warm_copies > 0).then(|| view.warm_copies(volume)).into_iter().flatten();
    // A standby copy that has never completed is not late, because the initial transfer has no time limit.
    let late = late.filter_map(|copy| Some((copy.copied_at?, copy)));
    let limit = volume.warm_group.as_ref().map_or(MAX_WARM_COPY_AGE, |it| it.max_lag.min(MAX_WARM_COPY_AGE));
    let late = late.filter(|(at, _)| now.since(*at) > limit).min_by_key(|(at, _)| *at);
    let (since, cause) = match (late, missing) {
        (Some((at, copy)), _) => {
            let why = if copy.problem.is_empty() { String::new() } else { format!(": {}", copy.problem) };
            (at, format!("the volume's warm (standby) copy on {} is out of date{why}", copy.hostname))
        }
        (None, Some(why)) => {
            (now, format!("the volume has too few warm copies (standby copies on other nodes): {why}"))
        }
        (None, None) => return None,
    };
    let remedies = vec![Remedy::on_any_host(format!("swarmctl volume inspect {}", volume.name))];
    let id = format!("copy {}", volume.name);
    Some(Problem { remedies, ..new_warning(&id, volume_subject(volume), "copy is behind", since, cause) })
}

pub(super) fn stack_subject(stack: &Stack) -> Subject {
    Subject { kind: ObjectKind::Stack, id: stack.name.clone(), name: stack.name.clone() }
}

pub(super) fn stack_problem(stack: &Stack) -> Option<Problem> {
    match stack.status.state {
        StackState::Failed => {}
        StackState::Deploying
        | StackState::Done
        | StackState::RollingBack
        | StackState::RolledBack
        | StackState::Removing => return None,
    }
    let (id, name) = (format!("stack {}", stack.name), &stack.name);
    let can_roll_back = stack.rollback_target().is_some();
    let command = if can_roll_back {
        format!("swarmctl stack rollback {name}")
    } else {
        format!("swarmctl stack ps {name}")
    };
    let cause = stack.status.message.clone();
    Some(Problem {
        is_warning: false,
        remedies: vec![Remedy::on_any_host(command)],
        ..new_warning(&id, stack_subject(stack), "deployment failed", stack.status.since, cause)
    })
}

pub(super) fn volume_move_activities(
    view: &LeaderView<'_>,
    now: Timestamp,
) -> impl Iterator<Item = Activity> {
    let moving = view.store.volumes().filter(|volume| volume.moving.is_some());
    moving.filter_map(move |volume| {
        let of = view.volume(volume).active_move?;
        let progress = of.progress.filter(|progress| progress.total_bytes > 0).map(|progress| {
            format!("{} % copied", progress.done_bytes.min(progress.total_bytes) * 100 / progress.total_bytes)
        });
        Some(Activity {
            subject: volume_subject(volume),
            description: format!("is moving to {}", of.hostname),
            since: now,
            progress: progress.into_iter().collect(),
            expected_end: None,
            undo: None,
        })
    })
}
