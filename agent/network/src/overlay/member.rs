//! A task's overlay membership and its slow operations: opening sockets, deleting interfaces and scanning conntrack.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use super::Overlay;
use super::balancer::{self, Balancer};
use super::primary::PrimaryNetwork;
use crate::listeners::ListenerScanner;
use crate::netlink::{Batch, IpFamily, NetlinkError, Socket, Subsystem, link};
use crate::unanswered::UnansweredAttempts;
use crate::{OverlayError, TaskError, conntrack, netns, reused_ports};

#[derive(Debug)]
pub struct OverlayMember {
    pub(super) netns: Arc<OwnedFd>,
    /// A route netlink socket opened in the task's namespace.
    pub(super) route_socket: Socket,
    pub(super) balancer: Balancer,
    /// The interface index of the task's bridge port in each overlay network, by the network's numeric ID.
    pub(super) bridge_ports: BTreeMap<u16, u32>,
    /// The task's address in each network that it has joined.
    pub(super) addresses: BTreeMap<u16, Ipv4Addr>,
    pub(super) primary_network: Option<PrimaryNetwork>,
}

impl OverlayMember {
    pub fn open(netns: OwnedFd) -> Result<Self, OverlayError> {
        let open = || {
            conntrack::shorten_close_timeout();
            Ok((Socket::open(Subsystem::Route)?, Socket::open(Subsystem::Netfilter)?))
        };
        let sockets: Result<_, NetlinkError> =
            netns::within(netns.as_fd(), open).map_err(OverlayError::Namespace)?;
        let (route_socket, netfilter) = sockets?;
        Ok(Self {
            netns: Arc::new(netns),
            route_socket,
            balancer: Balancer::open(netfilter)?,
            bridge_ports: BTreeMap::new(),
            addresses: BTreeMap::new(),
            primary_network: None,
        })
    }

    pub(super) fn block_clients(&mut self, network: u16, overlay: &Overlay) -> Result<(), NetlinkError> {
        let wanted = self.addresses.get(&network).and_then(|it| overlay.blocked_clients.get(it));
        self.balancer.block_clients(overlay.subnet, wanted.unwrap_or(&BTreeSet::new()))
    }

    pub(super) fn set_primary(&mut self, primary: PrimaryNetwork) -> Result<(), OverlayError> {
        primary.apply(&mut self.route_socket, &mut self.balancer.netfilter_socket)?;
        self.primary_network = Some(primary);
        Ok(())
    }

    /// Restores the rules and routes that make an overlay the task's default route. Returns whether any were missing.
    pub(super) fn repair_primary(&mut self) -> Result<bool, OverlayError> {
        let Some(primary) = &self.primary_network else { return Ok(false) };
        let (route, netfilter) = (&mut self.route_socket, &mut self.balancer.netfilter_socket);
        if primary.is_applied(route, netfilter)? {
            return Ok(false);
        }
        primary.apply(route, netfilter).map(|()| true)
    }

    pub(super) fn flow_cleanup(&self, attempts: Attempts) -> FlowCleanup {
        FlowCleanup { netns: Arc::clone(&self.netns), families: self.balancer.ip_families(), attempts }
    }
}

/// Selects connection attempts that will get no answer.
#[derive(Debug)]
pub(super) enum Attempts {
    ToBackends(Arc<BTreeSet<Ipv4Addr>>),
    FromReusedPorts(reused_ports::Flows),
}

/// A pending deletion of one task's unanswered TCP connections to removed backends.
#[derive(Debug)]
pub struct FlowCleanup {
    netns: Arc<OwnedFd>,
    families: &'static [IpFamily],
    attempts: Attempts,
}

impl FlowCleanup {
    /// Deletes the conntrack entries so that the tasks retry other backends. The tasks' waits for answers overlap.
    pub fn run_all(cleanups: Vec<Self>) {
        let delete = |(mut socket, attempts): (Socket, UnansweredAttempts)| {
            if let Err(error) = attempts.delete(&mut socket) {
                balancer::warn_stale_conntrack(&error);
            }
        };
        let mut waiting = VecDeque::new();
        for cleanup in cleanups {
            match netns::within(cleanup.netns.as_fd(), || cleanup.scan()) {
                Ok(Ok(found)) => waiting.extend(found),
                Ok(Err(error)) => balancer::warn_stale_conntrack(&error),
                Err(error) => balancer::warn_stale_conntrack(&error),
            }
            let due = waiting.iter().take_while(|(_, it)| it.remaining_wait().is_zero()).count();
            waiting.drain(..due).for_each(delete);
        }
        waiting.into_iter().for_each(delete);
    }

    /// Returns the attempts that may still get an answer, and deletes the others. The kernel scans host-wide tables.
    fn scan(&self) -> Result<Option<(Socket, UnansweredAttempts)>, NetlinkError> {
        let backends = match &self.attempts {
            Attempts::ToBackends(backends) => backends,
            Attempts::FromReusedPorts(flows) => {
                reused_ports::delete(&mut Socket::open(Subsystem::Netfilter)?, self.families, flows)?;
                return Ok(None);
            }
        };
        // Checking for pending connection attempts is 100 times cheaper than a conntrack scan.
        if matches!(
            ListenerScanner::open().and_then(|mut listeners| listeners.has_pending_connects()),
            Ok(false)
        ) {
            return Ok(None);
        }
        let mut socket = Socket::open(Subsystem::Netfilter)?;
        let attempts = UnansweredAttempts::find(&mut socket, self.families, |it| backends.contains(it.ip()))?;
        Ok(Some((socket, attempts)))
    }
}

/// A task that has left its networks but whose interfaces still exist.
#[derive(Debug)]
pub struct RemovedMember {
    /// The namespace of each network, with the index of the task's bridge port.
    pub(super) bridge_ports: Vec<(Arc<OwnedFd>, u32)>,
    /// Kept so that it is dropped outside the lock, because closing its netfilter socket blocks in the kernel.
    pub(super) member: OverlayMember,
}

impl RemovedMember {
    pub fn had_primary_network(&self) -> bool {
        self.member.primary_network.is_some()
    }

    /// Stops the task's traffic, so that another task can take its addresses.
    pub fn disconnect(&self, task: &str) -> Result<(), TaskError> {
        self.change_ports(task, link::set_down_if_present)
    }

    /// Deletes the task's interfaces. Each deletion blocks for tens of milliseconds, until no CPU uses the interface.
    pub fn delete_interfaces(self, task: &str) -> Result<(), TaskError> {
        self.change_ports(task, link::delete)
    }

    fn change_ports(&self, task: &str, change: fn(&mut Batch, u32)) -> Result<(), TaskError> {
        let change_port = |(network, port): &(Arc<OwnedFd>, u32)| {
            let send = || {
                let mut batch = Batch::new();
                change(&mut batch, *port);
                Socket::open(Subsystem::Route)?.execute(batch)
            };
            netns::within(network.as_fd(), send)
                .map_err(|source| TaskError::Namespace { name: task.to_owned(), source })?
                .map_err(|source| TaskError::Netlink { name: task.to_owned(), source })
        };
        // Try all ports even if one fails. A remaining port is deleted with the task's namespace.
        let results: Vec<_> = self.bridge_ports.iter().map(change_port).collect();
        results.into_iter().collect()
    }
}
