//! Tracks the programs of the host that listen on published ports. `occupied_ports.rs` decides who gets each port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use super::set_elements::{Port, Tables};
use crate::listeners::{HostIps, Listener, Listeners, Reach};
use crate::netlink::NetlinkError;

/// For so long a program keeps its port without listening: one that restarts would never get it back.
const RESTART: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Programs {
    pub listeners: Listeners,
    /// Published ports that are left to programs, with the backends that they would lead to.
    pub left: BTreeMap<Port, Vec<SocketAddrV4>>,
    /// Of these, and of those that programs have on loopback addresses, the ones on which they do not listen now.
    free_since: BTreeMap<Port, Instant>,
    /// What came to listen while the cluster had the port, and when the cluster gave that up: within `occupied_ports::SUCCESSION`.
    pub latecomers: BTreeMap<Port, (Listener, Instant)>,
}

impl Programs {
    /// `tables`: as the daemon before this one left them.
    pub fn open(tables: &Tables) -> Result<Self, NetlinkError> {
        let left = tables.loopback.iter().filter(|port| !tables.serves(port));
        let left = left.map(|port| (*port, Vec::new())).collect();
        let (free_since, latecomers) = Default::default();
        let mut programs = Self { listeners: Listeners::open()?, left, free_since, latecomers };
        // Some are found by a second look only, and the next one may decide.
        programs.look(tables.restrictions.effective());
        Ok(programs)
    }

    /// No further port is left to anybody where the kernel does not tell who listens.
    pub fn look(&mut self, host_ips: &HostIps) -> BTreeMap<Port, Listener> {
        self.listeners.look(host_ips).unwrap_or_else(|error| {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(
                error,
                "cannot list the host's listening ports; conflicts with published ports may go undetected"
            );
            BTreeMap::new()
        })
    }

    /// Of the ports that programs have, those whose programs are gone for good.
    pub fn abandoned(
        &mut self,
        held: &BTreeSet<Port>,
        listening: &BTreeMap<Port, Listener>,
        now: Instant,
    ) -> BTreeSet<Port> {
        let is_free = |port: &Port| {
            listening.get(port).is_none_or(|it| it.reach == Reach::Loopback && self.left.contains_key(port))
        };
        let since = |port: Port| (port, self.free_since.get(&port).copied().unwrap_or(now));
        self.free_since = held.iter().copied().filter(is_free).map(since).collect();
        self.free_since.extract_if(.., |_, since| now >= *since + RESTART).map(|(port, _)| port).collect()
    }
}
