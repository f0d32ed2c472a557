//! Clients of HTTP routes. They never retry, so every failure is visible.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::thread::JoinHandle;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::{Cluster, eventually};

const TIMEOUT: Duration = Duration::from_secs(40);
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);
/// A load thread opens a new connection after this many requests.
const REQUESTS_PER_CONNECTION: u64 = 50;

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// One keep-alive connection to a node.
pub struct RouteClient {
    node: Ipv4Addr,
    host: String,
    /// Further header lines of each request.
    headers: String,
    tls: Option<Arc<ClientConfig>>,
    connection: Option<BufReader<Box<dyn Stream>>>,
}

#[derive(Debug)]
pub struct RouteResponse {
    pub status: u16,
    /// The status line and headers, in lowercase.
    pub head: String,
    pub body: String,
}

impl RouteClient {
    pub fn http(node: Ipv4Addr, host: &str) -> Self {
        Self { node, host: host.to_owned(), headers: String::new(), tls: None, connection: None }
    }

    /// Creates an HTTPS client that trusts only the cluster's local CA. Waits until that CA exists.
    pub fn https(cluster: &Cluster, node: u16, host: &str) -> Self {
        let pem = eventually("the local CA exists", || {
            let output = cluster.ctl("route ca");
            if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
        });
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM")).expect("a CA certificate");
        let builder = ClientConfig::builder_with_provider(swarm_tls::provider());
        let builder = builder.with_safe_default_protocol_versions().expect("ring supports them");
        let tls = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
        Self { tls: Some(tls), ..Self::http(cluster.address(node), host) }
    }

    #[must_use]
    pub fn with_header(mut self, line: &str) -> Self {
        self.headers += &format!("{line}\r\n");
        self
    }

    pub fn get(&mut self, path: &str) -> Result<RouteResponse, String> {
        self.exchange(path).map_err(|error| format!("{}{path} at {}: {error}", self.host, self.node))
    }

    /// Waits for status 200, and returns the body.
    pub fn wait(&mut self, path: &str) -> String {
        eventually("the route works", || {
            self.get(path).and_then(|it| if it.status == 200 { Ok(it.body) } else { Err(format!("{it:?}")) })
        })
    }

    fn connect(&self) -> io::Result<BufReader<Box<dyn Stream>>> {
        let tcp = TcpStream::connect_timeout(
            &(self.node, if self.tls.is_some() { 443 } else { 80 }).into(),
            TIMEOUT,
        )?;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        tcp.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(BufReader::new(Box::new(tcp))) };
        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        let session = ClientConnection::new(Arc::clone(tls), name).map_err(io::Error::other)?;
        Ok(BufReader::new(Box::new(StreamOwned::new(session, tcp))))
    }

    fn exchange(&mut self, path: &str) -> io::Result<RouteResponse> {
        let mut connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        connection.get_mut().write_all(
            format!("GET {path} HTTP/1.1\r\nHost: {}\r\n{}\r\n", self.host, self.headers).as_bytes(),
        )?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if connection.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        let (status, length) = status.zip(length).ok_or_else(|| io::Error::other(head.clone()))?;
        let mut body = vec![0; length];
        connection.read_exact(&mut body)?;
        self.connection = (!head.contains("connection: close")).then_some(connection);
        Ok(RouteResponse { status, head, body: String::from_utf8_lossy(&body).into_owned() })
    }
}

/// A load generator with one thread per client, which sends requests until it is stopped.
pub struct RouteLoad {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<(u64, Vec<String>)>>,
}

impl RouteLoad {
    pub fn start(clients: impl IntoIterator<Item = RouteClient>, path: &'static str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn = |mut client: RouteClient| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                let (mut requests, mut failures) = (0, Vec::new());
                while !stop.load(Ordering::Relaxed) {
                    requests += 1;
                    client.connection.take_if(|_| requests % REQUESTS_PER_CONNECTION == 0);
                    match client.get(path) {
                        Ok(RouteResponse { status: 200, .. }) => {}
                        other => failures.push(format!("{other:?}")),
                    }
                    std::thread::sleep(REQUEST_INTERVAL);
                }
                (requests, failures)
            })
        };
        let threads = clients.into_iter().map(spawn).collect();
        Self { stop, threads }
    }

    /// Stops the load, and returns the number of requests and the failures among them.
    pub fn stop(mut self) -> (u64, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        let results: Vec<_> = self.threads.drain(..).map(|thread| thread.join().expect("no panic")).collect();
        (
            results.iter().map(|(requests, _)| requests).sum(),
            results.into_iter().flat_map(|(_, it)| it).collect(),
        )
    }
}

impl Drop for RouteLoad {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Sends `count` requests at the same time, each on its own connection. Returns the failures.
pub fn request_burst(node: Ipv4Addr, host: &str, count: usize) -> Vec<String> {
    let start = Barrier::new(count);
    let request = || {
        let mut client = RouteClient::http(node, host);
        // After a failure, `get` connects again and reports the error.
        client.connection = client.connect().ok();
        start.wait();
        match client.get("/") {
            Ok(RouteResponse { status: 200, .. }) => None,
            other => Some(format!("{other:?}")),
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(request)).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("no panic")).collect()
    })
}

/// The proxy processes of a node, oldest first. There are two while an old proxy drains.
pub fn proxy_pids(cluster: &Cluster, node: u16) -> Vec<i32> {
    let read = |path: String| std::fs::read_to_string(path).unwrap_or_default();
    let supervisors = cluster.helpers(node, "supervises the HTTP proxy").into_iter();
    let children: String = supervisors.map(|pid| read(format!("/proc/{pid}/task/{pid}/children"))).collect();
    children.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}
