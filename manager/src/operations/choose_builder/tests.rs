//! Tests of the choice of the build node.

use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{EngineDescription, Node, NodeId, NodeRole, NodeSpec, Resources, Timestamp};

use super::*;

fn node(id: u128, role: NodeRole, arch: &str) -> NodeView {
    let engine = EngineDescription {
        hostname: format!("node-{id}"),
        platform: Platform { os: "linux".to_owned(), arch: arch.to_owned() },
        resources: Resources::default(),
        labels: Default::default(),
        data_address: Ipv4Addr::LOCALHOST,
        version: String::new(),
        generic_resources: Default::default(),
        devices: Default::default(),
        unsupported_limits: Default::default(),
        memory_limit_bytes: None,
        lacks_ipv6_mtu: false,
    };
    let node = Node {
        id: NodeId::from_u128(id),
        version: 0,
        created_at: Timestamp::ZERO,
        updated_at: Timestamp::ZERO,
        spec: NodeSpec { role, availability: Availability::Active, labels: Default::default() },
        engine,
        index: 1,
        next_address: 0,
        manager_address: None,
        raft_id: (role == NodeRole::Manager).then_some(1),
        downtime: None,
        tunnel_keys: Vec::new(),
        has_dead_disk: false,
        outdated_since: None,
    };
    NodeView {
        health: swarm_manager_core::api::NodeHealth::default(),
        node: Arc::new(node),
        state: NodeState::Ready,
        state_since: Timestamp::ZERO,
        away_since: None,
        message: String::new(),
        reserved_resources: Resources::default(),
        generic_reserved: Default::default(),
        tasks: 0,
        is_leader: false,
        manager_status: None,
    }
}

fn chosen_host(nodes: &[NodeView], name: &str, platform: &str) -> Result<String, String> {
    let name = parse_new_name(name).expect("a name");
    choose_builder(nodes, &name, platform).map(|view| view.node.engine.hostname.clone())
}

#[test]
fn all_versions_of_an_image_are_built_by_one_worker() {
    let mut nodes: Vec<NodeView> = (1..9).map(|id| node(id, NodeRole::Worker, "amd64")).collect();
    nodes.push(node(9, NodeRole::Manager, "amd64"));
    let first = chosen_host(&nodes, "shop/web:1", "");
    assert_eq!(first, chosen_host(&nodes, "shop/web:2", "linux/x86_64"));
    let hosts: std::collections::BTreeSet<_> =
        (0..40).map(|app| chosen_host(&nodes, &format!("app{app}:1"), "").expect("a node")).collect();
    assert!(hosts.len() > 4 && !hosts.contains("node-9"), "{hosts:?}");
    // While the chosen node is gone, another node builds the image.
    nodes.retain(|view| Ok(&view.node.engine.hostname) != first.as_ref());
    assert_ne!(chosen_host(&nodes, "shop/web:3", ""), first);
}

#[test]
fn managers_build_only_if_no_worker_can() {
    let nodes = [node(1, NodeRole::Manager, "arm64"), node(2, NodeRole::Worker, "amd64")];
    assert_eq!(chosen_host(&nodes, "web", "linux/arm64/v8").as_deref(), Ok("node-1"));
    assert_eq!(chosen_host(&nodes, "web", "").as_deref(), Ok("node-2"));
    let error = chosen_host(&nodes, "web", "linux/s390x").unwrap_err();
    assert!(error.contains("linux/s390x") && error.contains("linux/amd64, linux/arm64"), "{error}");
    assert!(chosen_host(&[], "web", "").unwrap_err().contains("no node"));
}
