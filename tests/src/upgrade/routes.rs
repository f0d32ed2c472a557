//! HTTPS routes that the earlier version creates. No request may fail during the upgrade, and no certificate may change.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::chaos::NODES;
use crate::e2e::{Cluster, RouteClient, RouteLoad, eventually, proxy_pids};

/// The cluster's local CA issues the certificate of this host.
const AUTOMATIC_HOST: &str = "shop.test";
/// The certificate of this host is in a secret.
const SECRET_HOST: &str = "own.test";
/// The response is slow, so that a request is in flight when a proxy is replaced.
const LOAD_PATH: &str = "/sleep/50";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(40);

type Chain = Vec<CertificateDer<'static>>;

pub struct Routes {
    /// A TLS configuration that trusts only the certificates from before the upgrade.
    tls: Arc<ClientConfig>,
    local_ca: String,
    chains: Vec<(&'static str, Chain)>,
    /// The process IDs of each node's proxies at the last check.
    proxies: Vec<Vec<i32>>,
    load: RouteLoad,
    requests: u64,
}

impl Routes {
    /// Creates the routes with the earlier version's `swarmctl`, and starts sending requests to every node.
    pub fn create(cluster: &Cluster, swarmctl: &Path) -> anyhow::Result<Self> {
        let run = |arguments: &str| {
            let output = cluster.ctl_with(swarmctl, 1, arguments);
            ensure!(output.code == 0, "earlier swarmctl {arguments:?}: {output:?}");
            Ok(output.stdout)
        };
        let self_signed = rcgen::generate_simple_self_signed([SECRET_HOST.to_owned()])?;
        let file =
            cluster.write("own.pem", self_signed.cert.pem() + &self_signed.signing_key.serialize_pem());
        run(&format!("secret create own-tls '{file}'"))?;
        let create = format!(
            "service create --name routed --replicas 2 --route {AUTOMATIC_HOST}:80 \
             --route {SECRET_HOST}:80,tls-secret=own-tls demo:1"
        );
        run(&create)?;
        for node in 1..=NODES {
            RouteClient::https(cluster, node, AUTOMATIC_HOST).wait("/");
        }

        let local_ca = run("route ca")?;
        let tls = tls_config_trusting([
            CertificateDer::from_pem_slice(local_ca.as_bytes())?,
            self_signed.cert.der().clone(),
        ])?;
        let chains = [AUTOMATIC_HOST, SECRET_HOST].map(|host| {
            let chain = || served_chain(cluster, 1, host, &tls).map_err(|error| format!("{error:#}"));
            (host, eventually(&format!("{host} has a certificate"), chain))
        });
        let proxies = (1..=NODES).map(|node| proxy_pids(cluster, node)).collect();
        Ok(Self { tls, local_ca, chains: chains.into(), proxies, load: start_load(cluster), requests: 0 })
    }

    /// Waits until the node's newly installed program serves the routes, and checks the requests since the last check.
    pub fn check_replaced(&mut self, cluster: &Cluster, node: u16) -> anyhow::Result<()> {
        let previous_pids = &mut self.proxies[usize::from(node) - 1];
        *previous_pids = eventually(&format!("a new proxy replaces the old one on node {node}"), || {
            let pids = proxy_pids(cluster, node);
            let is_replaced = pids.len() == 1 && pids != *previous_pids;
            if is_replaced { Ok(pids) } else { Err(format!("proxies: {pids:?}")) }
        });
        self.check_certificates(cluster)?;
        // The next load starts first, so that there is no time without requests.
        self.requests += stop_load(std::mem::replace(&mut self.load, start_load(cluster)))?;
        Ok(())
    }

    /// Checks the routes once more, and returns the number of all requests.
    pub fn finish(self, cluster: &Cluster) -> anyhow::Result<u64> {
        self.check_certificates(cluster)?;
        Ok(self.requests + stop_load(self.load)?)
    }

    fn check_certificates(&self, cluster: &Cluster) -> anyhow::Result<()> {
        ensure!(cluster.ctl_ok("route ca") == self.local_ca, "the local CA has changed");
        for node in 1..=NODES {
            for (host, chain) in &self.chains {
                let served = served_chain(cluster, node, host, &self.tls)
                    .with_context(|| format!("TLS handshake for {host} with node {node}"))?;
                ensure!(served == *chain, "node {node} serves another certificate for {host}");
            }
        }
        Ok(())
    }
}

fn start_load(cluster: &Cluster) -> RouteLoad {
    RouteLoad::start((1..=NODES).map(|node| RouteClient::https(cluster, node, AUTOMATIC_HOST)), LOAD_PATH)
}

/// Stops the load, and returns the number of requests. Fails if any request failed.
fn stop_load(load: RouteLoad) -> anyhow::Result<u64> {
    let (requests, failures) = load.stop();
    ensure!(requests > 0, "no HTTPS request was sent");
    ensure!(failures.is_empty(), "{} of {requests} HTTPS requests failed: {failures:?}", failures.len());
    Ok(requests)
}

fn tls_config_trusting(certificates: [CertificateDer<'_>; 2]) -> anyhow::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    certificates.into_iter().try_for_each(|certificate| roots.add(certificate))?;
    let builder = ClientConfig::builder_with_provider(swarm_tls::provider());
    let mut config =
        builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
    // A resumed session would report the certificate of the first handshake.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

fn served_chain(cluster: &Cluster, node: u16, host: &str, tls: &Arc<ClientConfig>) -> anyhow::Result<Chain> {
    let mut tcp = TcpStream::connect_timeout(&cluster.endpoint(node, 443).into(), HANDSHAKE_TIMEOUT)?;
    tcp.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    let mut session = ClientConnection::new(Arc::clone(tls), ServerName::try_from(host.to_owned())?)?;
    while session.is_handshaking() {
        session.complete_io(&mut tcp)?;
    }
    Ok(session.peer_certificates().context("the proxy sent no certificate")?.to_vec())
}
