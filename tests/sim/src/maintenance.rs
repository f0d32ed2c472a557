//! Planned maintenance: daemons restart, hosts shut down for a while, and nodes leave. Like the shells, the simulator
//! notifies the agent core and stops it once the core reports that the node is ready.

use std::time::Duration;

use swarm_agent_core as agent;
use swarm_manager_core::api::RemoveNode;
use swarm_manager_core::interface::Event;
use swarm_model::{DowntimeCause, NodeRole, ShutdownNotice};

use super::mutation::Mutation;
use super::rng::SimRng;
use super::world::{SimEvent, World};

/// The time from the agent's exit until the machine powers off.
const POWER_OFF_DELAY: Duration = Duration::from_millis(50);

impl World {
    /// Starts maintenance on a random host, even if another host's maintenance is in progress.
    pub fn start_maintenance(&mut self, rng: &mut SimRng) {
        let hosts = self.hosts.len();
        let host = rng.below(hosts);
        let notice = match rng.below(5) {
            0..=2 => ShutdownNotice::Restart,
            3 => ShutdownNotice::Shutdown,
            _ => ShutdownNotice::Leave,
        };
        self.announce_shutdown(host, notice);
    }

    pub fn announce_shutdown(&mut self, host: usize, notice: ShutdownNotice) {
        let it = &self.hosts[host];
        let is_free = it.agent.as_ref().is_some_and(|agent| agent.core.pending_shutdown().is_none());
        // A manager must be demoted before it leaves.
        let is_worker = !self.managers[host].is_member
            && self.committed.nodes.get(&it.node).is_some_and(|node| node.spec.role == NodeRole::Worker);
        if !is_free || it.is_lost || notice == ShutdownNotice::Leave && !is_worker {
            return;
        }
        self.log(&format!("host {host} is about to go: {notice:?}"));
        if notice == ShutdownNotice::Shutdown {
            let incarnation = self.managers[host].incarnation;
            self.notify_manager(host, incarnation, Event::StepDown);
        }
        self.set_shutdown_notice(host, Some(notice));
    }

    fn set_shutdown_notice(&mut self, host: usize, notice: Option<ShutdownNotice>) {
        let incarnation = self.hosts[host].incarnation;
        self.notify_agent(host, incarnation, agent::Event::ShutdownAnnounced { notice });
    }

    /// Advances the host's planned shutdown. Called after each batch of its agent.
    pub fn advance_shutdown(&mut self, host: usize) {
        let Some(agent) = &self.hosts[host].agent else { return };
        let Some(shutdown) = agent.core.pending_shutdown().cloned() else { return };
        let is_finished = agent.core.is_final_notice_finished();
        let response = shutdown.response.unwrap_or_default();
        if !response.data_slots.is_empty() {
            return self.set_shutdown_notice(host, None);
        }
        // From now on, the agent may stop tasks without an instruction from the managers.
        self.hosts[host].was_disrupted |= shutdown.is_stopping_tasks;
        if is_finished {
            return self.stop_agent(host);
        }
        if !shutdown.is_complete || self.hosts[host].is_shutting_down {
            return;
        }
        match shutdown.notice {
            ShutdownNotice::Restart => {
                let forgets = self.mutator.is_active(Mutation::LoseRestartNotice);
                // If no manager recorded the notice, the restart must be short.
                let longest = if response.is_recorded || forgets { 25_000 } else { 2_000 };
                let after = self.rngs.get("maintenance durations").millis(5..longest);
                self.log(&format!("agent {host} restarts, and is back in {after:?}"));
                self.stop_agent(host);
                self.hosts[host].away_until = self.now + after;
                self.schedule(after, SimEvent::StartAgent { host });
            }
            ShutdownNotice::Shutdown | ShutdownNotice::Leave => {
                self.hosts[host].is_shutting_down = true;
                self.hosts[host].has_left = shutdown.notice == ShutdownNotice::Leave;
                self.notify_agent(host, self.hosts[host].incarnation, agent::Event::FinalNoticeDue);
            }
        }
    }

