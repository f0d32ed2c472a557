//! Checks each manager's reachability, response time and clock skew.

use std::time::{Duration, Instant, SystemTime};

use swarm_pki::{Credentials, Dialler};
use swarm_proto::v1;
use swarm_proto::v1::certificate_authority_client::CertificateAuthorityClient;

use super::Finding;

/// A manager that takes longer to respond counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of manager addresses that are checked. A cluster has at most seven managers.
const MAX_CHECKED_MANAGERS: usize = 16;
const SLOW_RESPONSE_THRESHOLD: Duration = Duration::from_millis(100);
/// A larger clock skew makes timestamps from different nodes misleading, and distorts restart delays.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(1);

pub async fn check_managers(credentials: &Credentials, addresses: &[String]) -> Vec<Finding> {
    let dialler = match Dialler::new(credentials) {
        Ok(dialler) => dialler,
        Err(error) => {
            return vec![Finding::failure(
                "credentials",
                swarm_errors::chain(&error),
                "join this node to the cluster again",
            )];
        }
    };
    let addresses = &addresses[..addresses.len().min(MAX_CHECKED_MANAGERS)];
    let probes = addresses.iter().map(|address| check_manager(&dialler, address));
    futures_util::future::join_all(probes).await.into_iter().flatten().collect()
}

async fn check_manager(dialler: &Dialler, address: &str) -> Vec<Finding> {
    match tokio::time::timeout(PROBE_TIMEOUT, probe(dialler, address)).await {
        Ok(Ok((elapsed, skew))) => vec![latency_finding(address, elapsed), clock_finding(address, skew)],
        Ok(Err(reason)) => vec![unreachable_finding(address, &reason)],
        Err(_) => {
            vec![unreachable_finding(address, &format!("timed out after {} s", PROBE_TIMEOUT.as_secs()))]
        }
    }
}

/// Returns the response time, and how many seconds the manager's clock is ahead .
async fn probe(dialler: &Dialler, address: &str) -> Result<(Duration, f64), String> {
    let channel = dialler.connect(address).await.map_err(|error| swarm_errors::chain(&error))?;
    let started = Instant::now();
    let response = CertificateAuthorityClient::new(channel).get_clock(v1::GetClockRequest {}).await;
    let elapsed = started.elapsed();
    let theirs = response.map_err(|status| status.message().to_owned())?.into_inner().now as f64 / 1e6;
    let ours = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    Ok((elapsed, theirs + elapsed.as_secs_f64() / 2.0 - ours))
}

fn latency_finding(address: &str, elapsed: Duration) -> Finding {
    let found = format!("{address} responded in {:.1} ms", elapsed.as_secs_f64() * 1e3);
    if elapsed > SLOW_RESPONSE_THRESHOLD {
        let advice = "check the network latency and the manager's disk and load";
        return Finding::warning("manager", found, advice);
    }
    Finding::ok("manager", found)
}

fn clock_finding(address: &str, skew: f64) -> Finding {
    let found = format!(
        "{} {} the clock of {address}",
        format_seconds(skew),
        if skew < 0.0 { "ahead of" } else { "behind" }
    );
    if skew.abs() > MAX_CLOCK_SKEW.as_secs_f64() {
        return Finding::warning(
            "clock",
            found,
            "correct the wrong clock with timedatectl and enable time synchronization, e.g. apt \
             install systemd-timesyncd",
        );
    }
    Finding::ok("clock", found)
}

/// Formats a duration in the largest suitable unit.
fn format_seconds(seconds: f64) -> String {
    let seconds = seconds.abs();
    match seconds {
        ..1.0 => format!("{:.1} ms", seconds * 1e3),
        ..120.0 => format!("{seconds:.1} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

fn unreachable_finding(address: &str, reason: &str) -> Finding {
    Finding::failure(
        "manager",
        format!("{address} is unreachable: {reason}"),
        "check that swarmd is running on that manager and that no firewall blocks its port",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_reported_in_a_suitable_unit() {
        let found = [0.0021, -3.0, 900.0, -10_800.2].map(|skew| clock_finding("a:1", skew).description);
        let expected = ["2.1 ms behind", "3.0 s ahead of", "15 min behind", "3.0 h ahead of"];
        assert_eq!(found, expected.map(|text| format!("{text} the clock of a:1")));
    }
}
