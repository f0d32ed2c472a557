//! Derives one random generator per purpose from a single seed, so that a new use does not affect the others.

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;
use swarm_model::{Id, TaskId};

/// The ChaCha stream number for each use of randomness. Renumbering would change what a seed produces.
#[derive(Debug, Clone, Copy)]
pub enum RngStream {
    IdGenerator = 1,
    Election = 2,
    Incarnation = 3,
}

pub fn derive_rng(seed: [u8; 32], stream: RngStream) -> ChaCha12Rng {
    let mut generator = ChaCha12Rng::from_seed(seed);
    generator.set_stream(stream as u64);
    generator
}

/// Generates IDs of 128 random bits.
#[derive(Debug)]
pub struct IdGenerator(ChaCha12Rng);

impl IdGenerator {
    pub fn new(seed: [u8; 32]) -> Self {
        Self(derive_rng(seed, RngStream::IdGenerator))
    }

    pub fn next_task_id(&mut self) -> TaskId {
        TaskId(self.next_id())
    }

    pub fn next_id(&mut self) -> Id {
        Id::from_u128(u128::from(self.0.next_u64()) << 64 | u128::from(self.0.next_u64()))
    }
}
