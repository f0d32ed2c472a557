//! Keeps one SSH connection per host for the life of this process, and spaces out the logins after a lost connection.

use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::Instant;

use super::master::{self, Master};
use super::user_config::UserConfig;
use super::{Destination, LOGIN_TIMEOUT, errors};
use crate::failure::Result;

/// `ufw limit` blocks the sixth connection within 30 s, and counts blocked attempts too. This interval allows four.
const LOGIN_INTERVAL: Duration = Duration::from_secs(8);
/// Runs `ssh` with SIGINT ignored, because cleanup after Ctrl-C needs the tunnel. `ssh` exits at stdin's EOF.
const SSH_WITHOUT_SIGINT: &str = r#"trap '' INT; exec ssh "$@""#;

type SharedConnection = Arc<tokio::sync::Mutex<Connection>>;

static CONNECTIONS: Mutex<Vec<(Destination, SharedConnection)>> = Mutex::new(Vec::new());

#[derive(Default)]
struct Connection {
    master: Option<Master>,
    /// The options with which `master` was started.
    options: Vec<String>,
    last_login: Option<Instant>,
}

fn connection_to(host: &Destination) -> SharedConnection {
    let mut connections = CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, connection)) = connections.iter().find(|(known, _)| known == host) {
        return Arc::clone(connection);
    }
    let connection = SharedConnection::default();
    connections.push((host.clone(), Arc::clone(&connection)));
    connection
}

/// Returns an `ssh` command that lacks only the remote command. Logs in first if the host has no connection.
pub async fn session_command(host: &Destination) -> Result<Command> {
    let connection = connection_to(host);
    let prepared =
        tokio::time::timeout(LOGIN_TIMEOUT, async { connection.lock().await.prepare_session(host).await });
    let mut command = prepared.await.map_err(|_| errors::timeout_failure(host, LOGIN_TIMEOUT))??;
    command.args(host.arguments());
    Ok(command)
}

/// Whether a session would first have to wait for a login that is in progress or not yet due.
pub fn is_delayed(host: &Destination) -> bool {
    let connection = connection_to(host);
    let Ok(mut connection) = connection.try_lock() else { return true };
    !connection.has_master() && connection.last_login.is_some_and(|last| last.elapsed() < LOGIN_INTERVAL)
}

impl Connection {
    fn has_master(&mut self) -> bool {
        self.master.as_mut().is_some_and(Master::is_connected)
    }

    async fn prepare_session(&mut self, host: &Destination) -> Result<Command> {
        if !self.has_master() {
            self.master = None;
            let config = UserConfig::read(host).await?;
            let accepts_new_keys = super::listed_with(host).is_some_and(|listed| listed.accepts_new_keys);
            self.options = config.overrides(accepts_new_keys);
            if config.has_control_path() && has_users_master(host).await {
                return Ok(self.multiplexed_session());
            }
            let is_first_login = self.last_login.is_none();
            self.wait_for_next_login().await;
            // The user's settings discard host keys, e.g. because hosts are recreated, so the stored key does not count.
            if let Some(file) = config.substitute_known_hosts().filter(|_| is_first_login && accepts_new_keys)
            {
                let _ = std::fs::remove_file(file);
            }
            let starts_users_master = is_first_login && config.keeps_connections();
            let Some(directory) = master::socket_directory().filter(|_| !starts_users_master) else {
                let mut command = Command::new("sh");
                command.args(["-c", SSH_WITHOUT_SIGINT, "sh"]).args(&self.options);
                return Ok(command);
            };
            self.master = Some(Master::start(host, &self.options, directory).await?);
        }
        Ok(self.multiplexed_session())
    }

    async fn wait_for_next_login(&mut self) {
        if let Some(last) = self.last_login {
            tokio::time::sleep_until(last + LOGIN_INTERVAL).await;
        }
        self.last_login = Some(Instant::now());
    }

    /// Uses this process's master, or else the user's. If the server's `MaxSessions` is reached, `ssh` logs in again.
    fn multiplexed_session(&self) -> Command {
        let mut command = Command::new("ssh");
        // A multiplexed `ssh` cannot ignore SIGINT, so it leaves the terminal's process group and must not prompt.
        command.process_group(0).args(["-oControlMaster=no", "-oBatchMode=yes"]).args(&self.options);
        if let Some(master) = &self.master {
            command.arg("-S").arg(&master.socket);
        }
        command
    }
}

/// Whether a control master is running at the user's own `ControlPath`.
async fn has_users_master(host: &Destination) -> bool {
    let mut ssh = Command::new("ssh");
    ssh.args(["-O", "check"]).args(host.arguments()).stdin(Stdio::null()).kill_on_drop(true);
    ssh.output().await.is_ok_and(|output| output.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn immediate_retries_stay_below_the_limit_of_ufw() {
        let (mut connection, start, mut logins) = (Connection::default(), Instant::now(), Vec::new());
        for _ in 0..20 {
            connection.wait_for_next_login().await;
            logins.push(Instant::now());
        }
        assert_eq!(logins[0], start);
        assert!(logins.windows(5).all(|five| five[4] - five[0] > Duration::from_secs(30)));
    }
}
