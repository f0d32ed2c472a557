//! Renews the operator's certificate in the background of a command: on the first use of each day, and during a CA
//! rotation, so that the context trusts the new root in time. Failures are not reported, because the next command
//! retries. The same check fetches the managers' current addresses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use swarm_pki::{OperatorCredentials, fetch_roots_and_managers, renew_operator};
use tokio::task::JoinHandle;

use crate::connection::client::Client;
use crate::connection::context::{ContextStore, RemoteContext};

/// How long swarmctl waits for a running certificate renewal after the command itself has finished.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// A certificate lasts 30 days, so a context survives 29 days without use.
const RENEWAL_AGE: Duration = Duration::from_hours(20);

pub struct Renewal {
    task: Option<JoinHandle<()>>,
    is_needed: Arc<AtomicBool>,
}

impl Renewal {
    pub fn start(client: &Client, remote: Option<&RemoteContext>) -> Self {
        let is_needed = Arc::new(AtomicBool::new(false));
        let task = remote.map(|remote| {
            let (name, text) = (remote.name.clone(), remote.credentials.to_text());
            tokio::spawn(renew(name, text, client.clone(), Arc::clone(&is_needed)))
        });
        Self { task, is_needed }
    }

    /// Waits for the task if a renewal is needed. Returns whether a renewal was attempted and ended within the timeout.
    pub async fn finish(self) -> bool {
        let Some(task) = self.task else { return false };
        if !self.is_needed.load(Ordering::Relaxed) {
            task.abort();
            return false;
        }
        tokio::time::timeout(RENEWAL_TIMEOUT, task).await.is_ok()
    }
}

async fn renew(name: String, text: String, client: Client, is_needed: Arc<AtomicBool>) {
    let Ok(old) = OperatorCredentials::parse(&text) else { return };
    let roots_changed = async {
        let Some(current) = fetch_roots_and_managers(client.channel()).await else { return false };
        client.add_managers(&current.managers);
        let roots = current.root_certificates.trim();
        !roots.is_empty() && roots != old.roots_pem().trim()
    };
    if !is_due(&old, SystemTime::now()) && !roots_changed.await {
        return;
    }
    is_needed.store(true, Ordering::Relaxed);
    if let Ok(renewed) = renew_operator(&old, client.channel()).await
        && let Ok(files) = ContextStore::open()
    {
        let _ = files.save(&name, &client.add_managers(&renewed.managers), &renewed.credentials);
    }
}

fn is_due(credentials: &OperatorCredentials, now: SystemTime) -> bool {
    let Ok((from, until)) = credentials.validity() else { return false };
    let lifetime = until.duration_since(from).unwrap_or_default();
    now > from + (lifetime / 2).min(RENEWAL_AGE)
}
