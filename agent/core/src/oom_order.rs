//! Chooses OOM score adjustments, so that the kernel kills builds first, then the task that is furthest above its
//! reservation, and then tasks within their reservations.
//!
//! The kernel kills the process with the highest score: its share of the memory in thousandths, plus its adjustment.
//! A task that uses exactly its reservation gets the score of the node's largest reservation, the *threshold*. No
//! adjustment is negative, which would need `CAP_SYS_RESOURCE`, and all are 0 on a node without reservations.

/// Scores stay below this if the threshold allows it, so that builds, which have 1,000 or more, die first.
const MAX_TASK_SCORE: u64 = 900;
/// The scores of tasks above their reservations always have this range.
const MIN_EXCESS_RANGE: u64 = 30;
/// The processes of a task with a smaller share are not examined.
const NEGLIGIBLE_SHARE: u64 = 10;

#[derive(Debug, Clone, Copy)]
pub struct OomOrder {
    pub total_bytes: u64,
    pub largest_reservation_bytes: u64,
}

impl OomOrder {
    /// Returns the adjustment for all processes of a task.
    pub fn adjustment(
        self,
        reserved_bytes: u64,
        used_bytes: u64,
        largest_process_bytes: impl FnOnce() -> u64,
    ) -> i32 {
        let share = |bytes: u64| bytes.div_ceil((self.total_bytes / 1_000).max(1)).min(1_000);
        let threshold = share(self.largest_reservation_bytes);
        let adjustment =
            if threshold == 0 || used_bytes <= reserved_bytes || share(used_bytes) < NEGLIGIBLE_SHARE {
                threshold.saturating_sub(share(reserved_bytes))
            } else {
                // The largest process stands for the whole task, which may consist of many small ones.
                let score = (threshold + share(used_bytes - reserved_bytes))
                    .min(MAX_TASK_SCORE.max(threshold + MIN_EXCESS_RANGE));
                score.saturating_sub(share(largest_process_bytes()))
            };
        i32::try_from(adjustment.min(999)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_die_first_and_tasks_within_their_reservations_last() {
        for threshold in (50..=950).step_by(50) {
            let order = OomOrder { total_bytes: 1_000, largest_reservation_bytes: threshold };
            for reserved in (0..=threshold).step_by(25) {
                for (used, processes) in
                    (20..990).step_by(13).flat_map(|used| [1, 2, 20].map(|it| (used, it)))
                {
                    let largest = used / processes;
                    let score =
                        largest + u64::try_from(order.adjustment(reserved, used, || largest)).unwrap();
                    assert!(
                        score < 1_000 && (score > threshold) == (used > reserved),
                        "{order:?} {reserved} {used} {processes}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_node_without_reservations_keeps_the_default() {
        assert_eq!(
            OomOrder { total_bytes: 1_000, largest_reservation_bytes: 0 }.adjustment(0, 800, || 10),
            0
        );
    }
}
