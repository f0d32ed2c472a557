//! Watches this node's path to the managers for NAT and congestion.

use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_agent_core::Event;
use swarm_network::tunnels::NatConfig;

use super::DataPath;
use crate::path_diagnosis::{manager_hosts, nat_address};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const NAT_RETRY_DELAY: Duration = Duration::from_secs(5);
const NAT_CHECK_INTERVAL: Duration = Duration::from_secs(60);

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
            let config = NatConfig { is_behind_nat, relays: manager_hosts(managers) };
            let _ = tokio::task::spawn_blocking(move || network.set_nat(config)).await;
        }
    }
}
