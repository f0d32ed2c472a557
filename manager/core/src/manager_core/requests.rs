//! Processes requests at the end of a batch: commands are admitted and proposed, and queries wait for a ReadIndex.

use std::mem::take;
use std::sync::Arc;

use swarm_model::{NodeState, Principal, STATE_FORMAT, Scope};

use crate::admission::{Admission, AdmissionDecision, AdmittedCommand, AnyCommand, CommandSubject};
use crate::api::Request;
use crate::consensus::ProposeError;
use crate::interface::{CloseReason, Effect, Event, RequestId};
use crate::leader::{drain_moves, gated_feature_error};
use crate::manager_core::ManagerCore;
use crate::manager_core::pending_proposals::ProposalOrigin;
use crate::manager_core::reads::PendingRead;
use crate::observed::volumes::ObservedVolumes;
use crate::overview::{OverviewCache, deployment_warnings};
use crate::queries::{AnyResponse, QueryInput, file_view, network_view, stack_view};
use crate::store::format_versions::{GatedFeature, strip_unsupported};
use crate::store::{Action, Payload, Store};
use crate::views::{ApiError, DeploymentView, LeaderView, LocalManagerState, lookup};

/// The API requests not served yet. Some wait until a new leader has applied all committed entries.
#[derive(Default)]
pub(super) struct Inbox {
    pub commands: Vec<QueuedCommand>,
    /// The queries, each with a flag for whether a follower may serve it.
    queries: Vec<(RequestId, PendingRead, bool)>,
    /// The requests for this manager's local state.
    local_state_requests: Vec<RequestId>,
}

pub(super) struct QueuedCommand {
    id: RequestId,
    caller: Principal,
    pub command: AnyCommand,
}

impl Inbox {
    pub fn enqueue(&mut self, id: RequestId, caller: Principal, request: Request) {
        match request {
            Request::Command(command) => self.commands.push(QueuedCommand { id, caller, command }),
            Request::Query { query, is_replicated } => {
                self.queries.push((id, PendingRead::Query(query, caller.scope().cloned()), is_replicated));
            }
            Request::LocalState => self.local_state_requests.push(id),
        }
    }
}

impl ManagerCore {
    pub(super) fn serve_inbox(&mut self, effects: &mut Vec<Effect>) {
        self.serve_local_state(effects);
        if self.inbox.commands.is_empty() && self.inbox.queries.is_empty() {
            return;
        }
        if !self.consensus.is_initialised() && !self.bootstrap_if_requested(effects) {
            return self.reject_inbox(&lookup::no_cluster_error(), effects);
        }
        if !self.consensus.is_leader() {
            return self.serve_as_follower(effects);
        }
        if self.leader.is_none() || self.consensus.is_transferring_leader() {
            // The requests wait briefly: this leader is still applying earlier entries, or is transferring leadership.
            return;
        }
        let queries = take(&mut self.inbox.queries).into_iter();
        let mut reads: Vec<_> = queries.map(|(id, query, _)| (id, query)).collect();
        // While a batch of writes is being committed, the next batch accumulates. The commit event ends the wait.
        if !self.is_batching_writes() {
            for queued in take(&mut self.inbox.commands) {
                let id = queued.id;
                let unchanged = self.serve_command(queued, effects);
                reads.extend(unchanged.map(|result| (id, PendingRead::CommandResult(Box::new(result)))));
            }
        }
        self.start_reads(reads);
    }

    /// Serves the requests for this manager's own copy of the cluster state, which need no leader.
    fn serve_local_state(&mut self, effects: &mut Vec<Effect>) {
        for id in take(&mut self.inbox.local_state_requests) {
            let applied = self.store.applied_index();
            let state = LocalManagerState {
                capture: self.store.capture(self.consensus.term_at(applied)),
                uncommitted_entries: self.consensus.last_index().saturating_sub(applied),
                term: self.consensus.term(),
                leader: self.consensus.leader(),
                voters: self.raft_status.membership.voters.clone(),
            };
            effects.push(Effect::Reply { id, result: Ok(state.into()) });
        }
    }

