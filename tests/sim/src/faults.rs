//! Chooses, injects and repairs random faults.

use std::time::Duration;

use swarm_model::NodeId;

use super::generator::Action;
use super::rng::SimRng;
use super::world::{Repair, SimEvent, World};

/// The isolation is long enough for the tasks of a disconnected host to be replaced elsewhere, with a margin.
const MAX_ISOLATION: Duration = Duration::from_secs(50);
/// The time for warm copies to catch up: two refresh intervals.
const COPY_CATCH_UP_TIME: Duration = Duration::from_secs(10);
const HOST_FAULT_INTERVAL: Duration = Duration::from_secs(7);
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(2_400);
/// A fault with this weight happens once per `Scenario::fault_interval`, on average.
const FULL_WEIGHT: u32 = 34;

/// Each fault has a name and a number of shares. A seed draws a weight for each share.
const FAULTS: &[(&str, u32, Action)] = &[
    ("manager crashes", 3, World::crash_random_manager),
    ("leader crashes", 1, World::crash_leader),
    ("manager pauses", 1, World::pause_manager),
    ("agent kills", 2, World::kill_random_agent),
    ("agent pauses", 1, World::pause_agent),
    ("power switches", 1, World::toggle_host_power),
    ("reboots", 1, World::reboot_host),
    ("isolations", 2, World::isolate_host),
    ("one-way partitions", 1, World::block_one_direction),
    ("partitions", 1, World::partition_network),
    ("full manager disks", 1, World::fill_disk),
    ("restarts of all managers", 1, World::restart_all_managers),
    ("container kills", 3, World::kill_container),
    ("broken streams", 4, World::break_random_stream),
    ("leadership transfers", 1, |world, _| world.step_down()),
];

impl World {
    /// Starts the random faults and the random operator.
    pub fn start_faults(&mut self) {
        self.faults_enabled = true;
        self.network.loss_per_mille = self.scenario.loss;
        self.network.duplicates_per_mille = self.scenario.duplication;
        self.network.spikes_per_mille = self.scenario.spikes;
        for host in &mut self.hosts {
            host.runtime.network_failures = self.scenario.network_failures;
        }
        self.log("faults begin");
        self.start_operator();
        self.start_commands();
        self.start_fault_generators();
        self.schedule(Duration::ZERO, SimEvent::PollMembership);
        if self.scenario.shared_storage {
            for host in 0..self.hosts.len() {
                self.schedule(Duration::from_millis(100 * host as u64), SimEvent::RenewLeases { host });
            }
        }
    }

    fn start_fault_generators(&mut self) {
        let interval = self.scenario.fault_interval;
        for &(name, shares, action) in FAULTS {
            let mut rng = SimRng::new(self.seed, "fault weights").substream(name);
            let weight = (0..shares).map(|_| [0, 1, 1, 3][rng.below(4)]).sum();
            self.start_generator(name, weight, interval * FULL_WEIGHT, action);
        }
        self.start_generator("brief outages", 1, interval * 25, Self::start_brief_outage);
        self.start_generator(
            "disk damage",
            self.scenario.damage_per_mille,
            interval * 1_000,
            Self::damage_random_disk,
        );
        if self.scenario.host_faults {
            self.start_generator("clock corrections", 1, HOST_FAULT_INTERVAL, Self::correct_random_clock);
            self.start_generator("full host disks", 1, HOST_FAULT_INTERVAL, Self::fill_host_disk);
            self.start_generator("hanging hosts", 1, HOST_FAULT_INTERVAL, Self::hang_operations);
        }
        if self.scenario.maintenance {
            self.start_generator("maintenance", 1, MAINTENANCE_INTERVAL, Self::start_maintenance);
        }
    }

    pub fn repair_fault(&mut self, repair: Repair) {
        match repair {
            Repair::Link { from, to } if self.is_isolated(from) || self.is_isolated(to) => {}
            Repair::Link { from, to } => self.network.unblock(from, to),
            Repair::Network => {
                self.network.unblock_all();
                let isolated: Vec<usize> =
                    (0..self.hosts.len()).filter(|host| self.is_isolated(*host)).collect();
                isolated.into_iter().for_each(|host| self.block_all(host));
            }
            Repair::Raft => self.network.unblock_raft(),
            Repair::DiskSpace { manager } => self.managers[manager].disk.is_full = false,
            Repair::HostDiskSpace { host } => self.set_disk_full(host, false),
            Repair::HungOperations { host } => self.resume_operations(host),
        }
        self.resume_streams();
    }

