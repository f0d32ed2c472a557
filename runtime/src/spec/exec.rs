//! What a client asks of a running container: a command to run, or files to copy.

use serde::{Deserialize, Serialize};

use super::{InvalidSpec, check_arguments, check_environment};

/// A command to run in a container, as it is written on the control socket.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExecSpec {
    /// The command and its arguments. One without a slash is looked up in `PATH`.
    pub args: Vec<String>,
    /// `NAME=value`, on top of the container's own environment.
    #[serde(default)]
    pub env: Vec<String>,
    /// `uid[:gid]` or `name[:group]`, resolved in the container; `None`: the container's own.
    #[serde(default)]
    pub user: Option<String>,
    /// Absolute and there already; `None`: the container's own.
    #[serde(default)]
    pub cwd: Option<String>,
    /// Whether there is anything to read. A terminal always is.
    #[serde(default)]
    pub stdin: bool,
    /// A terminal of this size instead of pipes.
    #[serde(default)]
    pub terminal: Option<WindowSize>,
    /// It looks after the container, as health checks do, and has places that others leave free.
    #[serde(default)]
    pub cares: bool,
}

impl ExecSpec {
    /// Checks everything that does not depend on the container.
    ///
    /// # Errors
    /// The first field that is wrong.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        check_arguments(&self.args)?;
        check_environment(&self.env)?;
        match &self.cwd {
            Some(cwd) if !cwd.starts_with('/') => {
                Err(InvalidSpec { field: "cwd", reason: format!("{cwd:?} is not an absolute path") })
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Files to copy, as they are written on the control socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopySpec {
    /// What is at `path` comes on `stdout` as an archive, in which it is called `name`. With `follow`, a link at the path is
    /// followed.
    Out { path: String, name: String, follow: bool },
    /// Into the directory at `path`, or under this new name. First a line comes on `stdout`, with the name that is to be the
    /// archive's top; an empty one leaves it as it is. Then the archive is read from `stdin`. With `owners`, files
    /// belong to whom they belonged, else to root.
    In { path: String, owners: bool },
}

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowSize {
    pub columns: u16,
    pub rows: u16,
}

impl Default for WindowSize {
    /// What programs take where nobody tells them.
    fn default() -> Self {
        Self { columns: 80, rows: 24 }
    }
}
