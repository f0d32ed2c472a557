//! Faults that leave hosts reachable, so that only missing messages or reports reveal them.
//!
//! They happen briefly among the other faults. At the end of a run, one lasts long enough to check the overview.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use swarm_agent_core::Exit;
use swarm_model::TaskId;

use super::checks::status::REPORT_LIMIT;
use super::rng::SimRng;
use super::runtime::Container;
use super::world::{Repair, SimEvent, World};

/// How long after a long outage the operator upgrades a worker that has missed a change of the state format.
const UPGRADE_DELAY: Duration = Duration::from_secs(1);

/// The time from the loss of the quorum until no agent has a session.
const SESSION_EXPIRY: Duration = Duration::from_secs(8);
/// The time from a container's exit until all balancers skip it. This is below the restart delay without a manager.
const BACKEND_DROP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outage {
    /// The follower sends Raft messages but receives none.
    DeafFollower(usize),
    /// No Raft message passes between the follower and the leader. Both reach the other managers.
    FollowerWithoutLeader { follower: usize, leader: usize },
    /// The daemon and the containers of a host are killed. Its kernel still responds.
    KilledNode(usize),
    /// These managers crash, and then some containers crash.
    NoQuorum(Vec<usize>),
}

impl World {
    /// Starts an outage that ends within a few seconds.
    pub fn start_brief_outage(&mut self, rng: &mut SimRng) {
        let Some(outage) = self.choose_outage(rng) else { return };
        self.start_outage(rng, &outage);
        let longest = if matches!(outage, Outage::NoQuorum(_)) { 9_000 } else { 3_000 };
        let duration = rng.millis(longest / 3..longest);
        if matches!(outage, Outage::NoQuorum(_)) {
            let after = rng.millis(0..2_000);
            self.crash_containers(rng, after);
        }
        self.end_outage(&outage, duration);
    }

    /// Checks the overview before, during and after a long outage. The cluster must be at rest.
    pub fn run_long_outage(&mut self) {
        self.check_long_outage(Self::choose_outage);
    }

    pub fn check_long_outage(&mut self, choose: fn(&Self, &mut SimRng) -> Option<Outage>) {
        let rng = &mut self.rngs.get("long outage").fork();
        self.check_no_false_alarm();
        let Some(outage) = choose(self, rng).filter(|_| self.violation.is_none()) else { return };
        let before = self.containers_by_service();
        let duration = REPORT_LIMIT + rng.millis(2_000..30_000);
        self.start_outage(rng, &outage);
        if matches!(outage, Outage::NoQuorum(_)) {
            self.crash_containers_without_quorum(rng);
        }
        self.check_shortages_reported(&before, duration);
        self.log("the outage ends");
        self.end_outage(&outage, Duration::ZERO);
        // The state format changes during the outage if the last worker of an earlier version is down.
        self.run_for(UPGRADE_DELAY);
        self.upgrade_outdated_hosts();
        self.run_for(REPORT_LIMIT.saturating_sub(UPGRADE_DELAY));
        if self.converge() {
            self.check_no_false_alarm();
        }
    }

    /// Chooses a random outage. Returns `None` if neither the drawn kind nor a later kind is possible.
    fn choose_outage(&self, rng: &mut SimRng) -> Option<Outage> {
        let hosts = || 0..self.hosts.len();
        let managers: Vec<usize> = hosts().filter(|it| self.managers[*it].is_member).collect();
        // A manager with a damaged disk would not start again.
        let can_restart = |host: &usize| !self.managers[*host].disk.is_damaged();
        let majority: Vec<usize> =
            managers.iter().copied().filter(can_restart).take(managers.len().div_ceil(2)).collect();
        let running: Vec<usize> =
            hosts().filter(|it| self.hosts[*it].agent.is_some()).filter(can_restart).collect();
        let leader = self.leader().filter(|_| managers.len() >= 3);
        let followers: Vec<usize> = managers.iter().copied().filter(|it| Some(*it) != leader).collect();
        let pair = rng.pick(&followers).copied().zip(leader);
        let outages = [
            pair.map(|(follower, _)| Outage::DeafFollower(follower)),
            pair.map(|(follower, leader)| Outage::FollowerWithoutLeader { follower, leader }),
            rng.pick(&running).copied().map(Outage::KilledNode),
            (majority.len() * 2 >= managers.len()).then_some(Outage::NoQuorum(majority)),
        ];
        let first = rng.below(outages.len());
        outages.into_iter().skip(first).flatten().next()
    }

