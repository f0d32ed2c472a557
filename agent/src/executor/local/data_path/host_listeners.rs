//! Finds the ports on which the host's own programs listen, which the cluster cannot publish.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_errors::chain;
use swarm_model::{AgentMessage, HostPort, Protocol};
use swarm_network::ListeningPrograms;

use super::DataPath;

const PORT_SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Reports the ports on which host programs listen to the managers, until the agent stops.
pub async fn report(data_path: Arc<DataPath>) {
    let mut programs = match ListeningPrograms::open() {
        Ok(programs) => programs,
        Err(error) => {
            return tracing::warn!(
                error = chain(&error),
                "cannot report the host's listening ports to the managers"
            );
        }
    };
    let mut ticks = tokio::time::interval(PORT_SCAN_INTERVAL);
    let reports = &data_path.node.managers.reports;
    let mut requests = reports.requested_port_scans.subscribe();
    loop {
        tokio::select! {
            () = data_path.node.stopping.cancelled() => return,
            _ = ticks.tick() => {}
            _ = requests.changed() => {}
        }
        let request = *requests.borrow_and_update();
        let network = data_path.network_if_open();
        let scan = tokio::task::spawn_blocking(move || {
            let host_ips = network.map(|network| network.host_ips()).unwrap_or_default();
            (programs.scan(&host_ips), programs)
        });
        let Ok((found, back)) = scan.await else { return };
        programs = back;
        match found {
            Ok(found) => reports.host_listeners.set(to_port_report(found)),
            Err(error) => tracing::debug!(error = chain(&error), "cannot list the host's listening ports"),
        }
        reports.finished_port_scans.send_replace(request);
    }
}

fn to_port_report(found: BTreeMap<(Protocol, u16), String>) -> BTreeMap<HostPort, String> {
    let ports =
        found.into_iter().map(|((protocol, published), name)| (HostPort { protocol, published }, name));
    ports.take(AgentMessage::MAX_LISTENING_PROGRAMS).collect()
}