    pub fn end_all_faults(&mut self) {
        self.log("faults end");
        self.faults_enabled = false;
        self.end_maintenance();
        self.network.loss_per_mille = 0;
        self.network.duplicates_per_mille = 0;
        self.network.spikes_per_mille = 0;
        self.network.unblock_all();
        for host in 0..self.hosts.len() {
            self.end_host_faults(host);
            self.hosts[host].runtime.network_failures = 0;
            self.managers[host].disk.is_full = false;
            self.managers[host].paused_until = self.now;
            self.hosts[host].paused_until = self.now;
            self.hosts[host].isolated_until = self.now;
            if !self.hosts[host].is_removed && !self.hosts[host].is_powered_on {
                self.power_on(host);
            }
            self.schedule(Duration::from_millis(1), SimEvent::StartManager { manager: host });
            self.schedule(Duration::from_millis(1), SimEvent::StartAgent { host });
        }
        self.resume_streams();
    }

    fn crash_random_manager(&mut self, rng: &mut SimRng) {
        let manager = self.random_manager(rng);
        self.crash_and_restart(rng, manager);
    }

    pub fn crash_leader(&mut self, rng: &mut SimRng) {
        if let Some(leader) = self.leader() {
            self.crash_and_restart(rng, leader);
        }
    }

    fn crash_and_restart(&mut self, rng: &mut SimRng, manager: usize) {
        self.crash_manager(manager);
        let after = rng.millis(5..3_000);
        self.schedule(after, SimEvent::StartManager { manager });
    }

    fn restart_all_managers(&mut self, rng: &mut SimRng) {
        for manager in 0..self.managers.len() {
            self.crash_and_restart(rng, manager);
        }
    }

    fn pause_manager(&mut self, rng: &mut SimRng) {
        let manager = self.random_manager(rng);
        let pause = rng.millis(100..7_000);
        self.log(&format!("manager {manager} hangs for {pause:?}"));
        self.managers[manager].paused_until = self.now + pause;
    }

    fn step_down(&mut self) {
        if let Some(leader) = self.leader() {
            self.log(&format!("manager {leader} is asked to hand over"));
            let incarnation = self.managers[leader].incarnation;
            self.notify_manager(leader, incarnation, swarm_manager_core::interface::Event::StepDown);
        }
    }

    fn random_manager(&mut self, rng: &mut SimRng) -> usize {
        let members: Vec<usize> =
            (0..self.managers.len()).filter(|manager| self.managers[*manager].is_member).collect();
        rng.pick(&members).copied().unwrap_or_default()
    }

    fn kill_random_agent(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        self.kill_agent(host);
        let after = rng.millis(5..2_000);
        self.schedule(after, SimEvent::StartAgent { host });
    }

    fn pause_agent(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        let pause = rng.millis(100..5_000);
        self.log(&format!("agent {host} hangs for {pause:?}"));
        self.hosts[host].paused_until = self.now + pause;
    }

    /// Switches a random host off or on. A host stays off until it is chosen again or the faults end.
    fn toggle_host_power(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        if self.hosts[host].is_removed {
            return;
        }
        if self.hosts[host].is_powered_on {
            self.power_off(host);
        } else {
            self.power_on(host);
        }
    }

    fn reboot_host(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        if self.hosts[host].is_powered_on && !self.hosts[host].is_removed {
            self.power_off(host);
            self.power_on(host);
        }
    }

    fn isolate_host(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        // Only a worker is isolated for long, and only one at a time. A manager would decide nothing new meanwhile, and
        // its earlier decisions would arrive far too late.
        let is_first = (0..self.hosts.len()).all(|host| !self.is_isolated(host));
        if self.scenario.shared_storage && !self.managers[host].is_member && is_first {
            return self.isolate_for_long(rng, host);
        }
        self.log(&format!("host {host} is cut off"));
        for other in 0..self.hosts.len() {
            self.block_temporarily(rng, host, other);
            self.block_temporarily(rng, other, host);
        }
    }

