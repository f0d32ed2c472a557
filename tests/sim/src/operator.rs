//! The client side of the API. Requests are forwarded to the leader, and responses can be lost.

mod actions;

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::{AnyResponse, ApiError, Command, Request, TakeSnapshot};
use swarm_manager_core::interface::{Event, Publication, RequestId};
use swarm_model::{Principal, Timestamp};

use super::history::RequestHistory;
use super::world::{SimEvent, World};

/// The number of times that a request is forwarded to another manager before it counts as rejected.
const MAX_HOPS: u32 = 4;

#[derive(Debug, Default)]
pub struct Operator {
    pub history: RequestHistory,
    pending: BTreeMap<RequestId, PendingRequest>,
    /// The responses that a caller waits for.
    responses: BTreeMap<RequestId, Result<AnyResponse, ApiError>>,
    /// The requests of a script, each with its response once that has arrived. They are never forwarded.
    pub scripted: BTreeMap<RequestId, Option<Result<AnyResponse, ApiError>>>,
    next_request: u64,
    services_created: u32,
    /// When the operator last requested a promotion or demotion.
    pub roles_changed_at: Timestamp,
    /// The snapshot requests to new leaders. Their responses go to the checks, not to the operator.
    watches: BTreeMap<RequestId, usize>,
}

#[derive(Debug)]
struct PendingRequest {
    request: Request,
    manager: usize,
    hops: u32,
    awaited: bool,
    caller: Principal,
    /// The committed log index when the request was sent.
    sent_at: u64,
}

impl Operator {
    pub fn take_response(&mut self, id: RequestId) -> Option<Result<AnyResponse, ApiError>> {
        self.responses.remove(&id)
    }

    pub fn next_request_id(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }
}

impl World {
    /// Sends a command without waiting for its result.
    pub fn send_command(&mut self, command: impl Command) {
        self.send_request(Request::command(command), false);
    }

    /// Sends a request to a running manager. Returns `None` if there is none.
    pub fn send_request(&mut self, request: Request, awaited: bool) -> Option<RequestId> {
        self.send_request_as(Principal::Manager, request, awaited)
    }

    pub fn send_request_as(
        &mut self,
        caller: Principal,
        request: Request,
        awaited: bool,
    ) -> Option<RequestId> {
        // Skips managers that have just joined and have no state yet. Their shells would forward every request.
        let has_state = |manager: &usize| {
            let process = self.managers[*manager].process.as_ref();
            process.is_some_and(|process| process.core.applied_state().nodes().next().is_some())
        };
        let mut up: Vec<usize> = (0..self.managers.len()).filter(has_state).collect();
        if up.is_empty() {
            up.extend((0..self.managers.len()).find(|manager| self.managers[*manager].process.is_some()));
        }
        let manager = match self.leader().filter(|_| self.rngs.get("request targets").per_mille(700)) {
            Some(leader) => leader,
            None => *self.rngs.get("request targets").pick(&up)?,
        };
        let id = self.operator.next_request_id();
        self.operator.history.record_request(id, &request);
        self.operator.pending.insert(
            id,
            PendingRequest { request, manager, hops: 0, awaited, caller, sent_at: self.committed.applied },
        );
        let after = self.network.latency();
        self.schedule(after, SimEvent::DeliverRequest { manager, id });
        Some(id)
    }

    pub fn deliver_request(&mut self, manager: usize, id: RequestId) {
        let Some(pending) = self.operator.pending.get_mut(&id) else { return };
        if self.managers[manager].process.is_none() {
            return self.reject_request(id);
        }
        pending.manager = manager;
        let caller = pending.caller.clone();
        let request = pending.request.clone();
        if let Some(result) = self.forge_response(manager, &request) {
            return self.handle_response(manager, id, result);
        }
        let incarnation = self.managers[manager].incarnation;
        let request = self.tamper_request(request);
        self.notify_manager(manager, incarnation, Event::Request { id, caller, request });
    }

    /// Fails a request that had no effect.
    fn reject_request(&mut self, id: RequestId) {
        self.operator.history.record_rejection(id);
        self.finish_request(id, Err(ApiError::NotLeader { leader: None }));
    }

    fn finish_request(&mut self, id: RequestId, result: Result<AnyResponse, ApiError>) {
        if self.operator.pending.remove(&id).is_some_and(|pending| pending.awaited) {
            self.operator.responses.insert(id, result);
        }
    }

