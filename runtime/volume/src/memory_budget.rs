//! Limits the total memory of all volume copies in a process. Each copy has its own sender while it is updated.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::system::sysinfo;

/// The budget is one eighth of the host's memory, but at least `MIN_BUDGET_BYTES`.
const HOST_MEMORY_DIVISOR: u64 = 8;
const MIN_BUDGET_BYTES: u64 = 1 << 30;

/// The remaining memory for volume copies. Clones share the same budget.
#[derive(Debug, Clone)]
pub struct MemoryBudget {
    remaining_bytes: Arc<AtomicU64>,
}

/// Memory reserved from a budget, which is returned on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    memory: MemoryBudget,
    pub bytes: u64,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::with_bytes(MIN_BUDGET_BYTES.max(host_memory_bytes() / HOST_MEMORY_DIVISOR))
    }
}

impl MemoryBudget {
    pub(crate) fn with_bytes(bytes: u64) -> Self {
        Self { remaining_bytes: Arc::new(AtomicU64::new(bytes)) }
    }

    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn empty_reservation(&self) -> MemoryReservation {
        MemoryReservation { memory: self.clone(), bytes: 0 }
    }
}

impl MemoryReservation {
    /// Reserves more bytes. Returns `false` if the budget does not have enough left.
    pub fn try_grow(&mut self, bytes: u64) -> bool {
        let take = |left: u64| left.checked_sub(bytes);
        let taken =
            self.memory.remaining_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok();
        self.bytes += if taken { bytes } else { 0 };
        taken
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.memory.remaining_bytes.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

pub fn host_memory_bytes() -> u64 {
    let memory = sysinfo();
    memory.totalram as u64 * u64::from(memory.mem_unit)
}
