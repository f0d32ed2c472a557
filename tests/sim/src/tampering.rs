//! Injects the deliberate bugs, except those in [`super::hidden_settings`], by altering the cores' effects and events.

use std::time::Duration;

use bytes::Bytes;
use prost011::Message as _;
use raft::eraftpb::{Message, MessageType};
use swarm_agent_core::Operation;
use swarm_manager_core::api::{
    AnyCommand, AnyQuery, AnyResponse, ApiError, GetService, PutImage, Request, UpdateService,
};
use swarm_manager_core::interface::{Checkpoint, Persist};
use swarm_model::{
    AgentMessage, AssignmentsDelta, DesiredState, ManagerMessage, MoveState, NetworkChange, NodeLossTimeouts,
    Registration, TaskState,
};

use super::disk::Disk;
use super::mutation::{Mutation, Mutator};
use super::world::{SimEvent, World};

/// How long a sync really takes after a mutation has reported it as finished.
const FALSE_SYNC_DELAY: Duration = Duration::from_millis(500);

impl World {
    pub fn tamper_disk(&mut self, manager: usize) {
        let disk = &mut self.managers[manager].disk;
        if self.mutator.triggers(Mutation::LoseLastEntry) {
            disk.lose_last_entry();
        }
        if self.mutator.is_active(Mutation::ForgetVote) {
            disk.forget_hard_state();
        }
        if self.mutator.is_active(Mutation::LoseObject) {
            disk.lose_object();
        }
        if self.mutator.is_active(Mutation::OverlookRot) {
            disk.ignore_corruption();
        }
        if self.mutator.is_active(Mutation::OverlookTear) {
            disk.accept_torn_record();
        }
    }

    /// Restarts the manager with an empty disk if that mutation is active. Returns whether it did so.
    pub fn tamper_disk_loss(&mut self, manager: usize) -> bool {
        let is_active = self.mutator.is_active(Mutation::ReturnWithEmptyDisk);
        if is_active {
            self.crash_manager(manager);
            self.managers[manager].disk = Disk::default();
            self.schedule(Duration::from_millis(5), SimEvent::StartManager { manager });
        }
        is_active
    }

    /// Returns how much later a sync finishes than is reported to the manager.
    pub fn tamper_sync(&self) -> Duration {
        if self.mutator.is_active(Mutation::AnswerPersistedEarly) { FALSE_SYNC_DELAY } else { Duration::ZERO }
    }

    pub fn tamper_checkpoint(&mut self, mut checkpoint: Checkpoint) -> Checkpoint {
        if self.mutator.is_active(Mutation::CheckpointLacksObject) {
            checkpoint.changed.pop();
        }
        if self.mutator.is_active(Mutation::CheckpointForgetsMembers) {
            checkpoint.conf_state = Bytes::new();
        }
        checkpoint
    }

    pub fn tamper_persist(&mut self, mut persist: Persist) -> Persist {
        if self.mutator.triggers(Mutation::AlterEntryOnDisk)
            && let Some(entry) = persist.entries.last_mut()
        {
            entry.data = alter_byte(&entry.data);
        }
        if self.mutator.triggers(Mutation::DropEntryOnDisk) && persist.entries.len() > 1 {
            persist.entries.remove(0);
        }
        persist
    }

    pub fn tamper_raft(&mut self, message: Bytes) -> Option<Bytes> {
        if self.mutator.is_active(Mutation::GrantEveryVote) {
            return Some(grant_vote(&message).unwrap_or(message));
        }
        // Only long messages contain log entries; heartbeats are short.
        if message.len() > 400 && self.mutator.triggers(Mutation::AlterEntryOnWire) {
            return Some(alter_byte(&message));
        }
        Some(message)
    }

