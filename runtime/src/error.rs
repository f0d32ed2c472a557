//! What can go wrong, an enum per operation. No text repeats its source.

use std::io;
use std::path::PathBuf;

use crate::cgroup::CgroupError;
use crate::failure::Failure;
use crate::signal::Signal;
use crate::spec::InvalidSpec;

/// Why a runtime cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("the container runtime needs root; run swarmd as root")]
    NotRoot,
    #[error("cgroup parent {parent:?} must be a relative path without `..`, such as \"swarm\"")]
    CgroupParent { parent: String },
    #[error("runtime directory {root:?} must be an absolute path")]
    Root { root: PathBuf },
    #[error("cannot create the runtime directory {root}", root = root.display())]
    MakeRoot {
        root: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot read the runtime directory {root}", root = root.display())]
    ReadRoot {
        root: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot find this host's cgroups")]
    Layout(#[source] io::Error),
    #[error("cannot set up cgroups for containers")]
    Cgroup(#[from] CgroupError),
    #[error("cannot mount the container supervisor binary {program} (requires Linux 5.12 or newer)", program = program.display())]
    Shim {
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot set up the cgroup rules that restrict container access to devices")]
    Devices(#[source] io::Error),
}

/// Why a container did not start. Nothing of it is left, but its directory where removing it
/// failed too.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("container {id}: {invalid}")]
    Invalid { id: String, invalid: InvalidSpec },
    #[error("container {id} already exists; remove it first")]
    Exists { id: String },
    #[error("container {id}: cannot prepare {what}")]
    Prepare {
        id: String,
        what: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("container {id}: cannot set resource limits")]
    Cgroup {
        id: String,
        #[source]
        source: CgroupError,
    },
    #[error("container {id}: cannot start its supervisor process {program}", program = program.display())]
    Shim {
        id: String,
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("container {id}: its supervisor process (shim) exited unexpectedly{last_words}")]
    ShimDied { id: String, last_words: String },
    /// The specification is fine, this image or host refuses it.
    #[error("container {id}: {failure}")]
    Failed { id: String, failure: Failure },
}

/// Why something could not be done with a container.
#[derive(Debug, thiserror::Error)]
pub enum ContainerError {
    #[error("container {id} is not running")]
    NotRunning { id: String },
    #[error("container {id}: cannot send {signal}")]
    Signal {
        id: String,
        signal: Signal,
        #[source]
        source: io::Error,
    },
    #[error("container {id}: cannot read the exit status")]
    ExitStatus {
        id: String,
        #[source]
        source: io::Error,
    },
    #[error("container {id}: cannot update secrets and configs")]
    RenewFiles {
        id: String,
        #[source]
        source: io::Error,
    },
    #[error("container {id}: cannot read resource usage")]
    Stats {
        id: String,
        #[source]
        source: io::Error,
    },
}

/// Why a command was not run in a container, or a client not attached to it.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("container {id} is not running")]
    NotRunning { id: String },
    #[error("{invalid}")]
    Invalid { id: String, invalid: InvalidSpec },
    /// The command, user or directory; `code` is what a shell would exit with.
    #[error("{reason}")]
    Refused { id: String, code: i32, reason: String },
    #[error(
        "container {id} was started by an older version that does not support exec or attach; \
         restart the container"
    )]
    OldShim { id: String },
    #[error("container {id}: cannot communicate with the shim (its supervisor process)")]
    Shim {
        id: String,
        #[source]
        source: io::Error,
    },
}

/// Why the containers of a directory cannot be found again.
#[derive(Debug, thiserror::Error)]
#[error("cannot list this node's existing containers in {path}", path = path.display())]
pub struct AdoptError {
    pub(crate) path: PathBuf,
    #[source]
    pub(crate) source: io::Error,
}

/// Why a container is not wholly removed. Trying again is safe.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    #[error("invalid container name {0:?}")]
    Id(String),
    #[error("container {id}: cannot stop the shim (its supervisor process)")]
    Shim {
        id: String,
        #[source]
        source: io::Error,
    },
    #[error("container {id}: cannot remove its cgroup; a process may be stuck in the kernel")]
    Cgroup {
        id: String,
        #[source]
        source: CgroupError,
    },
    #[error("container {id}: cannot remove its directory")]
    Directory {
        id: String,
        #[source]
        source: io::Error,
    },
}
