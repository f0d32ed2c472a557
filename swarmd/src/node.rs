//! Manages the node's cluster membership: none, worker or manager. It is stored on disk, and changes are serialized.

mod address;
mod address_change;
mod data_dir;
mod discovery;
mod doctor;
mod gateway_pool;
mod identity_check;
mod local_service;
mod machine;
mod membership;
mod path_test;
mod recovery;
mod removal;
mod shutdown;
mod suspension;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use swarm_manager::keys::{Keyring, Locked, OpenedKeyFile, UnlockKey};
use swarm_model::{ClaimVerdict, EngineDescription, NodeRole, Timestamp};
use tokio::sync::{Mutex, Notify, watch};
use tracing::{error, info, warn};

use crate::config::Config;
use crate::local_socket::ManagerRouter;
use data_dir::{DataDir, MembershipRecord};
pub use local_service::LocalService;
use membership::Membership;
use removal::Removal;
use suspension::Suspension;

/// How long an operation waits for a membership change that is already in progress.
const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a role or certificate change that the managers requested.
const ROLE_CHANGE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The delay before a wrong unlock key is rejected. No other key is checked during this time.
const WRONG_KEY_DELAY: Duration = Duration::from_secs(1);
/// The maximum delay before a failed renewal is retried. Short-lived certificates are retried sooner.
const MAX_RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(30);
const RETRIES_PER_CERT_LIFETIME: u32 = 50;
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalReason {
    /// The managers may have assigned a different role to the node.
    RoleChange,
    /// The certificate is about to expire or must be replaced, or the operator requested a new one.
    Replacement,
}

pub struct Node {
    config: Config,
    router: ManagerRouter,
    /// Held during each membership change, so that only one change runs at a time.
    change_lock: Mutex<()>,
    membership: Mutex<Option<Membership>>,
    /// The encrypted data key of a manager that waits to be unlocked. While this is set, `membership` is `None`.
    locked_key: Mutex<Option<Locked>>,
    /// Notified when the managers may have sent a new role or new root certificates.
    role_or_roots_changed: Arc<Notify>,
    /// Notified when the managers may have removed the node from the cluster.
    removal_changed: Arc<Notify>,
    /// The node's former node and cluster IDs, if the managers have removed it from the cluster.
    removal: Mutex<Option<Removal>>,
    /// Set while another machine, e.g. a disk clone, may have this node's ID. `membership` is then `None`.
    suspension: Mutex<Option<Suspension>>,
    /// Notified when the node is suspended, or when the leader may have rejected this machine as a clone.
    identity_changed: Arc<Notify>,
    membership_changed: Arc<Notify>,
    /// The reason for a fatal failure, which stops the daemon.
    failure: watch::Sender<Option<String>>,
}

impl Node {
    pub fn volumes_directory(&self) -> std::path::PathBuf {
        DataDir::new(&self.config).volumes_dir()
    }

    /// Restores the node's saved membership, if any. Fails if that is unusable, or the manager or agent does not start.
    pub async fn open(config: Config, router: ManagerRouter) -> anyhow::Result<Self> {
        let data_dir = DataDir::new(&config);
        data_dir.create()?;
        let node = Self {
            config,
            router,
            change_lock: Mutex::new(()),
            membership: Mutex::new(None),
            locked_key: Mutex::new(None),
            role_or_roots_changed: Arc::default(),
            removal_changed: Arc::default(),
            removal: Mutex::new(None),
            suspension: Mutex::new(None),
            identity_changed: Arc::default(),
            membership_changed: Arc::default(),
            failure: watch::Sender::new(None),
        };
        let Some(record) = data_dir.read_record()? else { return Ok(node) };
        let identity = data_dir.identity()?;
        if let Some(removed_at) = record.removed_at.map(Timestamp::from_micros) {
            let removal = Removal { node: identity.node, cluster: identity.cluster, removed_at };
            warn!(node.id = %removal.node, "{removal}");
            *node.removal.lock().await = Some(removal);
            return Ok(node);
        }
        let keyring = match identity.role {
            NodeRole::Worker => None,
            NodeRole::Manager => match data_dir.open_keyring()? {
                OpenedKeyFile::Unlocked(keyring) => Some(keyring),
                OpenedKeyFile::Locked(locked) => {
                    warn!(
                        "this manager is locked: run `swarmctl cluster unlock`; its containers keep \
                         running"
                    );
                    node.router.set_locked();
                    *node.locked_key.lock().await = Some(locked);
                    return Ok(node);
                }
            },
        };
        node.resume(record, keyring).await?;
        Ok(node)
    }

