//! An operator's channel to any reachable manager. Addresses are tried in order, starting with the last one that
//! worked. After a lost connection, the next call dials again.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use swarm_model::OperatorRole;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Uri};

use super::{OperatorCredentials, operator_tls_config};
use crate::dial::{endpoint, handshake, watched};
use crate::identity::manager_server_name;
use crate::link::{self, RedialError, Transport};
use crate::tls::TlsError;
use crate::watched_stream::WatchedStream;

/// The timeout for the TCP connection and the TLS handshake with one manager.
const PER_ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// The most manager addresses kept: enough for every manager by name and by IP, plus some outdated addresses.
const MAX_ADDRESSES: usize = 20;

/// Gets new credentials from the managers at the given addresses, or `None` if that fails.
type Refresh =
    dyn Fn(Vec<String>) -> Pin<Box<dyn Future<Output = Option<OperatorCredentials>> + Send>> + Send + Sync;

/// Dials the managers of one cluster as an operator. Clones share the list of addresses.
#[derive(Clone)]
pub struct OperatorDialler {
    config: Arc<ArcSwap<ClientConfig>>,
    managers: Arc<Mutex<Vec<String>>>,
    role: OperatorRole,
    refresh: Option<Arc<Refresh>>,
}

/// The error when no manager is reachable. Holds each address that was tried, with the cause.
#[derive(Debug, Clone)]
pub struct Unreachable(pub Vec<(String, String)>);

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no manager could be reached")
    }
}

impl std::error::Error for Unreachable {}

async fn dial_one(address: &str, config: Arc<ClientConfig>) -> io::Result<TlsStream<WatchedStream>> {
    let name = ServerName::try_from(manager_server_name(None)).expect("a unit is a DNS label");
    handshake(address, name, config, PER_ADDRESS_TIMEOUT).await
}

impl OperatorDialler {
    /// `managers` holds `host:port` addresses in the order in which they are tried.
    pub fn new(credentials: &OperatorCredentials, managers: Vec<String>) -> Result<Self, TlsError> {
        let config = Arc::new(ArcSwap::new(operator_tls_config(credentials)?));
        let role = credentials.identity().role;
        Ok(Self { config, managers: Arc::new(Mutex::new(managers)), role, refresh: None })
    }

