//! Starts Knot and Pebble on loopback. Debian's Pebble has no renewal information, so a front server adds it.

use std::convert::Infallible;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use swarm_test_support::{require_program, run_bounded};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::process::Child;
use tokio_rustls::TlsAcceptor;

use crate::support::eventually;

pub const TSIG_SECRET: &str = "c2VjcmV0IG9mIHRoZSB0ZXN0J3MgRE5TIHNlcnZlciEh";
pub const EAB_KEY: &str = "a2V5IG9mIHRoZSB0ZXN0J3MgZXh0ZXJuYWwgYWNjb3VudCEh";
const ZONE_APEX: &str = "$TTL 60\n@ SOA ns admin 1 60 60 60 1\n@ NS ns\nns A 127.0.0.1\n";

pub struct Peers {
    pub directory_url: String,
    /// The certificate of the ACME server, as PEM.
    pub root: String,
    pub front: Arc<Mutex<FrontState>>,
    dns_port: u16,
    _children: [Child; 2],
    directory: TempDir,
}

#[derive(Default)]
pub struct FrontState {
    /// Whether a request to validate a challenge gets no response.
    pub blocks_challenges: bool,
    /// Whether the next suggested window is in the past.
    pub suggests_renewal: bool,
    /// The certificate IDs in requests for renewal information, and in the `replaces` field of orders.
    pub polled: Vec<String>,
    pub replaced: Vec<String>,
}

