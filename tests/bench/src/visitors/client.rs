//! Open-loop visitors: each request has its own connection and thread, so a slow response delays no later request.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use swarm_tests::e2e::poll_until;

use super::files::Release;

pub const TIMEOUT: Duration = Duration::from_secs(20);
/// This many requests in a row very likely reach every replica.
const READY_REQUESTS: usize = 8;

#[derive(Debug, Clone)]
pub struct Site {
    pub stack: String,
    pub address: SocketAddr,
    pub timeout: Duration,
}

#[derive(Debug, Clone)]
pub struct Visit {
    pub due: Instant,
    pub ended: Instant,
    /// The unique key that a POST writes.
    pub key: Option<String>,
    /// The body of a 200 response, or the kind of failure.
    pub result: Result<String, String>,
}

impl Site {
    pub fn wait_serving(&self, release: Release) {
        poll_until(
            &format!("{} serves the {} release", self.stack, release.tag()),
            || {
                let mut results = (0..READY_REQUESTS).map(|_| self.visit(Instant::now(), None).result);
                results.find(|it| it.as_deref() != Ok(release.tag()))
            },
            Option::is_none,
        );
    }

    /// Sends `rate` requests per second until the sender of `stop` is dropped, and waits for their results.
    pub fn send_visitors(&self, rate: u32, stop: &Receiver<()>, record: &(impl Fn(Visit) + Sync)) {
        let interval = Duration::from_secs(1) / rate;
        let mut due = Instant::now() + interval.mul_f64(rand::random());
        std::thread::scope(|scope| {
            while stop.recv_timeout(due.saturating_duration_since(Instant::now()))
                == Err(RecvTimeoutError::Timeout)
            {
                // A fixed order of the methods would line up with round robin.
                let key = rand::random::<bool>().then(|| rand::random::<u64>().to_string());
                scope.spawn(move || record(self.visit(due, key)));
                due += interval;
            }
        });
    }

    fn visit(&self, due: Instant, key: Option<String>) -> Visit {
        let result = match self.request(key.as_deref(), due + self.timeout) {
            Ok(response) => match (response.split(' ').nth(1), response.split_once("\r\n\r\n")) {
                (Some("200"), Some((_, body))) if !body.is_empty() => Ok(body.to_owned()),
                (Some("200") | None, _) => Err("incomplete response".to_owned()),
                (Some(status), _) => Err(format!("HTTP {status}")),
            },
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(io::ErrorKind::TimedOut.to_string())
            }
            Err(error) => Err(error.kind().to_string()),
        };
        // The kernel rounds a long socket timeout up, by as much as 2 s.
        Visit { due, ended: Instant::now().min(due + self.timeout), key, result }
    }

    fn request(&self, key: Option<&str>, deadline: Instant) -> io::Result<String> {
        let remaining = || deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut);
        let (method, rest) = match key {
            Some(key) => ("POST", format!("Content-Length: {}\r\n\r\n{key}", key.len())),
            None => ("GET", "\r\n".to_owned()),
        };
        let request =
            format!("{method} / HTTP/1.1\r\nHost: {}.test\r\nConnection: close\r\n{rest}", self.stack);
        let mut stream = TcpStream::connect_timeout(&self.address, remaining()?)?;
        stream.write_all(request.as_bytes())?;
        let (mut response, mut buffer) = (Vec::new(), [0; 1024]);
        loop {
            stream.set_read_timeout(Some(remaining()?))?;
            match stream.read(&mut buffer) {
                Ok(0) => return Ok(String::from_utf8_lossy(&response).into_owned()),
                Ok(count) => response.extend(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}
