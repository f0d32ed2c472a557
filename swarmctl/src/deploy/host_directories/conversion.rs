//! Replaces transient mounts with lasting storage. It only reads their directories, so a failure loses no data.
//!
//! A volume cannot lose its host path, so the volume and the containers that still refer to it are removed, but only
//! after the data has been read. From then until the import ends, `pending_copies` records where the data is.

use std::time::{Duration, UNIX_EPOCH};

use swarm_compose::cluster::Stack;
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::lost_data;
use crate::cli::{RunTarget, StackSpecArgs, WaitArgs};
use crate::client::Client;
use crate::containers::is_one_off;
use crate::deploy::seed_volumes::inherit::{InheritedData, manual_schedule};
use crate::deploy::seed_volumes::outputs::MountPeriod;
use crate::deploy::seed_volumes::pending_copies::{self, PendingCopy};
use crate::deploy::seed_volumes::{self, Volumes, Workspace};
use crate::failure::{Failure, Result};
use crate::progress::{self, Goal};
use crate::services::edit_spec;
use crate::services::reruns::is_sidecar_of;

#[derive(Debug, Default)]
pub struct Conversion {
    pub mounts: Vec<v1::Volume>,
    /// The ID of the node on which this client runs.
    local_node: Option<String>,
    run_target: Option<RunTarget>,
    /// The copies of an interrupted conversion, whose mounts this command has restored.
    pub recovered: Vec<PendingCopy>,
}

impl Conversion {
    pub fn new(mounts: Vec<v1::Volume>, node: Option<&v1::Node>, stack_args: &StackSpecArgs) -> Self {
        let (local_node, run_target) = (node.map(|it| it.id.clone()), stack_args.up.run_target.clone());
        Self { mounts, local_node, run_target, recovered: Vec::new() }
    }

    /// Call this after the managers have accepted a dry run of `spec`. Brings `volumes` up to date.
    pub async fn run(
        &self,
        client: &Client,
        workspace: &Workspace,
        stack: &Stack,
        spec: &v1::StackSpec,
        volumes: &mut Volumes,
    ) -> Result<()> {
        let (users, mut stopped) = (self.removable_users(client, spec).await?, Vec::new());
        let read = async {
            stop_services(client, &users, &mut stopped).await?;
            let mut inherited = Vec::new();
            for volume in &self.mounts {
                let period = self.mount_period(client, volume, &users).await?;
                inherited.extend(self.read(client, stack, volume, period).await?);
            }
            let copies: Vec<_> = inherited.iter().map(|it| &it.source).collect();
            pending_copies::save(client, &spec.name, &copies).await.map(|()| inherited)
        };
        let inherited = read.await;
        if inherited.is_err() {
            start_services(client, &stopped).await;
        }
        let inherited = inherited?;
        remove_services(client, users).await?;
        for volume in &self.mounts {
            let name = &volume.name;
            client.volumes().remove(v1::RemoveVolumeRequest { name: name.clone(), undo: None }).await?;
            // Scheduled backups of other data would push out the backups of the directory.
            if manual_schedule(volume).is_some() && inherited.iter().all(|it| it.source.volume != *name) {
                pending_copies::warn_of_lost_schedule(name, "the data that was backed up is not copied");
            } else if volume.backups.as_ref().is_some_and(|it| it.is_paused && it.declared_by.is_empty()) {
                pending_copies::warn_of_lost_schedule(name, "the schedule was paused");
            }
        }
        seed_volumes::await_deletions(client, stack, volumes).await?;
        for data in inherited {
            let path = data.source.path.clone();
            data.fill(client, workspace, spec).await.inspect_err(|_| {
                eprintln!(
                    "note: the data is still in {path}; to copy it and start its services: swarmctl up"
                );
            })?;
        }
        pending_copies::clear(client, &spec.name).await?;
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
        for user in users.iter().filter(|user| !self.deploys(spec, user.name())) {
            let stack = user.spec.as_ref().and_then(|it| it.labels.get(swarm_model::Stack::LABEL));
            let is_own = stack == Some(&spec.name) || is_one_off(user);
            if !is_own || !client.tasks_of(&user.id).await?.iter().all(v1::Task::has_ended) {
                let paths =
                    Vec::from_iter(self.mounts.iter().filter_map(|it| it.labels.project_path().cloned()));
                let fix = match spec.services.iter().any(|it| it.name == user.name()) {
                    true => "deploy the service first: swarmctl up".to_owned(),
                    false => format!("wait for it to exit, or run: swarmctl service rm {}", user.name()),
                };
                return Err(Failure::failed(format!(
                    "cannot copy {} out of a CI job's checkout",
                    paths.join(", ")
                ))
                .cause(format!("{} still uses the checkout; nothing was changed", user.name()))
                .hint(fix));
            }
        }
        Ok(users)
    }