    /// Calls `refresh` before each reconnection, because a short-lived certificate may have expired by then. If it
    /// returns `None`, the previous credentials are used.
    #[must_use]
    pub fn with_refresh<F: Future<Output = Option<OperatorCredentials>> + Send + 'static>(
        self,
        refresh: impl Fn(Vec<String>) -> F + Send + Sync + 'static,
    ) -> Self {
        let refresh: Arc<Refresh> = Arc::new(move |managers| Box::pin(refresh(managers)));
        Self { refresh: Some(refresh), ..self }
    }

    pub fn role(&self) -> OperatorRole {
        self.role
    }

    /// Returns the managers' addresses, starting with the last one that worked.
    pub fn managers(&self) -> Vec<String> {
        self.managers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Adds new manager addresses in second position. Old ones stay, as they may be DNS names or NAT addresses.
    pub fn add_addresses(&self, reported: &[String]) {
        let mut managers = self.managers.lock().unwrap_or_else(PoisonError::into_inner);
        for address in reported {
            if !managers.contains(address) {
                let at = managers.len().min(1);
                managers.insert(at, address.clone());
                managers.truncate(MAX_ADDRESSES);
            }
        }
    }

    pub async fn connect(&self) -> Result<Channel, Unreachable> {
        self.connect_with(None).await
    }

    /// With `resume_timeout`, calls outlast an outage of that length, if the manager supports links.
    pub async fn connect_with(&self, resume_timeout: Option<Duration>) -> Result<Channel, Unreachable> {
        let (dialler, has_dialled) = (self.clone(), AtomicBool::new(false));
        let connector = tower::service_fn(move |_: Uri| {
            let (dialler, is_reconnection) = (dialler.clone(), has_dialled.swap(true, Ordering::Relaxed));
            async move {
                if is_reconnection {
                    dialler.refresh_credentials().await;
                }
                let stream = match resume_timeout {
                    Some(resume_timeout) => link::on_link_thread(dialler.open_link(resume_timeout)).await?,
                    None => Box::new(dialler.dial(dialler.config.load_full()).await?),
                };
                Ok::<_, Unreachable>(TokioIo::new(stream))
            }
        });
        let endpoint = endpoint(Uri::from_static("http://managers"));
        endpoint.connect_with_connector(connector).await.map_err(|error| {
            let mut cause: &dyn std::error::Error = &error;
            loop {
                match (cause.downcast_ref::<Unreachable>(), cause.source()) {
                    (Some(unreachable), _) => return unreachable.clone(),
                    (None, Some(source)) => cause = source,
                    (None, None) => return Unreachable(vec![("managers".to_owned(), cause.to_string())]),
                }
            }
        })
    }

    async fn refresh_credentials(&self) {
        if let Some(refresh) = &self.refresh
            && let Some(credentials) = refresh(self.managers()).await
            && let Ok(config) = operator_tls_config(&credentials)
        {
            self.config.store(config);
        }
    }

    async fn open_link(self, resume_timeout: Duration) -> Result<Transport, Unreachable> {
        let stream = self.dial(self.link_config()).await?;
        if stream.get_ref().1.alpn_protocol() != Some(link::ALPN) {
            return Ok(Box::new(stream));
        }
        // A DNS name may stand for several managers.
        let name = self.managers().swap_remove(0);
        let address = stream.get_ref().0.peer_address().map_or(name, |it| it.to_string());
        Ok(link::open(Box::new(stream), resume_timeout, move || self.clone().redial(address.clone())))
    }

    fn link_config(&self) -> Arc<ClientConfig> {
        let mut config = ClientConfig::clone(&self.config.load());
        config.alpn_protocols.insert(0, link::ALPN.to_vec());
        Arc::new(config)
    }

    /// Tries the other managers too, so that the loss of one delays a command no longer than without a link.
    async fn redial(self, address: String) -> Result<Transport, RedialError> {
        let mut others = JoinSet::new();
        for other in self.managers().into_iter().skip(1) {
            let config = self.config.load_full();
            // A later response may only mean that the network has come back meanwhile.
            others.spawn(timeout(PER_ADDRESS_TIMEOUT / 3, async move {
                dial_one(&other, config).await.map(|_| other)
            }));
        }
        let mut result = dial_one(&address, self.link_config()).await;
        if result.is_ok() && self.refresh.is_some() {
            self.refresh_credentials().await;
            result = dial_one(&address, self.link_config()).await;
        }
        match result {
            Ok(stream) => Ok(Box::new(watched(stream))),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Err(RedialError::Refused),
            Err(_) => {
                let other = others.join_all().await.into_iter().flatten().flatten().next();
                self.move_to_front(&other.ok_or(RedialError::Unreachable)?);
                Err(RedialError::Gone)
            }
        }
    }

    async fn dial(&self, config: Arc<ClientConfig>) -> Result<TlsStream<WatchedStream>, Unreachable> {
        let mut tried = Vec::new();
        for address in self.managers() {
            match dial_one(&address, Arc::clone(&config)).await {
                Ok(stream) => {
                    self.move_to_front(&address);
                    return Ok(watched(stream));
                }
                Err(error) if error.kind() != io::ErrorKind::TimedOut => {
                    tried.push((address, error.to_string()))
                }
                Err(_) => {
                    tried.push((address, format!("timed out after {} s", PER_ADDRESS_TIMEOUT.as_secs())));
                }
            }
        }
        Err(Unreachable(tried))
    }

    fn move_to_front(&self, address: &str) {
        let mut managers = self.managers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = managers.iter().position(|known| known == address) {
            managers[..=at].rotate_right(1);
        }
    }
}
