//! Handles changes of the host's addresses. The agent and the manager restart with the new address; containers keep
//! running.
//!
//! An address is kept while any interface has it. It is replaced only by an address of the interface that had it last,
//! so that the traffic of a private network never moves to a public network.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, ensure};
use swarm_model::MANAGER_PORT;
use swarm_proto::v1;
use tracing::{info, warn};

use super::data_dir::{DataDir, MembershipRecord};
use super::membership::Membership;
use super::{CHANGE_LOCK_TIMEOUT, Node, address};
use crate::config::Config;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long `cluster reconnect` waits for the agent to connect to the leader.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_MANAGER_ADDRESSES: usize = 16;

impl Node {
    /// Polls the host's addresses forever, and restarts the node's components when a lost address has a replacement.
    pub async fn watch_addresses(&self) {
        // A new address must last for two checks: network tools remove and add addresses in several steps.
        let mut seen = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(record) = self.current_record().await.filter(has_lost_address) else {
                seen = None;
                continue;
            };
            let next = with_host_addresses(&record, &self.config);
            if seen.replace(next.clone()).as_ref() != Some(&next) {
                if next == record {
                    warn!(
                        advertise = %record.advertise, data = %record.data_address,
                        "the node's IP address is no longer assigned to this host; waiting for a \
                         new one on the same interface. To use another interface: swarmctl cluster \
                         reconnect --advertise-addr INTERFACE"
                    );
                }
            } else if next != record {
                let _change = self.change_lock.lock().await;
                // A failure stops the daemon, which logs it.
                let _ = self.restart(None).await;
            }
        }
    }

    /// Returns `record` with each address that the host has lost replaced, and saves the result.
    pub(super) fn with_current_addresses(&self, record: MembershipRecord) -> MembershipRecord {
        let mut next = with_host_addresses(&record, &self.config);
        next.is_first_start_in_boot = !record.has_run_in_this_boot();
        next.record_boot();
        log_change(&record, &next);
        // A full disk must not keep the node out of the cluster: the next start derives the same addresses.
        if next != record
            && let Err(error) = DataDir::new(&self.config).save_record(&next)
        {
            warn!(
                error = format!("{error:#}"),
                "cannot save the node's new IP addresses to disk; swarmd detects them \
                 again at its next start"
            );
        }
        next
    }

    /// Sets the node's addresses and adds manager addresses, then waits a limited time to reach the leader. Fails,
    /// changing nothing, if an address is invalid, or the node is locked or in no cluster.
    pub(super) async fn reconnect(&self, request: v1::ReconnectRequest) -> anyhow::Result<()> {
        let change = tokio::time::timeout(CHANGE_LOCK_TIMEOUT, self.change_lock.lock()).await;
        let change = change.context(
            "another command is changing this node's cluster membership; retry when it has finished",
        )?;
        if self.suspension.lock().await.is_some() {
            self.reclaim_node_id(&request).await?;
            drop(change);
            return self.wait_for_session().await;
        }
        let record = self
            .current_record()
            .await
            .context("this node is not part of a cluster, or is a locked manager")?;
        ensure!(
            request.managers.len() <= MAX_MANAGER_ADDRESSES,
            "too many manager addresses; the limit is {MAX_MANAGER_ADDRESSES}"
        );
        for named in &request.managers {
            swarm_pki::manager_addresses(named)?;
        }
        let next = with_requested_addresses(&record, &request, self.config.listen)?;
        if next != record {
            self.change_addresses(&record, next).await?;
        }
        if let Some(member) = &*self.membership.lock().await {
            let known = member.managers().addresses();
            let port = known.first().and_then(|first| swarm_pki::port_of(first)).unwrap_or(MANAGER_PORT);
            let named: Vec<_> = request.managers.iter().map(|it| swarm_pki::with_port(it, port)).collect();
            member.reconnect_to(named);
        }
        drop(change);
        self.wait_for_session().await
    }

    /// Waits until the agent connects to the leader. A timeout is no error: the node's status shows the outcome.
    async fn wait_for_session(&self) -> anyhow::Result<()> {
        let connected = async {
            while self.membership.lock().await.as_ref().is_none_or(Membership::is_disconnected) {
                if let Some(duplicate) =
                    self.suspension.lock().await.as_ref().filter(|it| it.record.is_duplicate)
                {
                    anyhow::bail!(duplicate.notice());
                }
                tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
            }
            Ok(())
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connected).await.unwrap_or(Ok(()))
    }

    /// The caller must hold `change_lock`.
    pub(super) async fn change_addresses(
        &self,
        record: &MembershipRecord,
        next: MembershipRecord,
    ) -> anyhow::Result<()> {
        DataDir::new(&self.config).save_record(&next)?;
        log_change(record, &next);
        self.restart(Some(next)).await
    }

    pub(super) async fn current_record(&self) -> Option<MembershipRecord> {
        self.membership.lock().await.as_ref().map(|member| member.record().clone())
    }

    /// Restarts the agent and the manager, with `record` if given. The caller must hold `change_lock`.
    async fn restart(&self, record: Option<MembershipRecord>) -> anyhow::Result<()> {
        let Some(member) = self.membership.lock().await.take() else { return Ok(()) };
        let record = record.unwrap_or_else(|| member.record().clone());
        let keyring = member.manager().map(|manager| manager.keyring().clone());
        member.stop(&self.router, false).await;
        self.resume(record, keyring).await.inspect_err(|error| {
            let _ = self.failure.send(Some(format!("cannot restart with the new address: {error:#}")));
        })
    }
}

pub(super) fn with_host_addresses(record: &MembershipRecord, config: &Config) -> MembershipRecord {
    replace_lost_addresses(record, &swarm_network::host_addresses().unwrap_or_default(), config.listen)
}

