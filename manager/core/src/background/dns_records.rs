//! Keeps the A and AAAA records of the listed names on the healthy proxy nodes.
//!
//! Nothing here is replicated. The records are read back periodically, because a deposed leader's request can arrive late.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use swarm_model::{AcmeSettings, Availability, Node, NodeId, NodeState, Timestamp};

use super::{Interval, Work, WorkQueue};
use crate::observed::ObservedState;
use crate::observed::fleet::Liveness;
use crate::store::{ADDRESS_LABEL, Store};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REMOVAL_DELAY: Duration = Duration::from_secs(10);
const RETURN_DELAY: Duration = Duration::from_secs(60);
const READ_BACK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(15);

type Addresses = BTreeSet<IpAddr>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DnsTarget {
    /// The value of the TXT record that marks a name as this cluster's.
    pub owner: String,
    pub wanted: Addresses,
    /// Doubtful addresses, which are neither added nor deleted.
    kept: Addresses,
    /// The addresses of all nodes.
    known: Addresses,
}

impl DnsTarget {
    /// Returns the records to delete once the wanted ones exist. `owners` has the values of the name's TXT marker.
    pub fn obsolete_records(&self, current: &Addresses, owners: &[String]) -> Result<Addresses, String> {
        if owners.iter().any(|it| *it != self.owner) {
            return Err(
                "its _swarm-owner TXT record names another cluster; delete that record to take the name over"
                    .to_owned(),
            );
        } else if let Some(foreign) = current.difference(&self.known).next().filter(|_| owners.is_empty()) {
            return Err(format!(
                "{foreign} is no node's address; delete that record, or give its node the label {ADDRESS_LABEL}={foreign}"
            ));
        }
        let has_substitute = |old: &IpAddr| self.wanted.iter().any(|it| it.is_ipv4() == old.is_ipv4());
        Ok(current
            .iter()
            .copied()
            .filter(|it| !self.wanted.contains(it) && !self.kept.contains(it) && has_substitute(it))
            .collect())
    }
}

#[derive(Debug)]
pub struct DnsUpdate {
    pub name: String,
    pub provider: AcmeSettings,
    pub target: DnsTarget,
}

#[derive(Default)]
pub(super) struct DnsRecords {
    check: Interval,
    /// The start and the last sighting of each node's latest failure.
    failed_nodes: BTreeMap<NodeId, (Timestamp, Timestamp)>,
    /// The last target of each name, and the time of its next update.
    sent: BTreeMap<String, (DnsTarget, Timestamp)>,
    /// Requests would prolong the provider's block until this time.
    blocked_until: Timestamp,
    pub failures: BTreeMap<String, String>,
}

impl DnsRecords {
    pub fn schedule(
        &mut self,
        queue: &mut WorkQueue,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
    ) {
        let Some(cluster) = store.cluster().filter(|_| self.check.tick(CHECK_INTERVAL, now)) else { return };
        let names = &cluster.proxy.dns_names;
        self.sent.retain(|name, _| names.contains(name));
        self.failures.retain(|name, _| names.contains(name));
        queue.cancel(|work| matches!(work, Work::UpdateDns(it) if !names.contains(&it.name)));
        if names.is_empty() || cluster.proxy.is_dns_paused {
            return;
        }
        let target = match self.target(observed, store, now) {
            Ok(target) => DnsTarget { owner: format!("swarm-cluster={}", cluster.id), ..target },
            Err(reason) => {
                self.sent.clear();
                return self.failures.extend(names.iter().map(|it| (it.clone(), reason.clone())));
            }
        };
        for name in names.iter().filter(|_| !target.wanted.is_empty() && now >= self.blocked_until) {
            let is_running =
                queue.running().any(|(work, _)| matches!(work, Work::UpdateDns(it) if it.name == *name));
            if !is_running && self.sent.get(name).is_none_or(|(sent, due)| *sent != target || now >= *due) {
                self.sent.insert(name.clone(), (target.clone(), now + READ_BACK_INTERVAL));
                let update = DnsUpdate {
                    name: name.clone(),
                    provider: cluster.issuers.acme.clone(),
                    target: target.clone(),
                };
                queue.start(Work::UpdateDns(update), now);
            }
        }
    }

    pub fn record_failure(&mut self, name: &str, reason: String, blocked_for: Duration, now: Timestamp) {
        self.sent.entry(name.to_owned()).and_modify(|(_, due)| *due = now + RETRY_DELAY);
        self.blocked_until = self.blocked_until.max(now + blocked_for);
        self.failures.insert(name.to_owned(), reason);
    }