    pub fn tamper_request(&mut self, mut request: Request) -> Request {
        self.mutator.hide_setting(&mut request);
        match &mut request {
            Request::Command(AnyCommand::AccessVolume(access))
                if self.mutator.is_active(Mutation::WakeDuringRestore) =>
            {
                access.hold = None
            }
            Request::Command(AnyCommand::DeployStack(deploy))
                if self.mutator.is_active(Mutation::RollBackWithoutBackups) =>
            {
                deploy.backups.clear()
            }
            _ => {}
        }
        if self.mutator.is_active(Mutation::IgnoreVersion)
            && let Request::Command(AnyCommand::UpdateService(UpdateService { service, version, .. })) =
                &mut request
            && let Some(stored) = self.committed.services.values().find(|it| it.id.to_string() == *service)
        {
            *version = stored.version;
        }
        request
    }

    /// Returns a forged response that bypasses the manager's core, if the active mutation produces one.
    pub fn forge_response(
        &mut self,
        manager: usize,
        request: &Request,
    ) -> Option<Result<AnyResponse, ApiError>> {
        if let Request::Command(AnyCommand::PutImage(PutImage(image))) = request
            && self.mutator.triggers(Mutation::AcknowledgeBeforeCommit)
            && self.managers[manager].leader_term.is_some()
        {
            let process = self.managers[manager].process.as_ref()?;
            let version = process.core.applied_state().applied_index() + 1;
            let image = swarm_model::Image { version, ..image.clone() };
            return Some(Ok(AnyResponse::Image(std::sync::Arc::new(image))));
        }
        if matches!(request, Request::Command(AnyCommand::HoldVolumes(_)))
            && self.mutator.is_active(Mutation::WakeDuringRestore)
        {
            return Some(Ok(().into()));
        }
        if let Request::Command(AnyCommand::DeployStack(deploy)) = request
            && self.mutator.is_active(Mutation::BlockPreviewName)
            && deploy.preview.is_some()
            && deploy
                .spec
                .volumes
                .iter()
                .any(|it| self.committed.volumes.get(&it.name).is_some_and(|it| it.removed))
        {
            return Some(Err(ApiError::FailedPrecondition("the volume is being removed".to_owned())));
        }
        if removes_service(request) && self.mutator.is_active(Mutation::AcknowledgeUndone) {
            return Some(Ok(().into()));
        }
        if matches!(request, Request::Query { query: AnyQuery::ListImages(_), .. })
            && self.managers[manager].leader_term.is_none()
            && self.mutator.is_active(Mutation::FollowerAnswersAtOnce)
        {
            let process = self.managers[manager].process.as_ref()?;
            return Some(Ok(AnyResponse::Images(process.core.applied_state().images().cloned().collect())));
        }
        None
    }

    pub fn tamper_response(
        &mut self,
        request: &Request,
        result: Result<AnyResponse, ApiError>,
    ) -> Result<AnyResponse, ApiError> {
        if self.mutator.is_active(Mutation::AnswerFromMemory)
            && let Request::Query { query: AnyQuery::GetService(GetService(service)), .. } = request
            && let Ok(response) = &result
        {
            match &self.mutator.cached_response {
                Some((cached, forged)) if cached == service => return Ok(forged.clone()),
                Some(_) if self.mutator.rng.per_mille(900) => {}
                Some(_) | None => self.mutator.cached_response = Some((service.clone(), response.clone())),
            }
        }
        let unknown = matches!(result, Err(ApiError::Unavailable(_)));
        if unknown && removes_service(request) && self.mutator.is_active(Mutation::AcknowledgeUnknown) {
            return Ok(().into());
        }
        result.map(|forged| self.mutator.restore_response(forged))
    }

