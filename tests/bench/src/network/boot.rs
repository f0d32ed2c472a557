//! Measures how long a freshly booted node takes to create its networks and task namespaces, without containers.

use std::net::Ipv4Addr;
use std::thread;
use std::time::Instant;

use swarm_network::{DevNetwork, NodeNetwork, Overlay};

use super::{Options, gateway_address, open_node};
use crate::Report;
use crate::process::raise_open_file_limit;
use crate::statistics::milliseconds;

const NODE: u16 = 3;
/// The number of tasks per network on this node. Another node has the same number.
const TASKS_PER_NETWORK: u32 = 10;
/// The number of containers that an agent with two CPUs starts concurrently.
const CONCURRENT_STARTS: u32 = 4;

pub fn measure(hosts: &DevNetwork, options: &Options, report: &mut Report) -> anyhow::Result<()> {
    raise_open_file_limit(u64::from(options.tasks) * 8 + 1_024)?;
    let networks = options.tasks / TASKS_PER_NETWORK;
    let started = Instant::now();
    let node = open_node(hosts, NODE)?;
    for network in 1..=networks {
        node.apply_overlay(u16::try_from(network)?, Some(&overlay(network)?))?;
    }
    let networks_ms = milliseconds(started.elapsed());
    report.row("after a boot, all networks", format!("{networks_ms} ms"), networks.to_string());
    report.metric("boot_networks_ms", networks_ms);
    thread::scope(|scope| {
        let (node, tasks) = (&node, networks * TASKS_PER_NETWORK);
        let start = |first| {
            scope.spawn(move || {
                (first..tasks).step_by(CONCURRENT_STARTS as usize).try_for_each(|task| join(node, task))
            })
        };
        let threads: Vec<_> = (0..CONCURRENT_STARTS).map(start).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?)
    })?;
    let total_ms = milliseconds(started.elapsed());
    let details = (networks * TASKS_PER_NETWORK).to_string();
    report.row("  and all tasks on them", format!("{total_ms} ms"), details);
    report.metric("boot_whole_ms", total_ms);
    Ok(())
}

fn address(network: u32, number: u32) -> Ipv4Addr {
    (Ipv4Addr::new(10, 128, 0, 0).to_bits() + (network << 8) + number).into()
}

fn overlay(network: u32) -> anyhow::Result<Overlay> {
    let tasks = || {
        (0..2 * TASKS_PER_NETWORK)
            .map(|task| (address(network, 10 + task), if task < TASKS_PER_NETWORK { NODE } else { 2 }))
    };
    Ok(Overlay {
        subnet: format!("{}/24", address(network, 0)).parse()?,
        ipv6_subnet: None,
        encrypted: false,
        mtu: None,
        endpoints: tasks().collect(),
        services: [(address(network, 2), tasks().map(|(address, _)| address).collect())].into(),
        avoided_ports: [].into(),
        held_ports: [].into(),
        blocked_clients: [].into(),
        affinity_services: [].into(),
    })
}

fn join(node: &NodeNetwork, task: u32) -> anyhow::Result<()> {
    let (name, network) = (task.to_string(), 1 + task / TASKS_PER_NETWORK);
    node.attach(&name, gateway_address(NODE.into(), task))?;
    node.join_overlay(&name, u16::try_from(network)?, address(network, 10 + task % TASKS_PER_NETWORK))?;
    Ok(())
}
