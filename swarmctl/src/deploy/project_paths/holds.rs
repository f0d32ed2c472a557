//! The holds that keep services away from transient mounts and refilled volumes until a deployment is sent. If the
//! client disappears, the leader ends the holds and the services resume.

use std::time::Duration;

use swarm_model::VolumeHold;
use swarm_proto::v1;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cli::WaitArgs;
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Each volume has its own hold, because a hold with one volume never leaves its services stopped on mixed data.
#[derive(Debug, Default)]
pub struct MountHolds {
    ids: Vec<String>,
    renewals: JoinSet<()>,
}

impl MountHolds {
    /// Returns the hold's ID once no task of the `users` runs.
    pub async fn add(&mut self, client: &Client, volume: &str, users: &[&v1::Service]) -> Result<String> {
        let (id, mut api) = (format!("{:016x}", rand::random::<u64>()), client.volumes());
        let (operation, volumes) = (v1::VolumeOperation::Import.into(), vec![volume.to_owned()]);
        api.hold(v1::HoldVolumesRequest { id: id.clone(), operation, volumes, ..Default::default() }).await?;
        self.ids.push(id.clone());
        let renewal = update(id.clone(), v1::HoldEvent::Renew);
        self.renewals.spawn(async move {
            loop {
                sleep(VolumeHold::RENEWAL_INTERVAL).await;
                // The managers reject the conversion if the hold has ended.
                let _ = api.update_hold(renewal.clone()).await;
            }
        });
        for user in users {
            let stopped = async {
                while !client.tasks_of(&user.id).await?.iter().all(v1::Task::has_ended) {
                    sleep(POLL_INTERVAL).await;
                }
                Ok(())
            };
            timeout(WaitArgs::default().timeout, stopped).await.unwrap_or_else(|_| {
                Err(Failure::new(
                    FailureCode::Timeout,
                    format!("timed out waiting for service {} to stop", user.name()),
                ))
            })?;
        }
        Ok(id)
    }

    pub async fn release(&mut self, client: &Client) {
        self.renewals.abort_all();
        for id in std::mem::take(&mut self.ids) {
            // A hold that misses this request times out.
            let _ = client.volumes().update_hold(update(id, v1::HoldEvent::Finish)).await;
        }
    }
}

fn update(id: String, event: v1::HoldEvent) -> v1::UpdateHoldRequest {
    v1::UpdateHoldRequest { id, event: event.into(), volume: String::new() }
}
