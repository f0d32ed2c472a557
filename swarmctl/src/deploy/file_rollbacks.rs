//! Waits until the running tasks have the files that a rollback has ordered back.

use std::time::Duration;

use swarm_client::Watch;
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A failure is only a warning, because the services were rolled back. `status` keeps reporting it.
pub async fn await_files(client: &Client, stack: &v1::Stack) {
    for (volume, order) in
        stack.project.iter().flat_map(|it| &it.deliveries).filter(|(_, it)| it.rollback > 0)
    {
        match tokio::time::timeout(TIMEOUT, await_volume(client, stack, volume, order.rollback)).await {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => eprintln!("warning: {}", failure.to_one_line()),
            Err(_) => {
                eprintln!("warning: the node has not restored the earlier files of volume {volume} yet")
            }
        }
    }
}

async fn await_volume(client: &Client, stack: &v1::Stack, volume: &str, rollback: u64) -> Result<()> {
    let mounts = |it: &v1::ServiceSpec| {
        stack.services.contains(&it.name) && it.volume_mounts().any(|(_, name)| name == volume)
    };
    for service in client.list_services().await?.iter().filter(|it| it.spec.as_ref().is_some_and(mounts)) {
        let mut watch = Watch::service(client, &service.id).await?;
        loop {
            let is_running = |it: &&v1::Task| {
                it.desired() == v1::DesiredState::Running && it.state() == v1::TaskState::Running
            };
            match watch.tasks.values().find(is_running).and_then(|it| it.status.clone()) {
                Some(it) if it.settings_version < rollback => watch.refresh().await?,
                Some(it) if !it.error.is_empty() => return Err(Failure::failed(it.error)),
                Some(_) | None => break,
            }
        }
    }
    Ok(())
}

/// The rollback of one service changes no files, because other services may mount them.
pub async fn warn_of_kept_files(client: &Client, service: &v1::Service) {
    let Some(spec) = service.spec.as_ref().filter(|it| it.volume_mounts().any(|it| it.0.read_only)) else {
        return;
    };
    for stack in client.list_stacks().await.unwrap_or_default() {
        let deliveries = stack.project.unwrap_or_default().deliveries;
        for (_, volume) in spec.volume_mounts().filter(|it| deliveries.contains_key(it.1)) {
            eprintln!(
                "warning: volume {volume} keeps its files; to restore those too: swarmctl stack rollback {}",
                stack.name
            );
        }
    }
}
