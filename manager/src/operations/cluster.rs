//! The cluster: its join tokens, the key that unlocks its managers' disks, backups of its state.

use std::io;
use std::time::Duration;

use swarm_manager_core::api::{ApiError, GetSecrets, RotateJoinSecret, SetAutolock, TakeCapture};
use swarm_model::{Autolock, NodeRole, Principal, Secret};
use swarm_pki::{JoinSecret, JoinToken};
use tokio::sync::mpsc;
use tracing::info;

use super::{OperationError, Operations};
use crate::backup;
use crate::keys::UnlockKey;

/// Pieces of a backup on their way to whoever takes it.
const MAX_BACKUP_PIECES: usize = 4;
/// For the caller to take one piece. Unused images are not collected meanwhile.
const BACKUP_PIECE_TIMEOUT: Duration = Duration::from_mins(10);
/// For one small file to be written.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);

impl Operations {
    /// The token for nodes of `role` from now on.
    ///
    /// # Errors
    /// The manager cannot write.
    pub async fn replace_join_token(
        &self,
        by: Principal,
        role: NodeRole,
    ) -> Result<JoinToken, OperationError> {
        self.command(by, RotateJoinSecret { role, secret: JoinSecret::generate().reveal() }).await?;
        Ok(self.authority.join_token(role).await?)
    }

    /// The whole state as a file, in pieces, optionally with the image store's content. Encrypted with `key`, or with the key that managers are locked with.
    ///
    /// # Errors
    /// The manager cannot answer.
    pub async fn back_up(
        &self,
        key: Option<UnlockKey>,
        with_images: bool,
    ) -> Result<mpsc::Receiver<io::Result<Vec<u8>>>, OperationError> {
        let capture = self.query(TakeCapture).await?;
        let unlock = capture.cluster().map(|cluster| unlock_key(&cluster.autolock)).transpose()?.flatten();
        let unlock = key.or(unlock);
        info!(raft.index = capture.index(), "creating a cluster backup");
        let (sender, pieces) = mpsc::channel(MAX_BACKUP_PIECES);
        let images = if with_images { Some(self.images.snapshot(&capture).await?) } else { None };
        let runtime = tokio::runtime::Handle::current();
        // Ends with the caller, who takes the pieces or goes.
        tokio::task::spawn_blocking(move || {
            let send = |piece| runtime.block_on(sender.send_timeout(piece, BACKUP_PIECE_TIMEOUT)).is_ok();
            if let Err(error) =
                backup::write(&capture, images.as_ref(), unlock.as_ref(), &mut |piece| send(Ok(piece)))
            {
                send(Err(error));
            }
        });
        Ok(pieces)
    }

    /// `None`: managers are not locked.
    ///
    /// # Errors
    /// The manager cannot answer.
    pub async fn unlock_key(&self) -> Result<Option<UnlockKey>, OperationError> {
        unlock_key(&self.query(GetSecrets).await?.autolock)
    }

    /// Locks managers, or not; the key that they are locked with.
    ///
    /// # Errors
    /// The manager cannot write.
    pub async fn lock_managers(
        &self,
        by: Principal,
        locked: bool,
    ) -> Result<Option<UnlockKey>, OperationError> {
        match (locked, self.unlock_key().await?) {
            (true, None) => self.lock_with(by, Some(UnlockKey::generate())).await,
            (false, Some(_)) => self.lock_with(by, None).await,
            (true, key @ Some(_)) | (false, key @ None) => Ok(key),
        }
    }

    /// # Errors
    /// Managers are not locked, or the manager cannot write.
    pub async fn replace_unlock_key(&self, by: Principal) -> Result<Option<UnlockKey>, OperationError> {
        if self.unlock_key().await?.is_none() {
            let text = "autolock is disabled, so there is no unlock key; enable it with `swarmctl cluster \
                 update --autolock=true`";
            return Err(ApiError::FailedPrecondition(text.to_owned()).into());
        }
        self.lock_with(by, Some(UnlockKey::generate())).await
    }

    /// Returns once this manager's own disk follows; the others do within moments.
    async fn lock_with(
        &self,
        by: Principal,
        key: Option<UnlockKey>,
    ) -> Result<Option<UnlockKey>, OperationError> {
        let set = SetAutolock(key.map(|key| Secret::new(key.reveal())));
        let autolock = self.command(by, set).await?.cluster.autolock.clone();
        let follows = self.keyring.follows(autolock.version);
        if tokio::time::timeout(FOLLOW_TIMEOUT, follows).await.is_err() {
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
