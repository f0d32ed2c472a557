//! Finds out whether the disks of the agent and of the volumes accept writes, by writing one block to each.
//!
//! The write bypasses the page cache, so it reaches the device without waiting for other programs' unwritten data.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use procfs::DiskStat;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::LocalNode;
use super::health::DiskError;

/// Time is counted in ticks, so that a pause of the host or of the daemon does not look like a disk that hangs.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
const TICKS_BETWEEN_PROBES: u32 = 2;
const TICKS_FOR_HANG: u32 = 8;
/// This outlasts the freeze for a virtual machine's snapshot.
const TICKS_FOR_DEATH: u32 = 15;
const FATAL_ERRORS: [Errno; 3] = [Errno::ROFS, Errno::IO, Errno::UCLEAN];
/// The number of consecutive probe results needed to mark the disk as faulty, or as healthy again.
const PROBES_TO_CHANGE_VERDICT: u32 = 2;
/// These errors are not disk faults: a missing directory, a file system without `O_TMPFILE`, or a lack of resources.
const INCONCLUSIVE_ERRORS: [Errno; 6] =
    [Errno::NOENT, Errno::OPNOTSUPP, Errno::ISDIR, Errno::MFILE, Errno::NFILE, Errno::NOMEM];

/// `O_DIRECT` needs an aligned buffer.
#[repr(align(4096))]
struct AlignedBlock([u8; 4096]);

/// Runs until the agent stops.
pub(super) async fn monitor_disks(node: Arc<LocalNode>) {
    tokio::join!(
        monitor_disk(&node, 0, &node.config.directory),
        monitor_disk(&node, 1, &node.config.volumes)
    );
}

/// At most one write is in flight, because a hung write cannot be cancelled.
async fn monitor_disk(node: &LocalNode, index: usize, directory: &Path) {
    let (mut verdict, mut device) = (DiskVerdict::default(), None);
    loop {
        let path = directory.to_owned();
        let mut probe =
            tokio::task::spawn_blocking(move || (probe_disk(&path), path.metadata().ok().map(|it| it.dev())));
        let mut hang = Hang::default();
        let result;
        (result, device) = loop {
            tokio::select! {
                biased;
                result = &mut probe => break result.unwrap_or((Ok(()), None)),
                goes_on = node.sleep_unless_stopped(TICK_INTERVAL) => if !goes_on { return },
            }
            if let Some(is_dead) = hang.tick(device.and_then(completed_writes), || {
                busy_disks_sectors(&procfs::diskstats().unwrap_or_default())
            }) {
                let message =
                    format!("the node's disk is not responding to writes in {}", directory.display());
                verdict = DiskVerdict { error: Some(DiskError { message, is_dead }), disagreeing_probes: 0 };
                node.host_state.lock().disk_errors[index].clone_from(&verdict.error);
            }
        };
        if hang.ticks < TICKS_FOR_HANG {
            verdict.record_probe(result);
        } else if let Some(error) = &mut verdict.error {
            error.is_dead = result.is_err_and(|it| it.is_dead);
        }
        node.host_state.lock().disk_errors[index].clone_from(&verdict.error);
        if !node.sleep_unless_stopped(TICK_INTERVAL * TICKS_BETWEEN_PROBES).await {
            return;
        }
    }
}

/// The wait for one write.
#[derive(Debug, Default)]
struct Hang {
    ticks: u32,
    /// The tick at which the device last completed any write.
    progress_tick: u32,
    completed_writes: Option<u64>,
}

impl Hang {
    /// Returns `None` while the wait is short, and then whether the disk is dead. A disk that completes other writes is busy.
    fn tick(&mut self, own_writes: Option<u64>, host_progress: impl FnOnce() -> u64) -> Option<bool> {
        let completed_writes = Some(own_writes.unwrap_or_else(host_progress));
        self.ticks = self.ticks.saturating_add(1);
        if std::mem::replace(&mut self.completed_writes, completed_writes) != completed_writes {
            self.progress_tick = self.ticks;
        }
        let limit = if own_writes.is_some() { TICKS_FOR_DEATH } else { TICKS_FOR_DEATH * 2 };
        (self.ticks >= TICKS_FOR_HANG).then_some(self.ticks - self.progress_tick >= limit)
    }
}

/// Returns `None` for a file system without a block device of its own, such as Btrfs.
fn completed_writes(device: u64) -> Option<u64> {
    let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    // The seventh field counts the written sectors. Unlike the number of writes, it omits empty flushes.
    std::fs::read_to_string(path).ok()?.split_whitespace().nth(6)?.parse().ok()
}

