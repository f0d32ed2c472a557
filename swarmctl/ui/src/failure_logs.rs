//! Fetches the last log lines of the task behind each problem.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use swarm_proto::v1;

use crate::cluster_watch::{ClusterWatcher, QueryError};

const MAX_LINES: usize = 10;
const MAX_LINE_CHARS: usize = 400;
/// After this time, the lines that a node has sent so far are shown.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Higher exit codes stand for signals, with which a regular shutdown ends too.
const MAX_OWN_EXIT_CODE: i32 = 127;

/// Log lines by the ID of their problem.
pub type FailureLogs = BTreeMap<String, Vec<String>>;

/// Returns the logs for `problems`, each given by its ID and subject. A subject may have been removed meanwhile.
pub async fn fetch(
    cluster: ClusterWatcher,
    problems: Vec<(String, v1::Subject)>,
) -> Result<FailureLogs, QueryError> {
    let results = join_all(problems.iter().map(|(_, subject)| last_lines(&cluster, subject))).await;
    let found =
        problems.into_iter().zip(results).filter(|(_, it)| !matches!(it, Err(QueryError::NotFound(_))));
    found.map(|((id, _), lines)| Ok((id, lines?))).collect()
}

async fn last_lines(cluster: &ClusterWatcher, subject: &v1::Subject) -> Result<Vec<String>, QueryError> {
    let v1::Explanation { last_words, tasks, .. } = cluster.explain(subject.kind(), &subject.name).await?;
    let Some(task) = faulty_task(&tasks).filter(|_| last_words.is_empty()) else { return Ok(last_words) };
    let request = v1::SubscribeLogsRequest {
        task_id: task.id.clone(),
        tail: Some(MAX_LINES as u64),
        ..Default::default()
    };
    // An unreachable node must not hide the lines of other problems.
    let Ok(entries) = cluster.logs(request).await else { return Ok(Vec::new()) };
    let entries: Vec<_> =
        entries.take(MAX_LINES).take_until(tokio::time::sleep(READ_TIMEOUT)).collect().await;
    let lines = entries.into_iter().flatten().filter(|it| it.notice.is_empty());
    Ok(lines.map(|it| String::from_utf8_lossy(&it.line).chars().take(MAX_LINE_CHARS).collect()).collect())
}

/// Finds a task whose lines the managers do not send: it is unhealthy but runs, or a rollback stopped it after a crash.
fn faulty_task(tasks: &[v1::Task]) -> Option<&v1::Task> {
    let is_faulty = |status: &v1::TaskStatus| {
        status.health() == v1::HealthState::Unhealthy
            || matches!(status.exit_code, Some(1..=MAX_OWN_EXIT_CODE))
    };
    let faulty = tasks.iter().filter(|it| it.status.as_ref().is_some_and(is_faulty));
    faulty.max_by_key(|it| it.meta.map(|meta| meta.created_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crashed_or_unhealthy_task_is_faulty_but_a_stopped_one_is_not() {
        use v1::HealthState::{Healthy, Unhealthy};
        for (exit_code, health, expected) in [
            (Some(2), Healthy, true),
            (None, Unhealthy, true),
            (Some(0), Healthy, false),
            (Some(143), Healthy, false),
        ] {
            let status = Some(v1::TaskStatus { exit_code, health: health.into(), ..Default::default() });
            assert_eq!(
                faulty_task(&[v1::Task { status, ..Default::default() }]).is_some(),
                expected,
                "{exit_code:?}"
            );
        }
    }
}
