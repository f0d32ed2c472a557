//! Tracks which machine runs a node, and which other machines (rivals) claim the node's identity.
//!
//! The active machine is that of the node's last session. A new leader has only its stored address. A rival replaces it
//! only if it is gone, and is rejected as a duplicate only if it keeps sending heartbeats.

use std::net::Ipv4Addr;
use std::time::Duration;

use swarm_model::{ClaimVerdict, Machine, MachineId, Timestamp};

/// The machine that currently runs the node counts as connected until it has missed this many heartbeats.
const MAX_MISSED_HEARTBEATS: u32 = 3;
/// A second machine with a node's identity is a duplicate once this many of its connection attempts each found a new
/// heartbeat from the first machine. A single heartbeat could be a late message from before a reboot.
const DUPLICATE_THRESHOLD: u32 = 3;
/// A second machine that claims a node's identity is forgotten after this long. It retries at least every 2 s.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum number of extra machines tracked as claiming one node's identity. The oldest is dropped first.
const MAX_RIVAL_MACHINES: usize = 32;

#[derive(Debug, Default)]
pub struct NodeMachines {
    active_machine: Option<ActiveMachine>,
    /// The other machines that try to connect with this node's identity, ordered by their last attempt.
    rivals: Vec<RivalMachine>,
}

#[derive(Debug, Clone, Copy)]
struct ActiveMachine {
    /// The machine's ID, or `None` for an agent of an older release.
    id: Option<MachineId>,
    address: Ipv4Addr,
    heartbeat_at: Timestamp,
}

#[derive(Debug)]
struct RivalMachine {
    id: MachineId,
    address: Ipv4Addr,
    claimed_at: Timestamp,
    conflict_count: u32,
    is_duplicate: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct ClaimContext {
    pub stored_address: Ipv4Addr,
    /// The ID of the leader's own machine, if the claimed node is the leader's node.
    pub own_machine: Option<MachineId>,
    pub has_session: bool,
    pub heartbeat_interval: Duration,
    pub is_host_gone: bool,
    pub now: Timestamp,
}

impl NodeMachines {
    pub fn set_active_machine(&mut self, id: Option<MachineId>, address: Ipv4Addr, now: Timestamp) {
        self.active_machine = Some(ActiveMachine { id, address, heartbeat_at: now });
    }

    pub fn record_heartbeat(&mut self, now: Timestamp) {
        if let Some(holder) = &mut self.active_machine {
            holder.heartbeat_at = now;
        }
    }

    /// Returns the addresses of the running machines that were rejected for duplicating this node's identity.
    pub fn duplicate_addresses(&self, now: Timestamp) -> impl Iterator<Item = Ipv4Addr> {
        let current = self.rivals.iter().filter(move |rival| now.since(rival.claimed_at) < RIVAL_TIMEOUT);
        current.filter(|rival| rival.is_duplicate).map(|rival| rival.address)
    }

    pub fn evaluate_claim(&mut self, machine: &Machine, context: &ClaimContext) -> ClaimVerdict {
        let (id, address, now) = (machine.id, machine.address, context.now);
        self.rivals.retain(|rival| now.since(rival.claimed_at) < RIVAL_TIMEOUT);
        let earlier = self.rivals.extract_if(.., |rival| (rival.id, rival.address) == (id, address)).last();
        let conflict_count = earlier.map_or(0, |earlier| {
            let is_proof = self.active_machine.is_some_and(|holder| holder.heartbeat_at > earlier.claimed_at);
            earlier.conflict_count.saturating_add(is_proof.into())
        });
        let verdict = self.decide_claim(machine, conflict_count, context);
        if verdict != ClaimVerdict::Granted {
            if self.rivals.len() == MAX_RIVAL_MACHINES {
                self.rivals.remove(0);
            }
            let is_duplicate = verdict == ClaimVerdict::Duplicate;
            self.rivals.push(RivalMachine { id, address, claimed_at: now, conflict_count, is_duplicate });
        }
        verdict
    }