    /// Whether the node's manager would need the unlock key after a restart of the daemon.
    pub fn starts_locked(&self) -> bool {
        matches!(DataDir::new(&self.config).open_keyring(), Ok(OpenedKeyFile::Locked(_)))
    }

    /// Starts the node, or suspends it if another machine, e.g. a disk clone, runs with the same node ID.
    async fn resume(&self, record: MembershipRecord, keyring: Option<Keyring>) -> anyhow::Result<()> {
        let credentials = Arc::new(DataDir::new(&self.config).load_credentials(keyring.as_ref())?);
        if identity_check::is_needed(&record, credentials.identity().role) {
            let verdict = identity_check::check(&self.config, &record, &credentials).await?;
            if verdict != ClaimVerdict::Granted {
                self.suspend(Suspension { record, keyring, credentials }, verdict).await;
                return Ok(());
            }
        }
        self.start(record, keyring).await
    }

    async fn start(&self, record: MembershipRecord, keyring: Option<Keyring>) -> anyhow::Result<()> {
        let record = self.with_current_addresses(record);
        let credentials = DataDir::new(&self.config).load_credentials(keyring.as_ref())?;
        let engine = self.engine_description(record.data_address);
        let resumed = Membership::resume(&self.config, record, engine, credentials, keyring, &self.router);
        let membership = resumed.await?;
        info!(node.id = %membership.credentials().identity().node, "loaded this node's saved cluster membership");
        self.set_membership(membership).await;
        Ok(())
    }

    /// Unlocks a locked manager and starts it. Fails if the node is not locked, the key is wrong, or the manager does
    /// not start. A locked node then stays locked.
    async fn unlock(&self, key: &UnlockKey) -> anyhow::Result<()> {
        let mut locked = self.locked_key.lock().await;
        let keyring = match &*locked {
            Some(wrapped) => wrapped.unlock(key),
            None => anyhow::bail!("this node is not locked"),
        };
        let keyring = match keyring {
            Ok(keyring) => keyring,
            Err(error) => {
                // Sleeping with the lock held limits the rate of guesses.
                tokio::time::sleep(WRONG_KEY_DELAY).await;
                return Err(error.into());
            }
        };
        let record =
            DataDir::new(&self.config).read_record()?.context("this node is not part of a cluster")?;
        self.resume(record, Some(keyring)).await?;
        *locked = None;
        info!("this manager was unlocked");
        Ok(())
    }

    /// Waits for a fatal failure of the node, and returns its reason.
    pub async fn wait_for_failure(&self) -> anyhow::Error {
        let mut failure = self.failure.subscribe();
        let reason = failure.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        anyhow::anyhow!(reason.unwrap_or_else(|| {
            "internal error: swarmd is stopping after a failure with no recorded cause".to_owned()
        }))
    }

    /// Stops the node gracefully. Containers keep running, unless the node is ephemeral.
    pub async fn stop(&self) {
        // A `cluster leave` that has reached its cleanup must not be interrupted.
        let _change = tokio::time::timeout(CHANGE_LOCK_TIMEOUT, self.change_lock.lock()).await;
        if let Some(membership) = self.membership.lock().await.take() {
            membership.stop(&self.router, self.config.ephemeral).await;
        }
    }

    /// Applies the changes that the managers request: a promotion, a demotion or new root certificates.
    pub async fn watch_role_and_roots(&self) {
        loop {
            self.role_or_roots_changed.notified().await;
            while let Err(error) = self.apply_role_and_roots().await {
                warn!(
                    error = format!("{error:#}"),
                    "cannot change this node's role or certificate as the managers requested; retrying"
                );
                tokio::time::sleep(ROLE_CHANGE_RETRY_DELAY).await;
            }
        }
    }

    async fn apply_role_and_roots(&self) -> anyhow::Result<()> {
        if self.update_roots().await? {
            self.renew(RenewalReason::Replacement).await?;
        }
        self.renew(RenewalReason::RoleChange).await
    }

    /// Trusts the root certificates that the managers sent. Returns whether the node's certificate needs renewal
    /// because it was not issued by the current issuing root.
    async fn update_roots(&self) -> anyhow::Result<bool> {
        let _change = self.change_lock.lock().await;
        let mut membership = self.membership.lock().await;
        let Some(member) = &mut *membership else { return Ok(false) };
        let Some(received) = member.managers().watch_root_certs().borrow().clone() else { return Ok(false) };
        if *received != *member.credentials().roots_pem() {
            let trusting = member.credentials().with_roots(&received)?;
            member.renew(&self.config, trusting)?;
            info!("the cluster's root certificates changed");
        }
        let credentials = member.credentials();
        Ok(credentials.issuer_root_digest()? != Some(credentials.newest_root_digest()?))
    }

