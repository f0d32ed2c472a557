//! Reads the user's SSH settings for one host, and derives the options that override them.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::Command;

use super::master::MAX_SOCKET_PATH_BYTES;
use super::{Destination, errors};
use crate::connection::config_directory::create_host_key_directory;
use crate::failure::Result;

const OPTIONS: &[&str] = &[
    "ConnectTimeout=10",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=6",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
    // This level omits login banners, and keeps the errors that `LogLevel QUIET` would hide.
    "LogLevel=ERROR",
];

/// The output of `ssh -G`.
pub struct UserConfig(String);

impl UserConfig {
    /// An invalid configuration yields no settings. The login then reports the error.
    pub async fn read(host: &Destination) -> Result<Self> {
        let mut ssh = Command::new("ssh");
        let output =
            ssh.arg("-G").args(host.arguments()).stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.map_err(|error| errors::spawn_failure(&error))?;
        Ok(Self(String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    fn get(&self, key: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).unwrap_or_default()
    }

    pub fn has_control_path(&self) -> bool {
        !matches!(self.get("controlpath"), "" | "none")
    }

    /// Whether a plain login leaves a connection behind that later commands reuse.
    pub fn keeps_connections(&self) -> bool {
        let socket = self.get("controlpath");
        self.get("controlmaster") == "auto"
            && !matches!(self.get("controlpersist"), "" | "no")
            && socket.len() <= MAX_SOCKET_PATH_BYTES
            && Path::new(socket).parent().is_some_and(Path::is_dir)
    }

    /// Returns the file that stores the host's key, if the user's settings discard host keys.
    pub fn substitute_known_hosts(&self) -> Option<PathBuf> {
        let files = self.get("userknownhostsfile");
        if !files.split(' ').all(|file| matches!(file, "/dev/null" | "none")) {
            return None;
        }
        let name = format!("{}_{}", self.get("hostname"), self.get("port")).replace('/', "_");
        Some(create_host_key_directory()?.join(name))
    }

    /// Returns the arguments that every `ssh` process for this host gets.
    pub fn overrides(&self, accepts_new_keys: bool) -> Vec<String> {
        let mut options = OPTIONS.to_vec();
        options.push(match self.get("stricthostkeychecking") {
            _ if accepts_new_keys => "StrictHostKeyChecking=accept-new",
            "true" => "StrictHostKeyChecking=yes",
            _ => "StrictHostKeyChecking=ask",
        });
        if !std::io::stderr().is_terminal() {
            options.push("BatchMode=yes");
        }
        // OpenSSH before 8.7 rejects these options.
        if self.get("forkafterauthentication") == "yes" {
            options.push("ForkAfterAuthentication=no");
        }
        if self.get("stdinnull") == "yes" {
            options.push("StdinNull=no");
        }
        let known_hosts = self
            .substitute_known_hosts()
            .map(|file| format!("-oUserKnownHostsFile=\"{}\"", file.to_string_lossy().replace('%', "%%")));
        options
            .iter()
            .map(|option| format!("-o{option}"))
            .chain(known_hosts)
            .chain(["-Tax".to_owned()])
            .collect()
    }
}
