//! A proxy under test, and scripted peers that send and receive raw HTTP/1.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use swarm_proxy::protocol::{self, Backend, Report, Route, Table};
use swarm_proxy::{Limits, Listeners, Proxy, ProxyConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
/// A timeout that is longer than any test runs.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Limits with frequent reports, under which nothing times out unless a test shortens a limit.
pub const TEST_LIMITS: Limits = Limits {
    tick_interval: Duration::from_millis(20),
    backend_wait_timeout: LONG_TIMEOUT,
    wake_timeout: LONG_TIMEOUT,
    handshake_timeout: LONG_TIMEOUT,
    keep_alive_timeout: LONG_TIMEOUT,
    stall_timeout: LONG_TIMEOUT,
    drain_idle_timeout: LONG_TIMEOUT,
    continue_timeout: LONG_TIMEOUT,
    connect_timeout: Duration::from_secs(30),
    ..Limits::DEFAULT
};
pub const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("timed out")
}

pub struct TestProxy {
    pub http: SocketAddr,
    pub https: SocketAddr,
    pub drain: CancellationToken,
    pub serving: JoinHandle<()>,
    pub logs: tempfile::TempDir,
    /// The number of proxy errors in all reports so far.
    pub proxy_errors: u64,
    /// The number of times that requests were counted as waiting, in all reports so far.
    pub held: u64,
    /// The services in all demand reports so far.
    pub demanded: BTreeSet<String>,
    agents: mpsc::Sender<UnixStream>,
    control: UnixStream,
    /// The response counts of all reports so far, by revision.
    response_counts: std::collections::BTreeMap<u64, [u64; 5]>,
}

impl TestProxy {
    pub async fn start(limits: Limits, routes: Vec<Route>) -> Self {
        let mut proxy = Self::restore(limits, tempfile::tempfile().unwrap()).await;
        proxy.set_routes(routes).await;
        proxy
    }

    /// Starts a proxy that routes the host `a` to the returned listener, as revision 1.
    pub async fn with_backend(limits: Limits) -> (TcpListener, Self) {
        let (listener, backend) = listen(1).await;
        (listener, Self::start(limits, vec![route("a", "/", &[backend])]).await)
    }

    pub async fn restore(limits: Limits, routing_table_file: File) -> Self {
        let logs = tempfile::tempdir().unwrap();
        let proxy = Proxy::new(ProxyConfig {
            limits,
            threads: 2,
            log_directory: logs.path().into(),
            routing_table_file,
        });
        let (plain, tls) = (listen(1).await.0, listen(1).await.0);
        let (http, https) = (plain.local_addr().unwrap(), tls.local_addr().unwrap());
        let ((agents, accepted), (control, theirs)) = (mpsc::channel(1), UnixStream::pair().unwrap());
        agents.send(theirs).await.unwrap();
        let drain = CancellationToken::new();
        let listeners = Listeners { http: plain, https: tls, control: accepted };
        let serving = tokio::spawn(proxy.unwrap().serve(listeners, drain.clone()));
        let (proxy_errors, held, demanded, response_counts) = Default::default();
        Self {
            http,
            https,
            drain,
            serving,
            logs,
            proxy_errors,
            held,
            demanded,
            agents,
            control,
            response_counts,
        }
    }

    /// Connects as a new agent.
    pub async fn reconnect(&mut self) {
        let (control, theirs) = UnixStream::pair().unwrap();
        self.agents.send(theirs).await.unwrap();
        self.control = control;
    }

    pub async fn wait_for_demand(&mut self, services: &[&str]) {
        self.wait_for_report(|_, report| {
            matches!(report, Report::Demand(all) if all.iter().eq(services)).then_some(())
        })
        .await;
    }

    pub async fn set_routes(&mut self, routes: Vec<Route>) -> Vec<Ipv4Addr> {
        self.apply(Table { routes, ..Table::default() }).await
    }

    pub async fn apply(&mut self, table: Table) -> Vec<Ipv4Addr> {
        protocol::write(&mut self.control, &table).await.unwrap();
        self.wait_for_applied().await
    }

    pub async fn wait_for_applied(&mut self) -> Vec<Ipv4Addr> {
        self.wait_for_report(|_, report| match report {
            Report::Applied { draining, .. } => Some(draining.into_iter().collect()),
            Report::Traffic(_) | Report::Demand(_) => None,
        })
        .await
    }

    /// Waits until the reports for `revision` add up to `responses`.
    pub async fn wait_for_counts(&mut self, revision: u64, responses: [u64; 5]) {
        self.wait_for_report(|it, _| (it.response_counts.get(&revision) == Some(&responses)).then_some(()))
            .await;
    }

    /// Waits for a traffic report with a matching entry.
    pub async fn wait_for_traffic(&mut self, matches: impl Fn(&protocol::Traffic) -> bool) {
        self.wait_for_report(|_, report| {
            matches!(report, Report::Traffic(all) if all.iter().any(&matches)).then_some(())
        })
        .await;
    }