    pub fn handle_response(&mut self, manager: usize, id: RequestId, result: Result<AnyResponse, ApiError>) {
        if self.handle_lease_response(id, &result) || self.handle_overview_response(id, &result) {
            return;
        }
        if let Some(response) = self.operator.scripted.get_mut(&id) {
            *response = Some(result);
            return;
        }
        if let Some(watched) = self.operator.watches.remove(&id) {
            if let (true, Ok(AnyResponse::Snapshot(start))) = (watched == manager, result) {
                self.checks.leader_view.apply(start.changes);
            }
            return;
        }
        let Some(pending) = self.operator.pending.get_mut(&id) else { return };
        if let Err(ApiError::NotLeader { leader: Some(leader) }) = &result
            && pending.hops < MAX_HOPS
            && let Some(leader) = self.managers.iter().position(|it| it.is_member && it.raft_id == *leader)
            && self.network.reaches(manager, leader)
            && self.network.reaches(leader, manager)
        {
            pending.hops += 1;
            let after = self.network.latency();
            return self.schedule(after, SimEvent::DeliverRequest { manager: leader, id });
        }
        let request = pending.request.clone();
        let applied =
            self.managers[manager].process.as_ref().map(|it| it.core.applied_state().applied_index());
        let has_log_grown = applied > Some(pending.sent_at);
        match (&request, &result) {
            (Request::Command(command), Ok(response)) => {
                self.record_success(id, command, response, has_log_grown)
            }
            (Request::Command(_), Err(error)) => self.log(&format!("a command fails: {error:?}")),
            _ => {}
        }
        let result = self.tamper_response(&request, result);
        if let Err(text) = self.operator.history.record_result(id, &request, &result)
            && !self.workload.is_recovered
        {
            self.fail_check("history", text);
        }
        self.finish_request(id, result);
    }

    /// Fails the pending requests of a manager that exited. Each of them may or may not have taken effect.
    pub fn fail_pending_requests(&mut self, manager: usize) {
        let pending = self.operator.pending.iter().filter(|(_, pending)| pending.manager == manager);
        let lost: Vec<RequestId> = pending.map(|(id, _)| *id).collect();
        for id in lost {
            if self.tamper_unknown(id) {
                continue;
            }
            self.operator.history.record_unknown_outcome(id);
            self.finish_request(id, Err(ApiError::Unavailable("connection reset".to_owned())));
        }
    }

    /// For mutations: reports a removal with an unknown outcome as successful. Returns whether it did so.
    fn tamper_unknown(&mut self, id: RequestId) -> bool {
        let Some(pending) = self.operator.pending.get(&id) else { return false };
        let (manager, request) = (pending.manager, pending.request.clone());
        let unknown = Err(ApiError::Unavailable("connection reset".to_owned()));
        let reported = self.tamper_response(&request, unknown);
        let is_falsified = reported.is_ok();
        if is_falsified {
            self.handle_response(manager, id, reported);
        }
        is_falsified
    }

    /// Requests a snapshot from a new leader, so that the checks can follow the changes that it publishes.
    pub fn watch_leader(&mut self, manager: usize) {
        let id = self.operator.next_request_id();
        self.operator.watches.insert(id, manager);
        let incarnation = self.managers[manager].incarnation;
        let request = Request::query(TakeSnapshot { service: None, include_tasks: true });
        self.notify_manager(manager, incarnation, Event::Request { id, caller: Principal::Manager, request });
    }

    pub fn handle_publication(&mut self, manager: usize, publication: Publication) {
        if self.managers[manager].leader_term == Some(self.checks.leader_view.term())
            && let Err(text) = self.checks.leader_view.apply_checked(publication.changes, self.now)
            && !self.workload.is_recovered
        {
            self.fail_check("states rise", text);
        }
    }

    /// Retries a request until a leader returns a definite result. Returns `None` on a timeout or a violation.
    pub fn request_with_retry(
        &mut self,
        limit: Duration,
        request: &Request,
    ) -> Option<Result<AnyResponse, ApiError>> {
        let end = self.now + limit;
        while self.now < end && self.violation.is_none() {
            let Some(id) = self.send_request(request.clone(), true) else {
                self.run_for(Duration::from_millis(20));
                continue;
            };
            self.run_until(Duration::from_secs(5), |world| world.operator.responses.contains_key(&id));
            match self.operator.responses.remove(&id) {
                None | Some(Err(ApiError::NotLeader { .. } | ApiError::Unavailable(_))) => {
                    self.run_for(Duration::from_millis(50));
                }
                Some(response) => return Some(response),
            }
        }
        None
    }
}
