//! Simulates the agent shell's part of warm copies. Each copy is a snapshot of its volume, and can replace the volume.

use std::time::Duration;

use swarm_agent_core::{Event, Operation};
use swarm_model::{MoveKey, MoveState, NodeId, Refresh, SnapshotVersion};

use super::volume_moves::{Transfer, transient_failure};
use super::world::{SimEvent, World};

const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

impl World {
    /// Performs or starts an operation on a warm copy and returns `None`. Returns any other operation unchanged.
    pub fn perform_copy_operation(&mut self, host: usize, operation: Operation) -> Option<Operation> {
        let latency = self.network.latency();
        match operation {
            Operation::HoldCopy { key, from } => {
                let snapshot = self.hosts[host].runtime.warm_copies.get(&key).map(|(snapshot, _)| *snapshot);
                self.start_transfer(host, key.clone(), Transfer::HoldingCopy { from });
                self.report_copy_state(host, key, MoveState::HasCopy(snapshot));
            }
            Operation::RefreshCopy { key, to, epoch, others, .. } => {
                self.hosts[host].runtime.copy_groups.insert(key.clone(), others);
                self.start_transfer(host, key.clone(), Transfer::RefreshingCopy { to, epoch });
                self.schedule_copy_round(latency, host, key);
            }
            Operation::FailOver(key) => {
                let runtime = &mut self.hosts[host].runtime;
                let held = runtime.warm_copies.get(&key).map(|(_, content)| *content);
                runtime.volumes.extend(held.map(|content| (key.volume.clone(), content)));
                let result = held.map(|_| ()).ok_or_else(|| transient_failure("this node has no whole copy"));
                self.schedule_agent_event(host, Event::MoveEnded { key, result });
            }
            Operation::DropCopy(key) => {
                self.hosts[host].runtime.warm_copies.remove(&key);
                self.schedule_agent_event(host, Event::MoveEnded { key, result: Ok(()) });
            }
            Operation::ResetConnections(tasks) => self.hosts[host]
                .runtime
                .reset_addresses
                .extend(tasks.iter().flat_map(|it| &it.addresses).map(|it| it.address)),
            other => return Some(other),
        }
        None
    }

    /// The shell posts its events to one queue, so a copy's older snapshot is never reported after a newer one.
    fn schedule_agent_event(&mut self, host: usize, event: Event) {
        let (incarnation, at) =
            (self.hosts[host].incarnation, self.network.arrival_time(host, host, self.now));
        self.schedule_at(at, SimEvent::HostEvent { host, incarnation, event });
    }

    fn report_copy_state(&mut self, host: usize, key: MoveKey, state: MoveState) {
        self.schedule_agent_event(host, Event::WarmCopyProgressed { key, state });
    }

    pub fn refresh_copy(&mut self, host: usize, key: MoveKey, to: NodeId, epoch: u64) {
        let from = self.hosts[host].node;
        let mut group = self.hosts[host].runtime.copy_groups[&key].clone();
        group.insert(key.clone(), epoch);
        let other = self.hosts.iter().position(|it| it.node == to && it.agent.is_some());
        let other = other.filter(|other| {
            self.network.reaches(host, *other)
                && self.network.reaches(*other, host)
                && !(self.hosts[host].is_disk_dead || self.hosts[*other].is_disk_dead)
&& group.keys().all(|key| { matches!(self.transfer_mut(*other, key), Some(Transfer::HoldingCopy { from: caller }) if *caller == from) })
        });
        let Some(other) = other else {
            return self.finish_transfer(host, &key, Err(transient_failure("connection refused")));
        };
        let event = Event::SnapshotStarting { key: key.clone(), at: self.now };
        self.schedule(
            Duration::ZERO,
            SimEvent::HostEvent { host, incarnation: self.hosts[host].incarnation, event },
        );
        for (key, epoch) in group {
            let Some(content) = self.hosts[host].runtime.volumes.get(&key.volume).copied() else { continue };
            let snapshot = SnapshotVersion { epoch, at: self.now };
            self.hosts[other].runtime.warm_copies.insert(key.clone(), (snapshot, content));
            self.report_copy_state(other, key.clone(), MoveState::HasCopy(Some(snapshot)));
            self.report_copy_state(host, key.clone(), MoveState::Refreshing(Refresh::default()));
        }
        self.schedule_copy_round(REFRESH_INTERVAL, host, key);
    }
}
