//! A deterministic simulator that runs the manager and agent cores of a whole cluster in one thread. The network,
//! disks, clocks and containers fail at random, and a random operator changes the cluster.
//!
//! A run starts with a safety phase, which checks the invariants after every step. Then all faults end, and the cluster
//! must reach its desired state. The same seed gives the same run, to the microsecond.
//!
//! The scenario tests in `tests/it` run the same world with the same invariants, but follow a [`script`].
//!
//! The cores are the product's own. The simulator replaces the disk, socket and runtime I/O of their shells and keeps
//! its order, so it does not test the shells.

#![forbid(unsafe_code)]

pub mod campaign;
mod checks;
mod clock;
mod convergence;
mod disk;
mod disk_damage;
mod drills;
mod failovers;
mod faults;
mod generator;
mod hidden_settings;
mod history;
mod host;
mod host_faults;
mod leases;
mod maintenance;
mod manager;
mod members;
mod memory_reports;
mod mutation;
mod mutation_scripts;
pub mod mutation_search;
mod network;
mod network_tables;
mod operator;
mod outages;
#[cfg(test)]
mod releases;
#[cfg(test)]
mod restores;
mod rng;
mod rollouts;
mod runtime;
mod scenario;
pub mod script;
mod specs;
mod stacks;
mod streams;
mod tampering;
mod trace;
mod volume_moves;
mod warm_copies;
mod workload;
mod world;

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use swarm_manager_core::api::{AdmitNode, AnyResponse, ListNodes, Request, SetNodeLoss};
use swarm_model::{NodeLossTimeouts, NodeState};

pub use mutation::Mutation;
use world::{SimEvent, World};

/// The limit for each step from the first manager's start until all nodes are ready.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub check: &'static str,
    pub text: String,
}

#[derive(Debug)]
pub struct RunResult {
    pub seed: u64,
    pub violation: Option<Violation>,
    /// The last lines of the run's trace.
    pub trace: Vec<String>,
    /// A hash of all events and their times. Identical runs have the same digest.
    pub digest: u64,
    pub event_count: u64,
    /// The number of committed log entries.
    pub log_entries: u64,
    pub responses: u64,
    pub simulated_time: Duration,
    pub committed_commands: std::collections::BTreeSet<&'static str>,
}

/// Runs one seed: a cluster with faults, a rollout, and the loss of a server.
/// With `verbose`, prints each trace line at once. A panic in a core counts as a violation.
pub fn run(seed: u64, mutation: Option<Mutation>, verbose: bool) -> RunResult {
    let result = run_world(World::new(seed, mutation, verbose), World::run);
    let generators = [rollouts::run, failovers::run]
        .into_iter()
        .filter(|_| result.violation.is_none() && mutation.is_none());
    let failed = generators.map(|run| run(seed, verbose)).find(|it| it.violation.is_some());
    failed.unwrap_or(result)
}

#[cfg(test)]
fn assert_seeds_hold(variable: &str, run: fn(u64, bool) -> RunResult) {
    let range = std::env::var(variable).unwrap_or("0..5".to_owned());
    let seeds: std::ops::Range<u64> = range
        .split_once("..")
        .and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?))
        .expect("a range");
    let is_verbose = seeds.start + 1 == seeds.end;
    let failures: Vec<_> = seeds
        .filter_map(|seed: u64| Some(format!("{seed}: {}", run(seed, is_verbose).violation?.text)))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn run_world(mut world: World, steps: impl FnOnce(&mut World)) -> RunResult {
    let result = std::panic::catch_unwind(AssertUnwindSafe(|| steps(&mut world)));
    if let Err(panic) = result {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        world.fail_check("panic", text.unwrap_or_else(|| "of an unknown kind".to_owned()));
    }
    RunResult {
        seed: world.seed,
        trace: world.trace.last_lines(),
        digest: world.trace.digest(),
        event_count: world.event_count(),
        log_entries: world.committed.applied.saturating_sub(world.workload.skipped_indexes),
        responses: world.operator.history.responses,
        simulated_time: world.now.since(world.start),
        violation: world.violation,
        committed_commands: world.workload.committed_commands,
    }
}

impl World {
    fn run(&mut self) {
        self.log(&format!("seed {}: {:?}", self.seed, self.scenario));
        if self.scenario.wrong_clocks {
            self.assign_clock_errors();
        }
        self.init_cluster();
        self.choose_state_format();
        self.add_nodes();
        if self.violation.is_some() {
            return;
        }
        self.start_workload();
        self.start_faults();
        self.report_memory();
        self.run_for(self.scenario.fault_duration);
        if self.scenario.shared_storage {
            self.isolate_volume_owner();
        }
        if self.violation.is_none() {
            self.run_final_phase();
        }
    }

    /// Creates the cluster and adds its nodes through the API.
    fn form_cluster(&mut self) {
        self.init_cluster();
        if self.violation.is_none() {
            self.add_nodes();
        }
    }

    fn init_cluster(&mut self) {
        self.managers[0].is_member = true;
        self.start_manager(0);
        let create = Request::command(Box::new(specs::create_cluster(specs::new_node(0, 0, true))));
        if !matches!(self.request_with_retry(FORMATION_TIMEOUT, &create), Some(Ok(_))) {
            return self.fail_check("formation", "no cluster was created".to_owned());
        }
        if let Some(NodeLossTimeouts { host, agent, mass_outage }) =
            self.tamper_node_loss(self.scenario.node_loss)
        {
            let set = SetNodeLoss {
                host_timeout: Some(host),
                agent_timeout: Some(agent),
                mass_outage_timeout: Some(mass_outage),
            };
            let set = Request::command(set);
            if !matches!(self.request_with_retry(FORMATION_TIMEOUT, &set), Some(Ok(_))) {
                self.fail_check("formation", "the limits of silence were refused".to_owned());
            }
        }
    }

    fn add_nodes(&mut self) {
        for host in 1..self.hosts.len() {
            let manager = host < self.scenario.managers;
            let admit = Request::command(AdmitNode(specs::new_node(host, host, manager)));
            let admitted = self.request_with_retry(FORMATION_TIMEOUT, &admit);
            if !matches!(admitted, Some(Ok(_))) {
                return self.fail_check("formation", format!("host {host} was not admitted: {admitted:?}"));
            }
            self.managers[host].is_member = manager;
            self.start_manager(host);
        }
        for host in 0..self.hosts.len() {
            self.schedule(Duration::ZERO, SimEvent::StartAgent { host });
        }
        let ready = self.run_until(FORMATION_TIMEOUT, |world| {
            (0..world.hosts.len())
                .all(|host| world.checks.leader_view.node(world.hosts[host].node) == Some(NodeState::Ready))
        });
        let managers = self.scenario.managers;
        let voting = ready && self.run_until(FORMATION_TIMEOUT, |world| world.count_voters() == managers);
        if !voting {
            self.fail_check("formation", "the nodes did not all come up".to_owned());
        }
    }

    fn count_voters(&mut self) -> usize {
        use swarm_manager_core::api::ManagerStatus::{Leader, Reachable};
        match self.request_with_retry(Duration::from_secs(5), &Request::query(ListNodes)) {
            Some(Ok(AnyResponse::Nodes(nodes))) => {
                nodes.iter().filter(|view| matches!(view.manager_status, Some(Leader | Reachable))).count()
            }
            _ => 0,
        }
    }
}
