//! The shim's event loop: logs the container's output and serves clients until the container exits, then records the
//! exit.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::process::{Pid, WaitOptions, WaitStatus, wait};

use super::lease::FreezeControl;
use super::relays::Relays;
use super::sessions::{OutputPipes, SessionContext, Sessions};
use super::startup::{ContainerStreams, StartedContainer};
use crate::container_directory::{ContainerDir, LaunchRecord};
use crate::exit::{Exit, exit_code};
use crate::logs::{LogLimits, Stream, Writer};
use crate::sys;

/// The size of each read of output: half of a pipe's capacity.
const CHUNK_BYTES: usize = 32 << 10;
/// The maximum number of reads per pipe after the container has exited. A pipe holds 64 KiB, so more data can come only
/// from a process outside the container that was passed the pipe.
const MAX_DRAIN_CHUNKS: usize = 64;
/// The delay until log readers see a line without a newline, and the minimum interval between its updates.
const PREVIEW_DELAY: Duration = Duration::from_secs(1);
/// How often a client's backlog is checked. `poll` cannot wait for a pipe to fall below a level.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(2);
/// These notices go to the container's log, where they explain the gap in its output.
const FROZEN_NOTICE: &str = "swarm: this task is frozen: its lease was not renewed by a quorum of managers. Without the \
     lease (time-limited permission) it must not write to its storage, which a replacement task may \
     be using";
const RESUMED_NOTICE: &str = "swarm: this task has resumed: its lease was renewed by the managers, so it may write to its storage again";

/// Runs the event loop until the container has exited and the exit is recorded.
pub fn run_until_exit(mut started: StartedContainer, directory: &ContainerDir, limits: LogLimits) {
    let kept = std::mem::take(&mut started.kept_fds);
    if let Err(error) = Exit::reserve(directory) {
        note!(
            "cannot reserve disk space for the container's exit status, which may be lost if the \
             disk is full: {error}"
        );
    }
    let mut event_loop = match EventLoop::new(started, directory, limits) {
        Ok(event_loop) => event_loop,
        Err(error) => abort_shim(&error),
    };
    let status = event_loop.serve().unwrap_or_else(|error| abort_shim(&error));
    drop(kept);
    // Stop accepting clients. Attached clients are notified of the exit after all output has been forwarded.
    let EventLoop { mut output, mut sessions, .. } = event_loop;
    sessions.close();
    let oom = clean_up(directory);
    output.drain(&mut sessions);
    let code = exit_code(status);
    let signal = status.terminating_signal();
    let exit = Exit { code, signal, oom, finished_at: Timestamp::now() };
    if let Err(error) = exit.write(directory) {
        note!("cannot record the container's exit status ({exit:?}): {error}");
    }
    sessions.report_exit(exit.code, exit.signal);
}

/// Exits a shim that can no longer log or reap. The kernel then kills the container, which is reported as lost.
fn abort_shim(error: &io::Error) -> ! {
    note!("the container is killed because its supervisor process (shim) cannot monitor it: {error}");
    sys::exit_now(super::EXIT_NOT_STARTED)
}

/// Kills the container's remaining processes and removes its cgroup. Returns whether an OOM kill occurred.
fn clean_up(directory: &ContainerDir) -> bool {
    // The record is read only now, to keep the shim's memory use low while the container runs.
    let launch = match LaunchRecord::read(directory) {
        Ok(launch) => launch,
        Err(error) => {
            note!(
                "cannot remove the exited container's cgroup: cannot read the container's configuration: {error}"
            );
            return false;
        }
    };
    let oom = launch.cgroup.oom_kills().unwrap_or(0) > 0;
    if let Err(error) = launch.cgroup.destroy() {
        note!("cannot remove the exited container's cgroup: {error}");
    }
    oom
}

/// The state of the shim's event loop. Only the loop's `poll` call blocks.
struct EventLoop {
    init_pid: Pid,
    signals: SignalFd,
    output: ContainerOutput,
    sessions: Sessions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventSource {
    Signals,
    ContainerOutput(Stream),
    Listener,
    Alarm,
    /// The session with this index.
    Session(usize),
}

impl EventLoop {
    fn new(started: StartedContainer, directory: &ContainerDir, limits: LogLimits) -> io::Result<Self> {
        let StartedContainer {
            init_pid,
            streams,
            control_socket,
            secrets_memfd,
            awaits_client,
            lease_deadline,
            nfs_mounts,
            kept_fds: _,
        } = started;
        let mut signals = SigSet::empty();
        signals.add(Signal::SIGCHLD);
        let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let (output, stdin, has_terminal) =
            ContainerOutput::new(streams, Writer::new(directory.log_dir(), limits))?;
        let early_output = if awaits_client { Some(OutputPipes::open(has_terminal)?) } else { None };
        let freeze_control = FreezeControl::new(directory, lease_deadline, nfs_mounts)?;
        let directory = directory.clone();
        let relays = Relays::default();
        let subject = SessionContext {
            directory,
            init_pid,
            stdin,
            has_terminal,
            early_output,
            secrets_memfd,
            freeze_control,
            relays,
        };
        Ok(Self { init_pid, signals, output, sessions: Sessions::new(control_socket, subject) })
    }