    fn serve_as_follower(&mut self, effects: &mut Vec<Effect>) {
        let leader = self.consensus.leader();
        if leader.is_some() {
            let queries = self.inbox.queries.extract_if(.., |(_, _, replicated)| *replicated);
            let reads = queries.map(|(id, query, _)| (id, query)).collect();
            self.start_reads(reads);
        }
        self.reject_inbox(&ApiError::NotLeader { leader }, effects);
    }

    pub(super) fn reject_inbox(&mut self, error: &ApiError, effects: &mut Vec<Effect>) {
        let Inbox { commands, queries, local_state_requests } = take(&mut self.inbox);
        let commands = commands.into_iter().map(|queued| queued.id);
        let ids = commands.chain(queries.into_iter().map(|(id, ..)| id)).chain(local_state_requests);
        effects.extend(ids.map(|id| Effect::Reply { id, result: Err(error.clone()) }));
    }

    /// Admits and proposes a command. If nothing changes, returns its result, valid only once leadership is confirmed.
    fn serve_command(
        &mut self,
        queued: QueuedCommand,
        effects: &mut Vec<Effect>,
    ) -> Option<Result<AnyResponse, ApiError>> {
        let QueuedCommand { id, caller, command } = queued;
        match self.admit(&caller, command) {
            Ok(AdmissionDecision::Propose(admitted)) => {
                if let Err(error) = self.propose_write(id, &caller, admitted) {
                    effects.push(Effect::Reply { id, result: Err(error) });
                }
                None
            }
            Ok(AdmissionDecision::AlreadyDone(subject)) => {
                Some(self.build_response(&subject, caller.scope()))
            }
            Err(error) => Some(Err(error)),
        }
    }

    pub(super) fn admit(
        &mut self,
        by: &Principal,
        command: AnyCommand,
    ) -> Result<AdmissionDecision, ApiError> {
        self.with_admission(by, |admission| command.admit(admission))
    }

