//! An open-loop client: each request has its own connection and thread, so a slow response delays no later request.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use crate::statistics::{Timings, rounded};

pub const SETTLE_SECONDS: u32 = 5;
const TIMEOUT: Duration = Duration::from_secs(2);
const UPLOAD_PAUSE: Duration = Duration::from_secs(1);
const NORMAL_PATH: &str = "/sleep/50";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Get,
    Post,
    /// The remaining kinds only disturb the proxy, and are not measured.
    SlowUpload,
    Other(&'static str),
}

#[derive(Debug, Clone, Copy)]
pub struct Figures {
    pub failed_get_percent: f64,
    pub failed_post_percent: f64,
    pub p99_ms: f64,
}

impl Figures {
    pub fn failed_percent(&self) -> f64 {
        self.failed_get_percent.max(self.failed_post_percent)
    }
}

/// Sends `rate` requests per second, and measures `seconds` of them after the settling time. `other` may replace a
/// request by its number. A latency counts from the time at which the request was due.
pub fn measure(
    address: SocketAddr,
    host: &str,
    rate: u32,
    seconds: u32,
    other: fn(u32) -> Option<Request>,
) -> Figures {
    let started = Instant::now();
    let (sender, results) = std::sync::mpsc::channel();
    thread::scope(|scope| {
        for number in 0..(SETTLE_SECONDS + seconds) * rate {
            let due = started + Duration::from_secs(number.into()) / rate;
            sleep(due.saturating_duration_since(Instant::now()));
            // A fixed order of the methods would line up with round robin.
            let request = other(number).unwrap_or(if rand::random() { Request::Get } else { Request::Post });
            let sender = (number >= SETTLE_SECONDS * rate).then_some(&sender);
            scope.spawn(move || {
                let has_succeeded = send(address, host, request).unwrap_or(false);
                sender.map(|it| it.send((request, has_succeeded, due.elapsed())))
            });
        }
    });
    let results: Vec<(Request, bool, Duration)> = results.try_iter().collect();
    let of_kind = |kind| results.iter().filter(move |it| it.0 == kind);
    let failed = |kind| {
        rounded(of_kind(kind).filter(|it| !it.1).count() as f64 * 100.0 / of_kind(kind).count().max(1) as f64)
    };
    let timings = Timings::new(of_kind(Request::Get).chain(of_kind(Request::Post)).map(|it| it.2).collect());
    Figures {
        failed_get_percent: failed(Request::Get),
        failed_post_percent: failed(Request::Post),
        p99_ms: timings.expect("requests were sent").percentile_ms(99),
    }
}

/// Returns whether the response has the status 200.
pub fn send(address: SocketAddr, host: &str, request: Request) -> io::Result<bool> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(if matches!(request, Request::Other(_)) {
        TIMEOUT * 5
    } else {
        TIMEOUT
    }))?;
    let (method, path, rest) = match request {
        Request::Get => ("GET", NORMAL_PATH, "\r\n"),
        Request::Other(path) => ("GET", path, "\r\n"),
        Request::Post => ("POST", NORMAL_PATH, "Content-Length: 1\r\n\r\na"),
        Request::SlowUpload => ("POST", NORMAL_PATH, "Content-Length: 2\r\n\r\na"),
    };
    stream.write_all(
        format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{rest}").as_bytes(),
    )?;
    if request == Request::SlowUpload {
        sleep(UPLOAD_PAUSE);
        stream.write_all(b"b")?;
    }
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.starts_with("HTTP/1.1 200"))
}
