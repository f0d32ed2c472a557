//! What all copies of a process take of the host's memory together: each has a sender of its own, for as long as it follows.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::system::sysinfo;

/// Most of it, as a part of the host's, and whatever that has.
const PART: u64 = 8;
const LEAST_BYTES: u64 = 1 << 30;

/// Clones are the same.
#[derive(Debug, Clone)]
pub struct Memory {
    left_bytes: Arc<AtomicU64>,
}

/// A part of it, given back when it is dropped.
#[derive(Debug)]
pub struct Share {
    memory: Memory,
    pub bytes: u64,
}

impl Default for Memory {
    fn default() -> Self {
        Self::of(LEAST_BYTES.max(host_bytes() / PART))
    }
}

impl Memory {
    pub(crate) fn of(bytes: u64) -> Self {
        Self { left_bytes: Arc::new(AtomicU64::new(bytes)) }
    }

    pub(crate) fn left_bytes(&self) -> u64 {
        self.left_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn share(&self) -> Share {
        Share { memory: self.clone(), bytes: 0 }
    }
}

impl Share {
    /// `false`: so much is not left.
    pub fn add(&mut self, bytes: u64) -> bool {
        let take = |left: u64| left.checked_sub(bytes);
        let taken = self.memory.left_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok();
        self.bytes += if taken { bytes } else { 0 };
        taken
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.memory.left_bytes.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

pub fn host_bytes() -> u64 {
    let memory = sysinfo();
    memory.totalram as u64 * u64::from(memory.mem_unit)
}