    fn start_outage(&mut self, rng: &mut SimRng, outage: &Outage) {
        self.log(&format!("an outage begins: {outage:?}"));
        match *outage {
            Outage::DeafFollower(follower) => {
                (0..self.hosts.len()).for_each(|other| self.network.block_raft(other, follower));
            }
            Outage::FollowerWithoutLeader { follower, leader } => {
                self.network.block_raft(follower, leader);
                self.network.block_raft(leader, follower);
            }
            Outage::KilledNode(host) => {
                self.kill_agent(host);
                self.crash_manager(host);
                let lost = Exit::Lost { reason: "its shim was killed".to_owned() };
                let exit = if rng.coin_flip() { sigkill_exit() } else { lost };
                let tasks: Vec<TaskId> = self.hosts[host].runtime.running().map(task_of).collect();
                for task in tasks {
                    self.exit_container(host, self.hosts[host].boot, task, exit.clone());
                }
            }
            Outage::NoQuorum(ref managers) => {
                managers.iter().for_each(|manager| self.crash_manager(*manager))
            }
        }
    }

    fn end_outage(&mut self, outage: &Outage, after: Duration) {
        match *outage {
            Outage::DeafFollower(_) | Outage::FollowerWithoutLeader { .. } => {
                self.schedule(after, SimEvent::EndFault(Repair::Raft));
            }
            Outage::KilledNode(host) => {
                self.schedule(after, SimEvent::StartManager { manager: host });
                self.schedule(after, SimEvent::StartAgent { host });
            }
            Outage::NoQuorum(ref managers) => {
                for manager in managers.iter().copied() {
                    self.schedule(after, SimEvent::StartManager { manager });
                }
            }
        }
    }

    /// Crashes one container on each host. Returns the hosts and tasks.
    fn crash_containers(&mut self, rng: &mut SimRng, after: Duration) -> Vec<(usize, TaskId)> {
        let mut crashed = Vec::new();
        for host in 0..self.hosts.len() {
            let tasks: Vec<TaskId> = self.hosts[host].runtime.running().map(task_of).collect();
            let Some(task) = rng.pick(&tasks).copied() else { continue };
            let boot = self.hosts[host].boot;
            self.schedule(after, SimEvent::ContainerExits { host, boot, task, exit: sigkill_exit() });
            crashed.push((host, task));
        }
        crashed
    }

    /// Checks that the nodes skip the crashed containers and then restart them.
    fn crash_containers_without_quorum(&mut self, rng: &mut SimRng) {
        self.run_for(SESSION_EXPIRY);
        let crashed = self.crash_containers(rng, Duration::ZERO);
        self.run_for(BACKEND_DROP_TIMEOUT);
        if let Some(text) = self.dead_backend() {
            return self.fail_check("without quorum", text);
        }
        self.run_for(REPORT_LIMIT);
        for (host, task) in crashed {
            let container = self.hosts[host].runtime.containers.get(&task);
            // A sidecar waits for its primary task, which may need a lease.
            let waits = |it: &Container| it.assignment.is_fenced || it.assignment.network_of.is_some();
            if !container.is_some_and(|it| it.is_running() || waits(it)) {
                return self
                    .fail_check("without quorum", format!("host {host} does not restart task {task}"));
            }
        }
    }

    /// Describes a published port that forwards to an exited container although it has a running backend.
    fn dead_backend(&self) -> Option<String> {
        let running = self.hosts.iter().flat_map(|host| host.runtime.running());
        let primaries = running.filter(|it| it.assignment.network_of.is_none());
        let alive: BTreeSet<_> = primaries.map(|it| it.assignment.address).collect();
        let is_alive = |backend: &SocketAddrV4| alive.contains(backend.ip());
        self.hosts.iter().enumerate().filter(|(_, it)| it.agent.is_some()).find_map(|(host, it)| {
            let served = it.runtime.mesh.ports.values().filter(|backends| backends.iter().any(is_alive));
            let dead = served.flatten().find(|backend| !is_alive(backend))?;
            Some(format!("host {host} sends connections to {dead}, which has exited"))
        })
    }
}

fn task_of(container: &Container) -> TaskId {
    container.assignment.task
}

fn sigkill_exit() -> Exit {
    Exit::Code { code: 137, signal: Some("SIGKILL".to_owned()), oom_killed: false }
}

#[cfg(test)]
mod tests {
    /// Also checks that the seed still draws the `events` for which it was chosen.
    fn assert_holds(seed: u64, events: &[&str]) {
        let result = crate::run(seed, None, false);
        assert_eq!(result.violation.map(|it| it.text), None);
        let mut lines = result.trace.iter();
        for event in events {
            assert!(lines.any(|it| it.contains(event)), "no \"{event}\" in {:#?}", result.trace);
        }
    }

    #[test]
    fn a_worker_that_misses_the_format_change_in_a_long_outage_is_well_after_its_upgrade() {
        assert_holds(440_814_246, &["KilledNode(3)", "the outage ends", "agent 3 is killed"]);
    }

    #[test]
    fn a_new_leader_names_the_service_of_a_killed_node_until_the_replacement_runs() {
        assert_holds(440_815_623, &["KilledNode(0)", "manager 1: Leader", "the outage ends"]);
    }
}
