//! Records the transient mounts that a conversion has removed but not yet copied, so that a retry finds their data.
//!
//! The record is a config, which the stack's deployers can write. The managers refuse a host path that is closed to them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use swarm_model::{Scope, Stack, SystemFields};
use swarm_proto::v1;

use super::outputs::MountPeriod;
use super::upload::create_after_deletion;
use super::{has_entry, list_volumes};
use crate::client::Client;
use crate::failure::{Failure, Result};

const KIND: i32 = v1::FileKind::Config as i32;

#[derive(Debug, Serialize, Deserialize)]
pub struct PendingCopy {
    pub volume: String,
    pub labels: BTreeMap<String, String>,
    pub node_id: String,
    pub path: String,
    pub period: MountPeriod,
    pub has_schedule: bool,
}

fn config_name(stack: &str) -> String {
    format!("{stack}.pending-copies")
}

pub async fn save(client: &Client, stack: &str, copies: &[&PendingCopy]) -> Result<()> {
    if copies.is_empty() {
        return Ok(());
    }
    let mut labels = BTreeMap::new();
    labels.set_scope_owner(Some(&stack.to_owned()));
    let content = serde_json::to_vec(copies).map_err(std::io::Error::from)?.into();
    let request =
        v1::CreateFileRequest { kind: KIND, name: config_name(stack), labels, content, is_template: false };
    client.files().create(request).await?;
    Ok(())
}

async fn exists(client: &Client, stack: &str) -> Result<bool> {
    let configs = client.files().list(v1::ListFilesRequest { kind: KIND }).await?.into_inner().files;
    let name = config_name(stack);
    Ok(configs.iter().any(|it| it.name == name && Scope::owner(&it.labels) == Some(stack)))
}

pub async fn clear(client: &Client, stack: &str) -> Result<()> {
    if exists(client, stack).await? {
        client.files().remove(v1::RemoveFileRequest { kind: KIND, file: config_name(stack) }).await?;
    }
    Ok(())
}

/// Restores the transient mounts of an interrupted conversion, which can then start again. Returns the record.
pub async fn recover(client: &Client, stack: &str) -> Result<Vec<PendingCopy>> {
    if !exists(client, stack).await? {
        return Ok(Vec::new());
    }
    let name = config_name(stack);
    let discard = format!("to deploy without that data: swarmctl config rm {name}");
    let config =
        client.files().get(v1::GetFileRequest { kind: KIND, file: name.clone() }).await?.into_inner();
    let copies: Vec<PendingCopy> = serde_json::from_slice(&config.content).map_err(|error| {
        Failure::failed(format!("invalid record of an interrupted copy in config {name}"))
            .cause(error.to_string())
            .hint(&discard)
    })?;
    for copy in &copies {
        copy.restore_mount(client, stack).await.map_err(|failure| {
            Failure::failed(format!(
                "cannot resume the interrupted copy of {} to volume {}",
                copy.path, copy.volume
            ))
            .cause(failure.to_one_line())
            .hint(format!("retry as an admin; {discard}"))
        })?;
    }
    clear(client, stack).await?;
    Ok(copies)
}

impl PendingCopy {
    async fn restore_mount(&self, client: &Client, stack: &str) -> Result<()> {
        let name = self.volume.clone();
        let current = list_volumes(client).await?.remove(&name);
        let mut all_labels = current.iter().map(|it| &it.labels).chain([&self.labels]);
        if !name.starts_with(stack)
            || !all_labels.all(|it| it.get(Stack::LABEL).is_some_and(|it| it == stack))
        {
            return Err(Failure::failed(format!("the volume does not belong to stack {stack}")));
        }
        if self.has_schedule && current.as_ref().is_none_or(|it| it.backups.is_none()) {
            warn_of_lost_schedule(&name, "the copy was interrupted");
        }
        let removal = v1::RemoveVolumeRequest { name: name.clone(), undo: None };
        if let Some(current) = &current {
            // An import is atomic, so a volume with any entry is complete.
            if current.directory.is_some() || has_entry(client, current, |_| true).await? {
                return Ok(());
            }
            client.volumes().remove(removal.clone()).await?;
        }
        let volume = v1::CreateVolumeRequest {
            name: name.clone(),
            labels: self.labels.clone(),
            scope: v1::VolumeScope::Single as i32,
            ..Default::default()
        };
        create_after_deletion(client, volume).await?;
        let directory = Some(v1::VolumeDirectory {
            node_id: self.node_id.clone(),
            path: self.path.clone(),
            is_file: false,
        });
        let request = v1::SetVolumeDirectoryRequest { name, directory, dry_run: false };
        if let Err(status) = client.volumes().set_directory(request).await {
            // Without its directory, the volume would pass for one whose data has moved to another node.
            let _ = client.volumes().remove(removal).await;
            return Err(status.into());
        }
        Ok(())
    }
}

pub fn warn_of_lost_schedule(volume: &str, reason: &str) {
    eprintln!(
        "warning: volume {volume} no longer has a backup schedule: {reason}; to set one: swarmctl volume backup \
         {volume} --to LOCATION --every INTERVAL"
    );
}
