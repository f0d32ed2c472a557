//! The last phase of a run. After the faults end, the cluster must match its specs within 30 s, and then stay that way
//! without further log entries.

mod mismatch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{AnyResponse, ListNodes, ListServices, ListTasks, RemoveService, Request};
use swarm_model::{
    DesiredState, MountKind, Node, NodeId, Service, ServiceSpec, Task, UpdateOrder, UpdateState, Volume,
};

use super::checks::slots::update_order;
use super::specs;
use super::world::World;

/// The limit from the end of the faults until a leader responds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// This is well below the leader's sweep interval, because convergence must not depend on a sweep.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for updates to finish. Each slot without capacity takes ten minutes to fail, and again in the rollback.
const UPDATES_TIMEOUT: Duration = Duration::from_secs(150 * 60);
/// The limit for volume moves to finish or fail, and for their stale copies to be deleted.
const MOVES_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The longest restart delay, including jitter.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(6 * 60);
const QUIET_PERIOD: Duration = Duration::from_secs(60);
/// One round of rebalancing. It is longer than the time for which the scheduler avoids a node that was down.
const REBALANCE_ROUND: Duration = Duration::from_secs(40);
const MAX_REBALANCE_ROUNDS: u32 = 12;

impl World {
    pub fn run_final_phase(&mut self) {
        self.end_all_faults();
        if !self.run_until(LEADER_TIMEOUT, |world| world.leader().is_some()) {
            return self.fail_check("convergence", "nobody leads".to_owned());
        }
        // The operator's last requests may still take effect.
        self.run_for(Duration::from_secs(5));
        self.repoint_stranded_nodes();
        if !self.finish_workload() {
            return;
        }
        self.deploy_final_stack(LEADER_TIMEOUT);
        if let Err(text) = self.remove_unstable_services() {
            return self.fail_check("convergence", text);
        }
        if !self.converge() {
            return;
        }
        if !self.run_until(UPDATES_TIMEOUT, |world| world.updating_service().is_none()) {
            let (name, details) =
                (self.describe_pending_update().unwrap_or_default(), self.waiting_task_messages());
            return self.fail_check("convergence", format!("the update of {name} does not end; {details}"));
        }
        self.await_stacks();
        if !self.run_until(MOVES_TIMEOUT, |world| world.pending_volume_work().is_none()) {
            let text = self.pending_volume_work().unwrap_or_default();
            return self.fail_check("convergence", text);
        }
        self.check_rebalancing();
        self.check_stays_quiet();
        if self.violation.is_none() && self.converge() {
            self.run_long_outage();
        }
    }

    /// Runs until the cluster matches its specs. Returns `false` after a violation.
    pub fn converge(&mut self) -> bool {
        // Reports the most frequent mismatch as the cause, because the last mismatch may only be a task that is moving.
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        let converged = self.run_until(CONVERGENCE_TIMEOUT, |world| {
            let mismatch = world.find_mismatch();
            let converged = mismatch.is_none();
            mismatch.into_iter().for_each(|text| *counts.entry(text).or_default() += 1);
            converged
        });
        if !converged {
            let details = self.waiting_task_messages();
            let mismatch = counts.into_iter().max_by_key(|(_, times)| *times).map(|(text, _)| text);
            let mismatch = mismatch.unwrap_or_default();
            self.fail_check("convergence", format!("after {CONVERGENCE_TIMEOUT:?}: {mismatch}; {details}"));
        }
        converged
    }

    /// Checks that crowded tasks move one at a time, 30 s after nodes return, and then stay. A node on which tasks
    /// failed is avoided for five minutes.
    fn check_rebalancing(&mut self) {
        let mut imbalance = None;
        for _ in 0..MAX_REBALANCE_ROUNDS {
            let before = self.committed.applied;
            self.run_for(REBALANCE_ROUND);
            imbalance = self.find_imbalance(|service, node| !self.may_lack_memory(service, node));
            if imbalance.is_none() && self.committed.applied == before {
                return;
            }
        }
        if let Some(text) = imbalance {
            let details = self.node_messages();
            self.fail_check("spread", format!("{text}; {details}"));
        }
    }

    /// Returns the leader's status messages for all nodes that have one.
    fn node_messages(&mut self) -> String {
        let Some(Ok(AnyResponse::Nodes(nodes))) =
            self.request_with_retry(LEADER_TIMEOUT, &Request::query(ListNodes))
        else {
            return "nodes cannot be listed".to_owned();
        };
        let messages = nodes.iter().filter(|view| !view.message.is_empty());
        messages
            .map(|view| format!("{}: {}", view.node.engine.hostname, view.message))
            .collect::<Vec<_>>()
            .join("; ")
    }