    pub fn tamper_to_agent(
        &mut self,
        manager: usize,
        stream: u64,
        mut message: ManagerMessage,
    ) -> ManagerMessage {
        match &mut message {
            ManagerMessage::Mesh(delta)
                if delta.base.is_some() && self.mutator.triggers(Mutation::MeshLacksChange) =>
            {
                delta.ports.pop_first();
            }
            ManagerMessage::Networks(delta) if self.mutator.triggers(Mutation::NetworkLacksChange) => {
                for change in delta.networks.values_mut() {
                    if let NetworkChange::Rows { endpoints, services } = change {
                        endpoints.pop_first();
                        services.pop_first();
                    }
                }
            }
            ManagerMessage::Assignments(delta) => self.tamper_assignments(manager, stream, delta),
            ManagerMessage::ShutdownResponse(forged) if self.mutator.is_active(Mutation::LeaveAtOnce) => {
                forged.blocking_tasks.clear();
            }
            _ => {}
        }
        message
    }

    fn tamper_assignments(&mut self, manager: usize, stream: u64, delta: &mut AssignmentsDelta) {
        let Some(host) = self.streams.get(&stream).map(|stream| stream.host) else { return };
        let mutator = &mut self.mutator;
        if mutator.triggers(Mutation::DropAssignment) {
            delta.upsert.pop();
        }
        if mutator.triggers(Mutation::DropStop) {
            delta.upsert.retain(|it| it.desired <= DesiredState::Running);
            delta.remove.clear();
        }
        if mutator.is_active(Mutation::ShareData) {
            delta.upsert.iter_mut().for_each(|it| it.keeps_data = false);
        }
        if mutator.is_active(Mutation::RunTooEarly) {
            let waiting = delta.upsert.iter_mut().filter(|it| it.desired == DesiredState::Ready);
            waiting.for_each(|it| it.desired = DesiredState::Running);
        }
        if mutator.triggers(Mutation::StopUnasked)
            && let Some(running) = delta.upsert.iter_mut().find(|it| it.desired == DesiredState::Running)
        {
            running.desired = DesiredState::Shutdown;
        }
        mutator.replay_old_assignments(host, delta);
        if self.mutator.triggers(Mutation::SameAddress) {
            let taken = self.hosts[host].runtime.running().map(|it| it.assignment.address).next();
            if let (Some(assignment), Some(address)) = (delta.upsert.first_mut(), taken) {
                assignment.address = address;
            }
        }
        if self.mutator.triggers(Mutation::SameNetworkAddress) {
            let mut assignments = delta.upsert.iter_mut().filter(|it| !it.networks.is_empty());
            let (first, second) = (assignments.next(), assignments.next());
            if let (Some(first), Some(second)) = (first, second) {
                second.networks.clone_from(&first.networks);
            }
        }
        if self.mutator.triggers(Mutation::AssignTwice) {
            self.assign_elsewhere(manager, host, delta.upsert.clone());
        }
    }

    /// Adds the assignments to a message that is in transit from the same leader to another node.
    fn assign_elsewhere(&mut self, manager: usize, host: usize, assignments: Vec<swarm_model::Assignment>) {
        use super::streams::ToAgent;
        let other = self.streams.values_mut().find(|it| it.manager == manager && it.host != host);
        let Some(other) = other else { return };
        for (_, item) in &mut other.to_agent.queue {
            if let ToAgent::Message(ManagerMessage::Assignments(delta)) = item {
                return delta.upsert.extend(assignments);
            }
        }
    }

    pub fn tamper_operation(&mut self, operation: Operation) -> Operation {
        let no_op = Operation::CollectGarbage {
            discarded: Default::default(),
            images: std::collections::BTreeSet::new(),
            unused_retention: Duration::from_secs(3600),
        };
        match &operation {
            Operation::Stop(_) | Operation::Kill(_) if self.mutator.is_active(Mutation::IgnoreStops) => no_op,
            _ => operation,
        }
    }

    pub fn tamper_node_loss(&self, loss: Option<NodeLossTimeouts>) -> Option<NodeLossTimeouts> {
        let usual = loss.unwrap_or_default();
        if self.mutator.is_active(Mutation::HoldNobody) {
            Some(NodeLossTimeouts { mass_outage: usual.host, ..usual })
        } else {
            loss
        }
    }

