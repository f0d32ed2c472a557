//! The supervisor's handle of one proxy process.
//!
//! The proxy's stdin is a socket. The supervisor sends the descriptors, and later [`DRAIN_MESSAGE`]. The proxy sends
//! [`READY_MESSAGE`], or an error text before it exits. It echoes each [`PING_MESSAGE`], and sends nothing else, because a
//! supervisor of 0.3.0 takes any input for an exit. Each side treats EOF as the other's exit.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{self, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::net::{SendFlags, send};

use super::sockets::Sockets;
use super::{PROXY_NAME, SUBCOMMAND};

pub const READY_MESSAGE: u8 = 0;
pub const DRAIN_MESSAGE: u8 = 1;
pub const PING_MESSAGE: u8 = 2;
/// How long to wait for a proxy to become ready. It is below the 10 s that swarmd waits for the supervisor.
const READY_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_ERROR_BYTES: usize = 1_024;

/// A running proxy process. Dropping the handle kills and reaps the process.
pub struct ProxyProcess {
    process: process::Child,
    pub channel: UnixStream,
    pub started_at: Instant,
    missed_pings: u32,
}

impl ProxyProcess {
    pub fn start(executable: &File, log_directory: &Path, sockets: &Sockets) -> anyhow::Result<Self> {
        let (channel, stdin) = UnixStream::pair().context("cannot create a socket pair")?;
        channel.set_read_timeout(Some(READY_TIMEOUT))?;
        sockets.send(&channel).context("cannot send the listening sockets")?;
        let process = Command::new(format!("/proc/self/fd/{}", executable.as_raw_fd()))
            .arg0(PROXY_NAME)
            .arg(SUBCOMMAND)
            .arg(log_directory)
            .env_clear()
            .stdin(OwnedFd::from(stdin))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("cannot run the HTTP proxy")?;
        let mut child = Self { process, channel, started_at: Instant::now(), missed_pings: 0 };
        let mut reply = [0; MAX_ERROR_BYTES];
        let length = child.channel.read(&mut reply).context("the HTTP proxy did not become ready")?;
        match &reply[..length] {
            [READY_MESSAGE] => {
                child.ping();
                Ok(child)
            }
            [] => bail!("the HTTP proxy exited before it was ready"),
            text => bail!("the HTTP proxy failed to start: {}", String::from_utf8_lossy(text)),
        }
    }

    /// Returns how many pings in a row the proxy has missed before this one.
    pub fn ping(&mut self) -> u32 {
        // A full buffer must not block the supervisor.
        let _ = send(&self.channel, &[PING_MESSAGE], SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        self.missed_pings += 1;
        self.missed_pings - 1
    }

    /// Reads from a channel that is readable.
    pub fn has_exited(&mut self) -> bool {
        self.missed_pings = 0;
        !self.channel.read(&mut [0; MAX_ERROR_BYTES]).is_ok_and(|length| length > 0)
    }

    /// Does not wait, because a process can be stuck in the kernel.
    pub fn kill(&mut self) {
        let _ = self.process.kill();
    }

    pub fn drain(&mut self) {
        // If this fails, the proxy has exited already.
        let _ = self.channel.write_all(&[DRAIN_MESSAGE]);
    }
}

impl Drop for ProxyProcess {
    fn drop(&mut self) {
        self.kill();
        let _ = self.process.wait();
    }
}
