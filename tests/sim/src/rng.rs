//! The source of all randomness. A stream depends only on the seed and its name, so a new stream changes no other.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;

/// The streams of a run, each created at its first use.
#[derive(Debug)]
pub struct RngStreams {
    seed: u64,
    streams: BTreeMap<&'static str, SimRng>,
}

impl RngStreams {
    pub fn new(seed: u64) -> Self {
        Self { seed, streams: BTreeMap::new() }
    }

    pub fn get(&mut self, name: &'static str) -> &mut SimRng {
        self.streams.entry(name).or_insert_with(|| SimRng::new(self.seed, name))
    }
}

#[derive(Debug, Clone)]
pub struct SimRng {
    key: u64,
    numbers: ChaCha12Rng,
}

impl SimRng {
    pub fn new(seed: u64, name: &str) -> Self {
        // This is FNV-1a. The standard library's hash may change between Rust releases.
        let bytes = seed.to_le_bytes().into_iter().chain(name.bytes());
        let key = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        Self { key, numbers: ChaCha12Rng::seed_from_u64(key) }
    }

    /// Returns a stream that neither changes nor depends on the draws from this stream.
    pub fn substream(&self, name: &str) -> Self {
        Self::new(self.key, name)
    }

    /// Returns a new stream at each call, for one draw from this stream.
    pub fn fork(&mut self) -> Self {
        Self::new(self.numbers.next_u64(), "")
    }

    /// Returns a number in `range`, which must not be empty.
    pub fn in_range(&mut self, range: Range<u64>) -> u64 {
        range.start + self.numbers.next_u64() % (range.end - range.start)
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

    /// Returns a delay with a nearly exponential distribution. Floating-point logarithms would differ between platforms.
    pub fn delay_with_mean(&mut self, mean: Duration) -> Duration {
        let step = mean * 2 / 31;
        let steps = std::iter::repeat_with(|| self.below(16)).take_while(|it| *it != 0).count();
        step * steps as u32 + self.micros(0..step.as_micros() as u64)
    }

    pub fn seed(&mut self) -> [u8; 32] {
        let mut seed = [0; 32];
        self.numbers.fill_bytes(&mut seed);
        seed
    }
}
