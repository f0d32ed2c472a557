//! Keeps one proxy running and replaces it on request or when it hangs. It never reads client traffic or tables.
//!
//! It does not write to the log directory, because the proxy owns that directory and could plant symlinks.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::NOBODY_ID;
use super::child::ProxyProcess;
use super::sockets::Sockets;

const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A proxy that ran for this long is restarted without delay.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The limit of replaced proxies that drain at once. Beyond it, the oldest is killed.
const MAX_DRAINING_PROXIES: usize = 4;
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A count, so that a pause of the host does not look like a hang. A running agent acts sooner.
const MAX_MISSED_PINGS: u32 = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_PATH_BYTES: u64 = 4_096;

struct Supervisor {
    log_directory: PathBuf,
    sockets: Sockets,
    executable: File,
    /// The proxy that accepts connections, or `None` between a crash and `restart_at`.
    current: Option<ProxyProcess>,
    draining: VecDeque<ProxyProcess>,
    restart_at: Instant,
    ping_at: Instant,
    backoff: Duration,
}

pub fn run(log_directory: &Path) -> anyhow::Result<()> {
    create_log_directory(log_directory)
        .with_context(|| format!("cannot create the log directory {}", log_directory.display()))?;
    let executable = File::open("/proc/self/exe").context("cannot open /proc/self/exe")?;
    let (sockets, upgrades) = Sockets::bind()?;
    let mut supervisor = Supervisor {
        current: Some(ProxyProcess::start(&executable, log_directory, &sockets)?),
        log_directory: log_directory.to_owned(),
        sockets,
        executable,
        draining: VecDeque::new(),
        restart_at: Instant::now(),
        ping_at: Instant::now(),
        backoff: Duration::ZERO,
    };
    let null = File::options().write(true).open("/dev/null").context("cannot open /dev/null")?;
    nix::unistd::dup2_stderr(null).context("cannot close stderr")?;
    loop {
        supervisor.handle_next_event(&upgrades)?;
    }
}

fn create_log_directory(path: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o750).create(path)?;
    std::os::unix::fs::chown(path, Some(NOBODY_ID), Some(NOBODY_ID))
}

impl Supervisor {
    fn handle_next_event(&mut self, upgrades: &UnixListener) -> anyhow::Result<()> {
        let mut readable = self.wait(upgrades)?.into_iter();
        let mut has_exited = |child: &mut ProxyProcess| readable.next() == Some(true) && child.has_exited();
        if let Some(child) = self.current.take_if(&mut has_exited) {
            if child.started_at.elapsed() >= STABLE_AFTER {
                self.backoff = Duration::ZERO;
            }
            self.schedule_restart();
        }
        self.draining.retain_mut(|it| !has_exited(it));
        self.kill_if_hung();
        if self.current.is_none() && Instant::now() >= self.restart_at {
            self.current = ProxyProcess::start(&self.executable, &self.log_directory, &self.sockets).ok();
            if self.current.is_none() {
                self.schedule_restart();
            }
        }
        if let Ok((mut stream, _)) = upgrades.accept()
            && let Err(error) = self.upgrade(&stream)
        {
            let _ = stream.write_all(format!("{error:#}").as_bytes());
        }
        Ok(())
    }

    fn kill_if_hung(&mut self) {
        if Instant::now() < self.ping_at {
            return;
        }
        self.ping_at = Instant::now() + PING_INTERVAL;
        if let Some(mut hung) = self.current.take_if(|it| it.ping() >= MAX_MISSED_PINGS) {
            hung.kill();
            self.await_exit(hung);
            self.restart_at = Instant::now();
        }
    }

    fn await_exit(&mut self, old: ProxyProcess) {
        self.draining.push_back(old);
        if self.draining.len() > MAX_DRAINING_PROXIES {
            self.draining.pop_front();
        }
    }

    /// Waits for any event. Returns whether each proxy's channel is readable, the current one first.
    fn wait(&self, upgrades: &UnixListener) -> anyhow::Result<Vec<bool>> {
        let children = self.current.iter().chain(&self.draining);
        let mut watched = vec![PollFd::new(upgrades, PollFlags::IN)];
        watched.extend(children.map(|it| PollFd::new(&it.channel, PollFlags::IN)));
        let wake_at = if self.current.is_some() { self.ping_at } else { self.restart_at };
        let delay = Timespec::try_from(wake_at.saturating_duration_since(Instant::now()))?;
        match poll(&mut watched, Some(&delay)) {
            Ok(_) | Err(Errno::INTR) => Ok(watched[1..].iter().map(|it| !it.revents().is_empty()).collect()),
            Err(error) => Err(error).context("cannot wait for the HTTP proxy"),
        }
    }

    fn schedule_restart(&mut self) {
        self.restart_at = Instant::now() + self.backoff;
        self.backoff = (self.backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
    }

    fn upgrade(&mut self, stream: &UnixStream) -> anyhow::Result<()> {
        let peer = rustix::net::sockopt::socket_peercred(stream)?;
        stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        ensure!(peer.uid.is_root(), "permission denied: only root may upgrade the HTTP proxy");
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let mut path = Vec::new();
        stream.take(MAX_PATH_BYTES).read_to_end(&mut path).context("cannot read the executable's path")?;
        let path = PathBuf::from(OsString::from_vec(path));
        let executable = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        let (old, new) = (self.executable.metadata()?, executable.metadata()?);
        if (old.dev(), old.ino()) == (new.dev(), new.ino()) {
            return Ok(());
        }
        let child = ProxyProcess::start(&executable, &self.log_directory, &self.sockets)?;
        (self.executable, self.backoff) = (executable, Duration::ZERO);
        if let Some(mut old) = self.current.replace(child) {
            old.drain();
            self.await_exit(old);
        }
        Ok(())
    }
}
