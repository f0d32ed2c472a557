//! Handles incoming network tables: programs them into the kernel, and starts the tasks that waited for them.

use std::time::Duration;

use swarm_model::{AgentMessage, NetworksDelta, Timestamp};

use super::{AgentCore, DataPathState, NETWORK_RETRY_DELAY};
use crate::interface::{Effect, Operation, SessionId};
use crate::timers::Timer;

/// With this many tasks waiting to start, new backends are applied in batches. Each update changes the rules of every
/// local task, so one update for each started task would take more processor time than the starts.
const BURST_STARTS: usize = 16;
/// The longest delay of a new backend in a burst. No other change is delayed.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

impl AgentCore {
    pub(super) fn receive_networks(
        &mut self,
        now: Timestamp,
        session: SessionId,
        delta: NetworksDelta,
        effects: &mut Vec<Effect>,
    ) {
        let epoch = delta.version.epoch;
        let verdict = self.networks.receive(self.node.epoch, delta);
        if self.accept_update(now, session, verdict, epoch, effects) {
            self.node.epoch = epoch;
            self.backends.is_stale = true;
            if let Some(version) = self.networks.applied_version() {
                effects.push(Effect::Send { session, message: AgentMessage::NetworksApplied(version) });
            }
        }
    }

    pub(super) fn program_networks(&mut self, now: Timestamp) {
        if self.data_path == DataPathState::Open
            && !self.is_batching_backends()
            && let Some(networks) = self.networks.start_update()
        {
            self.operations.push(Operation::ProgramNetworks(networks));
            if self.start_queue.waiting_count() >= BURST_STARTS {
                self.timers.set(Timer::BatchBackends, now + BATCH_INTERVAL);
            }
        }
    }

    pub(super) fn is_batching_backends(&self) -> bool {
        self.timers.is_set(Timer::BatchBackends)
            && self.start_queue.waiting_count() >= BURST_STARTS
            && self.networks.lacks_only_new_backends()
    }

    pub(super) fn on_networks_programmed(
        &mut self,
        now: Timestamp,
        result: Result<usize, String>,
        effects: &mut Vec<Effect>,
    ) {
        match result {
            Ok(rejected) => {
                match self.networks.retry_delay(rejected) {
                    Some(delay) => self.timers.set_if_unset(Timer::RetryNetworks, now + delay),
                    None => self.timers.clear(Timer::RetryNetworks),
                }
                self.timers
                    .set_if_unset(Timer::ProbeHosts, now + super::unreachable_hosts::FIRST_PROBE_DELAY);
                self.dirty_tasks.append(&mut self.blocked_tasks);
                if let (Some(version), Some(session)) =
                    (self.networks.finish_update(), self.dialer.active_session())
                {
                    effects.push(Effect::Send { session, message: AgentMessage::NetworksApplied(version) });
                }
            }
            Err(error) => {
                tracing::error!(error, "cannot configure overlay networks on this node; retrying");
                self.networks.kernel_sync.record_failure();
                self.timers.set(Timer::RetryMesh, now + NETWORK_RETRY_DELAY);
            }
        }
    }
}
