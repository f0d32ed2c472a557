//! The channel that all gRPC clients share. With a context, it uses any reachable manager and reconnects on demand.

mod lists;

use std::path::Path;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use swarm_client::Api;
use swarm_model::OperatorRole;
use swarm_pki::OperatorDialler;
use swarm_proto::v1;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::connection::context::{ContextEntry, ContextStore, RemoteContext, Target};
use crate::connection::ssh::Destination;
use crate::connection::ssh::tunnel::Tunnel;
use crate::connection::token_login::TokenLogin;
use crate::failure::{Failure, FailureCode, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Client {
    channel: Channel,
    api: Api,
    /// The context's name and transport, or `None` on a connection to a node's own socket.
    remote: Option<(String, Transport)>,
    snapshot: Option<std::sync::Arc<lists::Snapshot>>,
}

#[derive(Clone)]
enum Transport {
    Tls(OperatorDialler),
    /// TLS without a context.
    Token(OperatorRole),
    Ssh,
}

impl std::ops::Deref for Client {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}

impl Client {
    /// Connects to `target`. An error names the daemon to start, or each address that was tried with the cause.
    pub async fn connect(target: &Target) -> Result<Self> {
        Self::connect_with(target, None).await
    }

    /// With `resume_timeout`, calls to another machine outlast an outage of that length.
    pub async fn connect_with(target: &Target, resume_timeout: Option<Duration>) -> Result<Self> {
        match target {
            Target::Socket(path) => Self::connect_socket(path).await,
            Target::Managers(remote) => Self::connect_managers(remote, resume_timeout).await,
            Target::Token(login) => Self::connect_token(login, resume_timeout).await,
            Target::SshNode(host) => Tunnel::to_node(host.clone(), "swarmctl")
                .with_resume_timeout(resume_timeout)
                .connect()
                .await
                .map(Self::for_node),
            Target::SshManagers { name, hosts, cluster } => {
                Self::connect_ssh(name, hosts, cluster, resume_timeout).await
            }
        }
    }

    pub fn for_node(channel: Channel) -> Self {
        Self { api: Api::new(channel.clone()), channel, snapshot: None, remote: None }
    }

    fn for_managers(channel: Channel, context: String, transport: Transport) -> Self {
        let api = Api::new(channel.clone()).compressed();
        Self { api, channel, snapshot: None, remote: Some((context, transport)) }
    }

    async fn connect_ssh(
        name: &str,
        hosts: &[Destination],
        cluster: &str,
        resume_timeout: Option<Duration>,
    ) -> Result<Self> {
        let tunnel = Tunnel::to_managers(hosts.to_vec(), cluster).with_resume_timeout(resume_timeout);
        let channel = tunnel.connect().await?;
        if tunnel.hosts() != hosts {
            // Save the host order so that the next command tries the working host first. A failure only costs time.
            let entry = ContextEntry::Ssh { ssh: tunnel.hosts(), cluster: cluster.to_owned() };
            let _ = ContextStore::open().and_then(|files| files.save_entry(name, &entry));
        }
        Ok(Self::for_managers(channel, name.to_owned(), Transport::Ssh))
    }

    /// Makes calls to the managers fail if the cluster is older than the previous release.
    pub fn gated(self) -> Self {
        Self { api: self.api.gated(), ..self }
    }

    /// The name of the context, if it uses SSH.
    pub fn ssh_context(&self) -> Option<&str> {
        if let Some((name, Transport::Ssh)) = &self.remote { Some(name) } else { None }
    }

    async fn connect_socket(path: &Path) -> Result<Self> {
        let socket = path.to_owned();
        let connector = tower::service_fn(move |_: Uri| {
            let socket = socket.clone();
            async move { tokio::net::UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://swarmd.local")
            .connect_timeout(CONNECT_TIMEOUT)
            .connect_with_connector(connector)
            .await
            .map_err(|error| unreachable_failure(path, &error))?;
        Ok(Self::for_node(channel))
    }

    async fn connect_managers(remote: &RemoteContext, resume_timeout: Option<Duration>) -> Result<Self> {
        let RemoteContext { name, managers, credentials } = remote;
        let unusable = |reason: String| {
            Failure::failed(format!("context {name:?} cannot be used"))
                .cause(reason)
                .hint("ask an admin for a new token: swarmctl cluster operator-token")
        };
        let until = credentials.valid_until().map_err(|error| unusable(error.to_string()))?;
        if until < std::time::SystemTime::now() {
            let failure = Failure::new(
                FailureCode::NotAllowed,
                format!("the certificate of context {name:?} has expired"),
            );
            return Err(failure.hint("ask an admin for a new token: swarmctl cluster operator-token"));
        }
        let dialler = OperatorDialler::new(credentials, managers.clone());
        let dialler = dialler.map_err(|error| unusable(error.to_string()))?;
        let channel =
            dialler.connect_with(resume_timeout).await.map_err(|error| Failure::unreachable(&error))?;
        Ok(Self::for_managers(channel, name.clone(), Transport::Tls(dialler)))
    }

    async fn connect_token(login: &TokenLogin, resume_timeout: Option<Duration>) -> Result<Self> {
        let dialler = login.dialler().await?;
        let channel =
            dialler.connect_with(resume_timeout).await.map_err(|error| Failure::unreachable(&error))?;
        Ok(Self::for_managers(channel, String::new(), Transport::Token(dialler.role())))
    }

    pub fn role(&self) -> OperatorRole {
        match &self.remote {
            Some((_, Transport::Tls(dialler))) => dialler.role(),
            Some((_, Transport::Token(role))) => *role,
            Some((_, Transport::Ssh)) | None => OperatorRole::Admin,
        }
    }

    pub fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Adds manager addresses to those of the context, and returns all of them.
    pub fn add_managers(&self, reported: &[String]) -> Vec<String> {
        let Some((_, Transport::Tls(dialler))) = &self.remote else { return Vec::new() };
        dialler.add_addresses(reported);
        dialler.managers()
    }

    /// Saves the context's manager addresses, last working one first, if they differ from `saved`. Ignores errors.
    pub fn save_manager_order(&self, saved: &[String]) {
        let Some((name, Transport::Tls(dialler))) = &self.remote else { return };
        let managers = dialler.managers();
        if managers != saved
            && let Ok(files) = ContextStore::open()
        {
            let _ = files.save_managers(name, &managers);
        }
    }

    /// Returns what a deployment would change.
    pub async fn plan_stack(
        &self,
        request: &v1::DeployStackRequest,
    ) -> std::result::Result<v1::DeployStackResponse, tonic::Status> {
        Ok(self
            .stacks()
            .deploy(v1::DeployStackRequest { dry_run: true, ..request.clone() })
            .await?
            .into_inner())
    }

    /// Retries during a leader change.
    pub async fn get_overview(&self) -> Result<v1::ClusterOverview> {
        let response = self.retry(|| async { self.overview().get(v1::GetOverviewRequest::default()).await });
        Ok(response.await?.into_inner())
    }

    /// Returns the client for the node's `Local` service. Fails unless connected to a node's own socket.
    pub fn local(&self, command: &str) -> Result<v1::local_client::LocalClient<Channel>> {
        match &self.remote {
            None => Ok(v1::local_client::LocalClient::new(self.channel())),
            Some((_, Transport::Ssh)) => Err(Failure::usage(format!(
                "{command} applies to a single node, but this context connects to the whole cluster"
            ))
            .hint(format!("swarmctl -H ssh://USER@HOST {command}"))),
            Some((_, Transport::Token(_))) => {
                Err(Failure::usage(format!("{command} must be run locally on the node"))
                    .cause("a token connects to remote managers")
                    .hint(format!("run as root on the node, without the token: swarmctl {command}")))
            }
            Some((name, Transport::Tls(_))) => {
                Err(Failure::usage(format!("{command} must be run locally on the node"))
                    .cause(format!("context {name:?} connects to remote managers"))
                    .hint(format!("run as root on the node: swarmctl --context default {command}")))
            }
        }
    }
}

fn unreachable_failure(path: &Path, error: &(dyn std::error::Error + 'static)) -> Failure {
    let cause = swarm_errors::root_cause(error);
    let failure =
        Failure::new(FailureCode::Unreachable, format!("cannot reach swarmd at {}", path.display()))
            .cause(cause.to_string());
    match cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::PermissionDenied) => {
            failure.hint("run as root to use the local socket, or create a context: swarmctl context create")
        }
        _ => failure.hint(
            "start swarmd (systemctl start swarmd), or select a context, e.g. swarmctl --context dev …",
        ),
    }
}
