//! The load generator. It opens a connection per request, with limited concurrency and duration.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const MAX_RUN_SECONDS: u64 = 600;
const MAX_CONNECTIONS: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(3);
/// The response timeout of a load that a test controls. On a busy machine, a server may not run for seconds.
const TEST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Each worker's delay between requests, so that the demo does not saturate the machine.
const REQUEST_DELAY: Duration = Duration::from_millis(2);
/// The delay of a load that a test controls. Other tests need the processor too.
const TEST_REQUEST_DELAY: Duration = Duration::from_millis(10);
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

static IS_STDIN_CLOSED: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy)]
pub enum Length {
    Seconds(u64),
    /// The load prints `started` after its first request, and ends with stdin. It can thus span any operation of a test.
    UntilEof,
}

#[derive(Default)]
struct RequestCounts {
    succeeded: BTreeMap<String, u64>,
    failed: BTreeMap<String, u64>,
}

impl RequestCounts {
    fn add(&mut self, outcome: std::io::Result<String>) {
        match outcome {
            Ok(server) => *self.succeeded.entry(server).or_default() += 1,
            Err(error) => *self.failed.entry(error.to_string()).or_default() += 1,
        }
    }
}

fn resolve(address: &str) -> Result<SocketAddr, String> {
    let first = address.to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
    first.ok_or_else(|| format!("invalid address {address:?}: must be a resolvable HOST:PORT"))
}

/// Sends one request, e.g. as a health check.
pub fn check(address: &str) -> Result<(), String> {
    request(resolve(address)?).map(drop).map_err(|error| format!("{address}: {error}"))
}

pub fn run(address: &str, length: Length, connections: usize) -> Result<(), String> {
    let target = resolve(address)?;
    let mut total = RequestCounts::default();
    let (seconds, timeout, delay) = match length {
        Length::Seconds(seconds) => (seconds, TIMEOUT, REQUEST_DELAY),
        Length::UntilEof => {
            total.add(request_within(target, TEST_RESPONSE_TIMEOUT));
            println!("started");
            std::thread::spawn(|| {
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                IS_STDIN_CLOSED.store(true, Ordering::Relaxed);
            });
            (MAX_RUN_SECONDS, TEST_RESPONSE_TIMEOUT, TEST_REQUEST_DELAY)
        }
    };
    let deadline = Instant::now() + Duration::from_secs(seconds.min(MAX_RUN_SECONDS));
    let workers: Vec<_> = (0..connections.clamp(1, MAX_CONNECTIONS))
        .map(|_| std::thread::spawn(move || run_worker(target, deadline, timeout, delay)))
        .collect();
    for worker in workers {
        let tally = worker.join().map_err(|_| "a worker thread panicked".to_owned())?;
        for (server, count) in tally.succeeded {
            *total.succeeded.entry(server).or_default() += count;
        }
        for (reason, count) in tally.failed {
            *total.failed.entry(reason).or_default() += count;
        }
    }
    let succeeded: u64 = total.succeeded.values().sum();
    let failed: u64 = total.failed.values().sum();
    total.succeeded.iter().for_each(|(server, count)| println!("  {count:>7}  {server}"));
    total.failed.iter().for_each(|(reason, count)| println!("  {count:>7}  FAILED: {reason}"));
    println!("requests={} failed={failed}", succeeded + failed);
    Ok(())
}

fn run_worker(target: SocketAddr, deadline: Instant, timeout: Duration, delay: Duration) -> RequestCounts {
    let mut tally = RequestCounts::default();
    let mut is_last = false;
    while !is_last && Instant::now() < deadline {
        // One request follows the end of stdin, so that the counts include the final state.
        is_last = IS_STDIN_CLOSED.load(Ordering::Relaxed);
        tally.add(request_within(target, timeout));
        std::thread::sleep(delay);
    }
    tally
}

/// Sends a request and returns the response body without the client's address.
pub fn request(target: SocketAddr) -> std::io::Result<String> {
    request_within(target, TIMEOUT)
}

/// Like [`request`], with `timeout` for both the connection and the response.
pub fn request_with_timeout(target: SocketAddr, timeout: Duration) -> std::io::Result<String> {
    send_request(TcpStream::connect_timeout(&target, timeout)?, timeout)
}

fn request_within(target: SocketAddr, response_timeout: Duration) -> std::io::Result<String> {
    send_request(TcpStream::connect_timeout(&target, TIMEOUT)?, response_timeout)
}

fn send_request(mut stream: TcpStream, response_timeout: Duration) -> std::io::Result<String> {
    stream.set_read_timeout(Some(response_timeout))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: demo\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response)?;
    let invalid = || std::io::Error::new(std::io::ErrorKind::InvalidData, "invalid HTTP response");
    let (head, body) = response.split_once("\r\n\r\n").ok_or_else(invalid)?;
    if !head.starts_with("HTTP/1.1 200") {
        return Err(invalid());
    }
    Ok(body.trim().split(" client=").next().unwrap_or_default().to_owned())
}