    pub fn schedule_switch_off(&mut self, host: usize) {
        let boot = self.hosts[host].boot;
        self.schedule(POWER_OFF_DELAY, SimEvent::SwitchOff { host, boot });
    }

    pub fn switch_off(&mut self, host: usize, boot: u32) {
        if self.hosts[host].boot != boot || !self.hosts[host].is_powered_on {
            return;
        }
        self.power_off(host);
        if self.hosts[host].has_left {
            return;
        }
        let after = if self.faults_enabled {
            self.rngs.get("maintenance durations").millis(100..15_000)
        } else {
            Duration::ZERO
        };
        let boot = self.hosts[host].boot;
        self.schedule(after, SimEvent::SwitchOn { host, boot });
    }

    pub fn switch_on(&mut self, host: usize, boot: u32) {
        if self.hosts[host].boot == boot && !self.hosts[host].is_powered_on && !self.hosts[host].is_removed {
            self.power_on(host);
        }
    }

    /// Ends planned restarts, and cancels each leave whose agent has not started to stop its tasks.
    pub fn end_maintenance(&mut self) {
        for host in 0..self.hosts.len() {
            self.hosts[host].away_until = self.now;
            let shutdown = self.hosts[host].agent.as_ref().and_then(|agent| agent.core.pending_shutdown());
            if shutdown.is_some_and(|shutdown| {
                shutdown.notice == ShutdownNotice::Leave && !shutdown.is_stopping_tasks
            }) {
                self.set_shutdown_notice(host, None);
            }
        }
    }

    /// Removes a node that has left from the node list, as the operator would.
    pub fn remove_left_node(&mut self, host: usize) {
        let node = self.hosts[host].node;
        let is_manager =
            self.committed.nodes.get(&node).is_some_and(|node| node.spec.role == NodeRole::Manager);
        // If the node's final message did not arrive, the managers treat it as lost and abandon its data only with
        // `force`.
        let downtime = self.committed.nodes.get(&node).and_then(|node| node.downtime.as_ref());
        let is_unresponsive = downtime.is_some_and(|it| {
            matches!(it.cause, DowntimeCause::HostUnresponsive | DowntimeCause::AgentUnresponsive)
        });
        self.send_command(RemoveNode { node: node.to_string(), force: is_manager || is_unresponsive });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation_scripts;

    const HOST: usize = 3;

    /// Lets a worker leave, and applies `fault` shortly after its final notice is due. The seed sets the delay.
    fn leave_during(world: &mut World, fault: fn(&mut World)) -> Option<()> {
        world.form_cluster();
        world.announce_shutdown(HOST, ShutdownNotice::Leave);
        world.step_until(|world| world.hosts[HOST].has_left)?;
        let delay = Duration::from_micros((world.seed % 8) * 250);
        world.run_for(delay);
        fault(world);
        world.step_until(|world| world.hosts[HOST].agent.is_none())?;
        let node = &world.committed.nodes[&world.hosts[HOST].node];
        assert_eq!(node.downtime.as_ref().map(|it| it.cause), Some(DowntimeCause::Left));
        Some(())
    }

    fn reset_session(world: &mut World) {
        if let Some(stream) = world.hosts[HOST].agent.as_ref().and_then(|agent| agent.stream) {
            world.break_stream(stream);
        }
    }

    fn crash_leader(world: &mut World) {
        world.crash_manager(world.leader().expect("a leader"));
    }

    #[test]
    fn the_managers_have_recorded_a_leave_when_the_agent_exits() {
        let scripts: [mutation_scripts::Script; 2] =
            [|world| leave_during(world, reset_session), |world| leave_during(world, crash_leader)];
        for script in scripts {
            for seed in 0..16 {
                let result = mutation_scripts::run(script, seed, None);
                assert!(result.violation.is_none(), "seed {seed}: {:?}", result.violation);
            }
        }
    }
}
