//! Formats amounts and node names for operators.

use std::fmt;

use super::nodes::NodeEntry;

const KIB: u64 = 1 << 10;
pub(super) const MIB: u64 = 1 << 20;
pub(super) const GIB: u64 = 1 << 30;
pub(super) const NANOS_PER_CPU: u64 = 1_000_000_000;

/// Returns the node's hostname, or its ID if the hostname, which is untrusted input, is unsafe to display.
pub(super) fn display_name(host: &NodeEntry) -> String {
    /// The maximum length of a DNS label.
    const MAX_HOSTNAME_LENGTH: usize = 63;
    let hostname = host.node.as_ref().map_or("", |node| node.engine.hostname.as_str());
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if !hostname.is_empty() && hostname.len() <= MAX_HOSTNAME_LENGTH && hostname.chars().all(is_safe) {
        hostname.to_owned()
    } else {
        host.id.to_string()
    }
}

/// A CPU amount in hundredths, displayed with up to two decimals.
pub(super) struct CpuAmount(u64);

/// A byte amount, displayed in the largest fitting unit with up to one decimal.
pub struct MemoryAmount {
    tenths: u64,
    unit: &'static str,
}

impl CpuAmount {
    pub(super) fn floor(nanos: u64) -> Self {
        Self(nanos / (NANOS_PER_CPU / 100))
    }

    pub(super) fn ceil(nanos: u64) -> Self {
        Self(nanos.div_ceil(NANOS_PER_CPU / 100))
    }
}

impl MemoryAmount {
    pub fn floor(bytes: u64) -> Self {
        let (size, unit) = unit_of(bytes);
        Self { tenths: tenths_of_unit(bytes, size, 0), unit }
    }

    pub fn ceil(bytes: u64) -> Self {
        let (size, unit) = unit_of(bytes);
        Self { tenths: tenths_of_unit(bytes, size, u128::from(size) - 1), unit }
    }
}

fn unit_of(bytes: u64) -> (u64, &'static str) {
    match bytes {
        GIB.. => (GIB, "GiB"),
        MIB..GIB => (MIB, "MiB"),
        0..MIB => (KIB, "KiB"),
    }
}

fn tenths_of_unit(bytes: u64, unit: u64, round: u128) -> u64 {
    u64::try_from((u128::from(bytes) * 10 + round) / u128::from(unit))
        .expect("ten times less than a KiB's part")
}

impl fmt::Display for CpuAmount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (whole, hundredths) = (self.0 / 100, self.0 % 100);
        match hundredths {
            0 => write!(f, "{whole}"),
            _ if hundredths % 10 == 0 => write!(f, "{whole}.{}", hundredths / 10),
            _ => write!(f, "{whole}.{hundredths:02}"),
        }
    }
}

impl fmt::Display for MemoryAmount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (whole, tenth) = (self.tenths / 10, self.tenths % 10);
        match tenth {
            0 => write!(f, "{whole} {}", self.unit),
            _ => write!(f, "{whole}.{tenth} {}", self.unit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_never_hides_a_shortage() {
        let memory = |free, need| format!("{} of {}", MemoryAmount::floor(free), MemoryAmount::ceil(need));
        assert_eq!(memory(7 * GIB + 110 * MIB, 8 * GIB), "7.1 GiB of 8 GiB");
        assert_eq!(memory(8 * GIB - 1, 8 * GIB), "7.9 GiB of 8 GiB");
        assert_eq!(memory(8 * GIB, 8 * GIB + 1), "8 GiB of 8.1 GiB");
        assert_eq!(memory(0, 512 * MIB), "0 KiB of 512 MiB");
        assert_eq!(memory(u64::MAX, u64::MAX), "17179869183.9 GiB of 17179869184 GiB");
        let cpu = |free, need| format!("{} of {}", CpuAmount::floor(free), CpuAmount::ceil(need));
        assert_eq!(cpu(1_500_000_000, 2 * NANOS_PER_CPU), "1.5 of 2");
        assert_eq!(cpu(1_999_999_999, 2 * NANOS_PER_CPU), "1.99 of 2");
    }
}