    /// Handles events until the container's PID 1 exits, and returns its wait status.
    fn serve(&mut self) -> io::Result<WaitStatus> {
        sys::trim_memory();
        // Reap first, because a child may have exited before the signalfd was created.
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            let was_expired = self.sessions.is_lease_expired();
            for source in self.wait()? {
                match source {
                    EventSource::Signals => while self.signals.read_signal()?.is_some() {},
                    EventSource::ContainerOutput(stream) => {
                        self.output.forward_chunk(stream, &mut self.sessions);
                    }
                    EventSource::Listener => self.sessions.accept(),
                    EventSource::Alarm => self.sessions.handle_alarms()?,
                    EventSource::Session(index) => self.sessions.serve(index),
                }
            }
            self.sessions.remove_closed();
            self.output.preview_when_due();
            if self.sessions.is_lease_expired() != was_expired {
                let _ = self
                    .output
                    .log
                    .write_notice(if was_expired { RESUMED_NOTICE } else { FROZEN_NOTICE }, Timestamp::now());
            }
        }
    }

    fn wait(&self) -> io::Result<Vec<EventSource>> {
        let ContainerOutput { stdout, stderr, .. } = &self.output;
        let is_held = self.sessions.holds_output();
        let [stdout, stderr] = [stdout, stderr].map(|pipe| pipe.as_ref().filter(|_| !is_held));
        let fixed_sources = [
            (EventSource::Signals, Some(self.signals.as_fd())),
            (EventSource::ContainerOutput(Stream::Stdout), stdout.map(AsFd::as_fd)),
            (EventSource::ContainerOutput(Stream::Stderr), stderr.map(AsFd::as_fd)),
            (EventSource::Listener, self.sessions.listener()),
        ];
        let fixed_sources = fixed_sources.into_iter().filter_map(|(source, file)| Some((source, file?)));
        let alarms = self.sessions.alarms().map(|file| (EventSource::Alarm, file));
        let session_sources =
            self.sessions.poll_fds().map(|(index, file)| (EventSource::Session(index), file));
        let (sources, mut files): (Vec<_>, Vec<_>) = fixed_sources
            .chain(alarms)
            .chain(session_sources)
            .map(|(source, file)| (source, PollFd::from_borrowed_fd(file, PollFlags::IN)))
            .unzip();
        let left = self.output.next_preview_at.map(|at| at.saturating_duration_since(Instant::now()));
        let left = if is_held { Some(BACKLOG_INTERVAL) } else { left };
        match poll(&mut files, left.and_then(|left| Timespec::try_from(left).ok()).as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let ready = sources.into_iter().zip(files).filter(|(_, file)| !file.revents().is_empty());
        let mut ready: Vec<EventSource> = ready.map(|(source, _)| source).collect();
        ready.dedup();
        Ok(ready)
    }

    /// Reaps all exited children, and returns the status of PID 1 if it is among them. By then, the kernel has killed
    /// all other processes of the container and they have been reaped.
    fn reap(&mut self) -> io::Result<Option<WaitStatus>> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.init_pid => return Ok(Some(status)),
                Ok(Some((pid, status))) => self.sessions.on_child_exit(pid, status),
                Ok(None) => return Ok(None),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

struct ContainerOutput {
    /// `None` after the container has closed stdout. With a terminal, all output arrives here.
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    /// The terminal's slave end, which is kept open so that the terminal does not hang up.
    _slave: Option<OwnedFd>,
    log: Writer,
    chunk: Vec<u8>,
    /// The time at which lines without a newline are next made visible to log readers.
    next_preview_at: Option<Instant>,
}

impl ContainerOutput {
    /// Returns the output state, the container's stdin, and whether the container has a terminal.
    fn new(streams: ContainerStreams, log: Writer) -> io::Result<(Self, Option<OwnedFd>, bool)> {
        let (stdin, terminal, stdout, stderr, slave) = match streams {
            ContainerStreams::Pipes { stdin, stdout, stderr } => (stdin, false, stdout, Some(stderr), None),
            ContainerStreams::Terminal { master, slave } => {
                (Some(master.try_clone()?), true, master, None, Some(slave))
            }
        };
        for pipe in [Some(&stdout), stderr.as_ref()].into_iter().flatten() {
            // The error can be ignored: a pipe is read after `poll`, so a blocking pipe also works.
            let _ = ioctl_fionbio(pipe, true);
        }
        let output = Self {
            stdout: Some(stdout),
            stderr,
            _slave: slave,
            log,
            chunk: Vec::new(),
            next_preview_at: None,
        };
        Ok((output, stdin, terminal))
    }

    /// Copies one chunk to the log and to attached clients. Returns `false` if no data is available.
    fn forward_chunk(&mut self, stream: Stream, sessions: &mut Sessions) -> bool {
        let pipe = match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        };
        let Some(open) = pipe else { return false };
        self.chunk.resize(CHUNK_BYTES, 0);
        match rustix::io::read(&*open, &mut self.chunk[..]) {
            Ok(0) => *pipe = None,
            Ok(length) => {
                let chunk = &self.chunk[..length];
                // A full disk loses output but does not stop the container.
                let _ = self.log.write(stream, chunk, Timestamp::now());
                sessions.copy_output(stream, chunk);
                return true;
            }
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(_) => *pipe = None,
        }
        false
    }

    fn preview_when_due(&mut self) {
        if !self.log.needs_preview() {
            self.next_preview_at = None;
            return;
        }
        let now = Instant::now();
        if *self.next_preview_at.get_or_insert(now + PREVIEW_DELAY) <= now {
            self.next_preview_at = None;
            let _ = self.log.store_previews(Timestamp::now());
        }
    }

    /// Forwards the output that remains in the pipes, and finishes the log.
    fn drain(&mut self, sessions: &mut Sessions) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            for _ in 0..MAX_DRAIN_CHUNKS {
                if !self.forward_chunk(stream, sessions) {
                    break;
                }
            }
        }
        let _ = self.log.finish(Timestamp::now());
    }
}