    fn target(
        &mut self,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
    ) -> Result<DnsTarget, String> {
        let (mut target, mut returned, fleet, placement) =
            (DnsTarget::default(), Addresses::new(), &observed.fleet, store.proxy_placement());
        let has_public =
            store.nodes().any(|it| it.spec.labels.contains_key(ADDRESS_LABEL) || !is_private(it));
        self.failed_nodes.retain(|_, (_, seen_at)| now.since(*seen_at) < RETURN_DELAY);
        let mut proxies = 0;
        for node in store.nodes() {
            let addresses = public_addresses(node, has_public)?;
            target.known.extend(&addresses);
            let is_drained =
                matches!(node.spec.availability, Availability::Drain | Availability::DrainWithData);
            if is_drained || placement.exclusion(node).is_some() {
                continue;
            }
            proxies += 1;
            if observed.is_shutting_down(node.id) {
                self.failed_nodes.insert(node.id, (now - REMOVAL_DELAY, now));
            } else if has_failed(node.id, observed) {
                let (since, seen_at) = self.failed_nodes.entry(node.id).or_insert((now, now));
                *seen_at = now;
                target.kept.extend(addresses.into_iter().filter(|_| now.since(*since) < REMOVAL_DELAY));
            } else if !observed.is_responsive(node.id) {
                // The proxy of a silent agent may still serve.
                target.kept.extend(addresses);
            } else if self.failed_nodes.contains_key(&node.id) {
                returned.extend(addresses);
            } else {
                target.wanted.extend(addresses);
            }
        }
        if target.wanted.is_empty() { &mut target.wanted } else { &mut target.kept }.extend(returned);
        // A fault that most nodes share would send all visitors to the few others.
        let is_shared =
            self.failed_nodes.values().filter(|(_, seen_at)| *seen_at == now).count() * 2 > proxies;
        if is_shared
            || store.nodes().any(|it| {
                fleet.state(it.id) == NodeState::Unknown
                    || fleet.state(it.id) == NodeState::Ready
                        && fleet.liveness(it.id) == Liveness::HostInMassOutage
            })
        {
            target.kept.clone_from(&target.known);
        }
        Ok(target)
    }
}

fn has_failed(node: NodeId, observed: &ObservedState) -> bool {
    !observed.fleet.may_serve(node)
        || observed.fleet.liveness(node) >= Liveness::HostUnresponsive
        || observed.failovers.half_dead_nodes.contains(&node)
        || observed.node_facts.get(&node).is_some_and(|it| it.faulty_until.is_some())
}

/// Includes the shared range of RFC 6598, which some VPNs use.
fn is_private(node: &Node) -> bool {
    let address = node.engine.data_address;
    address.is_private() || address.is_loopback() || matches!(address.octets(), [100, 64..128, ..])
}

/// A private address counts only in a cluster without public ones.
fn public_addresses(node: &Node, has_public: bool) -> Result<Addresses, String> {
    let Some(label) = node.spec.labels.get(ADDRESS_LABEL) else {
        return Ok((!has_public || !is_private(node))
            .then_some(node.engine.data_address.into())
            .into_iter()
            .collect());
    };
    let addresses = label.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::parse);
    addresses.collect::<Result<_, _>>().map_err(|_| {
        format!("the label {ADDRESS_LABEL} of node {} must list IP addresses", node.engine.hostname)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_records_with_a_substitute_are_deleted() {
        let set = |text: &str| text.split_whitespace().map(|it| it.parse().unwrap()).collect::<Addresses>();
        let known = set("10.0.0.1 10.0.0.2 10.0.0.3 ::3");
        let target =
            DnsTarget { owner: "own".to_owned(), wanted: set("10.0.0.1"), kept: set("10.0.0.2"), known };
        for (current, owner, expected) in [
            ("10.0.0.2 10.0.0.3 ::3", None, Some("10.0.0.3")),
            ("10.0.0.1 10.0.0.9", Some("own"), Some("10.0.0.9")),
            ("10.0.0.1 10.0.0.9", None, None),
            ("10.0.0.1", Some("other"), None),
        ] {
            let owners = Vec::from_iter(owner.map(str::to_owned));
            assert_eq!(target.obsolete_records(&set(current), &owners).ok(), expected.map(set), "{current}");
        }
    }
}
