//! Figures and texts about a node's memory and disks, so that all views show the same ones.

use bytes::Bytes;
use prost::Message;

use crate::v1::file_system_usage::{Kind, Part};
use crate::v1::{FileSystemUsage, NodeUsage, PrunedNode};

impl Kind {
    /// All kinds, in the order of display.
    pub const ALL: [Self; 10] = [
        Self::Images,
        Self::ImageStore,
        Self::Containers,
        Self::Volumes,
        Self::WarmCopies,
        Self::Logs,
        Self::LogHistory,
        Self::BuildCache,
        Self::ClusterState,
        Self::Other,
    ];

    pub fn label(self) -> &'static str {
        match self {
            Self::Images => "images",
            Self::ImageStore => "image store",
            Self::Containers => "containers",
            Self::Volumes => "volumes",
            Self::WarmCopies => "warm copies",
            Self::Logs => "logs",
            Self::LogHistory => "log history",
            Self::BuildCache => "build cache",
            Self::ClusterState => "cluster state",
            Self::Other | Self::Unspecified => "other",
        }
    }
}

/// Rounds up, like `df`. Returns `None` if the total is 0.
fn percent(used: u64, total: u64) -> Option<u64> {
    let percent = (total > 0).then(|| (u128::from(used) * 100).div_ceil(total.into()))?;
    u64::try_from(percent.min(100)).ok()
}

/// Formats a use, e.g. `1GiB / 4GiB (25%)`. The percentage is always the ratio of the two amounts beside it.
pub fn usage_text(used: u64, total: u64, amount: impl Fn(u64) -> String) -> Option<String> {
    Some(format!("{} / {} ({}%)", amount(used), amount(total), percent(used, total)?))
}

impl NodeUsage {
    pub fn memory_percent(&self) -> Option<u64> {
        percent(self.memory_used_bytes, self.memory_total_bytes)
    }

    /// Formats the used and total memory, e.g. `1GiB / 4GiB (25%)`.
    pub fn memory_text(&self, size: fn(u64) -> String) -> Option<String> {
        usage_text(self.memory_used_bytes, self.memory_total_bytes, size)
    }

    pub fn fullest_disk(&self) -> Option<&FileSystemUsage> {
        self.disks.iter().max_by_key(|disk| disk.percent())
    }
}

impl FileSystemUsage {
    /// The space that can be filled. Unlike `total_bytes`, it excludes the blocks that the file system withholds.
    fn usable_bytes(&self) -> u64 {
        self.used_bytes.saturating_add(self.available_bytes)
    }

    /// Like `df`, returns 100 when only the blocks that are reserved for root are left.
    pub fn percent(&self) -> Option<u64> {
        percent(self.used_bytes, self.usable_bytes())
    }

    /// Formats the used and usable space, e.g. `10GB / 40GB (25%)`.
    pub fn text(&self, size: fn(u64) -> String) -> Option<String> {
        usage_text(self.used_bytes, self.usable_bytes(), size)
    }

    /// Lists the parts that take space, largest first, e.g. `volumes 8GB, images 2GB+`.
    pub fn parts_text(&self, size: fn(u64) -> String) -> Option<String> {
        let mut parts: Vec<&Part> =
            self.parts.iter().filter(|it| it.bytes > 0 || it.is_lower_bound).collect();
        parts.sort_by_key(|part| std::cmp::Reverse(part.bytes));
        let texts: Vec<_> =
            parts.iter().map(|it| format!("{} {}", it.kind().label(), it.text(size))).collect();
        (!texts.is_empty()).then(|| texts.join(", "))
    }
}

impl Part {
    /// Formats the size, followed by `+` if it is a lower bound.
    pub fn text(&self, size: fn(u64) -> String) -> String {
        size(self.bytes) + if self.is_lower_bound { "+" } else { "" }
    }
}

impl PrunedNode {
    pub fn to_output(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    pub fn from_output(output: Bytes) -> Option<Self> {
        Self::decode(output).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_match_df_and_are_unknown_without_a_size() {
        let disk = |used_bytes, available_bytes| FileSystemUsage {
            total_bytes: 1_000,
            used_bytes,
            available_bytes,
            ..FileSystemUsage::default()
        };
        let cases = [(0, 0, None), (0, 950, Some(0)), (1, 949, Some(1)), (950, 0, Some(100))];
        for (used, available, expected) in cases.into_iter().chain([(u64::MAX, u64::MAX, Some(100))]) {
            assert_eq!(disk(used, available).percent(), expected, "{used} {available}");
        }
        assert_eq!(disk(20, 60).text(|bytes| bytes.to_string()).unwrap(), "20 / 80 (25%)");
        let usage = NodeUsage { disks: vec![disk(1, 9), disk(9, 1), disk(5, 5)], ..NodeUsage::default() };
        assert_eq!(usage.fullest_disk(), Some(&disk(9, 1)));
        assert_eq!(usage.memory_text(|bytes| bytes.to_string()), None);
    }
}
