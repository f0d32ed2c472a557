//! Explains why a task that is bound to its data does not run, and suggests remedies: bring the node back, or abandon
//! the data. Also reports the progress of volume moves and warm copies.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    Availability, ConstraintKey, ConstraintOperator, CopyProgress, MoveState, Node, NodeId, NodeState,
    OnNodeLoss, Refresh, Service, ServiceSpec, ShutdownNotice, Task, Volume, shell_quote,
};

use super::LeaderView;
use crate::observed::failovers::FailoverObstacle;
use crate::orchestrator::placement_rules;
use crate::scheduler::reason::BlockReason;
use crate::views::WarmCopyView;
use crate::views::wording;

/// A task that is created within this time after a failover mentions the failover in its status.
const FAILOVER_NOTICE_PERIOD: Duration = Duration::from_secs(600);
/// The maximum number of volume copies for which a recovery command is suggested.
const MAX_SUGGESTED_COPIES: usize = 2;
const KEEP_TASK_HINT: &str = "to keep the task on that node";
const REJOIN_HINT: &str = "to rejoin that host with its data";
const NO_DATA_WARNING: &str = "starts WITHOUT its data";
const COPY_LOSS_WARNING: &str = "loses all writes since the copy was made";
const BACKUP_LOSS_WARNING: &str = "loses all writes since the backup was made";

