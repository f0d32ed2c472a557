//! Generates HTTPS load with wrk, over HTTP/1.1 keep-alive connections to the loopback address of a network namespace.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use swarm_tests::e2e::output;

use crate::process::command_in_namespace;

pub const CONNECTIONS: usize = 32;
/// The hosts are `r0.bench.test`, `r1.bench.test` and so on.
pub const DOMAIN: &str = "bench.test";
const SCRIPT: &str = include_str!("wrk.lua");

pub struct Wrk {
    /// A process in the network namespace in which wrk runs.
    pid: i32,
    script: PathBuf,
}

/// The listener to load, and the hosts to spread the requests over.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    pub port: u16,
    pub first_host: usize,
    pub hosts: usize,
    /// The Authorization header, or an empty string.
    pub authorization: &'static str,
}

impl Target {
    pub fn hosts(port: u16, hosts: usize) -> Self {
        Self { port, first_host: 0, hosts, authorization: "" }
    }
}

impl Wrk {
    pub fn new(pid: i32, directory: &Path) -> anyhow::Result<Self> {
        let script = directory.join("wrk.lua");
        std::fs::write(&script, SCRIPT)?;
        Ok(Self { pid, script })
    }

    /// Sends requests for one second, and checks that each response is the backend's, with status 200.
    pub fn warm_up(&self, target: Target) -> anyhow::Result<()> {
        self.run(target, 1, "inspect").map(drop)
    }

    /// Fails on a socket error or a status of 400 or higher. Reading each response in Lua would slow wrk down, so only
    /// [`Self::warm_up`] detects redirects.
    pub fn requests_per_second(&self, target: Target, seconds: u16) -> anyhow::Result<f64> {
        self.run(target, seconds, "count")
    }

    fn run(&self, target: Target, seconds: u16, mode: &str) -> anyhow::Result<f64> {
        let threads = std::thread::available_parallelism()?.get().div_ceil(4).min(CONNECTIONS);
        let mut command = command_in_namespace(self.pid, Path::new("wrk"));
        command
            .args([format!("-t{threads}"), format!("-c{CONNECTIONS}"), format!("-d{seconds}s")])
            .args(["--timeout", "10s", "--script"])
            .arg(&self.script)
            .arg(format!("https://r0.{DOMAIN}:{}/", target.port))
            .env("BENCH_DOMAIN", DOMAIN)
            .env("BENCH_HOSTS", target.hosts.to_string())
            .env("BENCH_FIRST_HOST", target.first_host.to_string())
            .env("BENCH_AUTHORIZATION", target.authorization)
            .env("BENCH_MODE", mode);
        parse(&output(&mut command)?)
    }
}

fn parse(text: &str) -> anyhow::Result<f64> {
    let has_errors = text.contains("Non-2xx") || text.contains("Socket errors");
    ensure!(!has_errors, "wrk reports failed requests:\n{text}");
    let rate = text.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse::<f64>().ok());
    rate.filter(|rate| *rate > 0.0).with_context(|| format!("wrk completed no request:\n{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_without_failures_has_a_rate() {
        assert_eq!(parse("Requests/sec:  12.50\n").ok(), Some(12.5));
        assert!(parse("Requests/sec:  0.00\n").is_err());
        assert!(parse("  Non-2xx or 3xx responses: 1\nRequests/sec:  12.50\n").is_err());
        assert!(parse("  Socket errors: connect 0, read 1\nRequests/sec:  12.50\n").is_err());
    }
}
