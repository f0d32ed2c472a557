//! Resets this node's connections to lost tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_model::LostTask;

use super::DataPath;

/// The first pass waits for the tables that remove the tasks. The others catch clients that reconnected before that.
const PASS_DELAYS: [Duration; 3] =
    [Duration::from_millis(300), Duration::from_secs(2), Duration::from_secs(3)];
/// A task on a half-dead host accepts connections and sends data until the tables change. It counts as lost from then on.
const TABLE_DELAY: Duration = Duration::from_secs(1);

pub fn reset_connections(data_path: Arc<DataPath>, tasks: Vec<LostTask>) {
    let (as_of, tasks) = (Instant::now() + TABLE_DELAY, Arc::new(tasks));
    data_path.node.task_tracker.clone().spawn(async move {
        for delay in PASS_DELAYS {
            if !data_path.node.sleep_unless_stopped(delay).await {
                return;
            }
            let (Some(network), tasks) = (data_path.network_if_open(), Arc::clone(&tasks)) else { continue };
            if let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || network.reset_connections(&tasks, as_of)).await
            {
                tracing::warn!(
                    error = swarm_errors::chain(&error),
                    "cannot reset the connections to a lost task, so its clients may hang"
                );
            }
        }
    });
}