impl LeaderView<'_> {
    /// Explains why the node with the task's data blocks the task. Returns `None` if there is no such node or obstacle.
    pub fn data_wait_reason(&self, task: &Task) -> Option<BlockReason> {
        let service = &self.store.service_record(task.service)?.service;
        let owner = self.store.data_node(service, task.revision, task.slot)?;
        if !task.is_live() || task.node.is_some_and(|node| node != owner) {
            return None;
        }
        // Use the task's own revision, as its failover policy may differ, e.g. if it started without a write lease.
        let spec = service.revisions.get(&task.revision).unwrap_or(&service.spec);
        if let Some(reason) = self.missing_data_reason(service, task.revision, task.slot) {
            return Some(reason);
        }
        let node = self.store.node(owner)?;
        let hostname = &node.engine.hostname;
        let is_down = self.observed.fleet.state(owner) == NodeState::Down;
        if is_down && task.node.is_some() && self.observed.fleet.may_serve(owner) {
            return Some(BlockReason::new(format!(
                "swarmd on {hostname} is not responding, but the host is reachable, so the task \
                 stays there"
            )));
        }
        let shuts_down = self.observed.fleet.shutdown_notice(owner) == Some(ShutdownNotice::Shutdown);
        let state = match (self.observed.fleet.state(owner), node.spec.availability) {
            (_, Availability::Active) if shuts_down => "temporarily shut down",
            (NodeState::Down, _) => "down",
            (NodeState::Ready | NodeState::Unknown, Availability::Active) => {
                let reason = self.exclusion_reason(service, task, node)?;
                // A running task continues, so abandoning its data is not suggested.
                return if task.node.is_some() {
                    Some(reason)
                } else {
                    self.with_last_resort_remedies(reason, spec, task.slot)
                };
            }
            (NodeState::Ready | NodeState::Unknown, Availability::DrainWithData) => return None,
            // A task on a paused or drained node either keeps running or is about to stop.
            (NodeState::Ready | NodeState::Unknown, _) if task.node.is_some() => return None,
            (NodeState::Ready | NodeState::Unknown, Availability::Drain) => "drained",
            (NodeState::Ready | NodeState::Unknown, Availability::Pause) => "paused",
        };
        let mut reason =
            BlockReason::new(format!("its data is on {hostname}, which is {state}; waiting for that node"));
        // Suggest activation even if the node is down, because it would still be drained or paused when it returns.
        if matches!(node.spec.availability, Availability::Drain | Availability::Pause) {
            let activate =
                format!("swarmctl node update --availability active {}", self.store.node_argument(node));
            reason = reason.suggest("to resume on that node", activate);
            reason.inactive_node = Some(owner);
        }
        self.with_last_resort_remedies(reason, spec, task.slot)
    }

    /// Explains that the slot's data is outdated, or was on a node that has been removed.
    pub fn missing_data_reason(&self, service: &Service, revision: u64, slot: u32) -> Option<BlockReason> {
        let spec = service.revisions.get(&revision).unwrap_or(&service.spec);
        let of_slot = || {
            let (name, newer) = self.observed.volumes.outdated_slot_volume(service, slot, self.store)?;
            self.newer_data_reason(&name, newer)
        };
        self.store
            .single_node_volumes(spec)
            .find_map(|volume| self.outdated_volume_reason(volume))
            .or_else(of_slot)
            .or_else(|| {
                self.store
                    .data_node(service, revision, slot)
                    .filter(|owner| self.store.node(*owner).is_none())?;
                self.with_last_resort_remedies(self.removed_node_reason(spec, slot), spec, slot)
            })
    }

    /// Explains that another node has newer data of the volume than its owner, if that is the case.
    pub fn outdated_volume_reason(&self, volume: &Volume) -> Option<BlockReason> {
        self.newer_data_reason(&volume.name, self.observed.volumes.node_with_newer_copy(volume)?)
    }

    /// Explains that the node `newer` has newer data of the volume `name` than its owner.
    pub fn newer_data_reason(&self, name: &str, newer: NodeId) -> Option<BlockReason> {
        let newer = self.store.node_argument(self.store.node(newer)?);
        let explanation = format!(
            "volume {name} is outdated: node {newer} took over the volume after the cluster \
                 backup was made"
        );
        Some(
            BlockReason::new(explanation)
                .suggest("to use the newer data", format!("swarmctl volume move --adopt {name} {newer}")),
        )
    }

    /// Explains that the data is on a removed node. It is unknown which copy is the newest, so the node that joined
    /// last is suggested first: it may be the removed node under a new ID.
    fn removed_node_reason(&self, spec: &ServiceSpec, slot: u32) -> BlockReason {
        let last_joined = |holders: Vec<NodeId>| {
            let mut nodes: Vec<_> = holders.into_iter().filter_map(|node| self.store.node(node)).collect();
            nodes.sort_by_key(|node| Reverse(node.created_at));
            nodes.into_iter().map(|node| self.store.node_argument(node)).collect::<Vec<_>>()
        };
        let mut reason = BlockReason::new("its data is on a removed node");
        let mut has_holders = false;
        for volume in spec.volumes_of_slot(slot) {
            let hosts = last_joined(self.observed.volumes.nodes_with_volume(&volume).collect());
            if let Some(host) = hosts.first() {
                has_holders = true;
                if self.store.single_node_volumes(spec).next().is_none() {
                    let adopt = format!("swarmctl volume move --adopt {volume} {host}");
                    let purpose = format!("to use the copy on {host}");
                    reason = reason.suggest_with_caution(purpose, adopt, COPY_LOSS_WARNING);
                }
                reason.message += &format!(
                    "; a possibly outdated copy of volume {volume} is on {}: to use that copy, pause all \
                     other nodes, then run `swarmctl service relocate`",
                    wording::join_names(&hosts, hosts.len())
                );
            }
        }
        let mut copies = self
            .store
            .single_node_volumes(spec)
            .map(|volume| (&volume.name, last_joined(volume.nodes.iter().copied().collect())));
        let Some((volume, hosts)) = copies.find(|(_, hosts)| !hosts.is_empty()) else {
            if has_holders {
                return reason;
            }
            reason.message += "; if that host's disk is intact, run `swarmctl cluster leave --force` there and join it again";
            return reason.suggest(REJOIN_HINT, "swarmctl cluster join-token worker".to_owned());
        };
        if hosts.len() > 1 {
            let hosts = wording::join_names(&hosts, hosts.len());
            reason.message += &format!("; {hosts} have copies of {volume}, and some may be outdated");
        }
        hosts.iter().take(MAX_SUGGESTED_COPIES).fold(reason, |reason, host| {
            reason.suggest_with_caution(
                format!("to use the copy on {host}"),
                format!("swarmctl volume move {volume} {host}"),
                COPY_LOSS_WARNING,
            )
        })
    }

    /// Explains that the service's placement rules exclude the node with the task's data. A pending task cannot start,
    /// and a running task cannot be restarted.
    pub fn exclusion_reason(&self, service: &Service, task: &Task, node: &Node) -> Option<BlockReason> {
        let volume = self.store.single_node_volumes(&service.spec).next();
        if service.spec.mode.is_global() || volume.is_some_and(|volume| volume.moving.is_some()) {
            return None;
        }
        let (rules, consequence) = match task.node {
            Some(_) => {
                (&service.spec.task.placement, "the task keeps running, but cannot be updated or restarted")
            }
            None => (placement_rules(service, task.revision)?, "the task stays pending"),
        };
        let (name, hostname) = (&service.spec.name, &node.engine.hostname);
        let Some(violated) = rules.constraints.iter().find(|constraint| !constraint.matches(node)) else {
            // Check the replicas-per-node limit only for a placed task. The scheduler reports it for a pending task.
            let max_per_node = rules.max_replicas_per_node.filter(|_| task.node.is_some())?;
            let tasks_on_node =
                self.store.tasks_on_node(node.id).filter(|it| it.service == service.id && it.is_live());
            let slots = tasks_on_node.map(|it| it.slot).collect::<BTreeSet<_>>().len();
            let explanation = format!(
                "its data is on {hostname}, which has {slots} replicas, more than \
                 --replicas-max-per-node {max_per_node} allows: {consequence}"
            );
            let raise = format!("swarmctl service update --replicas-max-per-node {slots} {name}");
            return (slots > max_per_node as usize)
                .then(|| BlockReason::new(explanation).suggest(KEEP_TASK_HINT, raise));
        };
        let explanation =
            format!("its data is on {hostname}, which the constraint {violated} excludes: {consequence}");
        let remove =
            format!("swarmctl service update --constraint-rm {} {name}", shell_quote(&violated.to_string()));
        let mut reason = BlockReason::new(explanation).suggest(KEEP_TASK_HINT, remove);
        if let (ConstraintKey::NodeLabel(key), ConstraintOperator::Equal) = (&violated.key, violated.operator)
            // Do not suggest changing an existing label, because other services may depend on its value.
            && !node.spec.labels.contains_key(key)
        {
            let label = shell_quote(&format!("{key}={}", violated.value));
            reason = reason.suggest(
                KEEP_TASK_HINT,
                format!("swarmctl node update --label-add {label} {}", self.store.node_argument(node)),
            );
        }
        Some(match volume.and_then(|volume| Some((volume, self.eligible_move_target(volume)?))) {
            Some((volume, to)) => reason.suggest(
                "to move the data to an eligible node",
                format!("swarmctl volume move {} {}", volume.name, self.store.node_argument(to)),
            ),
            None => reason,
        })
    }

    /// Finds another available node that meets the constraints of all services that mount the volume.
    fn eligible_move_target(&self, volume: &Volume) -> Option<&Arc<Node>> {
        let users: Vec<_> = self.store.services_mounting(&volume.name).collect();
        self.store.nodes().find(|node| {
            node.spec.availability == Availability::Active
                && Some(node.id) != volume.owner.node
                && self.observed.fleet.accepts_new_tasks(node.id)
                && users.iter().flat_map(|it| &it.spec.task.placement.constraints).all(|it| it.matches(node))
        })
    }

    /// Adds the suggested fixes that lose data. Returns `None` if a standby copy takes over automatically.
    fn with_last_resort_remedies(
        &self,
        reason: BlockReason,
        spec: &ServiceSpec,
        slot: u32,
    ) -> Option<BlockReason> {
        let volume = self.store.single_node_volumes(spec).find(|it| it.active_copies().next().is_some());
        let standby =
            volume.map(|it| self.observed.automatic_standby(&self.store.copy_group(it), self.store.whole()));
        let relocate = format!("swarmctl service relocate {} --slot {slot}", spec.name);
        let (fleet, owner) = (&self.observed.fleet, volume.and_then(|it| self.store.node(it.owner.node?)));
        let is_lost = owner.is_none_or(|it| {
            fleet.lacks_leases(it.id) && fleet.shutdown_notice(it.id) != Some(ShutdownNotice::Shutdown)
        });
        match (spec.on_node_loss(), standby) {
            (OnNodeLoss::Warm, Some(Ok(_))) if is_lost => None,
            (
                OnNodeLoss::Warm,
                Some(Err(obstacle @ (FailoverObstacle::Lag { .. } | FailoverObstacle::Unfenced(_)))),
            ) => {
                let message = format!(
                    "{}; it does not fail over, because {}",
                    reason.message,
                    self.describe_obstacle(obstacle)
                );
                Some(BlockReason { message, ..reason }.suggest_with_caution(
                    "to fail over anyway",
                    relocate,
                    COPY_LOSS_WARNING,
                ))
            }
            (OnNodeLoss::Warm, None | Some(Err(_))) => {
                let message = format!(
                    "{}; the task fails over as soon as a node with a warm (standby) copy of the \
                     volume is available",
                    reason.message
                );
                let reason = BlockReason { message, ..reason };
                Some(if standby.is_none() { self.with_restore_remedy(reason, spec) } else { reason })
            }
            (_, Some(_)) => Some(reason.suggest_with_caution(
                "to fail over to the warm (standby) copy",
                relocate,
                COPY_LOSS_WARNING,
            )),
            (_, None) => {
                let reason = self.with_restore_remedy(reason, spec);
                Some(reason.suggest_with_caution("to start without that data", relocate, NO_DATA_WARNING))
            }
        }
    }

    pub(crate) fn describe_obstacle(&self, obstacle: FailoverObstacle) -> String {
        match obstacle {
            FailoverObstacle::NoCopy => "no other node has a complete warm copy".to_owned(),
            FailoverObstacle::Lag { lag, limit } => {
                format!(
                    "the warm copy lags by up to {} s, and the limit is {} s",
                    lag.as_secs(),
                    limit.as_secs()
                )
            }
            FailoverObstacle::Unfenced(service) => {
                let name =
                    self.store.service(service).map_or(crate::store::FOREIGN_SERVICE, |it| &it.spec.name);
                format!("{name} mounts the data without on_node_loss: warm")
            }
        }
    }

    /// Names the newest scheduled backup of a volume on a lost node, and offers to restore it.
    fn with_restore_remedy(&self, mut reason: BlockReason, spec: &ServiceSpec) -> BlockReason {
        let is_lost =
            |node| self.store.node(node).is_none() || self.observed.fleet.state(node) == NodeState::Down;
        let mut lost = self.store.single_node_volumes(spec).filter(|it| it.owner.node.is_some_and(is_lost));
        let Some((name, schedule)) =
            lost.find_map(|it| Some((&it.name, it.backups.as_ref().filter(|it| it.first_backup.is_none())?)))
        else {
            return reason;
        };
        let micros = i64::try_from(schedule.last_success_at.as_micros()).unwrap_or_default();
        let backup_time = jiff::Timestamp::from_microsecond(micros).unwrap_or_default().strftime("%F %R UTC");
        reason.message += &format!(
            "; the newest scheduled backup of volume {name} is from {backup_time}, in {}",
            schedule.location
        );
        reason.suggest_with_caution(
            "to restore that backup",
            format!(
                "swarmctl volume restore {name}{}",
                if schedule.recipients.is_empty() { "" } else { " --identity KEY_FILE" }
            ),
            BACKUP_LOSS_WARNING,
        )
    }

    pub fn warm_copies(&self, volume: &Volume) -> Vec<WarmCopyView> {
        let view = |(node, id): (NodeId, u64)| {
            let state = |node| self.observed.volumes.move_state(node, id, &volume.name);
            let (last_pause, problem) = match volume.owner.node.and_then(state) {
                Some(MoveState::Refreshing(Refresh { last_pause, problem, .. })) => {
                    (*last_pause, problem.clone())
                }
                Some(MoveState::Copying(CopyProgress { total_bytes: total @ 1.., done_bytes, .. })) => (
                    Duration::ZERO,
                    format!("copying the volume: {} % complete", done_bytes.min(total) * 100 / total),
                ),
                Some(_) => (Duration::ZERO, "replication is about to start".to_owned()),
                None => {
                    (Duration::ZERO, "the node that holds the volume is not reporting its status".to_owned())
                }
            };
            let copied_at = self.observed.volumes.copied_at(node, id, &volume.name);
            let is_available = self.observed.fleet.session(node).is_some();
            let problem = match state(node) {
                _ if !is_available => "the node with the volume's standby copy is unreachable".to_owned(),
                // The failover to this copy failed.
                Some(MoveState::Failed(reason)) => reason.clone(),
                Some(_) | None => problem,
            };
            WarmCopyView { node, hostname: self.hostname(node), copied_at, last_pause, problem }
        };
        volume.active_copies().map(view).collect()
    }

    /// Returns the status message of a task that started after a failover to a warm copy.
    pub(super) fn failover_message(&self, task: &Task) -> Option<String> {
        let service = &self.store.service_record(task.service)?.service;
        let mut volumes = self.store.single_node_volumes(service.revisions.get(&task.revision)?);
        let (volume, take_over) = volumes.find_map(|volume| Some((volume, volume.failover?)))?;
        if !task.is_live()
            || task.created_at.since(take_over.at) > FAILOVER_NOTICE_PERIOD
            || task.node == take_over.from
        {
            return None;
        }
        let age = take_over.lost_at.since(take_over.copied_at).as_secs();
        let from = take_over.from.map(|node| self.hostname(node)).filter(|host| !host.is_empty());
        let when = from.map_or_else(String::new, |host| format!(" when {host} was lost"));
        Some(format!("failed over to a warm copy of volume {} that was {age} s old{when}", volume.name))
    }

    /// Returns the progress of a volume move, or `None` if the sending node has not reported any.
    pub(super) fn move_progress(&self, volume: &Volume) -> Option<CopyProgress> {
        let MoveState::Copying(progress) = self.observed.volumes.sender_progress(volume)? else {
            return None;
        };
        Some(*progress)
    }

    /// Returns the status message of a task whose volume is moving to another node.
    pub(super) fn move_message(&self, task: &Task) -> Option<String> {
        let service = &self.store.service_record(task.service)?.service;
        let mut volumes = self.store.single_node_volumes(service.revisions.get(&task.revision)?);
        let (volume, moving) = volumes.find_map(|volume| Some((volume, volume.moving.as_ref()?)))?;
        if volume.is_failing_over() {
            return Some(format!(
                "failing over to the warm (standby) copy of volume {} on {}",
                volume.name,
                self.hostname(moving.to)
            ));
        }
        let prefix = format!("volume {} is moving to {}", volume.name, self.hostname(moving.to));
        Some(match self.move_progress(volume) {
            _ if volume.is_in_transit() => format!("{prefix}: the task stops and restarts on that node"),
            Some(CopyProgress { round: 0, total_bytes, done_bytes, .. }) if total_bytes > 0 => {
                format!("{prefix}: {} % copied", done_bytes.min(total_bytes) * 100 / total_bytes)
            }
            Some(CopyProgress { round: 1.., .. }) => format!("{prefix}: copying recent changes"),
            Some(_) | None => prefix,
        })
    }
}
