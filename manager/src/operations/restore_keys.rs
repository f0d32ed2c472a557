//! What the leader keeps only in memory about a restore: its decryption key, and the progress of its step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_manager_core::api::GetRestore;
use swarm_model::Principal;

use super::Operations;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub type RestoreMemory = Arc<Mutex<BTreeMap<String, LocalRestore>>>;

#[derive(Default)]
pub struct LocalRestore {
    pub identity: String,
    pub done_bytes: u64,
}

impl Operations {
    /// Keeps an entry until the restore ends or this manager no longer leads.
    pub fn with_local_restore<T>(&self, id: &str, access: impl FnOnce(&mut LocalRestore) -> T) -> T {
        access(self.restores.lock().entry(id.to_owned()).or_insert_with(|| {
            tokio::spawn(self.clone().forget_when_ended(id.to_owned()));
            LocalRestore::default()
        }))
    }

    async fn forget_when_ended(self, id: String) {
        while self
            .query(&Principal::Manager, GetRestore(id.clone()))
            .await
            .is_ok_and(|it| it.is_some_and(|it| it.is_active()))
        {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        self.restores.lock().remove(&id);
    }
}
