//! The phases of `adopt --replace`: waits for the client's deployment, and restores what a failed move has replaced.

use std::time::Duration;

use swarm_manager_core::api::{AdoptionStep, ChangeAdoption, CreateVolume, SetBackups, SetVolumeHostPath};
use swarm_model::{NodeId, Principal, Volume, VolumeScope};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use tokio::time::{Instant, sleep};
use tonic::Extensions;

use super::{OperationError, Result, Run, failure};

/// Silence is counted in ticks, so that a pause of the leader does not look like a client that is gone.
const RENEWAL_TICK: Duration = Duration::from_secs(1);
const MAX_SILENT_TICKS: u32 = 15;
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(1);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Run<'_> {
    /// The client's deployment cancels this wait.
    pub(super) async fn await_silent_client(&self) -> OperationError {
        let mut silent_ticks = 0;
        while silent_ticks < MAX_SILENT_TICKS {
            sleep(RENEWAL_TICK).await;
            let has_called = self.operations.adoptions.renewed.lock().remove(self.stack);
            silent_ticks = if has_called { 0 } else { silent_ticks + 1 };
        }
        failure("the command ended or lost its connection before it had sent the deployment")
    }

    pub(super) async fn restore_replaced(&self) -> Result {
        let Some(replaced) = &self.record.replaced else { return Ok(()) };
        for volume in &replaced.volumes {
            self.restore_volume(volume, &replaced.trash_id).await?;
        }
        let step = AdoptionStep::RestoreStack { token: self.record.token() };
        self.operations.command(self.author(), ChangeAdoption { stack: self.stack.to_owned(), step }).await
    }

    /// An import consumes its trash entry, so this can be repeated. A volume whose data was purged stays missing.
    async fn restore_volume(&self, old: &Volume, trash_id: &str) -> Result {
        let (name, by) = (&old.name, || self.author());
        let exists = self.await_removal(name).await?;
        let host_path = old.current_host_path().cloned();
        let nodes =
            old.nodes.iter().filter(|it| old.scope != VolumeScope::Single || old.owner.node == Some(**it));
        let mut entries = Vec::new();
        for node in Vec::from_iter(nodes.copied().filter(|_| host_path.is_none())) {
            entries.extend(self.trash_key(node, name, trash_id).await?.map(|key| (node, key)));
        }
        if !exists && entries.is_empty() && host_path.is_none() && !old.is_unwritten {
            return Ok(());
        }
        if !exists {
            let Volume { name, labels, scope, warm_copies, driver_options, .. } = old.clone();
            self.operations
                .command(by(), CreateVolume { name, labels, scope, warm_copies, driver_options })
                .await?;
        }
        if let Some(host_path) = host_path {
            self.operations
                .command(by(), SetVolumeHostPath { volume: name.clone(), host_path, dry_run: false })
                .await?;
        }
        for (node, trash_key) in entries {
            let (name, node) = (name.clone(), node.to_string());
            let request = v1::ImportVolume { name, node, trash_key, replace: true, ..Default::default() };
            self.request(What::ImportVolume(request), drop).await?;
        }
        if let Some(schedule) = old.backups.clone().map(Box::new)
            && let Err(error) = self
                .operations
                .command(by(), SetBackups { volume: name.clone(), schedule: Some(schedule) })
                .await
        {
            tracing::warn!(volume = name, %error, "cannot resume the backups of a restored volume");
        }
        Ok(())
    }

    /// Waits until the nodes have finished a removal of the volume. Returns whether it exists then.
    async fn await_removal(&self, name: &str) -> Result<bool> {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        while Instant::now() < deadline {
            match self.volume(name).await? {
                Some(it) if it.volume.removed => sleep(REMOVAL_POLL_INTERVAL).await,
                found => return Ok(found.is_some()),
            }
        }
        Err(failure(format!("a node has not finished the removal of volume {name}")))
    }

    async fn trash_key(&self, node: NodeId, volume: &str, trash_id: &str) -> Result<Option<String>> {
        let is_current =
            |it: &v1::TrashMetadata| !it.is_old_copy && it.terms.as_ref().is_some_and(|it| it.id == trash_id);
        let (request, mut key) = (v1::ListTrash { node: node.to_string(), ..Default::default() }, None);
        let find = |reply| {
            if let TaskReply::TrashEntry(it) = reply
                && it.volume == volume
                && it.metadata.as_ref().is_some_and(is_current)
            {
                key = Some(it.key);
            }
        };
        self.request(What::ListTrash(request), find).await?;
        Ok(key)
    }

    fn author(&self) -> Principal {
        let by = self.record.replaced.as_ref().and_then(|it| it.by.clone());
        by.map_or(Principal::Manager, Principal::Operator)
    }

    async fn request(&self, what: What, on_reply: impl FnMut(TaskReply)) -> Result {
        let mut caller = Extensions::new();
        self.author().actor().map(|it| caller.insert(it.clone()));
        let result = self.operations.request_on_node(caller, what, on_reply).await;
        result.map_err(|status| failure(status.message()))
    }
}
