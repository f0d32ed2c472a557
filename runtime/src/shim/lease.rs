//! Freezes a container while a snapshot of its volume is copied, or once its lease (its time-limited permission to
//! write to storage) has expired. The shim freezes and thaws the container on time, even if the daemon is down.
//!
//! An operator's pause (a *hold*) freezes it too. The container runs only while none of the three reasons applies.

use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, getppid, pidfd_open, pidfd_send_signal,
    set_parent_process_death_signal, waitid,
};
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_gettime, timerfd_settime,
};

use super::storage_fencing::NfsMounts;
use crate::cgroup::Freezer;
use crate::container_directory::{ContainerDir, LaunchRecord};
use crate::sys::{self, Fork, exit_now};

/// How long in-flight writes may take after the lease expires. A replacement task writes only after two seconds.
const WRITE_GRACE_PERIOD: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

#[derive(Debug)]
pub struct FreezeControl {
    directory: ContainerDir,
    /// `None` if the container may run without a lease.
    lease: Option<Lease>,
    /// The timer that ends the current pause, if the container is paused.
    pause_timer: Option<Alarm>,
    is_held: bool,
}

#[derive(Debug)]
struct Lease {
    expiry_alarm: Alarm,
    is_expired: bool,
    freezer: Freezer,
    /// The same deadline for a watchdog process, which freezes the container even if the shim hangs on a disk.
    watchdog_alarm: Alarm,
    watchdog_pidfd: OwnedFd,
}

/// Returns the time since boot, including suspended time. Lease deadlines use this clock.
pub fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}

impl FreezeControl {
    /// Starts a watchdog process if there is a `lease` deadline. The caller must be single-threaded.
    pub fn new(
        directory: &ContainerDir,
        lease: Option<Duration>,
        storage: Option<NfsMounts>,
    ) -> io::Result<Self> {
        let lease = lease.map(|until| Lease::start(directory, until, storage)).transpose()?;
        Ok(Self { directory: directory.clone(), lease, pause_timer: None, is_held: false })
    }

    /// Returns the timers that the shim must poll.
    pub fn alarms(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let lease = self.lease.as_ref().map(|lease| &lease.expiry_alarm);
        [lease, self.pause_timer.as_ref()].into_iter().flatten().map(|alarm| alarm.0.as_fd())
    }

    /// Whether the container is frozen because its lease has expired.
    pub fn is_lease_expired(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.is_expired)
    }

    /// Sets the lease's deadline. Renewals may arrive late, so a deadline in the past is ignored.
    pub fn renew_lease(&mut self, until: Duration) -> io::Result<()> {
        let Some(lease) = &mut self.lease else { return Err(io::ErrorKind::Unsupported.into()) };
        if until <= since_boot() {
            return Ok(());
        }
        lease.expiry_alarm.set(until)?;
        lease.watchdog_alarm.set(until)?;
        lease.is_expired = false;
        // Always update the freezer, because the watchdog may have just frozen the container.
        self.update_freezer()
    }

    /// Freezes the container until `until` or until [`Self::resume`].
    pub fn pause(&mut self, until: Duration) -> io::Result<()> {
        self.pause_timer = Some(Alarm::at(until, TimerfdFlags::NONBLOCK)?);
        self.update_freezer()
    }

    /// Ends the pause. Fails if the pause is already over.
    pub fn resume(&mut self) -> io::Result<()> {
        self.pause_timer.take().ok_or(io::ErrorKind::TimedOut)?;
        self.update_freezer()
    }

    pub fn is_held(&self) -> bool {
        self.is_held
    }

    pub fn set_held(&mut self, is_held: bool) -> io::Result<()> {
        let before = std::mem::replace(&mut self.is_held, is_held);
        self.update_freezer().inspect_err(|_| self.is_held = before)
    }

    /// Stops the watchdog after the container has exited. This releases the container's mounts, so that all its writes
    /// reach the file server before the exit is reported.
    pub fn stop_watchdog(&mut self) {
        if let Some(Lease { watchdog_pidfd, .. }) = self.lease.take() {
            let _ = pidfd_send_signal(&watchdog_pidfd, Signal::KILL);
            let _ = waitid(WaitId::PidFd(watchdog_pidfd.as_fd()), WaitIdOptions::EXITED);
        }
    }

    pub fn update_freezer(&mut self) -> io::Result<()> {
        self.pause_timer.take_if(|pause| pause.has_fired());
        let is_paused = self.pause_timer.is_some() || self.is_held;
        let Some(lease) = &mut self.lease else {
            return LaunchRecord::read(&self.directory)?
                .cgroup
                .set_frozen(is_paused)
                .map_err(io::Error::other);
        };
        lease.is_expired |= lease.expiry_alarm.has_fired();
        lease.freezer.set_frozen(lease.is_expired || is_paused)
    }
}

