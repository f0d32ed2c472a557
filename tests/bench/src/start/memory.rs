//! Measures the private memory of shims.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;

/// A shim releases memory after its container has started, so its usage takes time to stabilize.
const STABILIZE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The median private memory of the shims in KiB, once the value is stable.
pub fn stable_median_kib(shims: &[i32]) -> anyhow::Result<u64> {
    let deadline = Instant::now() + STABILIZE_TIMEOUT;
    let mut last = median(shims)?;
    loop {
        thread::sleep(POLL_INTERVAL);
        let now = median(shims)?;
        if now == last || Instant::now() > deadline {
            return Ok(now);
        }
        last = now;
    }
}

fn median(shims: &[i32]) -> anyhow::Result<u64> {
    let mut all = shims.iter().map(|pid| private_kib(*pid)).collect::<anyhow::Result<Vec<u64>>>()?;
    all.sort_unstable();
    all.get(all.len() / 2).copied().context("no shim to measure")
}

/// The size of the clean and dirty pages that are not shared with another process.
fn private_kib(pid: i32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/smaps_rollup");
    let rollup = fs::read_to_string(&path).context(path)?;
    let lines = rollup
        .lines()
        .filter(|line| line.starts_with("Private_Clean:") || line.starts_with("Private_Dirty:"));
    let kib = lines.map(|line| line.split_ascii_whitespace().nth(1)?.parse::<u64>().ok());
    kib.sum::<Option<u64>>().context("the kernel's figures have changed their form")
}
