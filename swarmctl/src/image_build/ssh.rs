//! `--ssh`: forwards signing requests of build steps to local SSH agents.
//!
//! Private keys never leave this machine, and requests that would modify an agent are rejected.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use swarm_proto::v1::SshQuestion;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use crate::cli::BuildSsh;
use crate::connection::task_stream::{TaskSender, send_to_task};
use crate::failure::{Failure, Result};

/// Message numbers of the SSH agent protocol (draft-miller-ssh-agent).
const SSH_AGENT_FAILURE: u8 = 5;
const LIST_KEYS_REQUEST: u8 = 11;
const SIGN_REQUEST: u8 = 13;
/// The size limit of an agent's response, the same as in OpenSSH.
const MAX_RESPONSE_BYTES: u32 = 256 << 10;
/// The timeout of one agent request. The user may have to touch a hardware key or confirm the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
const START_AGENT_HINT: &str = r#"eval "$(ssh-agent)" && ssh-add"#;

/// The forwarded SSH agents, by `--ssh` ID.
pub struct SshAgents(BTreeMap<String, SshAgent>);

struct SshAgent {
    socket: PathBuf,
    /// The `ssh-agent` spawned for key files. It exits when its stdin closes, even if this process is killed.
    _child: Option<Child>,
}

impl SshAgents {
    pub async fn open(specs: &[BuildSsh]) -> Result<Self> {
        let mut agents = BTreeMap::new();
        for BuildSsh { id, paths } in specs {
            let agent = SshAgent::open(paths)
                .await
                .map_err(|failure| failure.with_subject(&format!("--ssh {id}")))?;
            agents.insert(id.clone(), agent);
        }
        Ok(Self(agents))
    }

    /// Responds to every request, with a failure if necessary, because the next request waits for the response.
    pub async fn serve(self, mut requests: mpsc::Receiver<SshQuestion>, outbound: TaskSender) -> Infallible {
        while let Some(request) = requests.recv().await {
            let response = self.respond(&request).await.unwrap_or_else(|| vec![SSH_AGENT_FAILURE]);
            send_to_task(&outbound, TaskRequest::SshAnswer(response.into())).await;
        }
        std::future::pending().await
    }

    async fn respond(&self, SshQuestion { agent, message }: &SshQuestion) -> Option<Vec<u8>> {
        let agent = self
            .0
            .get(agent)
            .filter(|_| matches!(message.first(), Some(&(LIST_KEYS_REQUEST | SIGN_REQUEST))))?;
        tokio::time::timeout(RESPONSE_TIMEOUT, query_agent(&agent.socket, message)).await.ok()?.ok()
    }
}

impl SshAgent {
    async fn open(paths: &[PathBuf]) -> Result<Self> {
        let is_socket = |path: &Path| path.metadata().is_ok_and(|it| it.file_type().is_socket());
        let socket = match paths {
            [] => std::env::var_os("SSH_AUTH_SOCK").map(PathBuf::from).ok_or_else(|| {
                Failure::failed("no SSH agent found").cause("SSH_AUTH_SOCK is not set").hint(START_AGENT_HINT)
            })?,
            [path] if is_socket(path) => path.clone(),
            keys => return Self::with_keys(keys).await,
        };
        match UnixStream::connect(&socket).await {
            Ok(_) => Ok(Self { socket, _child: None }),
            Err(error) => {
                let what = format!("cannot connect to the SSH agent at {}", socket.display());
                Err(Failure::failed(what).cause(error.to_string()).hint(START_AGENT_HINT))
            }
        }
    }

    async fn with_keys(keys: &[PathBuf]) -> Result<Self> {
        let failed = |error: io::Error| {
            Failure::failed("cannot run OpenSSH's ssh-agent, which is required for key files")
                .cause(error.to_string())
        };
        // Passing a key on stdin makes `ssh-add` accept it regardless of the file's mode, as Docker does.
        let script = r#"trap 'kill $SSH_AGENT_PID' EXIT; trap exit INT HUP TERM
            for key; do ssh-add -q - <"$key" || exit; done
            echo "$SSH_AUTH_SOCK"; cat"#;
        let mut command = Command::new("ssh-agent");
        command.args(["sh", "-c", script, "sh"]).args(keys).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(failed)?;
        let mut lines = BufReader::new(child.stdout.take().expect("it was asked for")).lines();
        match lines.next_line().await.map_err(failed)? {
            Some(socket) => Ok(Self { socket: socket.into(), _child: Some(child) }),
            None => Err(Failure::failed("ssh-add failed to load the keys").hint(
                "specify private key files; if a key has a passphrase, add it to your own SSH \
                     agent instead",
            )),
        }
    }
}

async fn query_agent(socket: &Path, message: &[u8]) -> io::Result<Vec<u8>> {
    let mut agent = UnixStream::connect(socket).await?;
    agent.write_u32(message.len().try_into().map_err(io::Error::other)?).await?;
    agent.write_all(message).await?;
    let length = agent.read_u32().await?;
    if length > MAX_RESPONSE_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut response = vec![0; length as usize];
    agent.read_exact(&mut response).await?;
    Ok(response)
}
