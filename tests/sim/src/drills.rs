//! Checks that temporary faults in an idle cluster stop no containers. A daemon hangs, a switch disconnects half of the
//! hosts, or the managers have no quorum for an hour. The same containers must still run afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{LEASE_DURATION, TaskId};

use super::runtime::Container;
use super::world::World;

/// The wait after a drill, which is long enough for all of its delayed effects.
const WAIT_AFTER_DRILL: Duration = Duration::from_secs(40);
/// The part of the node loss timeout that is left for agents to reconnect after the fault.
const RECONNECT_MARGIN: Duration = Duration::from_secs(3);
const MAX_SWITCH_OUTAGE: Duration = Duration::from_secs(10);
const NO_QUORUM_DURATION: Duration = Duration::from_secs(60 * 60);

impl World {
    pub fn run_drill(&mut self) {
        // The quorum drill is rare, because its simulated hour costs as much as several whole runs.
        let chance = if self.scenario.shared_storage { 100 } else { 10 };
        if self.rngs.get("drills").per_mille(chance) {
            return self.check_harmless(Self::lose_quorum);
        }
        let fails_switch = self.rngs.get("drills").coin_flip();
        self.check_harmless(|world| {
            fails_switch.then(|| world.fail_switch()).flatten().unwrap_or_else(|| world.hang_daemon())
        });
    }

    /// Runs `drill`, which returns its description.
    pub fn check_harmless(&mut self, drill: impl FnOnce(&mut Self) -> String) {
        let before = self.active_tasks();
        let description = drill(self);
        self.run_for(WAIT_AFTER_DRILL);
        if let Some(task) = before.difference(&self.active_tasks()).next() {
            self.fail_check("harm", format!("task {task} does not run any more after {description}"));
        }
    }

    /// Returns the tasks whose containers are running and not frozen.
    fn active_tasks(&self) -> BTreeSet<TaskId> {
        let containers = self.hosts.iter().flat_map(|host| host.runtime.running());
        containers.filter(|it| !it.is_frozen).map(|it| it.assignment.task).collect()
    }

    fn hang_daemon(&mut self) -> String {
        let host = self.rngs.get("drills").below(self.hosts.len());
        let pause = Duration::from_secs([1, 5, 20][self.rngs.get("drills").below(3)]);
        let pause = pause.min(self.scenario.node_loss.unwrap_or_default().agent - RECONNECT_MARGIN);
        let description = format!("the daemon of host {host} hangs for {pause:?}");
        self.log(&description);
        self.hosts[host].paused_until = self.now + pause;
        self.managers[host].paused_until = self.now + pause;
        self.run_for(pause);
        description
    }

    /// Disconnects half of the hosts for a while, and returns a description of the drill. Returns `None` if there is no
    /// leader or the leader would lose its majority.
    pub fn fail_switch(&mut self) -> Option<String> {
        let leader = self.leader()?;
        let hosts = (0..self.hosts.len()).filter(|host| self.hosts[*host].agent.is_some());
        let (managers, mut disconnected): (Vec<usize>, Vec<usize>) =
            hosts.partition(|host| self.managers[*host].is_member);
        let half = (managers.len() + disconnected.len()).div_ceil(2).max(2);
        disconnected
            .extend(managers.iter().filter(|it| **it != leader).take(managers.len().saturating_sub(1) / 2));
        let disconnected = disconnected.get(..half)?;
        let time = MAX_SWITCH_OUTAGE
            .min(self.scenario.node_loss.unwrap_or_default().mass_outage - RECONNECT_MARGIN / 2);
        let description = format!("the switch of hosts {disconnected:?} is off for {time:?}");
        self.log(&description);
        disconnected.iter().for_each(|host| self.block_all(*host));
        self.run_for(time);
        self.network.unblock_all();
        self.resume_streams();
        Some(description)
    }

    fn lose_quorum(&mut self) -> String {
        let mut managers: Vec<usize> =
            (0..self.managers.len()).filter(|it| self.managers[*it].is_member).collect();
        // Prefer intact disks. A manager with a corrupt disk would not restart, and the operator would wipe its host.
        managers.sort_by_key(|it| self.managers[*it].disk.is_damaged());
        let stopped = &managers[..managers.len().div_ceil(2)];
        let description = format!("managers {stopped:?} are gone for an hour");
        self.log(&description);
        stopped.iter().for_each(|manager| self.crash_manager(*manager));
        self.run_for(2 * LEASE_DURATION);
        let writes = |it: &&Container| it.assignment.is_fenced && !it.is_frozen;
        let writer = self.hosts.iter().flat_map(|host| host.runtime.running()).find(writes);
        if let Some(task) = writer.map(|it| it.assignment.task) {
            self.fail_check("leases", format!("task {task} writes without a quorum"));
        }
        self.run_for(NO_QUORUM_DURATION);
        stopped.iter().for_each(|manager| self.start_manager(*manager));
        description
    }
}
