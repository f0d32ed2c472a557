//! The requests that a client can make of a running container: run a command, or copy files.

use serde::{Deserialize, Serialize};

use super::{InvalidSpec, check_arguments, check_environment};

/// A command to run in a container, as it is sent on the control socket.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExecSpec {
    /// The command and its arguments. A command without a slash is looked up in `PATH`.
    pub args: Vec<String>,
    /// `NAME=value` entries that are added to the container's environment. A `NAME` without `=` removes that variable.
    #[serde(default)]
    pub env: Vec<String>,
    /// `uid[:gid]` or `name[:group]`, resolved in the container. `None` means the container's user.
    #[serde(default)]
    pub user: Option<String>,
    /// An existing absolute directory. `None` means the container's working directory.
    #[serde(default)]
    pub cwd: Option<String>,
    /// Whether the command gets a stdin pipe. A terminal always provides stdin.
    #[serde(default)]
    pub stdin: bool,
    /// If set, the command gets a terminal of this size instead of pipes.
    #[serde(default)]
    pub terminal: Option<WindowSize>,
    /// Whether the command is a health check or hook. These can run even when users have reached the session limit.
    #[serde(rename = "cares", default)]
    pub is_probe: bool,
}

impl ExecSpec {
    /// Checks everything that does not depend on the container, and reports the first invalid field.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        check_arguments(&self.args)?;
        let with_value =
            |entry: &String| if entry.contains('=') { entry.clone() } else { format!("{entry}=") };
        check_environment(&self.env.iter().map(with_value).collect::<Vec<_>>())?;
        match &self.cwd {
            Some(cwd) if !cwd.starts_with('/') => {
                Err(InvalidSpec { field: "cwd", reason: format!("{cwd:?} is not an absolute path") })
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// A request to copy files, as it is sent on the control socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopySpec {
    /// Writes `path` to `stdout` as an archive whose top entry is `name`. `follow` resolves a symlink at `path`.
    Out { path: String, name: String, follow: bool },
    /// Extracts an archive into the directory `path`, or under that new name. The session first prints the name for the
    /// archive's top entry on `stdout`, or an empty line to keep the name. It then reads the archive from `stdin`. With
    /// `owners`, files keep their owners; otherwise root owns them.
    In { path: String, owners: bool },
}

/// The size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowSize {
    pub columns: u16,
    pub rows: u16,
}

impl Default for WindowSize {
    /// The size that programs assume by default.
    fn default() -> Self {
        Self { columns: 80, rows: 24 }
    }
}
