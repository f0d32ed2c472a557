//! The log of a container across its starts. Each `docker start` creates a task with a log of its own.

use swarm_proto::v1;

use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::Result;

/// Returns the requests for the logs that precede the log of `current`, oldest first. Its `tail` applies to all together.
pub async fn log_requests(
    cluster: &Cluster,
    container: &Container,
    current: &v1::SubscribeLogsRequest,
) -> Result<Vec<v1::SubscribeLogsRequest>> {
    let Some(newest) = container.task.as_ref().filter(|_| container.outlives_tasks()) else {
        return Ok(Vec::new());
    };
    let created_at = |task: &v1::Task| task.meta.map(|meta| meta.created_at);
    let has_run = |task: &v1::Task| {
        task.status.as_ref().is_some_and(|it| it.exit_code.is_some() || it.ran_micros.is_some())
    };
    let mut tasks = cluster.list_tasks(&container.service.id).await?;
    tasks.retain(|task| created_at(task) < created_at(newest) && has_run(task));
    tasks.retain(|task| {
        container.is_standalone() || (task.slot, task.revision) == (newest.slot, newest.revision)
    });
    tasks.sort_by_key(created_at);
    let mut request = v1::SubscribeLogsRequest { follow: false, ..current.clone() };
    let mut requests = Vec::new();
    for task in tasks.into_iter().rev() {
        if let Some(mut remaining) = request.tail {
            let mut entries = cluster.logs().subscribe(request.clone()).await?.into_inner();
            while let Some(entry) = entries.message().await? {
                remaining = remaining.saturating_sub((entry.notice.is_empty() && !entry.partial).into());
            }
            if remaining == 0 {
                break;
            }
            request.tail = Some(remaining);
        }
        request.task_id = task.id;
        requests.insert(0, request.clone());
    }
    Ok(requests)
}
