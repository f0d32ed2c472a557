//! Simulates leases on shared storage. Checks that two hosts never write for one slot, whatever the managers decide.

use std::sync::Arc;
use std::time::Duration;

use swarm_agent_core::{Event, Operation, StartFailure, TaskFile};
use swarm_manager_core::api::{AnyResponse, ApiError, RenewLeases, Request};
use swarm_manager_core::interface::{Event as ManagerEvent, RequestId};
use swarm_model::{Assignment, LEASE_DURATION, Principal, TaskId, Timestamp};

use super::world::{SimEvent, World};

/// These three durations match the agent's shell.
const RENEW_INTERVAL: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long writes that are in progress can continue after a lease expires.
const MAX_OVERRUN_MILLIS: u64 = 2_000;

/// A host's pending request to renew the leases of its tasks.
#[derive(Debug)]
pub struct LeaseRequest {
    host: usize,
    boot: u32,
    manager: usize,
    sent_at: Timestamp,
}

/// A task that waits for its first lease before it starts.
#[derive(Debug)]
pub struct PendingStart {
    assignment: Arc<Assignment>,
    files: Vec<TaskFile>,
    since: Timestamp,
}

impl World {
    /// Returns `None` for the start of a fenced task without a lease. Returns any other operation unchanged.
    pub fn defer_until_leased(&mut self, host: usize, operation: Operation) -> Option<Operation> {
        match operation {
            Operation::Start(assignment, files) if assignment.is_fenced => {
                let start = PendingStart { assignment, files, since: self.now };
                self.hosts[host].agent.as_mut()?.pending_starts.insert(start.assignment.task, start);
                self.request_leases(host);
                None
            }
            other => Some(other),
        }
    }

    pub fn renew_leases(&mut self, host: usize) {
        let agent = self.hosts[host].agent.as_ref();
        let waits = agent.is_some_and(|agent| !agent.pending_starts.is_empty());
        self.request_leases(host);
        self.fail_overdue_starts(host);
        self.schedule(if waits { RETRY_DELAY } else { RENEW_INTERVAL }, SimEvent::RenewLeases { host });
    }

    fn request_leases(&mut self, host: usize) {
        let it = &self.hosts[host];
        let Some(agent) = it.agent.as_ref().filter(|_| it.paused_until <= self.now) else { return };
        let running = it.runtime.running().filter(|container| container.assignment.is_fenced);
        let tasks: Vec<TaskId> = running
            .map(|container| container.assignment.task)
            .chain(agent.pending_starts.keys().copied())
            .collect();
        let reached =
            |manager: &usize| self.managers[*manager].process.is_some() && self.is_connected(host, *manager);
        let managers: Vec<usize> = (0..self.managers.len()).filter(reached).collect();
        let (node, boot) = (it.node, it.boot);
        let Some(manager) = self.rngs.get("leases").pick(&managers).copied().filter(|_| !tasks.is_empty())
        else {
            return;
        };
        let id = self.operator.next_request_id();
        self.lease_requests.insert(id, LeaseRequest { host, boot, manager, sent_at: self.now });
        let (incarnation, request) =
            (self.managers[manager].incarnation, Request::query(RenewLeases { node, tasks }));
        let event = ManagerEvent::Request { id, caller: Principal::Manager, request };
        self.notify_manager(manager, incarnation, event);
    }

    /// Handles the response to a lease request. Returns `false` if the response belongs to another request.
    pub fn handle_lease_response(&mut self, id: RequestId, result: &Result<AnyResponse, ApiError>) -> bool {
        let Some(request) = self.lease_requests.remove(&id) else { return false };
        let LeaseRequest { host, boot, manager, sent_at } = request;
        let it = &self.hosts[host];
        let arrives = it.boot == boot && it.agent.is_some() && self.is_connected(host, manager);
        if let (true, Ok(AnyResponse::Leases(tasks))) = (arrives, result) {
            // The host's clock may be up to 2% slow, which extends the lease.
            let duration =
                LEASE_DURATION + LEASE_DURATION * self.rngs.get("leases").in_range(0..3) as u32 / 100;
            for task in tasks {
                self.apply_lease(host, *task, sent_at + duration);
            }
        }
        true
    }

    fn apply_lease(&mut self, host: usize, task: TaskId, until: Timestamp) {
        if until <= self.now {
            return;
        }
        let start = self.hosts[host].agent.as_mut().and_then(|agent| agent.pending_starts.remove(&task));
        let (boot, incarnation) = (self.hosts[host].boot, self.hosts[host].incarnation);
        let has_started = start.is_some();
        if let Some(PendingStart { assignment, files, .. }) = start {
            let local = self.hosts[host].agent.as_ref().map_or(self.now, |agent| agent.clock.local(self.now));
            let deferred = self.hosts[host].runtime.operate(local, Operation::Start(assignment, files));
            self.schedule_deferred(host, incarnation, deferred);
        }
        let runtime = &mut self.hosts[host].runtime;
        let Some(container) = runtime.containers.get_mut(&task).filter(|it| it.is_running()) else { return };
        container.leased_until = container.leased_until.max(until);
        let starts_writing = std::mem::take(&mut container.is_frozen) || has_started;
        let slot = (container.assignment.service, container.assignment.slot);
        let late = Duration::from_millis(self.rngs.get("leases").in_range(0..MAX_OVERRUN_MILLIS));
        self.schedule_at(until + late, SimEvent::LeaseExpires { host, boot, task });
        let others = (0..self.hosts.len()).filter(|other| *other != host && starts_writing);
        let writes = |other: &usize| {
            let mut fenced =
                self.hosts[*other].runtime.running().filter(|it| it.assignment.is_fenced && !it.is_frozen);
            fenced.any(|it| (it.assignment.service, it.assignment.slot) == slot)
        };
        if let Some(other) = others.into_iter().find(writes) {
            self.fail_check("leases", format!("host {host} writes for task {task} while host {other} does"));
        }
    }

    /// Freezes the container as the shim would, unless its lease was renewed.
    pub fn expire_lease(&mut self, host: usize, boot: u32, task: TaskId) {
        if self.hosts[host].boot != boot {
            return;
        }
        if let Some(container) = self.hosts[host].runtime.containers.get_mut(&task)
            && container.leased_until <= self.now
        {
            container.is_frozen = true;
        }
    }

    fn fail_overdue_starts(&mut self, host: usize) {
        let (now, incarnation) = (self.now, self.hosts[host].incarnation);
        let Some(agent) = &mut self.hosts[host].agent else { return };
        let late =
            agent.pending_starts.extract_if(.., |_, start| now.since(start.since) >= FIRST_LEASE_TIMEOUT);
        for task in late.map(|(task, _)| task).collect::<Vec<_>>() {
            let result = Err(StartFailure::Failed("no lease".to_owned()));
            self.notify_agent(host, incarnation, Event::Started { task, result });
        }
    }
}
