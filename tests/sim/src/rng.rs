//! The source of all randomness. Each purpose has its own stream, so a new use of one stream does not affect others.

use std::ops::Range;
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;

/// The random streams of a seed. Never renumber them, because every seed would then produce a different run.
#[derive(Debug, Clone, Copy)]
pub enum RngStream {
    Scenario = 1,
    Network = 2,
    Disk = 3,
    Faults = 4,
    Operator = 5,
    Runtime = 6,
    Cores = 7,
    Mutation = 8,
    Damage = 9,
    Maintenance = 10,
    Leases = 11,
    Networks = 12,
    Stacks = 13,
    HostFaults = 14,
    Drills = 15,
    Outages = 16,
    Script = 17,
    Workload = 18,
    Memory = 19,
}

#[derive(Debug)]
pub struct SimRng(ChaCha12Rng);

impl SimRng {
    pub fn new(seed: u64, stream: RngStream) -> Self {
        let mut generator = ChaCha12Rng::seed_from_u64(seed);
        generator.set_stream(stream as u64);
        Self(generator)
    }

    /// Returns a number in `range`, which must not be empty.
    pub fn in_range(&mut self, range: Range<u64>) -> u64 {
        range.start + self.0.next_u64() % (range.end - range.start)
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.in_range(0..bound as u64) as usize
    }

    pub fn per_mille(&mut self, chance: u64) -> bool {
        self.in_range(0..1_000) < chance
    }

    pub fn coin_flip(&mut self) -> bool {
        self.per_mille(500)
    }

    pub fn micros(&mut self, range: Range<u64>) -> Duration {
        Duration::from_micros(self.in_range(range))
    }

    pub fn millis(&mut self, range: Range<u64>) -> Duration {
        self.micros(range.start * 1_000..range.end * 1_000)
    }

    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        (!items.is_empty()).then(|| &items[self.below(items.len())])
    }

    /// Returns an index with a chance that is proportional to its weight, or `None` if all weights are zero.
    pub fn weighted(&mut self, weights: &[u64]) -> Option<usize> {
        let mut rest = self.in_range(0..weights.iter().sum::<u64>().max(1));
        weights.iter().position(|weight| rest.checked_sub(*weight).map(|it| rest = it).is_none())
    }

    pub fn seed(&mut self) -> [u8; 32] {
        let mut seed = [0; 32];
        self.0.fill_bytes(&mut seed);
        seed
    }
}