pub(super) fn has_lost_address(record: &MembershipRecord) -> bool {
    let advertised = *record.advertise.ip();
    let is_separate = record.advertise_interface.is_some() && advertised != record.data_address;
    !address::is_usable(record.data_address) || (is_separate && !address::is_usable(advertised))
}

fn log_change(old: &MembershipRecord, new: &MembershipRecord) {
    if (old.advertise, old.data_address) != (new.advertise, new.data_address) {
        info!(
            advertise.from = %old.advertise, advertise.to = %new.advertise,
            data.from = %old.data_address, data.to = %new.data_address,
            "the node's address has changed"
        );
    }
}

/// Returns `record` updated to `host_addresses`, which lists each interface's primary address first.
fn replace_lost_addresses(
    record: &MembershipRecord,
    host_addresses: &[(String, Ipv4Addr)],
    listen: Option<SocketAddrV4>,
) -> MembershipRecord {
    let current = |old: Ipv4Addr, interface: Option<&String>| {
        if host_addresses.iter().any(|(_, assigned)| *assigned == old) {
            return old;
        }
        // A DHCP client without a lease may assign a link-local address.
        let mut usable = host_addresses
            .iter()
            .filter(|(_, assigned)| !assigned.is_link_local() && !assigned.is_loopback());
        usable.find(|(name, _)| Some(name) == interface).map_or(old, |(_, assigned)| *assigned)
    };
    let advertised = current(*record.advertise.ip(), record.advertise_interface.as_ref());
    let data = current(record.data_address, record.data_interface.as_ref());
    let mut next =
        with_addresses(record, SocketAddrV4::new(advertised, record.advertise.port()), data, listen);
    next.record_interfaces(host_addresses);
    next
}

pub(super) fn with_requested_addresses(
    record: &MembershipRecord,
    request: &v1::ReconnectRequest,
    listen: Option<SocketAddrV4>,
) -> anyhow::Result<MembershipRecord> {
    let advertise = match (request.advertise_address.as_str(), request.data_address.as_str()) {
        ("", "") => return Ok(record.clone()),
        ("", _) => record.advertise.to_string(),
        (named, _) => named.to_owned(),
    };
    let addresses = address::resolve_addresses(&advertise, &request.data_address)?;
    let advertise = addresses.advertised_socket(record.advertise);
    let mut next = with_addresses(record, advertise, addresses.data_address, listen);
    let (bound, advertised) = (*next.listen_address(listen).ip(), *advertise.ip());
    ensure!(
        bound.is_unspecified() || bound == advertised || !address::is_usable(advertised),
        "cannot advertise {advertised}: swarmd is configured to listen only on {bound}; change `listen` and restart swarmd first"
    );
    // The new address may belong to a NAT router, and then has no local interface.
    next.advertise_interface.take_if(|_| advertise.ip() != record.advertise.ip());
    next.record_interfaces(&swarm_network::host_addresses()?);
    Ok(next)
}

/// Returns `record` with new addresses. A listen address that equals one of the old addresses changes with it.
fn with_addresses(
    record: &MembershipRecord,
    advertise: SocketAddrV4,
    data: Ipv4Addr,
    listen: Option<SocketAddrV4>,
) -> MembershipRecord {
    let mut next = MembershipRecord { advertise, data_address: data, ..record.clone() };
    next.moved |= advertise != record.advertise;
    for (old, new) in [(record.data_address, data), (*record.advertise.ip(), *advertise.ip())] {
        if old != new && listen.iter().chain([&record.listen]).any(|it| *it.ip() == old) {
            next.listen.set_ip(new);
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(text: &str) -> Vec<(String, Ipv4Addr)> {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, address)| (name.to_owned(), address.parse().expect("an address"))).collect()
    }

    /// Joins on the host `before`, and returns the advertised, data and listen addresses on the host `after`.
    fn check([advertise, data, listen]: [&str; 3], before: &str, after: &str) -> String {
        let json = serde_json::json!({
            "advertise": format!("{advertise}:7"), "data_address": data, "listen": format!("{listen}:7"), "managers": [],
        });
        let joined =
            replace_lost_addresses(&serde_json::from_value(json).expect("a record"), &host(before), None);
        let next = replace_lost_addresses(&joined, &host(after), None);
        assert_eq!(next.moved, next.advertise != joined.advertise);
        format!("{} {} {}", next.advertise.ip(), next.data_address, next.listen.ip())
    }

    #[test]
    fn a_lost_address_is_replaced_only_from_its_own_interface() {
        let after = |host| check(["10.0.0.1"; 3], "eth0=192.0.2.1 eth1=10.0.0.1", host);
        assert_eq!(after("eth0=192.0.2.1 eth1=10.0.0.9 eth1=10.0.0.8"), "10.0.0.9 10.0.0.9 10.0.0.9");
        for kept in [
            "eth1=10.0.0.9 eth1=10.0.0.1",
            "br0=10.0.0.1 eth1=10.0.0.9",
            "eth0=192.0.2.1",
            "eth1=169.254.3.4",
            "",
        ] {
            assert_eq!(after(kept), "10.0.0.1 10.0.0.1 10.0.0.1", "{kept}");
        }
    }

    #[test]
    fn a_nat_address_stays_and_separate_addresses_change_independently() {
        let addresses = ["192.0.2.1", "10.0.0.1", "0.0.0.0"];
        assert_eq!(check(addresses, "eth1=10.0.0.1", "eth1=10.0.0.9"), "192.0.2.1 10.0.0.9 0.0.0.0");
        let both = "eth0=192.0.2.1 eth1=10.0.0.1";
        assert_eq!(check(addresses, both, "eth0=192.0.2.9 eth1=10.0.0.1"), "192.0.2.9 10.0.0.1 0.0.0.0");
    }
}
