//! What one Dockerfile may cost. A few lines that double a variable again and again would fill any memory.

use std::cell::Cell;

/// Real ones need some hundred kilobytes.
const MAX_BYTES: u64 = 16 << 20;

/// Counts the bytes of all values that are put in and of all environments and histories that are copied.
pub(crate) struct Budget(Cell<u64>);

impl Default for Budget {
    fn default() -> Self {
        Self(Cell::new(MAX_BYTES))
    }
}

impl Budget {
    pub fn spend(&self, bytes: usize) -> Result<(), String> {
        let left = self.0.get().checked_sub(bytes as u64);
        self.0.set(left.unwrap_or(0));
        left.map(drop).ok_or_else(|| "the Dockerfile is too large after variable expansion".to_owned())
    }

    /// Looking for a pattern costs the product of the lengths, in steps that are cheaper than a byte kept.
    pub fn spend_search(&self, text: usize, pattern: usize) -> Result<(), String> {
        self.spend(text.saturating_mul(pattern + 1) / 8)
    }
}
