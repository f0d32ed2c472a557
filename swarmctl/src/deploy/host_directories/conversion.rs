//! Replaces transient mounts with lasting storage. It only reads their directories, so a failure loses no data.
//!
//! A volume cannot lose its host path, so the volume and the containers that still refer to it are removed first.

use swarm_compose::cluster::Stack;
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::lost_data;
use crate::cli::WaitArgs;
use crate::client::Client;
use crate::containers::is_one_off;
use crate::deploy::seed_volumes::inherit::InheritedData;
use crate::deploy::seed_volumes::{self, Volumes, Workspace};
use crate::failure::{Failure, Result};
use crate::progress::{self, Goal};
use crate::services::reruns::is_sidecar_of;

#[derive(Debug, Default)]
pub struct Conversion {
    pub mounts: Vec<v1::Volume>,
    /// The ID of the node on which this client runs.
    pub local_node: Option<String>,
}

impl Conversion {
    /// Call this after the managers have accepted a dry run of `spec`. Brings `volumes` up to date.
    pub async fn run(
        &self,
        client: &Client,
        workspace: &Workspace,
        stack: &Stack,
        spec: &v1::StackSpec,
        volumes: &mut Volumes,
    ) -> Result<()> {
        remove_services(client, self.removable_users(client, spec).await?).await?;
        let mut inherited = Vec::new();
        for volume in &self.mounts {
            inherited.extend(self.read(client, stack, volume).await?);
        }
        for volume in &self.mounts {
            client
                .volumes()
                .remove(v1::RemoveVolumeRequest { name: volume.name.clone(), undo: None })
                .await?;
        }
        seed_volumes::await_deletions(client, stack, volumes).await?;
        for data in inherited {
            data.fill(client, workspace, spec).await?;
        }
        let mut current = seed_volumes::list_volumes(client).await?;
        current.retain(|name, it| volumes.contains_key(name) || it.directory.is_none());
        *volumes = current;
        Ok(())
    }

    /// Returns the users of the mounts, sidecars first. Each must have exited, or be part of the deployment.
    async fn removable_users(&self, client: &Client, spec: &v1::StackSpec) -> Result<Vec<v1::Service>> {
        let is_user =
            |it: &v1::Service| self.mounts.iter().flat_map(|it| &it.services).any(|name| name == it.name());
        let (mut users, mut sidecars): (Vec<_>, Vec<_>) =
            client.list_services().await?.into_iter().partition(is_user);
        sidecars.retain(|other| {
            let mut primaries = users.iter().filter_map(|it| it.spec.as_ref());
            other.spec.as_ref().is_some_and(|other| primaries.any(|it| is_sidecar_of(other, it)))
        });
        users.extend(sidecars);
        users.sort_by_key(|it| {
            it.spec.as_ref().and_then(v1::ServiceSpec::container).is_none_or(|it| it.network_of.is_empty())
        });
        for user in users.iter().filter(|user| spec.services.iter().all(|it| it.name != user.name())) {
            let stack = user.spec.as_ref().and_then(|it| it.labels.get(swarm_model::Stack::LABEL));
            let is_own = stack == Some(&spec.name) || is_one_off(user);
            if !is_own || !client.tasks_of(&user.id).await?.iter().all(v1::Task::has_ended) {
                let paths =
                    Vec::from_iter(self.mounts.iter().filter_map(|it| it.labels.project_path().cloned()));
                return Err(Failure::failed(format!(
                    "cannot copy {} out of a CI job's checkout",
                    paths.join(", ")
                ))
                .cause(format!("{} still uses the checkout; nothing was changed", user.name()))
                .hint(format!("wait for it to exit, or run: swarmctl service rm {}", user.name())));
            }
        }
        Ok(users)
    }

    /// Returns the data for the volume that replaces `volume`. The files of a newer checkout take precedence.
    async fn read(
        &self,
        client: &Client,
        stack: &Stack,
        volume: &v1::Volume,
    ) -> Result<Option<InheritedData>> {
        let Some(old) = &volume.directory else { return Ok(None) };
        let is_mounted_path =
            |source: &String| *source == old.path && self.local_node.as_ref() == Some(&old.node_id);
        if let Some(desired) = stack.volumes.get(&volume.name).filter(|it| it.host_path.is_none())
            && desired
                .seed_path
                .as_ref()
                .is_none_or(|it| is_mounted_path(it) || lost_data::is_placeholder(it))
        {
            return InheritedData::read(client, volume, desired).await;
        }
        if !stack.project_paths.keys().any(is_mounted_path) {
            eprintln!(
                "note: services get the files of this checkout; what containers wrote to {} stays there",
                old.path
            );
        }
        Ok(None)
    }
}

async fn remove_services(client: &Client, services: Vec<v1::Service>) -> Result<()> {
    for service in &services {
        client.services().remove(v1::RemoveServiceRequest { service_id: service.id.clone() }).await?;
        eprintln!("removed the containers of {}, which mounted a CI job's checkout", service.name());
    }
    for service in &services {
        progress::wait(client, service, Goal::Removed, &WaitArgs { quiet: true, ..WaitArgs::default() })
            .await?;
    }
    Ok(())
}