/// Sums the transferred sectors of the devices with requests in flight. It stands in for [`completed_writes`]: a hung device
/// adds a constant, an idle one nothing, and a busy one changes the sum.
fn busy_disks_sectors(disks: &[DiskStat]) -> u64 {
    let busy = disks.iter().filter(|it| it.in_progress > 0);
    busy.flat_map(|it| [it.sectors_read, it.sectors_written]).fold(0, u64::wrapping_add)
}

#[derive(Debug, Default)]
struct DiskVerdict {
    error: Option<DiskError>,
    /// The number of probes in a row that disagree with `error`.
    disagreeing_probes: u32,
}

impl DiskVerdict {
    fn record_probe(&mut self, result: Result<(), DiskError>) {
        let agrees = result.as_ref().err().map(|it| it.is_dead) == self.error.as_ref().map(|it| it.is_dead);
        self.disagreeing_probes = if agrees { 0 } else { self.disagreeing_probes + 1 };
        if self.disagreeing_probes == PROBES_TO_CHANGE_VERDICT {
            *self = Self { error: result.err(), disagreeing_probes: 0 };
        }
    }
}

/// Whether the directory's disk rejects writes for another reason than a lack of space. This call blocks.
pub fn is_disk_dead(directory: &Path) -> bool {
    probe_disk(directory).is_err_and(|it| it.is_dead)
}

fn probe_disk(directory: &Path) -> Result<(), DiskError> {
    let Err(error) = write_block(directory) else { return Ok(()) };
    let is_among = |codes: &[Errno]| Errno::from_io_error(&error).is_some_and(|it| codes.contains(&it));
    let message = format!("cannot write to {}: {error}", directory.display());
    if is_among(&INCONCLUSIVE_ERRORS) {
        Ok(())
    } else {
        Err(DiskError { message, is_dead: is_among(&FATAL_ERRORS) })
    }
}

/// Writes one block to an unnamed temporary file, which leaves nothing behind.
fn write_block(directory: &Path) -> io::Result<()> {
    let write = |mode: OFlags| {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC | mode;
        File::from(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?)
            .write_all(&AlignedBlock([1; _]).0)
    };
    match write(OFlags::DIRECT) {
        // The file system does not support direct I/O, or not with this block size.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => write(OFlags::DSYNC),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_completes_other_writes_is_not_dead() {
        let ticks_to_death = |writes: fn(u64) -> Option<u64>| {
            let mut hang = Hang::default();
            (1..600).find(|tick| hang.tick(writes(*tick), || 0) == Some(true))
        };
        assert_eq!(ticks_to_death(|_| Some(7)), Some(16));
        assert_eq!(ticks_to_death(|_| None), Some(31));
        assert_eq!(ticks_to_death(|tick| Some(tick / 10)), None);
    }

    #[test]
    fn a_file_system_without_its_own_device_is_not_dead_while_a_disk_is_busy() {
        // The system disk completes a log write now and then. The second disk is busy, hung, or idle under a frozen file system.
        for (speed, in_flight, expected) in [(1, 32, None), (0, 32, Some(31)), (0, 0, Some(31))] {
            let stats = |tick: u64| {
                format!(
                    "8 0 sda 1 0 8 0 {tick} 0 {tick} 0 0 0 0\n8 16 sdb 1 0 8 0 1 0 {} 0 {in_flight} 0 0",
                    tick * speed
                )
                .lines()
                .map(|line| DiskStat::from_line(line).unwrap())
                .collect::<Vec<_>>()
            };
            let mut hang = Hang::default();
            assert_eq!(
                (1..600).find(|it| hang.tick(None, || busy_disks_sectors(&stats(*it))) == Some(true)),
                expected
            );
        }
    }

    #[test]
    fn a_single_probe_never_changes_the_verdict() {
        let mut verdict = DiskVerdict::default();
        let mut add = |probe: char| {
            verdict.record_probe(if probe == 'x' {
                Err(DiskError { message: String::new(), is_dead: true })
            } else {
                Ok(())
            });
            if verdict.error.is_some() { 'x' } else { '.' }
        };
        assert_eq!(".x.x.xx.x.x..x".chars().map(&mut add).collect::<String>(), "......xxxxxx..");
    }

    #[test]
    fn a_probe_leaves_no_file_and_ignores_a_missing_directory() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(probe_disk(directory.path()).and(probe_disk(&directory.path().join("missing"))), Ok(()));
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }
}
