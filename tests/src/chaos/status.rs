//! Checks the invariant of `swarmctl status`: it reports an outage within 15 s, its first remedy is safe, and it exits
//! with 0 within 15 s of recovery.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::Value;

use super::MANAGERS;
use super::traffic::Traffic;
use crate::e2e::{Cluster, Output};

/// How long `status` may lag behind an outage or its end.
pub const LAG: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Substrings of the commands that abandon data or split the cluster. Every fault here can be repaired without them.
const DESTRUCTIVE_COMMANDS: [&str; 7] = [
    "cluster recover",
    "cluster leave",
    "node rm",
    "service relocate",
    "service rm",
    "volume rm",
    "volume restore",
];

/// Checks that each of `managers` reports a problem that names one of `causes`, and sometimes runs the first remedy.
pub fn expect_red(
    cluster: &Cluster,
    managers: &[u16],
    causes: &[&str],
    random: &mut StdRng,
) -> anyhow::Result<()> {
    for &manager in managers {
        let output = cluster.ctl_at(manager, "status --format json");
        let shown = || format!("node {manager}: {:?}", cluster.ctl_at(manager, "status"));
        ensure!(output.code == 1, "wrongly green: exit code {}, not 1; {}", output.code, shown());
        let status: Value = serde_json::from_str(&output.stdout).with_context(shown)?;
        let problems = status[0]["Problems"].as_array().with_context(shown)?;
        let names_cause = |problem: &Value| {
            let text = format!("{} {} {}", problem["Subject"]["Name"], problem["Others"], problem["Cause"]);
            causes.iter().any(|cause| text.contains(cause))
        };
        ensure!(problems.iter().any(names_cause), "no problem names any of {causes:?}; {}", shown());
        for remedy in problems.iter().map(|problem| &problem["Remedies"][0]) {
            let command = remedy["Command"].as_str().unwrap_or_default();
            let is_destructive = DESTRUCTIVE_COMMANDS.iter().any(|part| command.contains(part));
            ensure!(!is_destructive, "the first remedy {command:?} can lose data; {}", shown());
        }
        if random.random_bool(0.5) {
            run_remedy(cluster, manager, &problems[0]["Remedies"][0])?;
        }
    }
    Ok(())
}

/// Runs a remedy that is a `swarmctl` command without shell syntax. A diagnostic command may fail, but must be valid.
fn run_remedy(cluster: &Cluster, manager: u16, remedy: &Value) -> anyhow::Result<()> {
    let command = remedy["Command"].as_str().and_then(|command| command.strip_prefix("swarmctl "));
    let Some(command) = command.filter(|command| !command.contains(['|', '&', ';'])) else {
        return Ok(());
    };
    let host = remedy["Host"].as_str().and_then(|host| host.strip_prefix("node-")?.parse().ok());
    let words = shlex::split(command)
        .ok_or_else(|| anyhow::anyhow!("the remedy {command:?} has an unclosed quote"))?;
    let output =
        cluster.ctl_at(host.unwrap_or(manager), &words.iter().map(String::as_str).collect::<Vec<_>>());
    ensure!(output.code != 64, "the remedy {command:?} is not a valid command: {}", output.stderr);
    Ok(())
}

/// Checks that `status` fails with an error that names `cause`, on a manager that cannot reach a leader.
pub fn expect_error(cluster: &Cluster, manager: u16, cause: &str) -> anyhow::Result<Output> {
    let output = cluster.ctl_at(manager, "status");
    ensure!(
        [1, 6].contains(&output.code) && output.stderr.contains(cause),
        "node {manager} does not name {cause}: {output:?}"
    );
    Ok(output)
}

/// Checks a cluster that has just healed: the fault is lifted, all nodes are ready and all tasks run. Within [`LAG`], clients are
/// served and `status` exits with 0 on every manager.
pub fn expect_green(cluster: &Cluster, traffic: &Traffic) -> anyhow::Result<()> {
    let healed = Instant::now();
    loop {
        let is_late = healed.elapsed() >= LAG;
        let red =
            (1..=MANAGERS).map(|it| (it, cluster.ctl_at(it, "status"))).find(|(_, output)| output.code != 0);
        match red {
            None if traffic.is_served() => return Ok(()),
            None if is_late => bail!("wrongly green: requests still fail: {}", traffic.last_failure()),
            Some((manager, output)) if is_late => {
                bail!("wrongly red {LAG:?} after healing; node {manager}: {output:?}")
            }
            None | Some(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}