    fn decide_claim(&self, machine: &Machine, proofs: u32, context: &ClaimContext) -> ClaimVerdict {
        if machine.is_duplicate || context.own_machine.is_some_and(|own| own != machine.id) {
            return ClaimVerdict::Duplicate;
        }
        let id = self.active_machine.and_then(|holder| holder.id).or(context.own_machine);
        let address = self.active_machine.map_or(context.stored_address, |holder| holder.address);
        if (id, address) == (Some(machine.id), machine.address) {
            return ClaimVerdict::Granted;
        }
        let limit = context.heartbeat_interval * MAX_MISSED_HEARTBEATS;
        if context.has_session
            && self.active_machine.is_some_and(|it| context.now.since(it.heartbeat_at) < limit)
        {
            return if proofs >= DUPLICATE_THRESHOLD { ClaimVerdict::Duplicate } else { ClaimVerdict::Wait };
        }
        let has_rebooted = machine.address == address;
        let has_new_address =
            id.map_or_else(|| machine.addresses_since_boot.contains(&address), |id| id == machine.id);
        let is_granted = has_rebooted || has_new_address || context.is_host_gone;
        if is_granted { ClaimVerdict::Granted } else { ClaimVerdict::Wait }
    }
}

#[cfg(test)]
mod tests {
    use ClaimVerdict::{Duplicate, Granted, Wait};

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Original {
        Running,
        /// The machine is dead, but its session is still open and delivers one late heartbeat.
        Dead,
        Disconnected,
        /// The leader is new and has no record of the machine.
        Unknown,
        Gone,
    }

    fn address(host: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, host)
    }

    /// Returns the first and last verdict of ten claims against the original, which is machine 1 at address 1.
    fn claim(
        original: Original,
        (id, host, earlier): (u64, u8, &[u8]),
        own: Option<u64>,
    ) -> [ClaimVerdict; 2] {
        let addresses_since_boot = earlier.iter().copied().map(address).collect();
        let machine =
            Machine { id: MachineId(id), address: address(host), addresses_since_boot, is_duplicate: false };
        let mut machines = NodeMachines::default();
        if original != Original::Unknown {
            machines.set_active_machine(Some(MachineId(1)), address(1), Timestamp::ZERO);
        }
        let verdicts: Vec<_> = (1..=10)
            .map(|round| {
                let now = Timestamp::ZERO + INTERVAL * round;
                if original == Original::Running || (original, round) == (Original::Dead, 2) {
                    machines.record_heartbeat(now);
                }
                let context = ClaimContext {
                    stored_address: address(1),
                    own_machine: own.map(MachineId),
                    has_session: matches!(original, Original::Running | Original::Dead),
                    heartbeat_interval: INTERVAL,
                    is_host_gone: original == Original::Gone,
                    now,
                };
                machines.evaluate_claim(&machine, &context)
            })
            .collect();
        assert!(!(verdicts.contains(&Granted) && verdicts.contains(&Duplicate)), "{verdicts:?}");
        [verdicts[0], verdicts[9]]
    }

    type Claimant = (u64, u8, &'static [u8]);

    #[test]
    fn claim_verdict_depends_on_the_original_machine_and_the_claimants_boot_and_address() {
        let originals =
            [Original::Running, Original::Dead, Original::Disconnected, Original::Unknown, Original::Gone];
        let (granted, waits, rejected, delayed) =
            ([Granted; 2], [Wait; 2], [Wait, Duplicate], [Wait, Granted]);
        let cases: [(&str, Claimant, _); 4] = [
            ("daemon restart", (1, 1, &[1]), [granted; 5]),
            (
                "reboot, or a copy at the same address",
                (2, 1, &[]),
                [rejected, delayed, granted, granted, granted],
            ),
            (
                "new address, or a copy with memory",
                (1, 2, &[1]),
                [rejected, delayed, granted, granted, granted],
            ),
            ("move, or a copy of the disk", (2, 2, &[]), [rejected, waits, waits, waits, granted]),
        ];
        for (name, machine, expected) in cases {
            assert_eq!(originals.map(|original| claim(original, machine, None)), expected, "{name}");
        }
    }

    #[test]
    fn only_the_leaders_machine_may_claim_the_leaders_node() {
        assert_eq!(claim(Original::Unknown, (2, 2, &[]), Some(2)), [Granted; 2]);
        assert_eq!(claim(Original::Unknown, (2, 1, &[]), Some(1)), [Duplicate; 2]);
    }
}