    /// Renews the certificate before it expires, for as long as the node is a member.
    pub async fn keep_certificate_renewed(&self) {
        loop {
            // A locked manager has no membership yet, and its certificate may have expired by the time it is unlocked.
            let _ =
                tokio::time::timeout(self.renewal_delay().await, self.membership_changed.notified()).await;
            if !self.renewal_delay().await.is_zero() {
                continue;
            }
            if let Err(error) = self.renew(RenewalReason::Replacement).await {
                match self.expiry_notice().await {
                    notice if notice.is_empty() => {
                        warn!(
                            error = format!("{error:#}"),
                            "cannot renew the node's certificate; will retry"
                        );
                    }
                    notice => error!(error = format!("{error:#}"), "{notice}"),
                }
                tokio::time::sleep(self.renewal_retry_delay().await).await;
            }
        }
    }

    async fn expiry_notice(&self) -> String {
        let membership = self.membership.lock().await;
        let notice =
            membership.as_ref().map(|it| local_service::expiry_notice(it.credentials(), SystemTime::now()));
        notice.unwrap_or_default()
    }

    /// Returns the time until the next renewal check: zero if due, and capped because the clock may change.
    async fn renewal_delay(&self) -> Duration {
        let membership = self.membership.lock().await;
        let Some((issued_at, to)) = membership.as_ref().and_then(certificate_lifetime) else {
            return RENEWAL_CHECK_INTERVAL;
        };
        time_until_renewal(issued_at, to, SystemTime::now()).min(RENEWAL_CHECK_INTERVAL)
    }

    async fn renewal_retry_delay(&self) -> Duration {
        let membership = self.membership.lock().await;
        let Some((issued_at, to)) = membership.as_ref().and_then(certificate_lifetime) else {
            return MAX_RENEWAL_RETRY_DELAY;
        };
        MAX_RENEWAL_RETRY_DELAY
            .min(to.duration_since(issued_at).unwrap_or_default() / RETRIES_PER_CERT_LIFETIME)
    }

    /// Requests a new certificate from the managers. If it has a different role, the node switches to that role. Fails,
    /// leaving the node unchanged, if no manager responds or the managers reject the request.
    async fn renew(&self, reason: RenewalReason) -> anyhow::Result<()> {
        let _change = self.change_lock.lock().await;
        let (credentials, advertise, managers) = match &*self.membership.lock().await {
            Some(member) => {
                let received = *member.managers().watch_role().borrow();
                let same = received.is_none_or(|received| received == member.credentials().identity().role);
                if same && reason == RenewalReason::RoleChange {
                    return Ok(());
                }
                let advertise = member.record().advertise.to_string();
                (Arc::clone(member.credentials()), advertise, member.managers().addresses())
            }
            None => return Ok(()),
        };
        if credentials.has_expired(SystemTime::now())? && self.reissue_own_certificate().await? {
            return Ok(());
        }
        let renewed = swarm_pki::renew(&credentials, &managers, &advertise).await?;
        if renewed.credentials.identity().role == credentials.identity().role
            && reason == RenewalReason::RoleChange
        {
            return Ok(());
        }
        self.apply_credentials(renewed).await
    }

    /// Replaces a manager's own expired certificate, which other managers would reject. Returns `false` on a worker.
    async fn reissue_own_certificate(&self) -> anyhow::Result<bool> {
        let mut membership = self.membership.lock().await;
        let Some(member) = &mut *membership else { return Ok(false) };
        let Some(credentials) = member.reissue_own_certificate().await? else { return Ok(false) };
        member.renew(&self.config, credentials)?;
        warn!("this manager's certificate had expired; issued a new one locally");
        Ok(true)
    }

    /// Whether this node may rejoin with a token and keep its ID. Either its certificate must have expired, or it must
    /// be disconnected while `managers` includes a manager that it does not know.
    async fn can_rejoin(&self, managers: &[String]) -> bool {
        let membership = self.membership.lock().await;
        membership.as_ref().is_some_and(|member| {
            let known = member.managers().addresses();
            let is_new = |named: &String| {
                swarm_pki::manager_addresses(named)
                    .is_ok_and(|addresses| !addresses.iter().any(|address| known.contains(address)))
            };
            let expired = member.credentials().has_expired(SystemTime::now());
            member.is_disconnected() && managers.iter().any(is_new) || matches!(expired, Ok(true))
        })
    }

