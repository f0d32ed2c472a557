//! Replaces transient mounts with lasting storage. After a failure at any step, the services resume, either on the
//! directory or on a complete copy of it.

use std::path::Path;

use swarm_client::container::is_one_off;
use swarm_compose::cluster::{self, Stack};
use swarm_model::SystemFields;
use swarm_proto::v1::{self, StoredCopyOutcome};

use super::MountHolds;
use crate::cli::{RunTarget, StackSpecArgs};
use crate::connection::client::Client;
use crate::deploy::seed_volumes::stored_copy::{self, Origin};
use crate::deploy::seed_volumes::{self, Volumes, Workspace};
use crate::failure::{Failure, Result};

#[derive(Debug, Default)]
pub struct Conversion {
    pub mounts: Vec<v1::Volume>,
    /// The ID of the node on which this client runs.
    local_node: Option<String>,
    run_target: Option<RunTarget>,
}

impl Conversion {
    pub fn new(mounts: Vec<v1::Volume>, node: Option<&v1::Node>, stack_args: &StackSpecArgs) -> Self {
        Self {
            mounts,
            local_node: node.map(|it| it.id.clone()),
            run_target: stack_args.up.run_target.clone(),
        }
    }

    /// Call this after the managers have accepted a dry run of `spec`. Adds the converted volumes to `volumes`.
    pub async fn run(
        &self,
        client: &Client,
        workspace: &mut Workspace,
        (stack, spec): (&Stack, &v1::StackSpec),
        volumes: &mut Volumes,
        holds: &mut MountHolds,
    ) -> Result<()> {
        let services = client.list_services().await?;
        let users = |volume: &v1::Volume| -> Vec<&v1::Service> {
            let mounts = |spec: &v1::ServiceSpec| spec.volume_mounts().any(|(_, name)| name == volume.name);
            services.iter().filter(|it| it.spec.as_ref().is_some_and(mounts)).collect()
        };
        for volume in &self.mounts {
            for user in users(volume) {
                if let Some(fix) = self.obstacle(user, volume, (stack, spec), volumes)
                    && !client.tasks_of(&user.id).await?.iter().all(v1::Task::has_ended)
                {
                    let path = volume.labels.project_path().unwrap_or(&volume.name);
                    return Err(Failure::failed(format!("cannot copy {path} out of a CI job's checkout"))
                        .cause(format!("{} still uses the checkout; nothing was changed", user.name()))
                        .hint(fix));
                }
            }
        }
        // All services stop before the first copy, because one directory may contain another.
        let mut held = Vec::new();
        for volume in &self.mounts {
            let (users, desired) = (users(volume), stack.volumes.get(&volume.name));
            if desired.is_some() || users.iter().any(|it| self.deploys(spec, it.name())) {
                let hold = holds.add(client, &volume.name, &users).await?;
                held.extend(desired.map(|desired| (volume, desired, hold)));
            }
            if desired.is_none() {
                self.abandon(client, volume, stack).await?;
            }
        }
        for (volume, desired, hold) in held {
            self.convert(client, workspace, volume, desired, hold).await?;
        }
        let current = seed_volumes::list_volumes(client).await?;
        volumes.extend(current.into_iter().filter(|(name, _)| workspace.converted.contains(name)));
        Ok(())
    }

    /// Returns what the user must do first, if `user` must not be running during the conversion.
    fn obstacle(
        &self,
        user: &v1::Service,
        volume: &v1::Volume,
        (stack, spec): (&Stack, &v1::StackSpec),
        volumes: &Volumes,
    ) -> Option<String> {
        let (name, path) = (user.name(), Path::new(volume.labels.project_path()?));
        if is_one_off(user) {
            return Some(format!("wait for it to exit, or run: swarmctl service rm {name}"));
        }
        let is_parent =
            |it: &cluster::Volume| it.labels.project_path().is_some_and(|it| path.starts_with(it));
        let mut copies = stack.volumes.iter().filter(|(_, it)| it.host_path.is_none());
        let (parent, _) =
            copies.find(|(_, it)| is_parent(it)).filter(|_| !stack.volumes.contains_key(&volume.name))?;
        match (volumes.contains_key(parent), self.deploys(spec, name)) {
            (false, true) | (true, false) => None,
            (false, false) => Some("deploy that service too: swarmctl up".to_owned()),
            (true, true) => Some(format!(
                "volume {parent} has an older copy of the directory; run swarmctl stop {name}, then bring that copy up \
                 to date with swarmctl volume import"
            )),
        }
    }

    fn deploys(&self, spec: &v1::StackSpec, service: &str) -> bool {
        let is_dependency =
            |it: &RunTarget| it.with_dependencies && service != format!("{}_{}", spec.name, it.service);
        spec.services.iter().any(|it| it.name == service)
            && self.run_target.as_ref().is_none_or(is_dependency)
    }

    async fn convert(
        &self,
        client: &Client,
        workspace: &mut Workspace,
        volume: &v1::Volume,
        desired: &cluster::Volume,
        hold: String,
    ) -> Result<()> {
        let (name, old) = (volume.name.clone(), volume.directory.clone().unwrap_or_default());
        if let Some(new) = &desired.host_path {
            if new.path != old.path {
                eprintln!(
                    "warning: services now mount {}; what containers wrote to {} stays there",
                    new.path, old.path
                );
            }
            let request =
                v1::UpdateTransientMountRequest { name, keep_directory: true, ..Default::default() };
            return Ok(client.volumes().update_transient_mount(request).await.map(drop)?);
        }
        let origin = match self.local_node.as_ref() == Some(&old.node_id) {
            true if desired.seed_path.as_ref() == Some(&old.path) => Origin::ThisCheckout(workspace),
            true => Origin::OtherCheckout,
            false => Origin::OtherHost,
        };
        for missing in
            desired.missing_directories.iter().filter(|_| matches!(origin, Origin::ThisCheckout(_)))
        {
            // If this fails, the deployment adds the directory as an edit.
            let _ = std::fs::create_dir_all(Path::new(&old.path).join(missing));
        }
        eprintln!("{name}: replacing the mount of {} with a volume", old.path);
        let outcome = stored_copy::update(client, volume, origin, Some(hold)).await;
        if outcome.map_err(|it| it.with_subject(&format!("volume {name}")))? == StoredCopyOutcome::Lost {
            eprintln!(
                "warning: {} no longer exists, so volume {name} lacks the output of its last containers",
                old.path
            );
        }
        workspace.converted.insert(name);
        Ok(())
    }

    /// Handles a mount whose path is now uploaded or part of another volume. It is removed once no service refers to it.
    async fn abandon(&self, client: &Client, volume: &v1::Volume, stack: &Stack) -> Result<()> {
        let (name, old) = (volume.name.clone(), volume.directory.clone().unwrap_or_default());
        let is_local = self.local_node.as_ref() == Some(&old.node_id);
        if !(is_local && stack.project_paths.contains_key(&old.path)) {
            eprintln!(
                "note: services get the files of this checkout; what containers wrote to {} stays there",
                old.path
            );
        }
        if volume.services.is_empty() {
            client.volumes().remove(v1::RemoveVolumeRequest { name, undo: None }).await?;
        }
        Ok(())
    }
}