    pub fn tamper_registration(&mut self, mut registration: Registration) -> Registration {
        if self.mutator.is_active(Mutation::RegisterNothing) {
            registration.statuses.clear();
        }
        if self.mutator.is_active(Mutation::LoseRestartNotice) {
            registration.shutdown_notice = None;
        }
        if self.mutator.is_active(Mutation::ClaimMemory) {
            registration.engine.resources.memory_bytes *= 4;
        }
        if self.mutator.is_active(Mutation::ClaimLabels) {
            registration.engine.labels.insert("zone".to_owned(), "even".to_owned());
        }
        registration
    }

    pub fn tamper_to_manager(&mut self, mut message: AgentMessage) -> Option<AgentMessage> {
        if self.mutator.is_active(Mutation::LoseHeartbeats) {
            return None;
        }
        if let AgentMessage::Heartbeat { shutdown_notice, .. } = &mut message
            && self.mutator.is_active(Mutation::LoseRestartNotice)
        {
            *shutdown_notice = None;
        }
        if let AgentMessage::Moves(moves) = &mut message
            && self.mutator.is_active(Mutation::CallMovedEarly)
        {
            for (key, state) in moves {
                if self.committed.volumes.get(&key.volume).is_some_and(|volume| volume.is_in_transit()) {
                    *state = MoveState::Sent;
                }
            }
        }
        if let AgentMessage::Statuses(statuses) = &mut message {
            let mutator = &mut self.mutator;
            if mutator.is_active(Mutation::SwallowEnds) {
                statuses.retain(|(_, status)| !status.state.is_final());
            }
            for (_, status) in statuses.iter_mut() {
                if mutator.is_active(Mutation::ReportRunning) && status.state == TaskState::Failed {
                    status.state = TaskState::Running;
                }
                if status.state == TaskState::Running && mutator.triggers(Mutation::ReportFailed) {
                    status.state = TaskState::Failed;
                }
            }
        }
        Some(message)
    }
}

impl Mutator {
    /// Stores an assignments delta and replays it later, as if it came from this leader or an earlier one.
    fn replay_old_assignments(&mut self, host: usize, delta: &mut AssignmentsDelta) {
        if !self.is_active(Mutation::ReplayAssignment) && !self.is_active(Mutation::ObeyDeposed) {
            return;
        }
        let Some(old) = self.old_assignments.get(&host) else {
            if !delta.upsert.is_empty() {
                self.old_assignments.insert(host, delta.clone());
            }
            return;
        };
        let old = old.upsert.clone();
        if self.triggers(Mutation::ReplayAssignment) {
            delta.upsert.extend(old);
        } else if self.is_active(Mutation::ObeyDeposed) && delta.base.is_none() {
            delta.upsert = old;
            self.old_assignments.remove(&host);
        }
    }
}

fn removes_service(request: &Request) -> bool {
    matches!(request, Request::Command(AnyCommand::RemoveService(_)))
}

/// Turns a rejected Raft vote into a granted vote. Returns `None` for any other message.
fn grant_vote(message: &Bytes) -> Option<Bytes> {
    let mut message = Message::decode(&message[..]).ok()?;
    let votes = [MessageType::MsgRequestVoteResponse, MessageType::MsgRequestPreVoteResponse];
    let is_rejected = votes.iter().any(|vote| message.msg_type == *vote as i32) && message.reject;
    message.reject = false;
    is_rejected.then(|| Bytes::from(message.encode_to_vec()))
}

fn alter_byte(bytes: &Bytes) -> Bytes {
    let mut altered = bytes.to_vec();
    let middle = altered.len() / 2;
    if let Some(byte) = altered.get_mut(middle) {
        *byte = byte.wrapping_add(1);
    }
    Bytes::from(altered)
}
