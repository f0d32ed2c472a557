//! Contexts: names for clusters. Each is a file `contexts/NAME.json` with a socket, SSH hosts or addresses of managers; with
//! addresses goes `contexts/NAME.pem`, the operator's key, certificate and the cluster's roots.
//! `contexts/NAME.wait-until` is a separate file because older clients rewrite the JSON file. `current` names the one
//! that is used where none is asked for. All under `$XDG_CONFIG_HOME/swarmctl`, else `~/.config/swarmctl`, for the
//! owner only (`swarmd dev` writes a context named `dev` there).

mod storage;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use swarm_model::OperatorRole;
use swarm_pki::OperatorCredentials;

use crate::failure::{Failure, Result};
use crate::ssh::Destination;
use crate::wait_until::WaitUntil;
pub use storage::{Files, check_name};

/// Where `swarmd` listens on its own machine.
pub const LOCAL_SOCKET: &str = "/run/swarm/swarmd.sock";
/// The name that always stands for it.
pub const LOCAL: &str = "default";
/// Variables that say what is talked to; the first one wins.
pub const HOST_VARIABLE: &str = "SWARM_HOST";
pub const CONTEXT_VARIABLE: &str = "SWARMCTL_CONTEXT";

/// Whom a command talks to.
#[derive(Debug)]
pub enum Target {
    /// A node's own socket.
    Socket(PathBuf),
    Managers(Remote),
    /// A node's own socket, through SSH.
    SshNode(Destination),
    /// The context `name`, with the fields of [`Entry::Ssh`].
    SshManagers {
        name: String,
        hosts: Vec<Destination>,
        cluster: String,
    },
}

/// Managers of a cluster, and who we are there.
#[derive(Debug)]
pub struct Remote {
    /// The context's name.
    pub name: String,
    /// `host:port`, the one that answered last in front.
    pub managers: Vec<String>,
    pub credentials: OperatorCredentials,
}

/// What this command talks to, as its operator calls it; for commands that show that, or start others.
#[derive(Debug)]
pub struct Place {
    pub name: String,
    pub role: OperatorRole,
    /// They make other commands talk to the same, whatever becomes the current context meanwhile.
    pub arguments: [String; 2],
}

impl Place {
    pub fn of(host: Option<&str>, context: Option<&str>, target: &Target) -> Self {
        let role = match target {
            Target::Socket(_) | Target::SshNode(_) | Target::SshManagers { .. } => OperatorRole::Admin,
            Target::Managers(remote) => remote.credentials.identity().role,
        };
        if let Some(host) = host {
            let name = host.rsplit('/').next().unwrap_or(host).to_owned();
            return Self { name, role, arguments: ["--host".to_owned(), host.to_owned()] };
        }
        let current = || Files::open().and_then(|files| files.current()).ok().flatten();
        let name = context.map(str::to_owned).or_else(current).unwrap_or_else(|| LOCAL.to_owned());
        Self { name: name.clone(), role, arguments: ["--context".to_owned(), name] }
    }

    /// Whether the operator may do more than look.
    pub fn may_change(&self) -> bool {
        self.role > OperatorRole::ReadOnly
    }
}

/// What the JSON file says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Entry {
    Socket {
        endpoint: String,
    },
    Managers {
        managers: Vec<String>,
    },
    /// Nodes of any role, and the ID of their cluster.
    Ssh {
        ssh: Vec<Destination>,
        cluster: String,
    },
}

/// Whom to talk to: `--host`, else the context that was asked for, else the current one, else this machine's daemon.
///
/// # Errors
/// There is no such context, it cannot be read, or nothing was chosen and there is no daemon here.
pub fn target(host: Option<String>, context: Option<&str>) -> Result<Target> {
    if let Some(host) = host {
        if host.starts_with("ssh://") {
            return host.parse().map(Target::SshNode).map_err(Failure::usage);
        }
        return socket(&host).map(Target::Socket);
    }
    match context.map(str::to_owned) {
        Some(name) if name == LOCAL => Ok(Target::Socket(LOCAL_SOCKET.into())),
        Some(name) => Files::open()?.target(&name),
        None => unasked(),
    }
}

/// The `--wait-until` setting of the given context, else of the current one.
///
/// # Errors
/// The setting cannot be read.
pub fn wait_until(context: Option<&str>) -> Result<Option<WaitUntil>> {
    // Without a home directory, no context has settings.
    let Ok(files) = Files::open() else { return Ok(None) };
    match context {
        Some(name) => files.wait_until(name),
        None => files.wait_until(files.current()?.as_deref().unwrap_or(LOCAL)),
    }
}

fn unasked() -> Result<Target> {
    let files = Files::open();
    if let Ok(files) = &files
        && let Some(name) = files.current()?
    {
        return files.target(&name);
    }
    if Path::new(LOCAL_SOCKET).exists() {
        return Ok(Target::Socket(LOCAL_SOCKET.into()));
    }
    let failure = Failure::new(crate::failure::Code::Unreachable, "no cluster is selected")
        .why(format!("no current context is set, and the local swarmd socket {LOCAL_SOCKET} does not exist"));
    let known = files.and_then(|files| files.names()).unwrap_or_default();
    Err(match known.first() {
        Some(name) => failure.next(format!("swarmctl context use {name}   or: swarmctl --context {name} …")),
        None => failure.next(
            "create a cluster with swarmctl cluster create USER@HOST; to use an existing cluster, \
             run swarmctl cluster operator-token on a manager",
        ),
    })
}

fn socket(endpoint: &str) -> Result<PathBuf> {
    endpoint.strip_prefix("unix://").map(PathBuf::from).ok_or_else(|| {
        Failure::usage(format!("invalid socket address {endpoint:?}"))
            .why("--host must be unix:///PATH or ssh://[USER@]HOST; TCP connections require a context")
            .next("swarmctl context create NAME --manager HOST --token TOKEN")
    })
}