    /// Describes a service that has at least two more tasks on one node than on another node with capacity.
    fn find_imbalance(&self, has_memory: impl Fn(&Service, &Node) -> bool) -> Option<String> {
        // Sidecars and their primary tasks are not rebalanced.
        let shares = |service: &Service| {
            let name = Some(service.spec.name.as_str());
            service.spec.primary_service().is_some()
                || self.committed.services.values().any(|it| it.spec.primary_service() == name)
        };
        let services =
            self.committed.services.values().filter(|service| can_rebalance(service) && !shares(service));
        services.into_iter().find_map(|service| {
            let tasks =
                || self.committed.tasks.values().filter(|task| task.service == service.id && task.is_live());
            let on = |node: &Node| tasks().filter(|task| task.node == Some(node.id)).count();
            let task = tasks().next().filter(|_| tasks().all(|task| self.is_task_running(task)))?;
            let nodes = || self.committed.nodes.values();
            let max_count = nodes().map(|node| on(node)).max()?;
            if nodes().any(|node| on(node) == max_count && !self.reports_volumes(node)) {
                return None;
            }
            let target = nodes().find(|node| {
                on(node) + 2 <= max_count
                    && self.fits_on_node(service, task, node)
                    && has_memory(service, node)
            })?;
            Some(format!(
                "{} has {max_count} tasks on one node and {} on {}",
                service.spec.name,
                on(target),
                target.engine.hostname
            ))
        })
    }

    /// Returns the leader's status messages for the tasks that have no node or are only prepared.
    pub fn waiting_task_messages(&mut self) -> String {
        let request = Request::query(ListTasks { service: None, node: None });
        let Some(Ok(AnyResponse::Tasks(tasks))) = self.request_with_retry(LEADER_TIMEOUT, &request) else {
            return "tasks cannot be listed".to_owned();
        };
        let waits = |task: &Task| task.node.is_none() || task.desired == DesiredState::Ready;
        let waiting = tasks.iter().filter(|view| waits(&view.task) && view.task.is_live());
        let messages =
            waiting.map(|view| format!("{}: {} {}", view.task.id, view.status.message, view.status.error));
        messages.collect::<Vec<_>>().join("; ")
    }

    /// Describes an unfinished volume move or an undeleted stale copy, if there is one. Ignores moves whose pause limit
    /// is too short to ever finish, and nodes without an agent, e.g. those that left but are still listed.
    fn pending_volume_work(&self) -> Option<String> {
        let has_agent =
            |node: NodeId| self.hosts.iter().any(|host| host.node == node && host.agent.is_some());
        let can_finish = |volume: &&Arc<Volume>| {
            volume.moving.as_ref().is_some_and(|moving| {
                let can_finish = moving.max_pause > Duration::from_secs(1);
                can_finish && has_agent(moving.to) && volume.owner.node.is_some_and(has_agent)
            })
        };
        let volumes = || self.committed.volumes.values();
        let moving = volumes().find(can_finish).map(|volume| format!("{volume:?} does not arrive"));
        moving.or_else(|| {
            // A stale copy is kept until a task runs with the new copy, and the new node may lack capacity for it.
            let waits = |volume: &Volume| {
                let mut waiting = self.committed.unfinished_tasks().filter(|task| task.node.is_none());
                let mounts =
                    |spec: &ServiceSpec| spec.task.container.volumes().any(|name| name == volume.name);
                waiting.any(|task| self.committed.spec_of(task).is_some_and(|spec| mounts(spec)))
            };
            let has_stale_copy = |volume: &&Arc<Volume>| {
                volume.moving.is_none() && volume.stale_copies.iter().any(|node| has_agent(*node))
            };
            let left = volumes()
                .filter(has_stale_copy)
                .find(|volume| volume.move_failure.is_some() || !waits(volume))?;
            Some(format!("{left:?} is still on other nodes"))
        })
    }

    fn updating_service(&self) -> Option<&Arc<Service>> {
        self.committed.services.values().find(|service| is_updating(service))
    }

    fn describe_pending_update(&self) -> Option<String> {
        let service = self.updating_service()?;
        let tasks: Vec<_> = self.committed.tasks.values().filter(|task| task.service == service.id).collect();
        let (spec, update) = (&service.spec, &service.update);
        let policies = (&spec.update, &spec.rollback);
        Some(format!("{} ({update:?} by {policies:?}): {}", spec.name, self.describe_tasks(&tasks)))
    }

