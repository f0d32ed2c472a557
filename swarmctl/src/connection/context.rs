//! Contexts: named connections to clusters.
//!
//! The files are private to the user, and are under `$XDG_CONFIG_HOME/swarmctl` or else `~/.config/swarmctl`:
//! - `contexts/NAME.json` has a socket, SSH hosts or manager addresses. `swarmd dev` writes the context `dev`.
//! - `contexts/NAME.pem` has the operator's key and certificate and the cluster's root CAs, for manager addresses.
//! - `contexts/NAME.wait-until` is a separate file, because older clients rewrite the JSON file.
//! - `current` names the default context.

mod storage;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use swarm_model::OperatorRole;
use swarm_pki::OperatorCredentials;

use crate::connection::ssh::Destination;
use crate::connection::token_login::{
    TOKEN_ENV_VAR, TokenLogin, TokenSource, is_address_list, is_token_empty,
};
use crate::connection::wait_until::WaitUntil;
use crate::failure::{Failure, Result};
pub use storage::{ContextStore, check_name};

pub const LOCAL_SOCKET: &str = "/run/swarm/swarmd.sock";
/// The reserved context name for [`LOCAL_SOCKET`].
pub const LOCAL_CONTEXT: &str = "default";

#[derive(Debug)]
pub enum Target {
    Socket(PathBuf),
    Managers(RemoteContext),
    /// Managers that are reached with a token from the environment, without a context.
    Token(TokenLogin),
    /// A node's local socket, reached through SSH.
    SshNode(Destination),
    /// A cluster that the context `name` reaches through SSH: the hosts to try, and the cluster's ID.
    SshManagers {
        name: String,
        hosts: Vec<Destination>,
        cluster: String,
    },
}

impl Target {
    /// Describes the identity with which commands reach the cluster.
    fn identity(&self) -> String {
        match self {
            Self::Socket(path) => format!("the admin of the local socket {}", path.display()),
            Self::Managers(it) => format!("operator {} of context {}", it.credentials.name(), it.name),
            Self::Token(_) => "the token's account".to_owned(),
            Self::SshNode(host) => format!("the admin of {host}, over SSH"),
            Self::SshManagers { name, .. } => format!("the admin of context {name}, over SSH"),
        }
    }
}

/// The addresses of a cluster's managers, and the operator's credentials for them.
#[derive(Debug)]
pub struct RemoteContext {
    pub name: String,
    /// The `host:port` addresses, starting with the manager that responded last.
    pub managers: Vec<String>,
    pub credentials: OperatorCredentials,
}

/// The selected cluster, for commands that display its name or run other `swarmctl` commands.
#[derive(Debug)]
pub struct SelectedCluster {
    pub name: String,
    pub role: OperatorRole,
    /// The flag and value that point a child command at the same cluster, even if the current context changes.
    pub target_args: [String; 2],
}

impl SelectedCluster {
    pub fn new(host: Option<&str>, context: Option<&str>, role: OperatorRole) -> Self {
        if let Some(host) = host {
            let name = host.rsplit('/').next().unwrap_or(host).to_owned();
            return Self { name, role, target_args: ["--host".to_owned(), host.to_owned()] };
        }
        let current = || ContextStore::open().and_then(|files| files.current()).ok().flatten();
        let name = context.map(str::to_owned).or_else(current).unwrap_or_else(|| LOCAL_CONTEXT.to_owned());
        Self { name: name.clone(), role, target_args: ["--context".to_owned(), name] }
    }

    /// Whether the operator has more than read-only access.
    pub fn has_write_access(&self) -> bool {
        self.role > OperatorRole::ReadOnly
    }
}

/// The contents of a context's JSON file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ContextEntry {
    Socket {
        endpoint: String,
    },
    Managers {
        managers: Vec<String>,
    },
    /// The SSH hosts, which may be managers or workers, and the ID of their cluster.
    Ssh {
        ssh: Vec<Destination>,
        cluster: String,
    },
}

/// Resolves the endpoint: a token with its addresses, else `--host`, else the given context, else the current context,
/// else the local daemon.
pub fn resolve_target(host: Option<String>, context: Option<&str>) -> Result<Target> {
    let has_current = || ContextStore::open().and_then(|files| files.current()).is_ok_and(|it| it.is_some());
    let has_context =
        || host.as_deref().map_or_else(|| context.is_some() || has_current(), |it| !is_address_list(it));
    if let Some(source) = TokenSource::from_env(has_context)? {
        return TokenLogin::new(source, host.as_deref(), context).map(Target::Token);
    }
    let has_identity = has_context() || host.is_none() && Path::new(LOCAL_SOCKET).exists();
    if is_token_empty() && !has_identity {
        return Err(Failure::usage(format!("{TOKEN_ENV_VAR} is set but empty"))
            .cause("a CI system sets an empty value if the job may not read the secret")
            .hint(format!("set {TOKEN_ENV_VAR} to a token, or select a context")));
    }
    let target = target_without_token(host, context)?;
    if is_token_empty() {
        eprintln!("warning: {TOKEN_ENV_VAR} is set but empty, so this command runs as {}", target.identity());
    }
    Ok(target)
}

fn target_without_token(host: Option<String>, context: Option<&str>) -> Result<Target> {
    if let Some(host) = host {
        if host.starts_with("ssh://") {
            return host.parse().map(Target::SshNode).map_err(Failure::usage);
        }
        return parse_socket_url(&host).map(Target::Socket);
    }
    match context.map(str::to_owned) {
        Some(name) if name == LOCAL_CONTEXT => Ok(Target::Socket(LOCAL_SOCKET.into())),
        Some(name) => ContextStore::open()?.target(&name),
        None => default_target(),
    }
}

/// Returns the `--wait-until` setting of the given context, or else of the current context.
pub fn wait_until(context: Option<&str>) -> Result<Option<WaitUntil>> {
    // Without a home directory, no context has settings.
    let Ok(files) = ContextStore::open() else { return Ok(None) };
    match context {
        Some(name) => files.wait_until(name),
        None => files.wait_until(files.current()?.as_deref().unwrap_or(LOCAL_CONTEXT)),
    }
}

fn default_target() -> Result<Target> {
    let files = ContextStore::open();
    if let Ok(files) = &files
        && let Some(name) = files.current()?
    {
        return files.target(&name);
    }
    if Path::new(LOCAL_SOCKET).exists() {
        return Ok(Target::Socket(LOCAL_SOCKET.into()));
    }
    let failure = Failure::new(crate::failure::FailureCode::Unreachable, "no cluster is selected").cause(
        format!("no current context is set, and the local swarmd socket {LOCAL_SOCKET} does not exist"),
    );
    let names = files.and_then(|files| files.names()).unwrap_or_default();
    Err(match names.first() {
        Some(name) => failure.hint(format!("swarmctl context use {name}   or: swarmctl --context {name} …")),
        None => failure.hint(
            "create a cluster with swarmctl cluster create USER@HOST; to use an existing cluster, \
             run swarmctl cluster operator-token on a manager",
        ),
    })
}

fn parse_socket_url(endpoint: &str) -> Result<PathBuf> {
    endpoint.strip_prefix("unix://").map(PathBuf::from).ok_or_else(|| {
        Failure::usage(format!("invalid socket address {endpoint:?}"))
            .cause(format!(
                "--host must be unix:///PATH or ssh://[USER@]HOST; TCP connections require a context \
                 or {TOKEN_ENV_VAR}, which is not set"
            ))
            .hint("swarmctl context create NAME --manager HOST --token TOKEN")
    })
}
