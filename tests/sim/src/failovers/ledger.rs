//! Writes to all mounted volumes in each step, and checks which of those writes a failover has kept.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::Timestamp;

use crate::rollouts::{Checked, ensure};
use crate::world::World;

#[derive(Default)]
pub struct Ledger {
    /// The time of each write by its number, for each host and volume.
    writes: BTreeMap<(usize, String), BTreeMap<u64, Timestamp>>,
    /// The number of writes in each host's warm copy.
    copied: BTreeMap<(usize, String), u64>,
}

impl Ledger {
    pub fn write(&mut self, world: &mut World) -> Checked {
        let mut writers = BTreeMap::new();
        for (index, host) in world.hosts.iter().enumerate() {
            self.copied.extend(
                host.runtime
                    .warm_copies
                    .iter()
                    .map(|(key, (_, it))| ((index, key.volume.clone()), it.write_count)),
            );
            for volume in host
                .runtime
                .running()
                .filter(|it| !it.is_frozen)
                .flat_map(|it| it.assignment.spec.container.volumes())
            {
                ensure(writers.insert(volume.to_owned(), index).is_none(), || {
                    format!("{volume} has two writers")
                })?;
            }
        }
        for (volume, host) in writers {
            if !world.hosts[host].is_disk_dead {
                world.write_volume(host, &volume);
                let number = world.hosts[host].runtime.volumes[&volume].write_count;
                self.writes.entry((host, volume)).or_default().insert(number, world.now);
            }
        }
        let owners: BTreeSet<_> = world.committed.volumes.values().filter_map(|it| it.owner.node).collect();
        ensure(owners.len() <= 1, || "the volumes have different owners".to_owned())
    }

    pub fn check_handover(&self, world: &World, from: usize, to: usize) -> Checked {
        world.committed.volumes.keys().try_for_each(|name| {
            let [old, new] = [from, to].map(|it| world.hosts[it].runtime.volumes[name].write_count);
            let first = self.writes[&(to, name.clone())]
                .iter()
                .filter(|(_, at)| Some(**at) >= world.committed.volumes[name].failover.map(|it| it.at));
            // The new task has written once at its start, before the first write of this ledger.
            ensure(first.map(|(number, _)| *number).min() > Some(old + 1), || {
                format!("{name} went from {old} to {new} writes")
            })
        })
    }

    pub fn check_failover(&self, world: &World, from: usize, to: usize) -> Checked {
        let mut instants = BTreeSet::new();
        for (name, volume) in world.committed.volumes.iter() {
            let (writes, kept) = (&self.writes[&(from, name.clone())], self.copied[&(to, name.clone())]);
            let reported = volume.failover.ok_or("no failover is recorded")?.lost_writes();
            let unreported =
                writes.range(kept + 1..).find(|(_, at)| !(reported.since..=reported.until).contains(at));
            ensure(unreported.is_none(), || format!("{name} has lost {unreported:?}, outside {reported:?}"))?;
            instants.insert(writes.get(&kept));
        }
        ensure(instants.len() == 1, || format!("the volumes mix the instants {instants:?}"))
    }
}