impl Lease {
    fn start(directory: &ContainerDir, until: Duration, storage: Option<NfsMounts>) -> io::Result<Self> {
        let cgroup = LaunchRecord::read(directory)?.cgroup;
        let open = || cgroup.open_freezer().map_err(io::Error::other);
        let (expiry_alarm, freezer) = (Alarm::at(until, TimerfdFlags::NONBLOCK)?, open()?);
        let watchdog_alarm = Alarm::at(until, TimerfdFlags::empty())?;
        let shim = rustix::process::getpid();
        let watchdog_pidfd = match sys::fork_into(None, 0)? {
            Fork::Child => {
                // The watchdog dies with the shim, as does the container.
                let _ = set_parent_process_death_signal(Some(Signal::KILL));
                if getppid() == Some(shim) {
                    run_watchdog(&watchdog_alarm, &freezer, storage.as_ref());
                }
                exit_now(1);
            }
            Fork::Parent { child } => Pid::from_raw(child).expect("a process number"),
        };
        let watchdog_pidfd = pidfd_open(watchdog_pidfd, PidfdFlags::empty())?;
        Ok(Self { expiry_alarm, is_expired: false, freezer, watchdog_alarm, watchdog_pidfd })
    }
}

/// Freezes the container whenever `alarm` fires. First closes all descriptors that other processes may wait on.
fn run_watchdog(alarm: &Alarm, Freezer { file, state_values }: &Freezer, storage: Option<&NfsMounts>) {
    let Ok(()) = sys::set_stdio([file.as_fd(); 3]) else { return };
    // If the mount namespace cannot be entered, the container is still frozen.
    let storage = storage.filter(|storage| storage.enter_namespace().is_ok());
    let mounts = storage.into_iter().flat_map(NfsMounts::mount_fds);
    let Ok(()) = sys::close_all_but(mounts.chain([alarm.0.as_fd()]).map(|file| file.as_raw_fd())) else {
        return;
    };
    while rustix::io::read(&alarm.0, &mut [0; 8]).is_ok() {
        let _ = io::stderr().write_all(state_values[1].as_bytes());
        while let Some(storage) = storage
            && alarm.stays_unfired_for(&WRITE_GRACE_PERIOD)
            && !alarm.is_armed()
        {
            storage.abort_requests();
        }
    }
}

/// A timerfd on the boot clock, which also runs while the machine is suspended.
#[derive(Debug)]
struct Alarm(OwnedFd);

impl Alarm {
    fn at(until: Duration, flags: TimerfdFlags) -> io::Result<Self> {
        let alarm = Self(timerfd_create(TimerfdClockId::Boottime, flags | TimerfdFlags::CLOEXEC)?);
        alarm.set(until)?;
        Ok(alarm)
    }

    fn set(&self, until: Duration) -> io::Result<()> {
        // A zero value would disarm the timer.
        let until = until.max(Duration::from_nanos(1));
        let at = Timespec {
            tv_sec: i64::try_from(until.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: until.subsec_nanos().into(),
        };
        let never = Timespec { tv_sec: 0, tv_nsec: 0 };
        let timer = Itimerspec { it_interval: never, it_value: at };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &timer)?;
        Ok(())
    }

    fn stays_unfired_for(&self, time: &Timespec) -> bool {
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(time)) == Ok(0)
    }

    fn is_armed(&self) -> bool {
        let never = Timespec { tv_sec: 0, tv_nsec: 0 };
        timerfd_gettime(&self.0).is_ok_and(|timer| timer.it_value != never)
    }

    /// Whether the timer has fired since it was last checked or set.
    fn has_fired(&self) -> bool {
        rustix::io::read(&self.0, &mut [0; 8]).is_ok()
    }
}
