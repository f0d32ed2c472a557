//! Watches the disk that containers write to. Reports when it is nearly full, and kills containers that exceed their
//! disk limit. The managers place no new tasks on a full node, and unused images are removed first.
//!
//! Measuring a container's usage requires a walk over its files. A container is therefore measured only after enough
//! was written to the whole disk to matter, and measuring uses at most a tenth of one CPU.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_agent_core::Event;
use swarm_image::DiskSpace;
use swarm_model::TaskId;
use swarm_runtime::DiskUsage;

use super::{LocalNode, containers};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a measuring pass is this multiple of the pass's duration.
const IDLE_TO_PASS_RATIO: u32 = 9;
/// A pass measures no further container after this time.
const MAX_PASS_DURATION: Duration = Duration::from_millis(100);
/// A container without a limit is killed only if the disk is nearly full, and it filled 1/N of the disk within
/// [`GROWTH_WINDOW`] and is still growing. A container that has long been large or has stopped writing is not the
/// cause.
const HEAVY_WRITER_DIVISOR: u64 = 8;
const GROWTH_WINDOW: Duration = Duration::from_secs(3600);
/// A container without a limit is measured again after 1/N of the disk was written, or 1/N of the reserve if the disk
/// is nearly full.
const REMEASURE_DIVISOR: u64 = 16;

/// Sends the agent an event when the disk becomes nearly full or unwritable, and when it recovers.
pub(super) async fn watch_free_space(node: Arc<LocalNode>) {
    let mut reported = None;
    loop {
        let shortage =
            DiskSpace::for_path(&node.config.directory).ok().and_then(|space| space.shortage_message());
        let shortage = shortage.or_else(|| node.host_state.lock().disk_error());
        // Compare only whether there is a shortage, because the numbers in the message change all the time.
        if shortage.is_some() != reported.is_some() {
            if let Some(shortage) = &shortage {
                tracing::warn!(shortage, "this node is not accepting new tasks because of a disk problem");
            }
            node.events.send(Event::DiskChecked { shortage: shortage.clone() }).await;
            reported = shortage;
        }
        if !node.sleep_unless_stopped(CHECK_INTERVAL).await {
            return;
        }
    }
}

