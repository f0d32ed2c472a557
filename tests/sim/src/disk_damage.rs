//! Corrupts or destroys managers' disks, never more at once than the cluster can tolerate. Simulates the repair that
//! the product's messages advise: the operator removes the manager, and its machine joins again as a new node.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::RemoveNode;
use swarm_model::NodeRole;

use super::disk::DiskDamage;
use super::rng::SimRng;
use super::world::World;

/// After this time, a role change that the operator requested has either been applied or never will be.
const ROLE_CHANGE_WINDOW: Duration = Duration::from_secs(2);

impl World {
    pub fn damage_random_disk(&mut self, rng: &mut SimRng) {
        let members: Vec<usize> =
            (0..self.managers.len()).filter(|manager| self.managers[*manager].is_member).collect();
        let (kind, number) = (rng.below(6), rng.below(1 << 20));
        let Some(manager) = rng.pick(&members).copied() else { return };
        match kind {
            0 | 1 => self.corrupt_one_copy(manager, kind, number),
            _ if !self.can_lose_manager(manager) => {}
            2 => {
                self.log(&format!("both checkpoints of manager {manager} rot"));
                (0..2).for_each(|copy| self.managers[manager].disk.corrupt_copy(copy, number));
            }
            3 => {
                if self.managers[manager].disk.corrupt_log(number) {
                    self.log(&format!("the log of manager {manager} rots"));
                }
            }
            _ => self.lose_disk(manager),
        }
    }

    /// Corrupts one copy of the checkpoint. The manager can still start from the other copy.
    fn corrupt_one_copy(&mut self, manager: usize, copy: usize, number: usize) {
        if !self.managers[manager].disk.is_damaged() {
            self.log(&format!("checkpoint {copy} of manager {manager} rots"));
            self.managers[manager].disk.corrupt_copy(copy, number);
        }
    }

    pub fn lose_disk(&mut self, manager: usize) {
        self.log(&format!("the disk of host {manager} is lost"));
        if self.tamper_disk_loss(manager) {
            return;
        }
        self.wipe_host(manager);
        self.hosts[manager].is_lost = true;
    }

    pub fn fail_manager_start(&mut self, manager: usize, damage: DiskDamage) {
        self.log(&format!("manager {manager} does not start, its disk is damaged: {damage:?}"));
        self.managers[manager].is_member = false;
        self.hosts[manager].is_lost = true;
    }

    /// Removes a permanently lost node from the cluster, as the operator would.
    pub fn remove_lost_node(&mut self, host: usize) {
        let node = self.hosts[host].node.to_string();
        self.send_command(RemoveNode { node, force: true });
    }

    /// Whether any manager is permanently lost, or has a damaged disk that might prevent its restart.
    pub fn has_damaged_manager(&self) -> bool {
        self.damaged_managers().next().is_some()
    }

    fn damaged_managers(&self) -> impl Iterator<Item = usize> {
        (0..self.managers.len()).filter(|manager| {
            let (host, member) = (&self.hosts[*manager], &self.managers[*manager]);
            host.is_lost || member.is_member && member.disk.is_damaged()
        })
    }

    /// Whether the cluster tolerates the loss of `manager`: a majority of the voters remains and agrees on the
    /// membership, and no membership change is in progress.
    fn can_lose_manager(&self, manager: usize) -> bool {
        let running = self.managers.iter().filter_map(|it| it.process.as_ref());
        let newest = running.max_by_key(|process| process.core.applied_state().applied_index());
        let Some(voters) = newest.map(|process| process.core.voters()) else { return false };
        let managers = self.committed.nodes.values().filter(|node| node.spec.role == NodeRole::Manager);
        let expected: BTreeSet<u64> = managers.filter_map(|node| node.raft_id).collect();
        let lost: BTreeSet<usize> = self.damaged_managers().chain([manager]).collect();
        // A manager that has not learned of the newest voter still needs a majority of the previous voters.
        let is_current = |member: &usize| {
            let core = self.managers[*member].process.as_ref();
            !lost.contains(member) && core.is_some_and(|process| process.core.voters() == voters)
        };
        let current_count = (0..self.managers.len()).filter(is_current).count();
        voters == expected
            && voters.contains(&self.managers[manager].raft_id)
            && lost.len() <= (voters.len() - 1) / 2
            && current_count > voters.len() / 2
            && self.now.since(self.operator.roles_changed_at) > ROLE_CHANGE_WINDOW
    }
}
