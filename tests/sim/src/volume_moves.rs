//! Simulates the agent shell's part of volume moves. A transfer needs both agents and their network throughout.

use std::time::Duration;

use swarm_agent_core::{Event, MoveFailure, Operation};
use swarm_model::{AgentMessage, CopyProgress, MoveKey, NodeId, NodeVolumes, VolumeSize};

use super::streams::ToManager;
use super::world::{SimEvent, World};

/// An agent's role in a volume move or warm copy. It is lost when the agent's process exits.
#[derive(Debug, Clone, Copy)]
pub enum Transfer {
    /// `caller` is the host and incarnation of the sending agent; `None` until a sender connects.
    Receiving {
        caller: Option<(usize, u32)>,
    },
    Sending {
        to: NodeId,
        round: u32,
        is_last_round: bool,
    },
    /// This host stores a warm copy that the node `from` sends.
    HoldingCopy {
        from: NodeId,
    },
    RefreshingCopy {
        to: NodeId,
        epoch: u64,
    },
}

impl World {
    /// Performs or starts a volume operation and returns `None`. Returns any other operation unchanged.
    pub fn perform_volume_operation(&mut self, host: usize, operation: Operation) -> Option<Operation> {
        let latency = self.network.latency();
        match operation {
            Operation::ReceiveVolume { key, .. } => {
                self.start_transfer(host, key, Transfer::Receiving { caller: None })
            }
            Operation::SendVolume { key, to, .. } => {
                let transfer = Transfer::Sending { to, round: 0, is_last_round: false };
                self.start_transfer(host, key.clone(), transfer);
                self.schedule_copy_round(latency, host, key);
            }
            Operation::FinishSending(key) => {
                if let Some(Transfer::Sending { is_last_round, .. }) = self.transfer_mut(host, &key) {
                    *is_last_round = true;
                    self.schedule_copy_round(latency, host, key);
                }
            }
            Operation::CancelMove(key) => {
                self.finish_transfer(host, &key, Err(transient_failure("it was given up")))
            }
            Operation::DeleteVolume { volume, .. } => {
                self.delete_volume(host, &volume);
                let incarnation = self.hosts[host].incarnation;
                let event = Event::VolumeDeleted { volume, result: Ok(()) };
                self.schedule(latency, SimEvent::HostEvent { host, incarnation, event });
            }
            other => return self.perform_copy_operation(host, other),
        }
        None
    }

    /// Reports the host's volumes to the manager, in each new session and after each change.
    pub fn report_volumes(&mut self, host: usize) {
        let it = &mut self.hosts[host];
        let (Some(agent), names) = (&mut it.agent, it.runtime.volumes.keys()) else { return };
        let is_connected = matches!(agent.core.connection().link, swarm_agent_core::LinkState::Up { .. });
        if !is_connected
            || agent.reported_volumes.as_ref().is_some_and(|reported| reported.iter().eq(names.clone()))
        {
            return;
        }
        agent.reported_volumes = Some(names.clone().cloned().collect());
        let sizes =
            names.map(|name| (name.clone(), VolumeSize { bytes: 1 << 20, is_complete: true })).collect();
        self.send_to_manager(
            host,
            ToManager::Message(AgentMessage::Volumes(NodeVolumes { sizes, ..NodeVolumes::default() })),
        );
    }

    fn delete_volume(&mut self, host: usize, volume: &str) {
        let node = self.hosts[host].node;
        let owns =
            self.committed.volumes.get(volume).is_some_and(|it| !it.removed && it.owner.node == Some(node));
        let content = self.hosts[host].runtime.volumes.get(volume).copied();
        // Abandoned data may be deleted, even after its node has become the volume's owner again.
        let owns = owns && content.is_some() && self.checks.newest_content(volume) == content;
        let is_used = content.is_some_and(|content| self.is_writer(host, volume, content));
        self.hosts[host].runtime.volumes.remove(volume);
        self.hosts[host].runtime.warm_copies.retain(|key, _| key.volume != volume);
        self.log(&format!("host {host} deletes volume {volume}: {content:?}"));
        if owns || is_used {
            self.fail_check("volumes", format!("host {host} deletes volume {volume}, which lives there"));
        }
    }

    pub fn start_transfer(&mut self, host: usize, key: MoveKey, transfer: Transfer) {
        if let Some(agent) = &mut self.hosts[host].agent {
            agent.transfers.insert(key, transfer);
        }
    }

    pub fn transfer_mut(&mut self, host: usize, key: &MoveKey) -> Option<&mut Transfer> {
        self.hosts[host].agent.as_mut()?.transfers.get_mut(key)
    }

    pub fn schedule_copy_round(&mut self, after: Duration, host: usize, key: MoveKey) {
        let incarnation = self.hosts[host].incarnation;
        self.schedule(after, SimEvent::CopyRound { host, incarnation, key });
    }