pub(super) async fn enforce_disk_limits(node: Arc<LocalNode>) {
    let mut trackers = [DiskResource::Bytes, DiskResource::Inodes]
        .map(|resource| UsageTracker { resource, ..UsageTracker::default() });
    let mut delay = CHECK_INTERVAL;
    while node.sleep_unless_stopped(delay).await {
        let (worker, started) = (Arc::clone(&node), Instant::now());
        let checked = tokio::task::spawn_blocking(move || {
            trackers.iter_mut().for_each(|tracker| tracker.check_containers(&worker));
            trackers
        });
        let Ok(after) = checked.await else { return };
        trackers = after;
        delay = CHECK_INTERVAL.max(started.elapsed() * IDLE_TO_PASS_RATIO);
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum DiskResource {
    #[default]
    Bytes,
    /// Inodes follow the same rules as bytes, as if each file took [`DiskUsage::MIN_FILE_BYTES`] on a separate disk.
    Inodes,
}

impl DiskResource {
    fn space_in_bytes(self, space: DiskSpace) -> DiskSpace {
        let bytes = |inodes: u64| inodes.saturating_mul(DiskUsage::MIN_FILE_BYTES);
        match self {
            Self::Bytes => space,
            Self::Inodes => DiskSpace {
                free_bytes: bytes(space.free_inodes),
                total_bytes: bytes(space.total_inodes),
                ..space
            },
        }
    }

    /// Whether disk limits are enforced for this resource. Inode limits apply only if inodes are short while bytes are
    /// not, because XFS also reports no free inodes when it has no free bytes.
    fn is_enforced(self, space: &DiskSpace) -> bool {
        self == Self::Bytes || !is_nearly_full(space) && space.shortage_message().is_some()
    }

    fn usage_in_bytes(self, written: DiskUsage) -> u64 {
        match self {
            Self::Bytes => written.bytes,
            Self::Inodes => written.files.saturating_mul(DiskUsage::MIN_FILE_BYTES),
        }
    }
}

#[derive(Debug, Default)]
struct UsageTracker {
    resource: DiskResource,
    free_bytes: u64,
    /// Used inodes are tracked, because XFS derives the number of free inodes from the free bytes.
    used_inodes: u64,
    /// The bytes written to the whole disk since the first check.
    written_bytes: u64,
    measurements: BTreeMap<TaskId, Measurement>,
    /// The container that was measured last. The next pass starts after it.
    last_measured_task: Option<TaskId>,
}

#[derive(Debug, Clone, Copy)]
struct Measurement {
    bytes: u64,
    /// The value of `written_bytes` at the time of this measurement.
    disk_written_bytes: u64,
    measured_at: Instant,
    /// The time and size of an older measurement, against which growth is measured.
    growth_baseline: (Instant, u64),
    /// Whether the container caused more than 1/[`HEAVY_WRITER_DIVISOR`] of all writes since its last measurement. Several
    /// containers may fill the disk together.
    is_growing: bool,
}

impl UsageTracker {
    fn check_containers(&mut self, node: &LocalNode) {
        let Ok(space) = DiskSpace::for_path(&node.config.directory) else { return };
        let (space, is_enforced) = (self.resource.space_in_bytes(space), self.resource.is_enforced(&space));
        let written_before = self.written_bytes;
        self.record_disk_writes(&space);
        let mut limits: BTreeMap<_, _> = node
            .tasks
            .filter_map(|task, local| local.container.is_some().then_some((task, local.disk_limit_bytes)));
        if self.resource == DiskResource::Inodes {
            // Ignore the byte limits here, because a container can use up all inodes within its byte limit.
            limits.values_mut().for_each(|limit| *limit = None);
        }
        self.measurements.retain(|task, _| limits.contains_key(task));
        let started = Instant::now();
        for (task, limit) in self.due_containers(&limits, &space) {
            let at = self.written_bytes;
            self.last_measured_task = Some(task);
            match node.runtime.layer_usage(&task.to_string(), limit.unwrap_or(u64::MAX)) {
                Ok(written) => {
                    if node.tasks.with_task(task, |local| local.is_adopted) == Some(false) {
                        self.set_zero_baseline(task, written_before);
                    }
                    let count =
                        self.record_usage(task, self.resource.usage_in_bytes(written), at, Instant::now());
                    if let Some(limit_bytes) =
                        Self::exceeded_limit(count, limit, &space).filter(|_| is_enforced)
                    {
                        return Self::kill_container(node, task, limit_bytes);
                    }
                }
                Err(error) => {
                    tracing::debug!(task.id = %task, %error, "cannot measure the container's disk usage")
                }
            }
            if started.elapsed() > MAX_PASS_DURATION {
                return;
            }
        }
    }

    /// Counts a new container's growth from zero. Not for containers of an earlier agent, whose files may be old.
    fn set_zero_baseline(&mut self, task: TaskId, disk_written_bytes: u64) {
        let measured_at = Instant::now();
        self.measurements.entry(task).or_insert(Measurement {
            bytes: 0,
            disk_written_bytes,
            measured_at,
            growth_baseline: (measured_at, 0),
            is_growing: false,
        });
    }

    fn record_disk_writes(&mut self, space: &DiskSpace) {
        let used_inodes = space.total_inodes.saturating_sub(space.free_inodes);
        let files = used_inodes.saturating_sub(self.used_inodes).saturating_mul(DiskUsage::MIN_FILE_BYTES);
        self.written_bytes += self.free_bytes.saturating_sub(space.free_bytes).max(files);
        (self.free_bytes, self.used_inodes) = (space.free_bytes, used_inodes);
    }

    /// Returns the containers that need a new measurement, starting after the one that was measured last.
    fn due_containers(
        &self,
        limits: &BTreeMap<TaskId, Option<u64>>,
        space: &DiskSpace,
    ) -> Vec<(TaskId, Option<u64>)> {
        let basis = if is_nearly_full(space) { space.reserved_bytes() } else { space.total_bytes };
        let is_due = |task: &TaskId, limit: Option<u64>| {
            self.measurements.get(task).is_none_or(|count| {
                let step = limit.map_or(basis / REMEASURE_DIVISOR, |limit| limit.saturating_sub(count.bytes));
                self.written_bytes - count.disk_written_bytes > step
            })
        };
        let all = limits.iter().filter(|(task, limit)| is_due(task, **limit));
        let (mut due, early): (Vec<_>, Vec<_>) = all
            .map(|(task, limit)| (*task, *limit))
            .partition(|(task, _)| Some(*task) > self.last_measured_task);
        due.extend(early);
        due
    }

    fn record_usage(
        &mut self,
        task: TaskId,
        bytes: u64,
        disk_written_bytes: u64,
        measured_at: Instant,
    ) -> Measurement {
        let growth_baseline = match self.measurements.get(&task) {
            Some(last) if measured_at.duration_since(last.growth_baseline.0) > GROWTH_WINDOW => {
                (last.measured_at, last.bytes)
            }
            Some(last) => last.growth_baseline,
            None => (measured_at, bytes),
        };
        let is_growing = self.measurements.get(&task).is_some_and(|last| {
            bytes.saturating_sub(last.bytes).saturating_mul(HEAVY_WRITER_DIVISOR)
                > disk_written_bytes.saturating_sub(last.disk_written_bytes)
        });
        let count = Measurement { bytes, disk_written_bytes, measured_at, growth_baseline, is_growing };
        self.measurements.insert(task, count);
        count
    }

    fn exceeded_limit(count: Measurement, limit: Option<u64>, space: &DiskSpace) -> Option<u64> {
        // Round down to whole MiB for the error message.
        let hog_threshold = (space.total_bytes / HEAVY_WRITER_DIVISOR) >> 20 << 20;
        match limit {
            Some(limit) => (count.bytes > limit).then_some(limit),
            None => {
                let growth = count.bytes.saturating_sub(count.growth_baseline.1);
                let fills =
                    count.is_growing && growth > hog_threshold || count.bytes == DiskUsage::UNCOUNTABLE.bytes;
                (is_nearly_full(space) && fills).then_some(hog_threshold)
            }
        }
    }

    fn kill_container(node: &LocalNode, task: TaskId, limit_bytes: u64) {
        tracing::warn!(task.id = %task, limit_bytes, "killing a container that exceeded its disk limit");
        node.tasks.with_task(task, |local| local.exceeded_disk_limit = Some(limit_bytes));
        containers::kill(node, task);
    }
}

fn is_nearly_full(space: &DiskSpace) -> bool {
    space.free_bytes < space.reserved_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn disk_with(free_bytes: u64) -> DiskSpace {
        DiskSpace { free_bytes, total_bytes: 1_600 * MIB, free_inodes: 0, total_inodes: 0 }
    }

    #[test]
    fn a_container_is_measured_only_after_enough_was_written_to_the_disk() {
        let [one, two] = [1, 2].map(TaskId::from_u128);
        let limits = BTreeMap::from([(one, Some(50 * MIB)), (two, None)]);
        let both = [(one, Some(50 * MIB)), (two, None)];
        let mut tracker = UsageTracker::default();
        let mut due = |free: u64, counted: &[TaskId]| {
            tracker.record_disk_writes(&disk_with(free * MIB));
            let due = tracker.due_containers(&limits, &disk_with(free * MIB));
            for task in counted {
                tracker.record_usage(*task, 40 * MIB, tracker.written_bytes, Instant::now());
                tracker.last_measured_task = Some(*task);
            }
            due
        };
        assert_eq!(due(1_000, &[one, two]), both, "nothing is known of them yet");
        assert_eq!(due(990, &[]), []);
        assert_eq!(due(989, &[one]), [(one, Some(50 * MIB))]);
        assert_eq!(due(1_200, &[]), []);
        let expected = [(two, None), (one, Some(50 * MIB))];
        assert_eq!(due(1_100, &[]), expected, "what others free does not hide it");
    }

    #[test]
    fn a_new_container_that_fills_the_disk_before_its_first_measurement_is_killed() {
        let (task, mut tracker) = (TaskId::from_u128(1), UsageTracker::default());
        tracker.set_zero_baseline(task, 0);
        let count = tracker.record_usage(task, 900 * MIB, 900 * MIB, Instant::now());
        assert_eq!(UsageTracker::exceeded_limit(count, None, &disk_with(MIB)), Some(200 * MIB));
    }

    #[test]
    fn empty_files_can_fill_a_disk() {
        let task = TaskId::from_u128(1);
        let limits = BTreeMap::from([(task, None)]);
        let space = |free_inodes| {
            let disk = DiskSpace { free_inodes, total_inodes: 100_000, ..disk_with(800 * MIB) };
            DiskResource::Inodes.space_in_bytes(disk)
        };
        let (mut tracker, now) = (UsageTracker::default(), Instant::now());
        tracker.record_disk_writes(&space(90_000));
        tracker.record_usage(task, 0, tracker.written_bytes, now);
        let full = space(10);
        tracker.record_disk_writes(&full);
        assert_eq!(tracker.due_containers(&limits, &full), [(task, None)]);
        let bytes = DiskResource::Inodes.usage_in_bytes(DiskUsage { bytes: 0, files: 89_990 });
        let count = tracker.record_usage(task, bytes, tracker.written_bytes, now);
        assert!(UsageTracker::exceeded_limit(count, None, &full).is_some());
    }

    #[test]
    fn a_shrinking_xfs_inode_total_does_not_count_as_writes() {
        let xfs = |free: u64| DiskSpace {
            free_inodes: free / 512,
            total_inodes: 1_000 + free / 512,
            ..disk_with(free)
        };
        let mut tracker = UsageTracker::default();
        tracker.record_disk_writes(&xfs(100 * MIB));
        let before = tracker.written_bytes;
        tracker.record_disk_writes(&xfs(10 * MIB));
        assert_eq!(tracker.written_bytes - before, 90 * MIB);
        assert!(!DiskResource::Inodes.is_enforced(&xfs(0)));
        assert!(DiskResource::Inodes.is_enforced(&DiskSpace {
            free_inodes: 1,
            total_inodes: 1_000,
            ..disk_with(800 * MIB)
        }));
    }

    #[test]
    fn a_container_without_a_limit_is_killed_only_if_it_is_filling_a_full_disk() {
        let task = TaskId::from_u128(1);
        let mut tracker = UsageTracker::default();
        let begin = Instant::now();
        let (full, half_empty) = (disk_with(MIB), disk_with(800 * MIB));
        let large = tracker.record_usage(task, 900 * MIB, 0, begin);
        assert_eq!(UsageTracker::exceeded_limit(large, None, &full), None, "it has been so large for long");
        assert_eq!(UsageTracker::exceeded_limit(large, Some(100 * MIB), &half_empty), Some(100 * MIB));
        let grown = tracker.record_usage(task, 1_101 * MIB, 0, begin + GROWTH_WINDOW / 2);
        assert_eq!(UsageTracker::exceeded_limit(grown, None, &full), Some(200 * MIB));
        assert_eq!(UsageTracker::exceeded_limit(grown, None, &half_empty), None);
        let idle = tracker.record_usage(task, 1_102 * MIB, 400 * MIB, begin + GROWTH_WINDOW / 2);
        assert_eq!(UsageTracker::exceeded_limit(idle, None, &full), None, "another one fills it");
        tracker.record_usage(task, 1_110 * MIB, 0, begin + GROWTH_WINDOW * 2);
        let slow = tracker.record_usage(task, 1_150 * MIB, 0, begin + GROWTH_WINDOW * 3);
        assert_eq!(UsageTracker::exceeded_limit(slow, None, &full), None);
        let hidden = tracker.record_usage(TaskId::from_u128(2), DiskUsage::UNCOUNTABLE.bytes, 0, begin);
        assert_eq!(
            [&full, &half_empty].map(|room| UsageTracker::exceeded_limit(hidden, None, room)),
            [Some(200 * MIB), None]
        );
    }
}