    /// Ends all other faults, then isolates a host whose volume has warm copies on other hosts.
    pub fn isolate_volume_owner(&mut self) {
        self.end_all_faults();
        self.run_for(COPY_CATCH_UP_TIME);
        let volumes = self.committed.volumes.values().filter(|volume| !volume.copies.is_empty());
        let owners: Vec<NodeId> = volumes.filter_map(|volume| volume.owner.node).collect();
        let rng = &mut self.rngs.get("isolated volume owner").fork();
        let owner = rng.pick(&owners).copied();
        if let Some(host) = self.hosts.iter().position(|host| Some(host.node) == owner) {
            self.isolate_for_long(rng, host);
            self.run_for(MAX_ISOLATION);
        }
    }

    /// Isolates the host long enough for its tasks to be replaced. The repair of other faults does not reconnect it.
    fn isolate_for_long(&mut self, rng: &mut SimRng, host: usize) {
        let after = rng.millis(25_000..MAX_ISOLATION.as_millis() as u64);
        self.log(&format!("host {host} is cut off for {after:?}"));
        self.hosts[host].isolated_until = self.now + after;
        self.block_all(host);
        for other in 0..self.hosts.len() {
            for (from, to) in [(host, other), (other, host)] {
                self.schedule(after, SimEvent::EndFault(Repair::Link { from, to }));
            }
        }
    }

    fn is_isolated(&self, host: usize) -> bool {
        self.hosts[host].isolated_until > self.now
    }

    pub fn block_all(&mut self, host: usize) {
        for other in 0..self.hosts.len() {
            self.block(host, other);
            self.block(other, host);
        }
    }

    fn block_one_direction(&mut self, rng: &mut SimRng) {
        let (from, to) = (rng.below(self.hosts.len()), rng.below(self.hosts.len()));
        self.log(&format!("nothing gets from host {from} to host {to}"));
        self.block_temporarily(rng, from, to);
    }

    fn block_temporarily(&mut self, rng: &mut SimRng, from: usize, to: usize) {
        self.block(from, to);
        let after = rng.millis(50..6_000);
        self.schedule(after, SimEvent::EndFault(Repair::Link { from, to }));
    }

    fn block(&mut self, from: usize, to: usize) {
        self.network.block(from, to);
        if from != to {
            self.hosts[from].was_disrupted = true;
            self.hosts[to].was_disrupted = true;
        }
    }

    fn partition_network(&mut self, rng: &mut SimRng) {
        let sides: Vec<bool> = (0..self.hosts.len()).map(|_| rng.coin_flip()).collect();
        self.log(&format!("the network splits: {sides:?}"));
        for from in 0..sides.len() {
            for to in (0..sides.len()).filter(|to| sides[*to] != sides[from]) {
                self.block(from, to);
            }
        }
        let after = rng.millis(100..6_000);
        self.schedule(after, SimEvent::EndFault(Repair::Network));
    }

    fn fill_disk(&mut self, rng: &mut SimRng) {
        let manager = self.random_manager(rng);
        self.log(&format!("the disk of manager {manager} is full"));
        self.managers[manager].disk.is_full = true;
        let after = rng.millis(100..3_000);
        self.schedule(after, SimEvent::EndFault(Repair::DiskSpace { manager }));
    }

    fn kill_container(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        let running: Vec<_> = self.hosts[host].runtime.running().map(|it| it.assignment.task).collect();
        let Some(task) = rng.pick(&running).copied() else { return };
        let code = rng.in_range(0..2) as i32;
        let exit = swarm_agent_core::Exit::Code { code, signal: None, oom_killed: false };
        let boot = self.hosts[host].boot;
        self.schedule(Duration::ZERO, SimEvent::ContainerExits { host, boot, task, exit });
    }

    fn break_random_stream(&mut self, rng: &mut SimRng) {
        let streams: Vec<u64> = self.streams.keys().copied().collect();
        if let Some(stream) = rng.pick(&streams).copied() {
            self.break_stream(stream);
        }
    }
}
