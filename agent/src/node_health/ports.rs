//! Finds running tasks that do not listen on a published TCP port.
//!
//! The check reads the container's socket table, so an application that listens sees no connections from it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use futures_util::future::join_all;
use swarm_model::{FaultScope, NodeCheck, NodeFault, PortSpec, TaskId};
use tokio::net::TcpStream;

use super::{Failures, Rotation, Running};
use crate::wait_for_ports::expected_ports;

const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// Ports without a listener that are tried with a connection, per task.
const MAX_CONNECTS: usize = 4;

#[derive(Default)]
pub(super) struct Check {
    rotation: Rotation,
    /// By task and PID, so that a restarted container has time to start again.
    failures: Failures<(TaskId, i32)>,
}

impl Check {
    pub async fn run(&mut self, tasks: &[Running]) -> Vec<NodeFault> {
        let before = std::mem::take(&mut self.failures);
        let published = tasks.iter().filter(|(task, _)| {
            task.has_own_network() && !(task.ports.is_empty() && task.route_ports.is_empty())
        });
        let published: Vec<&Running> = published.collect();
        let chosen = self.rotation.choose(&published, |(task, pid)| before.contains(&(task.task, *pid)));
        let found = join_all(chosen.iter().map(|running| closed_port(running))).await;
        let mut faults = Vec::new();
        for ((task, pid), detail) in chosen.into_iter().zip(found).filter_map(|(task, it)| Some((*task, it?)))
        {
            if self.failures.add((task.task, *pid), &before) {
                faults.push(NodeFault {
                    check: NodeCheck::Ports,
                    scope: FaultScope::Task(task.task),
                    detail,
                });
            }
        }
        faults.sort();
        faults
    }
}

/// Describes the first published port that accepts no connections.
async fn closed_port((task, pid): &Running) -> Option<String> {
    let netns = format!("/proc/{pid}/ns/net");
    let read = move || swarm_network::tcp_listeners_within(File::open(netns)?.as_fd());
    let listeners = tokio::task::spawn_blocking(read).await.ok()?.ok()?;
    let ports = task.reachable_ports();
    let expected = expected_ports(&ports);
    let is_closed = |port: &&PortSpec| {
        let is_open = listeners.get(&port.target).is_some_and(|external| *external || port.proxy_protocol);
        port.protocol == swarm_model::Protocol::Tcp && expected.contains(&port.target) && !is_open
    };
    for port in ports.iter().filter(is_closed).take(MAX_CONNECTS) {
        // A container with NET_ADMIN can redirect a port without listening on it.
        let connect = tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect((task.address, port.target)));
        if !matches!(connect.await, Ok(Ok(_))) {
            return Some(describe(port, &listeners));
        }
    }
    None
}

fn describe(port: &PortSpec, listeners: &BTreeMap<u16, bool>) -> String {
    /// Other ports that are named.
    const MAX_NAMED: usize = 5;
    let published =
        port.published.map_or_else(String::new, |published| format!(" (published as {published})"));
    let name = format!("container port {}{published}", port.target);
    if listeners.contains_key(&port.target) {
        return format!("the application listens on {name} only on localhost; make it listen on 0.0.0.0");
    }
    let others = listeners.iter().filter(|(_, external)| **external).map(|(port, _)| port.to_string());
    match others.take(MAX_NAMED).collect::<Vec<_>>().join(", ").as_str() {
        "" => format!("nothing listens on {name}"),
        others => format!("nothing listens on {name}; the container listens on {others}"),
    }
}
