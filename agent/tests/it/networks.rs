//! Containers on a network find each other by name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    AgentMessage, Assignment, Endpoint, ManagerMessage, NetworkChange, NetworkId, NetworkService,
    NetworkTable, NetworksDelta, ServiceId, TableVersion, TaskNetwork, TaskState,
};

use crate::containers::{id, logs_of, open_session, start_node, task};
use crate::host::on_host;
use crate::manager::Session;

const NETWORK: NetworkId = NetworkId::from_u128(5);

const fn address(task: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 128, 4, 10 + task)
}

fn on_network(mut task: Assignment, number: u8) -> Assignment {
    let attachment = TaskNetwork { address: address(number), aliases: BTreeSet::new() };
    task.networks = BTreeMap::from([(NETWORK, attachment)]);
    task
}

/// Returns a network table in which the service `web` has the first task.
fn table() -> NetworkTable {
    let service = ServiceId::from_u128(1);
    let endpoint = |number: u8| {
        (
            address(number),
            Endpoint {
                node: 1,
                service,
                name: format!("web.{number}"),
                hostname: String::new(),
                outdated_nodes: [].into(),
            },
        )
    };
    let web = NetworkService {
        name: "web".to_owned(),
        aliases: BTreeSet::new(),
        address: Some(address(100)),
        backends: [address(1)].into(),
        affinity: swarm_model::SessionAffinity::None,
        replica_address: None,
        avoided_ports: [].into(),
        held_ports: [].into(),
        extra_addresses: [].into(),
    };
    NetworkTable {
        name: "app".to_owned(),
        number: 1,
        subnet: "10.128.4.0/22".parse().unwrap(),
        ipv6_subnet: None,
        gateway: Ipv4Addr::new(10, 128, 4, 1),
        mtu: None,
        internal: true,
        encrypted: false,
        endpoints: [1, 2].map(endpoint).into(),
        services: BTreeMap::from([(service, web)]),
    }
}

async fn send_network_table(session: &mut Session) {
    let version = TableVersion { epoch: 1, number: 1 };
    let networks = BTreeMap::from([(NETWORK, NetworkChange::Full(Arc::new(table())))]);
    session.send(ManagerMessage::Networks(NetworksDelta { base: None, version, networks })).await;
    session.wait_for(&AgentMessage::NetworksApplied(version)).await;
}

/// The network table is not sent again after the restart, so the agent must use its stored copy.
#[test]
fn an_agent_restart_fails_no_request_and_no_dns_query() {
    on_host(|host| async move {
        let (image, mut manager, agent, mut session) = start_node(&host).await;
        send_network_table(&mut session).await;
        let serve = "echo hello > /tmp/index.html; httpd -f -p 80 -h /tmp";
        let client = "tail -n 1 /etc/hosts; for i in $(seq 30); do
                address=$(nslookup web | grep -A 1 Name: | grep -o '10.*') || echo unknown
                wget -q -O - http://$address/ || echo failed; sleep 0.05
            done; nc -w 1 192.0.2.1 80 </dev/null 2>/dev/null || echo closed";
        session.assign(vec![on_network(task(1, &image, serve), 1)]).await;
        session.status(id(1), TaskState::Running).await;
        let both = || vec![on_network(task(1, &image, serve), 1), on_network(task(2, &image, client), 2)];
        session.assign(both()).await;
        session.status(id(2), TaskState::Running).await;
        agent.stop().await;
        drop(session);
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;

        let agent = host.start(&manager);
        let mut session = open_session(&mut manager).await;
        session.assign(both()).await;
        session.status(id(2), TaskState::Complete).await;
        let lines = logs_of(&session, &mut manager, id(2)).await;
        assert!(lines[0].starts_with("10.128.4.12"), "{lines:?}");
        let count = |text| lines.iter().filter(|line| line.as_str() == text).count();
        assert_eq!(lines.len(), 32, "{lines:?}");
        assert_eq!((count("hello"), count("closed")), (30, 1), "{lines:?}");
        agent.leave().await.unwrap();
        assert_eq!(host.veth_interfaces(), Vec::<String>::new());
    });
}
