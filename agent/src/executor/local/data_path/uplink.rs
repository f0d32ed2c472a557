//! Watches this node's path to the managers for NAT and congestion.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_agent_core::Event;
use swarm_network::NodeNetwork;
use swarm_network::tunnels::NatConfig;

use super::DataPath;
use crate::path_diagnosis::{manager_hosts, nat_address};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const NAT_RETRY_DELAY: Duration = Duration::from_secs(5);
const NAT_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RELAY_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A relay is replaced after this many failed probes in a row.
const MAX_RELAY_FAILURES: u32 = 3;

pub async fn watch(data_path: Arc<DataPath>) {
    let report_congestion = async {
        let mut reports = swarm_pki::slow_link_reports();
        while reports.changed().await.is_ok() {
            data_path.node.events.send(Event::SlowLink).await;
        }
    };
    data_path
        .node
        .stopping
        .run_until_cancelled(async { tokio::join!(report_congestion, configure_nat(&data_path)) })
        .await;
}

async fn configure_nat(data_path: &DataPath) {
    let (managers, mut is_behind_nat, mut next_check) = (&data_path.node.managers, false, Instant::now());
    let mut failures = BTreeMap::new();
    loop {
        tokio::time::sleep(UPDATE_INTERVAL).await;
        if !data_path.desired_mesh.borrow().as_ref().is_some_and(|it| it.encryption.needs_tunnels) {
            continue;
        }
        if Instant::now() >= next_check {
            let found = nat_address(managers).await;
            is_behind_nat = found.map_or(is_behind_nat, |it| it.is_some());
            next_check = Instant::now() + if found.is_some() { NAT_CHECK_INTERVAL } else { NAT_RETRY_DELAY };
        }
        if let Some(network) = data_path.network_if_open() {
            let relays = manager_hosts(managers);
            let silent =
                if is_behind_nat { silent_relays(data_path, &network, &relays).await } else { Vec::new() };
            failures = silent
                .into_iter()
                .map(|it| (it, MAX_RELAY_FAILURES.min(failures.get(&it).unwrap_or(&0) + 1)))
                .collect();
            let dead_relays = failures
                .iter()
                .filter(|(_, count)| **count == MAX_RELAY_FAILURES)
                .map(|(it, _)| *it)
                .collect();
            let config = NatConfig { is_behind_nat, relays, dead_relays };
            let _ = tokio::task::spawn_blocking(move || network.set_nat(config)).await;
        }
    }
}

/// Probes the relays through the tunnel, because a WireGuard session outlives its peer by minutes.
async fn silent_relays(
    data_path: &DataPath,
    network: &NodeNetwork,
    relays: &BTreeSet<Ipv4Addr>,
) -> Vec<Ipv4Addr> {
    let mesh = data_path.desired_mesh.borrow().clone();
    let nodes = mesh.iter().flat_map(|it| &it.nodes).filter(|(_, address)| relays.contains(address));
    let targets: Vec<_> = nodes.map(|(index, relay)| (*relay, network.probe_target(*index))).collect();
    let probes = targets.into_iter().map(|(relay, (address, port))| async move {
        let is_up =
            tokio::time::timeout(RELAY_PROBE_TIMEOUT, crate::reachability::is_host_up(&[address], port))
                .await;
        (is_up != Ok(true)).then_some(relay)
    });
    futures_util::future::join_all(probes).await.into_iter().flatten().collect()
}
