//! Runs commands as root on a server, with the system's `ssh` and the user's SSH configuration.

mod connection;
mod destination;
mod errors;
mod master;
mod remote_command;
pub mod tunnel;
mod user_config;

use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Child;

use crate::failure::Result;
pub use destination::Destination;

/// The timeout includes the time to confirm a host key or type a password.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(90);
/// Only this much of the end of a remote command's output is kept.
const MAX_OUTPUT_BYTES: usize = 64 << 10;

static LISTED_HOSTS: OnceLock<ListedHosts> = OnceLock::new();

/// The hosts that this process installs, upgrades or maintains.
struct ListedHosts {
    hosts: Vec<Destination>,
    accepts_new_keys: bool,
}

/// Registers the hosts of a provisioning command, before the first login.
///
/// Without `accepts_new_keys`, an unknown host key needs a confirmation on a terminal. A changed key is always rejected.
pub fn set_listed_hosts(hosts: &[Destination], accepts_new_keys: bool) {
    LISTED_HOSTS.get_or_init(|| ListedHosts { hosts: hosts.to_vec(), accepts_new_keys });
}

fn listed_with(host: &Destination) -> Option<&'static ListedHosts> {
    LISTED_HOSTS.get().filter(|listed| listed.hosts.contains(host))
}

/// Runs `command` and returns its stdout. Fails if the login or the command fails, or after `limit`.
pub async fn run(host: &Destination, command: &[&str], stdin: Stdio, limit: Duration) -> Result<String> {
    let session = async {
        let mut child = start_session(host, command, stdin).await?;
        let (stdout, stderr) = (read_output(child.stdout.take()), read_output(child.stderr.take()));
        let (stdout, stderr, status) = tokio::join!(stdout, stderr, child.wait());
        match (status?.code(), remote_command::own_output(&stdout)) {
            (Some(0), Some(output)) => Ok(swarm_model::terminal_text::strip(output)),
            (code, _) => Err(errors::session_failure(host, code, &stdout, &stderr)),
        }
    };
    tokio::time::timeout(limit, session).await.map_err(|_| errors::timeout_failure(host, limit))?
}

/// Starts `command` as root on the host's connection, with pipes for stdout and stderr.
async fn start_session(host: &Destination, command: &[&str], stdin: Stdio) -> Result<Child> {
    let remote = remote_command::encode(command)?;
    let mut ssh = connection::session_command(host).await?;
    ssh.arg(remote).stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    ssh.spawn().map_err(|error| errors::spawn_failure(&error))
}

/// Reads a pipe to its end. The text may contain escape sequences.
async fn read_output(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        while pipe.read_buf(&mut bytes).await.is_ok_and(|count| count > 0) {
            bytes.drain(..bytes.len().saturating_sub(MAX_OUTPUT_BYTES));
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