    fn check_stays_quiet(&mut self) {
        // Lets remaining work finish, such as the cleanup of old task records.
        self.run_for(Duration::from_secs(5));
        let mut before = self.committed.applied;
        self.run_for(QUIET_PERIOD);
        if self.committed.applied != before {
            // The leader's sweep deletes expired records once a minute. The second period must find none to delete.
            before = self.committed.applied;
            self.run_for(QUIET_PERIOD);
        }
        if self.violation.is_some() {
            return;
        }
        // A task that waits for capacity eventually times out, which may happen during this period.
        let waits = self.committed.tasks.values().any(|task| task.is_live() && task.node.is_none());
        if self.committed.applied != before && !waits {
            let entries = self.committed.applied - before;
            return self.fail_check("quiet", format!("{entries} entries were written in a quiet minute"));
        }
        if let Some(mismatch) = self.find_mismatch() {
            return self.fail_check("quiet", mismatch);
        }
        let left =
            self.committed.tasks.values().find(|task| !self.committed.services.contains_key(&task.service));
        if let Some(task) = left {
            return self
                .fail_check("quiet", format!("task {} is left of a service that was removed", task.id));
        }
        for text in self.operator.history.check_removed(&self.committed) {
            self.fail_check("acknowledged writes", text);
        }
        self.compare_all_stores();
        if !waits && self.committed.volumes.values().all(|volume| volume.moving.is_none()) {
            if self.may_have_outdated_peaks() && self.find_imbalance(|_, _| true).is_some() {
                self.forget_memory_peaks();
            }
            self.run_drill();
        }
    }

    /// Restarts the leader. A peak that only it remembers may delay a move, which a later leader then rightly makes, so
    /// the cluster is not idle before that.
    fn forget_memory_peaks(&mut self) {
        let Some(leader) = self.leader().filter(|it| !self.managers[*it].disk.is_damaged()) else { return };
        self.log("the leader restarts to forget its memory peaks");
        self.crash_manager(leader);
        self.start_manager(leader);
        self.run_for(2 * QUIET_PERIOD);
        if let Some(mismatch) = self.find_mismatch() {
            self.fail_check("quiet", mismatch);
        }
    }

    pub fn compare_all_stores(&mut self) {
        for manager in 0..self.managers.len() {
            let Some(process) = &self.managers[manager].process else { continue };
            let applied = process.core.applied_state().applied_index();
            if applied != self.committed.applied {
                let text = format!("manager {manager} applied {applied} of {}", self.committed.applied);
                return self.fail_check("equal stores", text);
            }
            if let Some(text) = self.checks.compare_stores(manager, &process.core) {
                return self.fail_check("equal stores", text);
            }
        }
    }

    /// Removes the services that may crash or stop restarting, because they have no final state that could be required.
    fn remove_unstable_services(&mut self) -> Result<(), String> {
        let send = |world: &mut Self, request: &Request| {
            world
                .request_with_retry(LEADER_TIMEOUT, request)
                .ok_or_else(|| format!("no answer to {request:?}"))
        };
        let Ok(AnyResponse::Services(services)) = send(self, &Request::query(ListServices))? else {
            return Err("services cannot be listed".to_owned());
        };
        for view in services.iter().filter(|view| !specs::is_steady(&view.service.spec)) {
            // A service whose removal was requested before the faults ended may be gone by now.
            let _ = send(self, &Request::command(RemoveService(view.service.id.to_string())))?;
        }
        Ok(())
    }
}

fn is_updating(service: &Service) -> bool {
    let state = service.update.as_ref().map(|update| update.state);
    matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted))
}

/// Whether the service's tasks may be moved: no update, data, kept files or stop-first order prevents it.
fn can_rebalance(service: &Service) -> bool {
    let state = service.update.as_ref().map(|update| update.state);
    matches!(state, None | Some(UpdateState::Completed | UpdateState::RollbackCompleted))
        && update_order(&service.spec, &service.spec.update) == UpdateOrder::StartFirst
        && !service.spec.task.restart.in_place
        && service.spec.task.container.mounts.iter().all(|mount| mount.read_only || is_tmpfs(&mount.kind))
}

fn is_tmpfs(kind: &MountKind) -> bool {
    matches!(kind, MountKind::Tmpfs { .. })
}
