//! Faults of a host that stays on and connected: a clock that is hours off, a full disk, and operations that hang.

use std::time::Duration;

use swarm_agent_core::{Event, Operation};

use super::mutation::Mutation;
use super::rng::SimRng;
use super::world::{Repair, SimEvent, World};

const HOUR_MICROS: i64 = 3_600_000_000;
/// If the host's clock shows 1970, a manager continues from the cluster's last known time, which lags by this much.
const RESET_CLOCK_ERROR_MICROS: i64 = -HOUR_MICROS / 4;

impl World {
    /// Assigns a random clock error to each host, before the cluster is created.
    pub fn assign_clock_errors(&mut self) {
        let in_1970 = 60_000_000 - self.now.as_micros() as i64;
        for host in 0..self.hosts.len() {
            let errors = [0, 0, 6 * HOUR_MICROS, -6 * HOUR_MICROS, in_1970];
            self.hosts[host].clock_error_micros = errors[self.rngs.get("clock errors").below(errors.len())];
        }
    }

    /// Returns the clock error of a manager that starts now, in microseconds.
    pub fn manager_clock_error(&self, host: usize) -> i64 {
        let error = self.hosts[host].clock_error_micros;
        if error < -24 * HOUR_MICROS { RESET_CLOCK_ERROR_MICROS } else { error }
    }

    pub fn correct_random_clock(&mut self, rng: &mut SimRng) {
        self.correct_clock(rng.below(self.hosts.len()));
    }

    pub fn fill_host_disk(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        self.set_disk_full(host, true);
        self.schedule(rng.millis(500..20_000), SimEvent::EndFault(Repair::HostDiskSpace { host }));
    }

    pub fn hang_operations(&mut self, rng: &mut SimRng) {
        let host = rng.below(self.hosts.len());
        self.log(&format!("operations on host {host} hang"));
        self.hosts[host].operations_hang = true;
        self.schedule(rng.millis(500..20_000), SimEvent::EndFault(Repair::HungOperations { host }));
    }

    pub fn end_host_faults(&mut self, host: usize) {
        self.correct_clock(host);
        self.set_disk_full(host, false);
        self.resume_operations(host);
    }

    /// Corrects the host's clock. The daemon detects the jump and restarts.
    fn correct_clock(&mut self, host: usize) {
        let error = std::mem::take(&mut self.hosts[host].clock_error_micros);
        if error == 0 {
            return;
        }
        self.log(&format!("the clock of host {host} is corrected by {} s", -error / 1_000_000));
        self.hosts[host].runtime.shift_times(-error);
        self.kill_agent(host);
        self.crash_manager(host);
        if self.hosts[host].is_powered_on {
            self.schedule(Duration::from_millis(1), SimEvent::StartManager { manager: host });
            self.schedule(Duration::from_millis(1), SimEvent::StartAgent { host });
        }
    }

    pub fn set_disk_full(&mut self, host: usize, is_full: bool) {
        let stays_full = !is_full && self.mutator.is_active(Mutation::ShunNodeForEver);
        if !stays_full && std::mem::replace(&mut self.hosts[host].runtime.is_disk_full, is_full) != is_full {
            self.log(&format!("the disk of host {host} {}", if is_full { "is full" } else { "has space" }));
            self.report_disk_state(host);
        }
    }

    /// Reports the disk's state to the agent core, as the agent's shell does.
    pub fn report_disk_state(&mut self, host: usize) {
        let shortage = self.hosts[host].runtime.is_disk_full.then(|| "its disk is full".to_owned());
        self.notify_agent(host, self.hosts[host].incarnation, Event::DiskChecked { shortage });
    }

    /// Returns `None` if the operation hangs. Signals never hang because they are sent without waiting, and operations
    /// between two hosts have separate faults.
    pub fn maybe_hang(&mut self, host: usize, operation: Operation) -> Option<Operation> {
        let can_hang = matches!(
            operation,
            Operation::Prepare(_)
                | Operation::Start(..)
                | Operation::Remove(_)
                | Operation::ProgramMesh(_)
                | Operation::ProgramNetworks(_)
        );
        let it = &mut self.hosts[host];
        if !can_hang || !it.operations_hang || self.rngs.get("hung operations").coin_flip() {
            return Some(operation);
        }
        it.agent.as_mut()?.hung_operations.push(operation);
        None
    }

    pub fn resume_operations(&mut self, host: usize) {
        self.hosts[host].operations_hang = false;
        let Some(agent) = &mut self.hosts[host].agent else { return };
        let local = agent.clock.local(self.now);
        for operation in std::mem::take(&mut agent.hung_operations) {
            self.perform_operation(host, local, operation);
        }
    }
}
