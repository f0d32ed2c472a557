//! Cluster-wide operations: join tokens, the unlock key, and backups.

use std::io;
use std::time::Duration;

use swarm_manager_core::api::{ApiError, CaptureState, GetSecrets, RotateJoinSecret, SetAutolock};
use swarm_model::{Autolock, NodeRole, Principal, Secret};
use swarm_pki::{JoinSecret, JoinToken};
use tokio::sync::mpsc;
use tracing::info;

use super::{OperationError, Operations};
use crate::backup;
use crate::keys::UnlockKey;

const MAX_QUEUED_CHUNKS: usize = 4;
/// The time limit for the client to accept one chunk. Image garbage collection is blocked in the meantime.
const BACKUP_CHUNK_TIMEOUT: Duration = Duration::from_mins(10);
const KEY_FILE_TIMEOUT: Duration = Duration::from_secs(5);

impl Operations {
    pub async fn replace_join_token(
        &self,
        by: Principal,
        role: NodeRole,
    ) -> Result<JoinToken, OperationError> {
        self.command(by, RotateJoinSecret { role, secret: JoinSecret::generate().reveal() }).await?;
        Ok(self.authority.join_token(role).await?)
    }

    /// Streams a backup of the whole state in chunks, optionally with the image store's content. The backup is
    /// encrypted with `key`, or else with the unlock key if autolock is enabled.
    pub async fn back_up(
        &self,
        key: Option<UnlockKey>,
        with_images: bool,
    ) -> Result<mpsc::Receiver<io::Result<Vec<u8>>>, OperationError> {
        let capture = self.query(&Principal::Manager, CaptureState).await?;
        let unlock = capture.cluster().map(|cluster| unlock_key(&cluster.autolock)).transpose()?.flatten();
        let unlock = key.or(unlock);
        info!(raft.index = capture.index(), "creating a cluster backup");
        let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let images = if with_images { Some(self.images.snapshot(&capture).await?) } else { None };
        let runtime = tokio::runtime::Handle::current();
        // The thread exits when the client has read all chunks or disconnects.
        tokio::task::spawn_blocking(move || {
            let send = |chunk| runtime.block_on(sender.send_timeout(chunk, BACKUP_CHUNK_TIMEOUT)).is_ok();
            if let Err(error) =
                backup::write(&capture, images.as_ref(), unlock.as_ref(), &mut |chunk| send(Ok(chunk)))
            {
                send(Err(error));
            }
        });
        Ok(chunks)
    }

    /// Returns the unlock key, or `None` if autolock is disabled.
    pub async fn unlock_key(&self) -> Result<Option<UnlockKey>, OperationError> {
        unlock_key(&self.query(&Principal::Manager, GetSecrets).await?.autolock)
    }

    /// Enables or disables autolock, and returns the unlock key.
    pub async fn change_autolock(
        &self,
        by: Principal,
        locked: bool,
    ) -> Result<Option<UnlockKey>, OperationError> {
        match (locked, self.unlock_key().await?) {
            (true, None) => self.set_unlock_key(by, Some(UnlockKey::generate())).await,
            (false, Some(_)) => self.set_unlock_key(by, None).await,
            (true, key @ Some(_)) | (false, key @ None) => Ok(key),
        }
    }

    /// Rotates the unlock key and returns the new one. Fails if autolock is disabled.
    pub async fn replace_unlock_key(&self, by: Principal) -> Result<Option<UnlockKey>, OperationError> {
        if self.unlock_key().await?.is_none() {
            let text = "autolock is disabled, so there is no unlock key; enable it with `swarmctl cluster \
                 update --autolock=true`";
            return Err(ApiError::FailedPrecondition(text.to_owned()).into());
        }
        self.set_unlock_key(by, Some(UnlockKey::generate())).await
    }

    /// Sets the unlock key, and waits for this manager's key file to be rewritten. The other managers follow shortly.
    async fn set_unlock_key(
        &self,
        by: Principal,
        key: Option<UnlockKey>,
    ) -> Result<Option<UnlockKey>, OperationError> {
        let set = SetAutolock(key.map(|key| Secret::new(key.reveal())));
        let autolock = self.command(by, set).await?.cluster.autolock.clone();
        let key_file_updated = self.keyring.wait_for_version(autolock.version);
        if tokio::time::timeout(KEY_FILE_TIMEOUT, key_file_updated).await.is_err() {
            let text = "the autolock change was saved, but the leader cannot update its data key file yet \
                 (see its log); `swarmctl cluster unlock-key` shows the current unlock key";
            return Err(ApiError::Unavailable(text.to_owned()).into());
        }
        unlock_key(&autolock)
    }
}

fn unlock_key(autolock: &Autolock) -> Result<Option<UnlockKey>, OperationError> {
    let key = autolock.unlock_key.as_ref().map(|key| key.reveal().parse()).transpose();
    key.map_err(|_| OperationError::UnlockKey)
}
