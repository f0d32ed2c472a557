//! The demo's HTTP and UDP server, with one thread per connection up to a limit. On SIGTERM it finishes the requests in
//! flight and exits.
//!
//! For tests, `/sleep/MS` delays its response, and `FAIL_PERCENT` makes that share of requests fail, except `/health`.
//! `DELAY_MS` delays them too. With `BAD_SLOTS=N`, both apply only if `SLOT` is at most N. `/fail` always fails, and
//! `/stream` delays only the body.
//! With `DATABASE=HOST:PORT`, each request resolves that name and succeeds only if a request to it does.
//! `DATABASE_TIMEOUT` sets the timeout of that request, in seconds.

use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const MAX_CONNECTIONS: usize = 512;
const MAX_HEAD_BYTES: u64 = 16 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// How long requests in flight may take after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

static STOPPING: AtomicBool = AtomicBool::new(false);
static OPEN_CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

pub fn run(port: u16) -> Result<(), String> {
    catch_signals();
    let listener = TcpListener::bind(wildcard_addresses(port).as_slice())
        .map_err(|error| format!("cannot listen on port {port}: {error}"))?;
    println!("{} listening on port {port}", server_description());
    let datagrams = UdpSocket::bind(wildcard_addresses(port).as_slice())
        .map_err(|error| format!("cannot bind UDP port {port}: {error}"))?;
    std::thread::spawn(move || accept(&listener));
    std::thread::spawn(move || serve_udp(&datagrams));
    while !STOPPING.load(Ordering::Relaxed) {
        // Poll the flag that the signal handler sets.
        std::thread::sleep(Duration::from_millis(100));
    }
    let _ = wait_for_accept_queue(port);
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while OPEN_CONNECTIONS.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    println!("{} stopped", server_description());
    Ok(())
}

/// Waits until all earlier connections are accepted and counted, by passing one more connection through the queue. An
/// exit would reset the queued connections.
fn wait_for_accept_queue(port: u16) -> std::io::Result<usize> {
    let mut stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), DRAIN_TIMEOUT)?;
    stream.set_read_timeout(Some(DRAIN_TIMEOUT))?;
    stream.shutdown(Shutdown::Write)?;
    stream.read(&mut [0])
}

/// Returns the addresses to bind, of which the first that works is used. The IPv6 address also accepts IPv4.
fn wildcard_addresses(port: u16) -> [SocketAddr; 2] {
    [(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()]
}

fn catch_signals() {
    extern "C" fn stop(_: libc::c_int) {
        STOPPING.store(true, Ordering::Relaxed);
    }
    let handler = stop as extern "C" fn(libc::c_int) as libc::sighandler_t;
    for signal in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
        unsafe { libc::signal(signal, handler) };
    }
}

fn accept(listener: &TcpListener) {
    for stream in listener.incoming().flatten() {
        if OPEN_CONNECTIONS.fetch_add(1, Ordering::Relaxed) >= MAX_CONNECTIONS {
            OPEN_CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
            continue;
        }
        std::thread::spawn(move || {
            let _ = serve_connection(&stream);
            OPEN_CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

fn serve_udp(socket: &UdpSocket) {
    let mut buffer = [0; 1500];
    while let Ok((_, from)) = socket.recv_from(&mut buffer) {
        let _ = socket.send_to(
            format!("{} client={}\n", server_description(), from.ip().to_canonical()).as_bytes(),
            from,
        );
    }
}

fn serve_connection(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let peer = stream.peer_addr()?;
    let mut reader = BufReader::new(stream);
    let mut writer = stream;
    loop {
        let (mut wants_close, mut body_bytes) = (false, 0);
        let mut head = reader.by_ref().take(MAX_HEAD_BYTES);
        let mut line = String::new();
        if head.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let path = line.split(' ').nth(1).unwrap_or("/").to_owned();
        loop {
            line.clear();
            if head.read_line(&mut line)? == 0 {
                return Ok(());
            }
            line.make_ascii_lowercase();
            wants_close |= line.starts_with("connection: close");
            body_bytes = line
                .strip_prefix("content-length:")
                .and_then(|it| it.trim().parse().ok())
                .unwrap_or(body_bytes);
            if line.trim_end().is_empty() {
                break;
            }
        }
        std::io::copy(&mut reader.by_ref().take(body_bytes), &mut std::io::sink())?;
        let status = if path == "/health" || do_work(&path) { "200 OK" } else { "500 Internal Server Error" };
        let close = wants_close || STOPPING.load(Ordering::Relaxed);
        let body = if path == "/health" {
            "ok\n".to_owned()
        } else {
            format!("{} client={}\n", server_description(), peer.ip().to_canonical())
        };
        let connection = if close { "close" } else { "keep-alive" };
        // Use a single write, so that the response is one packet.
        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: {connection}\r\n\r\n{body}",
            body.len()
        );
        let (start, rest) =
            response.split_at(response.len() - if path == "/stream" { body.len() } else { 0 });
        writer.write_all(start.as_bytes())?;
        if !rest.is_empty() {
            std::thread::sleep(Duration::from_secs(1));
            writer.write_all(rest.as_bytes())?;
        }
        if close {
            return Ok(());
        }
    }
}

/// Returns whether the request succeeds.
fn do_work(path: &str) -> bool {
    let is_bad = number_variable("BAD_SLOTS").is_none_or(|last| number_variable("SLOT") <= Some(last));
    if path == "/fail" || is_bad && should_fail() {
        return false;
    }
    let requested = path.strip_prefix("/sleep/").and_then(|millis| millis.parse().ok());
    if let Some(millis) = requested.max(number_variable("DELAY_MS").filter(|_| is_bad)) {
        std::thread::sleep(Duration::from_millis(millis).min(MAX_SLEEP));
    }
    !is_database_down()
}

fn number_variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn is_database_down() -> bool {
    let Ok(database) = std::env::var("DATABASE") else { return false };
    let address = database.to_socket_addrs().and_then(|mut all| all.next().ok_or(ErrorKind::NotFound.into()));
    let request = |address: SocketAddr| match number_variable("DATABASE_TIMEOUT") {
        Some(seconds) => crate::load::request_with_timeout(address, Duration::from_secs(seconds)),
        None => crate::load::request(address),
    };
    address.and_then(request).inspect_err(|error| eprintln!("{database}: {error}")).is_err()
}

/// Whether this request is among the `FAIL_PERCENT` that fail. A fixed pattern would line up with round robin.
fn should_fail() -> bool {
    number_variable("FAIL_PERCENT").is_some_and(|percent| RandomState::new().hash_one(0) % 100 < percent)
}

/// Returns `host=… version=… node=…`, from the host name and the service's environment variables.
fn server_description() -> String {
    let variable = |name: &str| std::env::var(name).unwrap_or_else(|_| "-".to_owned());
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("host={} version={} node={}", host.trim(), variable("VERSION"), variable("NODE"))
}