    /// Waits until exactly one request was held for a whole report interval.
    pub async fn wait_for_held_request(&mut self) {
        self.wait_for_traffic(|it| (it.revision, it.concurrency_millis) == (0, 1_000)).await;
    }

    async fn wait_for_report<T>(&mut self, found: impl Fn(&Self, Report) -> Option<T>) -> T {
        with_timeout(async {
            loop {
                let report = protocol::read(&mut self.control).await.unwrap();
                if let Report::Demand(services) = &report {
                    self.demanded.extend(services.iter().cloned());
                }
                if let Report::Traffic(all) = &report {
                    for traffic in all {
                        self.proxy_errors += traffic.proxy_errors;
                        self.held += traffic.held;
                        let sums = self.response_counts.entry(traffic.revision).or_default();
                        sums.iter_mut().zip(traffic.responses).for_each(|(sum, it)| *sum += it);
                    }
                }
                if let Some(value) = found(self, report) {
                    return value;
                }
            }
        })
        .await
    }

    pub async fn open(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.http).await.unwrap();
        send(&mut stream, text).await;
        stream
    }

    /// Sends a GET request and returns the whole response.
    pub async fn get(&self, host: &str, path: &str, headers: &str) -> String {
        self.request("GET", host, path, headers).await
    }

    pub async fn request(&self, method: &str, host: &str, path: &str, headers: &str) -> String {
        let request =
            format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{headers}\r\n");
        read_rest(&mut self.open(&request).await).await
    }

    pub async fn open_http2(&self) -> h2::client::SendRequest<bytes::Bytes> {
        let stream = TcpStream::connect(self.http).await.unwrap();
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        sender
    }

    /// Stops the proxy and returns its access log.
    pub async fn into_access_log(self) -> String {
        self.drain.cancel();
        with_timeout(self.serving).await.unwrap();
        std::fs::read_to_string(self.logs.path().join("access.log")).unwrap()
    }
}

/// Returns a route with rules in their JSON form.
pub fn route_with(host: &str, path: &str, backends: &[Backend], rules: serde_json::Value) -> Route {
    route(host, path, backends).with_rules(&serde_json::from_value(rules).unwrap())
}

pub fn status(response: &str) -> u16 {
    response.get(9..12).and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("no status in {response:?}"))
}

/// Returns the values of a header in the first head of `text`.
pub fn header<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let fields = text.lines().take_while(|it| !it.is_empty()).filter_map(|it| it.split_once(": "));
    fields.filter(|it| it.0.eq_ignore_ascii_case(name)).map(|it| it.1).collect()
}

/// Returns the body of a response. From an [`echo_backend`], that is the request's head.
pub fn body(response: &str) -> &str {
    response.split_once("\r\n\r\n").map_or("", |it| it.1)
}

pub fn route(host: &str, path: &str, backends: &[Backend]) -> Route {
    Route {
        host: host.into(),
        path: path.into(),
        service: "web".into(),
        timeout_ms: 30_000,
        backends: backends.into(),
        ..Route::default()
    }
}

/// Opens a backend's listener. Each revision has a separate loopback address.
pub async fn listen(revision: u8) -> (TcpListener, Backend) {
    let ip = Ipv4Addr::new(127, 0, 0, revision);
    let listener = TcpListener::bind((ip, 0)).await.unwrap();
    let address = SocketAddrV4::new(ip, listener.local_addr().unwrap().port());
    (listener, Backend { address, revision: revision.into() })
}

/// Starts a backend that responds with its revision and the request's head.
pub async fn echo_backend(revision: u8) -> Backend {
    let (listener, backend) = listen(revision).await;
    tokio::spawn(async move {
        loop {
            let (mut stream, head) = accept(&listener).await;
            let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\nrevision: {revision}\r\n");
            send(&mut stream, &format!("{response}content-length: {}\r\n\r\n{head}", head.len())).await;
        }
    });
    backend
}

/// Accepts the next request. While a service wakes, the proxy closes a connection unused if it was slow to open.
pub async fn accept(listener: &TcpListener) -> (TcpStream, String) {
    loop {
        let mut stream = with_timeout(listener.accept()).await.unwrap().0;
        if with_timeout(stream.peek(&mut [0])).await.is_ok_and(|length| length > 0) {
            let head = read_head(&mut stream).await;
            return (stream, head);
        }
    }
}

pub async fn send(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).await.unwrap();
}

pub async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    read_until(stream, "\r\n\r\n").await
}

pub async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end.as_bytes()) {
        bytes.push(with_timeout(stream.read_u8()).await.unwrap());
    }
    String::from_utf8(bytes).unwrap()
}

/// Reads until the connection is closed or reset.
pub async fn read_rest(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut bytes = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut bytes)).await;
    String::from_utf8_lossy(&bytes).into()
}

#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} not found in {text:?}");
}
