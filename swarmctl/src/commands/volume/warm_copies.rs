//! Formats a volume's warm copies (standby replicas) for `volume ls`, `inspect` and problem reports.

use std::time::Duration;

use serde_json::{Value, json};
use swarm_proto::v1;

use crate::display::output::rfc3339;

/// A warm copy that is older than this counts as out of sync. Copies are normally refreshed every few seconds.
const MAX_IN_SYNC_AGE: Duration = Duration::from_secs(60);

fn age(copy: &v1::WarmCopy) -> Option<Duration> {
    let now = jiff::Timestamp::now().as_microsecond();
    let copied_at = i64::try_from(copy.copied_at).ok().filter(|at| *at > 0)?;
    Some(Duration::from_micros(u64::try_from(now - copied_at).unwrap_or(0)))
}

fn host(copy: &v1::WarmCopy) -> &str {
    if copy.node_hostname.is_empty() { "a removed node" } else { &copy.node_hostname }
}

/// Lists the node and age of each warm copy. Empty if the volume has no warm copies configured.
pub fn summary(volume: &v1::Volume) -> String {
    let copy = |copy: &v1::WarmCopy| match age(copy) {
        Some(age) => format!("{} ({} s old)", host(copy), age.as_secs()),
        None => format!("{} (not yet synced)", host(copy)),
    };
    let missing = (volume.warm_copies as usize).saturating_sub(volume.warm.len());
    let missing = (missing > 0).then(|| format!("{missing} missing"));
    volume.warm.iter().map(copy).chain(missing).collect::<Vec<_>>().join(", ")
}

pub fn copies_json(volume: &v1::Volume) -> Value {
    let copy = |copy: &v1::WarmCopy| {
        json!({
            "NodeID": copy.node_id,
            "Node": copy.node_hostname,
            "CopiedAt": (copy.copied_at > 0).then(|| rfc3339(copy.copied_at)),
            "AgeSeconds": age(copy).map(|age| age.as_secs_f64()),
            "PauseSeconds": Duration::from_micros(copy.pause_micros).as_secs_f64(),
            "Problem": (!copy.problem.is_empty()).then_some(&copy.problem),
        })
    };
    json!({ "Wanted": volume.warm_copies, "Copies": volume.warm.iter().map(copy).collect::<Vec<_>>() })
}

pub fn failover_json(failover: &v1::TakeOver) -> Value {
    let lost = failover.lost_at.saturating_sub(failover.copied_at);
    json!({
        "At": rfc3339(failover.at),
        "From": failover.from_hostname,
        "CopiedAt": rfc3339(failover.copied_at),
        "LostSeconds": Duration::from_micros(lost).as_secs_f64(),
    })
}

/// Describes the warm copies that are out of sync or missing.
pub fn problems(volume: &v1::Volume) -> Vec<String> {
    let is_lagging = |copy: &&v1::WarmCopy| age(copy).is_none_or(|age| age > MAX_IN_SYNC_AGE);
    let text = |copy: &v1::WarmCopy| {
        let reason = if copy.problem.is_empty() { "replication is lagging" } else { &copy.problem };
        let (name, node) = (&volume.name, host(copy));
        format!("the warm copy (standby replica) of volume {name} on {node} is out of sync: {reason}")
    };
    let missing = (!volume.warm_problem.is_empty()).then(|| {
        format!("volume {} has too few warm copies (standby replicas): {}", volume.name, volume.warm_problem)
    });
    volume.warm.iter().filter(is_lagging).map(text).chain(missing).collect()
}