    /// Switches to new credentials. If they have a different role, the node restarts its components in that role.
    async fn apply_credentials(&self, renewed: swarm_pki::Membership) -> anyhow::Result<()> {
        let role = renewed.credentials.identity().role;
        let mut membership = self.membership.lock().await;
        if let Some(member) = membership.as_mut().filter(|it| it.credentials().identity().role == role) {
            member.renew(&self.config, renewed.credentials)?;
            member.add_managers(&renewed.managers);
            info!("the node's certificate was renewed");
            return Ok(());
        }
        let Some(member) = membership.take() else { return Ok(()) };
        drop(membership);
        let engine = self.engine_description(member.record().data_address);
        match member.change_role(&self.config, engine, renewed, &self.router).await {
            Ok(changed) => {
                info!(?role, "this node's role changed");
                self.set_membership(changed).await;
            }
            Err(error) => {
                // The new role is saved on disk, so the daemon retries at its next start.
                let _ =
                    self.failure.send(Some(format!("cannot change this node's role to {role:?}: {error:#}")));
            }
        }
        Ok(())
    }

    async fn set_membership(&self, membership: Membership) {
        // The lock is taken first, so that a task that is notified immediately finds the new membership.
        let mut current = self.membership.lock().await;
        notify_on_change(membership.managers().watch_role(), &self.role_or_roots_changed);
        notify_on_change(membership.managers().watch_root_certs(), &self.role_or_roots_changed);
        notify_on_change(membership.managers().removed_at(), &self.removal_changed);
        notify_on_change(membership.managers().watch_duplicate_node(), &self.identity_changed);
        if let Some(failed) = membership.disk_failure() {
            let failure = self.failure.clone();
            tokio::spawn(async move {
                failed.await;
                let _ = failure.send(Some("the manager's disk failed; see the log above".to_owned()));
            });
        }
        *current = Some(membership);
        self.membership_changed.notify_one();
    }

    fn engine_description(&self, data_address: std::net::Ipv4Addr) -> EngineDescription {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let (hostname, labels) = (self.config.hostname.clone(), self.config.labels.clone());
        let described = swarm_agent::describe_node(Some(hostname), labels, data_address, version);
        let usable = swarm_runtime::HostMemory::new(&self.config.cgroup_parent).measure();
        let memory_limit_bytes =
            usable.map(|it| it.total_bytes).filter(|it| *it < described.resources.memory_bytes);
        EngineDescription {
            generic_resources: self.config.generic_resources.clone(),
            memory_limit_bytes,
            lacks_ipv6_mtu: address::lacks_ipv6_mtu(data_address),
            ..described
        }
    }
}

/// Notifies `listener` now and on every change of the watched value, until the channel closes.
fn notify_on_change<T: Send + Sync + 'static>(mut watched: watch::Receiver<T>, listener: &Arc<Notify>) {
    let listener = Arc::clone(listener);
    watched.mark_changed();
    tokio::spawn(async move {
        while watched.changed().await.is_ok() {
            listener.notify_one();
        }
    });
}

/// Returns the times at which the member's certificate was issued and at which it expires.
fn certificate_lifetime(member: &Membership) -> Option<(SystemTime, SystemTime)> {
    let credentials = member.credentials();
    Some((credentials.issued_at().ok()?, credentials.validity().ok()?.1))
}

/// Returns the time until a certificate is due for renewal, at a pseudo-random point between 50% and 80% of its
/// lifetime. The jitter keeps nodes that joined together from renewing together.
fn time_until_renewal(from: SystemTime, to: SystemTime, now: SystemTime) -> Duration {
    let lifetime = to.duration_since(from).unwrap_or_default();
    let seconds =
        |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    // The jitter depends only on the expiry time and the PID, so repeated calls return the same value.
    let jitter = (seconds(to) ^ u64::from(std::process::id()).wrapping_mul(0x9e37_79b9)) % 31;
    let at = from + lifetime / 2 + lifetime / 100 * u32::try_from(jitter).unwrap_or(0);
    at.duration_since(now).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_between_half_and_four_fifths_of_its_life() {
        let day = Duration::from_secs(86_400);
        let from = SystemTime::UNIX_EPOCH + 20_000 * day;
        for lifetime in 1..200 {
            let wait = time_until_renewal(from, from + lifetime * day, from);
            assert!(
                wait >= lifetime * day / 2 && wait <= lifetime * day / 5 * 4,
                "{wait:?} of {lifetime} days"
            );
        }
        assert_eq!(time_until_renewal(from, from + day, from + day), Duration::ZERO);
    }
}
