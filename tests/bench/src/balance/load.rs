//! Generates load on the demo server. Each path has one keep-alive client and one client that connects per request.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddrV4, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::ensure;
use swarm_tests::e2e::in_netns;

const TIMEOUT: Duration = Duration::from_secs(3);
/// The delay between a client's requests. With it, twelve clients leave most of two cores to the cluster.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// The path of a client's requests: from a network namespace to an address.
#[derive(Debug, Clone)]
pub struct ClientPath {
    from: Arc<OwnedFd>,
    to: SocketAddrV4,
}

#[derive(Debug, Default)]
pub struct RequestTally {
    pub requests: u64,
    pub failed: u64,
    last_failure: Option<String>,
}

pub struct LoadGenerator {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<RequestTally>>,
}

impl ClientPath {
    pub fn from_task(task: OwnedFd, to: SocketAddrV4) -> Self {
        Self { from: Arc::new(task), to }
    }

    pub fn from_host(to: SocketAddrV4) -> io::Result<Self> {
        Ok(Self::from_task(File::open("/proc/thread-self/ns/net")?.into(), to))
    }

    /// Makes `count` connections and returns the host that served each of them.
    pub fn sample_responders(&self, count: usize) -> anyhow::Result<Vec<String>> {
        let responses = || (0..count).map(|_| self.request(&mut None, "close")).collect::<io::Result<_>>();
        Ok(in_netns(&self.from, responses)??)
    }

    /// Sends `connection` as the `Connection` header. A connection that stays open is stored in `open`.
    fn request(&self, open: &mut Option<BufReader<TcpStream>>, connection: &str) -> io::Result<String> {
        let mut stream = match open.take() {
            Some(stream) => stream,
            None => BufReader::new(TcpStream::connect_timeout(&self.to.into(), TIMEOUT)?),
        };
        stream.get_ref().set_read_timeout(Some(TIMEOUT))?;
        stream
            .get_mut()
            .write_all(format!("GET / HTTP/1.1\r\nConnection: {connection}\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        // The response body is one line.
        while !response.contains(" client=") {
            if stream.read_line(&mut response)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        *open = response.contains("keep-alive").then_some(stream);
        Ok(response.split_whitespace().find(|word| word.starts_with("host=")).unwrap_or_default().to_owned())
    }

    fn request_until(&self, stop: &AtomicBool, connection: &str) -> RequestTally {
        let (mut tally, mut open) = (RequestTally::default(), None);
        while !stop.load(Ordering::Relaxed) {
            let failure = self.request(&mut open, connection).err();
            let last_failure = failure.map(|error| format!("{}, {connection}: {error}", self.to));
            tally.add(RequestTally { requests: 1, failed: last_failure.is_some().into(), last_failure });
            thread::sleep(REQUEST_INTERVAL);
        }
        tally
    }
}

impl LoadGenerator {
    pub fn start(paths: &[ClientPath]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let client = |path: &ClientPath, connection: &'static str| {
            let (path, stop) = (path.clone(), Arc::clone(&stop));
            thread::spawn(move || {
                in_netns(&path.from, || path.request_until(&stop, connection)).expect("a namespace")
            })
        };
        let clients =
            paths.iter().flat_map(|path| [client(path, "keep-alive"), client(path, "close")]).collect();
        Self { stop, clients }
    }

    pub fn stop(mut self) -> RequestTally {
        self.stop.store(true, Ordering::Relaxed);
        let mut sum = RequestTally::default();
        self.clients.drain(..).for_each(|client| sum.add(client.join().expect("clients do not panic")));
        sum
    }
}

impl Drop for LoadGenerator {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl RequestTally {
    pub fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.last_failure = other.last_failure.or(self.last_failure.take());
    }

    /// Returns the number of requests, or an error if any request failed.
    pub fn ensure_no_failures(self) -> anyhow::Result<u64> {
        let Self { requests, failed, last_failure } = self;
        ensure!(
            failed == 0,
            "{failed} of {requests} requests failed, the last to {}",
            last_failure.unwrap_or_default()
        );
        Ok(requests)
    }
}