    /// Performs the next round of a transfer, which may be the last.
    pub fn run_copy_round(&mut self, host: usize, incarnation: u32, key: MoveKey) {
        if self.hosts[host].incarnation != incarnation {
            return;
        }
        if let Some(Transfer::RefreshingCopy { to, epoch }) = self.transfer_mut(host, &key).copied() {
            return self.refresh_copy(host, key, to, epoch);
        }
        let Some(Transfer::Sending { to, round, is_last_round }) = self.transfer_mut(host, &key).copied()
        else {
            return;
        };
        let other = self.hosts.iter().position(|it| it.node == to && it.agent.is_some());
        let Some(other) = other.filter(|other| self.receiver_accepts(host, incarnation, *other, &key)) else {
            return self.finish_transfer(host, &key, Err(transient_failure("connection refused")));
        };
        if is_last_round {
            return self.finish_copy(host, other, &key);
        }
        if let Some(Transfer::Sending { round, .. }) = self.transfer_mut(host, &key) {
            *round += 1;
        }
        let duration = self.network.latency() * 10;
        let last_round_time = (round > 1).then_some(duration);
        let progress =
            CopyProgress { round, total_bytes: 1 << 20, done_bytes: 0, last_round_time, is_ready: round > 2 };
        self.notify_agent(host, incarnation, Event::CopyProgressed { key: key.clone(), progress });
        self.schedule_copy_round(duration, host, key);
    }

    /// Whether the receiving agent is reachable and accepts data from this process of the sender.
    fn receiver_accepts(&mut self, host: usize, incarnation: u32, other: usize, key: &MoveKey) -> bool {
        let passes = self.network.reaches(host, other) && self.network.reaches(other, host);
        let Some(Transfer::Receiving { caller }) = self.transfer_mut(other, key) else { return false };
        let is_known = caller.is_none_or(|caller| caller == (host, incarnation));
        if passes && is_known {
            *caller = Some((host, incarnation));
        } else if !is_known {
            // The receiver was connected to an earlier process of the sender, so that connection breaks.
            self.finish_transfer(other, key, Err(transient_failure("connection reset")));
        }
        passes && is_known
    }

    fn finish_copy(&mut self, host: usize, other: usize, key: &MoveKey) {
        let volume = &key.volume;
        let content = self.hosts[host].runtime.volumes.get(volume).copied();
        if self.hosts[other].runtime.volumes.contains_key(volume) {
            let reason = MoveFailure::Permanent("it has a volume of this name already".to_owned());
            return self.finish_transfer(host, key, Err(reason));
        }
        self.log(&format!("host {host} has sent volume {volume} to host {other}: {content:?}"));
        self.hosts[other].runtime.volumes.extend(content.map(|content| (volume.clone(), content)));
        self.finish_transfer(other, key, Ok(()));
        // The receiver has the volume, even if the confirmation does not reach the sender.
        let is_confirmed = !self.rngs.get("move confirmations").per_mille(100);
        let result = if is_confirmed { Ok(()) } else { Err(transient_failure("connection reset")) };
        self.finish_transfer(host, key, result);
    }

    /// Removes a transfer and notifies the agent of its result. Does nothing if the transfer has already finished.
    pub fn finish_transfer(&mut self, host: usize, key: &MoveKey, result: Result<(), MoveFailure>) {
        let Some(agent) = &mut self.hosts[host].agent else { return };
        if agent.transfers.remove(key).is_some() {
            let (incarnation, after) = (self.hosts[host].incarnation, self.network.latency());
            let event = Event::MoveEnded { key: key.clone(), result };
            self.schedule(after, SimEvent::HostEvent { host, incarnation, event });
        }
    }

    /// Sometimes injects a fault after a move enters a new stage: at the source host, the target host or the leader.
    pub fn disturb_move(&mut self, volume: &str) {
        let Some(volume) = self.committed.volumes.get(volume).filter(|_| self.faults_enabled) else { return };
        let ends = [volume.owner.node, volume.moving.as_ref().map(|moving| moving.to)];
        let host = |node: Option<NodeId>| self.hosts.iter().position(|host| Some(host.node) == node);
        let hosts: Vec<usize> = ends.into_iter().filter_map(host).collect();
        let rng = &mut self.rngs.get("move faults").fork();
        let Some(host) = rng.pick(&hosts).copied() else { return };
        match rng.below(10) {
            0..=1 => {
                self.kill_agent(host);
                let after = rng.millis(5..2_000);
                self.schedule(after, SimEvent::StartAgent { host });
            }
            2 if self.hosts[host].is_powered_on && !self.hosts[host].is_removed => {
                self.power_off(host);
                let (after, boot) = (rng.millis(5..60_000), self.hosts[host].boot);
                self.schedule(after, SimEvent::SwitchOn { host, boot });
            }
            3..=4 => self.crash_leader(rng),
            _ => {}
        }
    }
}

pub fn transient_failure(text: &str) -> MoveFailure {
    MoveFailure::Transient(text.to_owned())
}