impl Peers {
    /// Returns `None` if a program is missing.
    pub async fn start(requires_binding: bool) -> Option<Self> {
        if !["knotd", "knotc", "pebble"].into_iter().all(require_program) {
            return None;
        }
        swarm_tls::install_provider();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let ports = [(); 3].map(|()| reserve_port());
        let [dns_port, acme_port, closed_port] = ports.each_ref().map(|it| it.local_addr().unwrap().port());
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let root = identity.cert.pem();
        fs::write(path.join("cert.pem"), &root).unwrap();
        fs::write(path.join("key.pem"), identity.signing_key.serialize_pem()).unwrap();
        let config = json!({ "pebble": {
            "listenAddress": format!("127.0.0.1:{acme_port}"),
            "certificate": "cert.pem",
            "privateKey": "key.pem",
            "httpPort": closed_port,
            "externalAccountBindingRequired": requires_binding,
            "externalAccountMACKeys": { "customer": EAB_KEY },
        }});
        fs::write(path.join("pebble.json"), config.to_string()).unwrap();
        write_knot_config(path, dns_port);
        let children = [
            spawn(path, "knotd", &["--config", "knot.conf"]),
            spawn(path, "pebble", &["-config=pebble.json", &format!("-dnsserver=127.0.0.1:{dns_port}")]),
        ];
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let tls = rustls::ServerConfig::builder_with_provider(swarm_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let tls = tls.with_single_cert(vec![identity.cert.der().clone()], key.into()).unwrap();
        let front = Arc::<Mutex<FrontState>>::default();
        let directory_url = start_front(Arc::new(tls).into(), &root, acme_port, Arc::clone(&front)).await;
        let peers = Self { directory_url, root, front, dns_port, _children: children, directory };
        for port in [dns_port, acme_port] {
            eventually(|| async { TcpStream::connect(("127.0.0.1", port)).await.ok() }).await;
        }
        eventually(|| async { peers.read_zones().contains(" SOA ").then_some(()) }).await;
        Some(peers)
    }

    pub fn credentials(&self, secret: &str) -> String {
        let server = format!("127.0.0.1:{}", self.dns_port);
        format!(
            "RFC2136_NAMESERVER={server}\r\nRFC2136_TSIG_KEY=Acme.\r\nexport RFC2136_TSIG_SECRET=\"{secret}\"\r\n\
             DNS_RESOLVER={server}\r\nDNS_ZONES=shop.test\r\n"
        )
    }

    fn read_zones(&self) -> String {
        let mut command = Command::new("knotc");
        command.args(["--config", "knot.conf", "zone-read", "--"]).current_dir(self.directory.path());
        String::from_utf8(run_bounded(&mut command).unwrap().stdout).unwrap()
    }

    /// Returns the values of the name's A and AAAA records, in the order of the zone.
    pub fn addresses(&self, name: &str) -> String {
        let zones = self.read_zones();
        let own = zones
            .lines()
            .filter_map(|line| line.split_once(&format!(" {name}. 60 A"))?.1.split(' ').next_back());
        own.collect::<Vec<_>>().join(" ")
    }

    pub fn txt_values(&self) -> Vec<String> {
        self.read_zones().lines().filter_map(|line| Some(line.split_once(" TXT ")?.1.to_owned())).collect()
    }

    pub fn count_in_log(&self, message: &str) -> usize {
        fs::read_to_string(self.directory.path().join("pebble.log")).unwrap().matches(message).count()
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        for log in ["knotd.log", "pebble.log"].into_iter().filter(|_| std::thread::panicking()) {
            eprintln!("{}", fs::read_to_string(self.directory.path().join(log)).unwrap_or_default());
        }
    }
}

/// Binds a port without listening. The kernel then assigns it to no other test, but a server can still bind it.
fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

fn write_knot_config(path: &Path, port: u16) {
    let directory = path.display();
    let config = format!(
        "server:\n  listen: 127.0.0.1@{port}\n  rundir: {directory}\n\
         database:\n  storage: {directory}\n\
         key:\n  - id: acme\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
         acl:\n  - id: update\n    key: acme\n    action: update\n\
         template:\n  - id: default\n    storage: {directory}\n    journal-content: none\n\
         zone:\n  - domain: test\n    acl: update\n"
    );
    fs::write(path.join("knot.conf"), config).unwrap();
    // All names are in one zone, because Pebble needs Knot to follow CNAME records, which it does only within a zone.
    let records = "_acme-challenge.shop TXT unrelated\n*.shop CNAME elsewhere.other\n\
                   _acme-challenge.alias.other CNAME delegated.shop\n";
    fs::write(path.join("test.zone"), format!("{ZONE_APEX}{records}")).unwrap();
}

fn spawn(directory: &Path, program: &str, arguments: &[&str]) -> Child {
    let log = File::create(directory.join(format!("{program}.log"))).unwrap();
    tokio::process::Command::new(program)
        .args(arguments)
        .envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")])
        .current_dir(directory)
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// Returns the URL of the front server's ACME directory.
async fn start_front(tls: TlsAcceptor, root: &str, acme_port: u16, state: Arc<Mutex<FrontState>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/dir", listener.local_addr().unwrap());
    let roots = reqwest::Certificate::from_pem_bundle(root.as_bytes()).unwrap();
    let client = reqwest::Client::builder().no_proxy().tls_certs_only(roots).build().unwrap();
    let service = hyper::service::service_fn(move |request| {
        let response = forward(request, client.clone(), acme_port, Arc::clone(&state));
        async move { Ok::<_, Infallible>(response.await.map(Full::new)) }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (handshake, service) = (tls.accept(stream), service.clone());
            tokio::spawn(async move {
                http1::Builder::new()
                    .serve_connection(TokioIo::new(handshake.await.ok()?), service)
                    .await
                    .ok()
            });
        }
    });
    url
}

/// Forwards a request with its `Host` header, from which Pebble builds its URLs.
async fn forward(
    request: Request<Incoming>,
    client: reqwest::Client,
    acme_port: u16,
    state: Arc<Mutex<FrontState>>,
) -> Response<Bytes> {
    let (head, body) = request.into_parts();
    let (path, body) = (head.uri.path(), body.collect().await.unwrap().to_bytes());
    if let Some(id) = path.strip_prefix("/renewal-info/") {
        let mut state = state.lock();
        state.polled.push(id.to_owned());
        let year = if std::mem::take(&mut state.suggests_renewal) { 2001 } else { 2201 };
        let window = json!({ "start": format!("{year}-01-02T04:00:00Z"), "end": format!("{year}-01-03T04:00:00.5+01:00") });
        return Response::new(json!({ "suggestedWindow": window }).to_string().into());
    }
    if path.starts_with("/chalZ/") && state.lock().blocks_challenges {
        return std::future::pending().await;
    }
    let addition = if path == "/dir" {
        Some(("renewalInfo", format!("https://{}/renewal-info", head.headers["host"].to_str().unwrap())))
    } else {
        replaced_certificate(&body)
            .inspect(|id| state.lock().replaced.push(id.clone()))
            .map(|id| ("replaces", id))
    };
    let request = client.request(head.method.clone(), format!("https://127.0.0.1:{acme_port}{path}"));
    let upstream = request.headers(head.headers.clone()).body(body).send().await.unwrap();
    let mut response = Response::new(Bytes::new());
    (*response.status_mut(), *response.headers_mut()) = (upstream.status(), upstream.headers().clone());
    *response.body_mut() = upstream.bytes().await.unwrap();
    if let Some((key, value)) = addition {
        let mut document: Value = serde_json::from_slice(response.body()).unwrap();
        document[key] = value.into();
        *response.body_mut() = document.to_string().into();
        response.headers_mut().remove("content-length");
    }
    response
}

fn replaced_certificate(jws: &[u8]) -> Option<String> {
    let jws: Value = serde_json::from_slice(jws).ok()?;
    let payload: Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(jws["payload"].as_str()?).ok()?).ok()?;
    payload["replaces"].as_str().map(str::to_owned)
}