    fn deploys(&self, spec: &v1::StackSpec, service: &str) -> bool {
        let is_dependency =
            |it: &RunTarget| it.with_dependencies && service != format!("{}_{}", spec.name, it.service);
        spec.services.iter().any(|it| it.name == service)
            && self.run_target.as_ref().is_none_or(is_dependency)
    }

    /// The period ends with the last exit or removal of a container. The `users` must have stopped.
    async fn mount_period(
        &self,
        client: &Client,
        volume: &v1::Volume,
        users: &[v1::Service],
    ) -> Result<MountPeriod> {
        if let Some(copy) =
            self.recovered.iter().find(|it| it.volume == volume.name && volume.services.is_empty())
        {
            return Ok(copy.period.clone());
        }
        let mut end = volume.last_unmount.as_ref().map(|it| it.at);
        for user in users.iter().filter(|user| volume.services.iter().any(|it| it == user.name())) {
            let tasks = client.tasks_of(&user.id).await?;
            let last_exit = tasks.iter().filter_map(|it| Some(it.status.as_ref()?.at)).max();
            end = end.max(last_exit.or(Some(u64::MAX)));
        }
        Ok(volume.directory_since..=end.unwrap_or(u64::MAX))
    }

    /// Returns the data for the volume that replaces `volume`. The files of a newer checkout take precedence,
    /// unless the copy had already begun.
    async fn read(
        &self,
        client: &Client,
        stack: &Stack,
        volume: &v1::Volume,
        period: MountPeriod,
    ) -> Result<Option<InheritedData>> {
        let Some(old) = &volume.directory else { return Ok(None) };
        let is_mounted_path =
            |source: &String| *source == old.path && self.local_node.as_ref() == Some(&old.node_id);
        let is_resumed = self.recovered.iter().any(|it| it.volume == volume.name);
        if let Some(desired) = stack.volumes.get(&volume.name).filter(|it| it.host_path.is_none())
            && desired
                .seed_path
                .as_ref()
                .is_none_or(|it| is_resumed || is_mounted_path(it) || lost_data::is_placeholder(it))
        {
            let created = std::fs::metadata(&old.path).and_then(|it| it.created()).ok();
            let created = created.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            if is_mounted_path(&old.path) && created > Some(Duration::from_micros(*period.end())) {
                eprintln!(
                    "warning: {} was replaced, so it may lack the data of earlier containers",
                    old.path
                );
            }
            return InheritedData::read(client, volume, desired, period).await;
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

/// Waits until no container of the `services` runs. Adds those to start again after a failure to `stopped`.
async fn stop_services(client: &Client, services: &[v1::Service], stopped: &mut Vec<String>) -> Result<()> {
    let mut stopping = Vec::new();
    for service in services {
        if service.spec.as_ref().is_some_and(|it| it.stopped) {
            stopping.push(service.clone());
        } else if !is_one_off(service) {
            // Starting a service that has exited would run its command again.
            let has_exited = client.tasks_of(&service.id).await?.iter().all(v1::Task::has_ended);
            let is_idle = service.asleep || service.spec.as_ref().is_some_and(|it| it.schedule.is_some());
            stopping.push(edit_spec(client, service.name(), |spec| spec.stopped = true).await?);
            stopped.extend((is_idle || !has_exited).then(|| service.name().to_owned()));
        }
    }
    for service in &stopping {
        progress::wait(client, service, Goal::Stopped, &WaitArgs { quiet: true, ..WaitArgs::default() })
            .await?;
    }
    Ok(())
}

async fn start_services(client: &Client, names: &[String]) {
    for name in names.iter().rev() {
        if let Err(failure) = edit_spec(client, name, |spec| spec.stopped = false).await {
            eprintln!(
                "warning: {name} remains stopped: {}; run: swarmctl start {name}",
                failure.to_one_line()
            );
        }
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