    pub(super) fn with_admission<T>(
        &mut self,
        caller: &Principal,
        operation: impl FnOnce(&mut Admission<'_>) -> T,
    ) -> T {
        let (leader, nothing) = (self.leader.as_ref(), ObservedVolumes::default());
        operation(&mut Admission {
            store: &self.store,
            committed_store: &self.store,
            now: self.now,
            caller,
            node_state: &|node| leader.map_or(NodeState::Unknown, |leader| leader.observed.fleet.state(node)),
            is_outdated: &|node| leader.is_some_and(|leader| leader.observed.is_outdated(node, &self.store)),
            programs_on_port: &|port| {
                leader.map_or_else(Vec::new, |leader| leader.observed.programs_on_port(port, &self.store))
            },
            task_status: &|task| Some(leader?.observed.tasks.get(task.id)?.status.clone()),
            has_started: &|task| leader.is_none_or(|leader| leader.observed.tasks.may_have_started(task)),
            try_placement: &|stack, store| {
                leader.map_or_else(Vec::new, |leader| {
                    deployment_warnings(
                        stack,
                        caller.scope().is_some(),
                        store,
                        (&leader.observed, leader.planner.state()),
                        self.now,
                    )
                })
            },
            volume_reports: leader.map_or(&nothing, |leader| &leader.observed.volumes),
            raft_status: &self.raft_status,
            claims: &self.pending_writes.claims,
            is_stack_part: false,
            random_id: &mut || self.id_generator.next_id(),
        })
    }

    fn propose_write(
        &mut self,
        id: RequestId,
        by: &Principal,
        admitted: AdmittedCommand,
    ) -> Result<(), ApiError> {
        let AdmittedCommand { actions, claims, subject } = admitted;
        let (payload, gated_features) = self.compatible_payload(by, actions);
        if let (Some(feature), Some(leader)) = (gated_features.first(), &self.leader) {
            return Err(gated_feature_error(&leader.observed, *feature, &self.store));
        }
        let proposal = self.consensus.propose(payload.encode()).map_err(|error| match error {
            ProposeError::NotLeader => ApiError::NotLeader { leader: self.consensus.leader() },
            ProposeError::Busy => ApiError::Unavailable(
                "too many changes are waiting to be written to the managers' disks; nothing was \
                 changed, retry the command"
                    .to_owned(),
            ),
        })?;
        self.pending_writes
            .add(proposal, ProposalOrigin::Request { id, subject, claims, scope: by.scope().cloned() });
        Ok(())
    }

    /// Proposes actions on behalf of the manager itself.
    pub(super) fn propose(&mut self, actions: Vec<Action>) -> Result<u64, ProposeError> {
        let (payload, _) = self.compatible_payload(&Principal::Manager, actions);
        self.consensus.propose(payload.encode())
    }

    /// Builds a log entry that every manager can read. Also returns the features left out for being too new.
    fn compatible_payload(&self, by: &Principal, actions: Vec<Action>) -> (Payload, Vec<GatedFeature>) {
        let mut payload = Payload { at: self.now, by: by.actor().cloned(), actions };
        let format = self.store.cluster().map_or(STATE_FORMAT, |cluster| cluster.format);
        let gated_features =
            if format < STATE_FORMAT { strip_unsupported(&mut payload, format) } else { Vec::new() };
        (payload, gated_features)
    }

    /// Proposes the leader's plan as one entry. Only one plan is in flight; changes meanwhile go into the next plan.
    pub(super) fn propose_plan(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let downtime = leader.shutdowns.downtime_actions(&leader.observed, &self.store);
        let mut reported = leader.registrations.description_actions();
        leader.observed.volumes.check_node_wait(&self.store);
        reported.extend(leader.observed.volumes.copy_actions());
        let outdated = leader.dispatcher.outdated_node_actions(self.now);
        let actions = leader.plan_actions(
            &self.store,
            &self.pending_writes.claims,
            self.now,
            &mut self.id_generator,
            &mut self.change_tracker,
        );
        // Node downtime is proposed first, so that the log records it before the task changes that it causes.
        if !downtime.is_empty() && self.propose(downtime.clone()).is_err() {
            self.leader.iter_mut().for_each(|leader| leader.shutdowns.retry_downtime_actions(&downtime));
        }
        if !reported.is_empty()
            && self.propose(reported).is_ok()
            && let Some(leader) = &mut self.leader
        {
            leader.registrations.descriptions_proposed();
            leader.observed.volumes.clear_copy_actions();
        }
        if !outdated.is_empty() && self.propose(outdated.clone()).is_ok() {
            self.leader.iter_mut().for_each(|it| it.dispatcher.outdated_nodes_proposed(&outdated));
        }
        if actions.is_empty() {
            return;
        }
        match self.propose(actions) {
            Ok(proposal) => self.pending_writes.add(proposal, ProposalOrigin::Plan),
            Err(_) => self.leader.iter_mut().for_each(|it| it.planner.revert_plan(&it.observed, &self.store)),
        }
    }

    /// Proposes moving volumes off nodes whose drain includes their data, as `volume move` would.
    pub(super) fn propose_volume_moves(&mut self) {
        let moves = self.leader.as_mut().map(|leader| drain_moves(&mut leader.observed, &self.store));
        for command in moves.into_iter().flatten() {
            if let Ok(decision) = self.admit(&Principal::Manager, command.into()) {
                self.propose_internal(decision);
            }
        }
    }

    /// Proposes a decision of the leader itself. If the proposal fails, the next check sees the same state and retries.
    pub(super) fn propose_internal(&mut self, decision: AdmissionDecision) {
        if let AdmissionDecision::Propose(AdmittedCommand { actions, claims, .. }) = decision
            && let Ok(proposal) = self.propose(actions)
        {
            self.pending_writes.add(proposal, ProposalOrigin::Internal { claims });
        }
    }

    pub(super) fn build_response(
        &mut self,
        subject: &CommandSubject,
        scope: Option<&Arc<Scope>>,
    ) -> Result<AnyResponse, ApiError> {
        // Images and operators refer to no other object, and admission has checked the caller's access to them.
        let is_standalone = matches!(
            subject,
            CommandSubject::Nothing | CommandSubject::Image(_) | CommandSubject::Operator(_)
        );
        let store = &self.store_for(scope.filter(|_| !is_standalone));
        let view = self.leader_view(store)?;
        let gone = |what: &str| {
            ApiError::FailedPrecondition(format!("the {what} was removed by a concurrent request"))
        };
        Ok(match subject {
            CommandSubject::Nothing => ().into(),
            CommandSubject::Cluster => view.cluster().ok_or_else(lookup::no_cluster_error)?.into(),
            CommandSubject::Node(id) => view.node(store.node(*id).ok_or_else(|| gone("node"))?).into(),
            CommandSubject::Service(id) => {
                view.service(store.service(*id).ok_or_else(|| gone("service"))?).into()
            }
            CommandSubject::UpdatedService { service, warnings } => {
                let service = store.service(*service).ok_or_else(|| gone("service"))?;
                crate::views::ServiceView { warnings: warnings.clone(), ..view.service(service) }.into()
            }
            CommandSubject::Image(name) => store.image(name).cloned().ok_or_else(|| gone("image"))?.into(),
            CommandSubject::Volume(name) => {
                let registered = store.volume(name).map(|volume| view.volume(volume));
                let found = registered.or_else(|| view.unregistered_volumes(|other| other == name).pop());
                found.ok_or_else(|| gone("volume"))?.into()
            }
            CommandSubject::Network(id) => {
                network_view(store, store.network(*id).ok_or_else(|| gone("network"))?).into()
            }
            CommandSubject::Operator(id) => {
                store.operators().account(*id).cloned().ok_or_else(|| gone("operator"))?.into()
            }
            CommandSubject::Deployment { stack, changes, warnings, reruns } => DeploymentView {
                reruns: reruns.clone(),
                stack: store.stack(stack).map(|stack| stack_view(store, stack)),
                changes: changes.clone(),
                warnings: warnings.clone(),
            }
            .into(),
            CommandSubject::File(_, id) => {
                file_view(store, store.file(*id).ok_or_else(|| gone("secret or config"))?).into()
            }
        })
    }

    pub(super) fn query_input<'a>(
        &'a self,
        store: &'a Store,
        overview: Option<&'a OverviewCache>,
    ) -> QueryInput<'a> {
        let leader = self.leader_view(store);
        let table_progress = Box::new(|node| self.leader.as_ref()?.dispatcher.table_progress(node));
        let sequence = self.change_tracker.sequence();
        QueryInput { store, leader, table_progress, sequence, now: self.now, overview }
    }

    pub(super) fn refresh_overview(&mut self) {
        let mut overview = self.overview.take().unwrap_or_default();
        if let Ok(view) = self.leader_view(&self.store) {
            overview.refresh(&view, self.now);
            self.overview = Some(overview);
        }
    }

    pub(super) fn leader_view<'a>(&'a self, store: &'a Store) -> Result<LeaderView<'a>, ApiError> {
        match &self.leader {
            Some(leader) => Ok(leader.view(store, &self.raft_status, self.config.raft_id)),
            None => Err(ApiError::NotLeader { leader: self.consensus.leader() }),
        }
    }

    /// Rejects requests and sessions after the manager has stopped, so that each still gets a response.
    pub(super) fn reject_event(&mut self, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Request { id, .. } => effects.push(Effect::Reply { id, result: Err(stopped_error()) }),
            Event::SessionOpened { session, .. } | Event::MachineClaim { session, .. } => {
                effects.push(Effect::CloseSession { session, reason: CloseReason::Stopped });
            }
            Event::Wakeup
            | Event::Raft { .. }
            | Event::RaftSnapshot { .. }
            | Event::PeerLost { .. }
            | Event::StepDown
            | Event::Persisted { .. }
            | Event::PersistFailed
            | Event::Checkpointed { .. }
            | Event::SessionMessage { .. }
            | Event::SessionClosed { .. }
            | Event::CertificateExpired { .. }
            | Event::WorkFinished { .. }
            | Event::MemoryReported { .. }
            | Event::CpuReported { .. } => {}
        }
    }
}

pub(super) fn stopped_error() -> ApiError {
    ApiError::Unavailable(
        "this manager has stopped because it cannot read or write its Raft log; see its swarmd log \
         for the cause"
            .to_owned(),
    )
}
