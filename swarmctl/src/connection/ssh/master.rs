//! An OpenSSH control master: one login that carries many sessions, and that ends with this process.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::{Destination, errors, read_output};
use crate::failure::Result;

/// macOS limits a socket's path to 103 bytes, and `ssh` appends 17 while it creates the socket.
pub const MAX_SOCKET_PATH_BYTES: usize = 86;
const SOCKET_NAME: &str = "ssh";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Runs `ssh` until stdin is closed, which also happens if this process is killed, and then removes the socket's directory.
/// SIGINT is ignored, because cleanup after Ctrl-C needs the connection. macOS's `sh` would report the killed watcher on
/// stderr, which is the cause of a failed login.
const SUPERVISOR_SCRIPT: &str = r#"trap '' INT HUP
directory=$1; shift
exec 3<&0
ssh "$@" 3<&- & ssh=$!
{ read -r _ <&3; kill "$ssh"; } 2>/dev/null & watcher=$!
wait "$ssh"; code=$?
exec 2>/dev/null
kill "$watcher"
rm -rf "$directory"
exit "$code""#;

pub struct Master {
    /// Dropping the child closes its stdin, which ends the connection.
    supervisor: Child,
    pub socket: PathBuf,
}

impl Master {
    /// Logs in. `directory` is from [`socket_directory`].
    pub async fn start(host: &Destination, options: &[String], directory: TempDir) -> Result<Self> {
        let socket = directory.path().join(SOCKET_NAME);
        let mut command = Command::new("sh");
        command.args(["-c", SUPERVISOR_SCRIPT, "sh"]).arg(directory.path());
        command.args(["-N", "-oControlMaster=yes", "-oControlPersist=no", "-S"]).arg(&socket);
        command.args(options).args(host.arguments());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut supervisor = command.spawn().map_err(|error| errors::spawn_failure(&error))?;
        let _removed_by_supervisor = directory.keep();
        let stderr = tokio::spawn(read_output(supervisor.stderr.take()));
        // `ssh` creates the socket after it has logged in.
        while !socket.exists() {
            if supervisor.try_wait()?.is_some() {
                return Err(errors::connection_failure(host, &stderr.await.unwrap_or_default()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Self { supervisor, socket })
    }

    pub fn is_connected(&mut self) -> bool {
        matches!(self.supervisor.try_wait(), Ok(None)) && self.socket.exists()
    }
}

/// Creates a private directory whose path is short enough for a socket, and has no characters that `ssh` expands.
pub fn socket_directory() -> Option<TempDir> {
    [std::env::temp_dir(), PathBuf::from("/tmp")].into_iter().find_map(|parent| {
        let mut builder = tempfile::Builder::new();
        let directory =
            builder.prefix("swarmctl-").permissions(Permissions::from_mode(0o700)).tempdir_in(parent).ok()?;
        let socket = directory.path().join(SOCKET_NAME);
        let text = socket.to_str()?;
        (text.len() <= MAX_SOCKET_PATH_BYTES && !text.contains(['%', '$'])).then_some(directory)
    })
}
