//! A thread that repairs the node's network when other software changes it.
//!
//! A restart of systemd-networkd deletes foreign routes and rules, and a firewall reload may flush foreign tables.
//! Netlink notifications report both immediately. A periodic audit finds changes that the kernel does not report.

use std::io::{PipeReader, PipeWriter};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;

use super::kernel_state::NetworkState;
use super::mesh::warn_stale_conntrack;
use super::ruleset::{ENCRYPTED_LINK, TUNNEL_INTERFACE};
use crate::netlink::route::SWARM_PROTOCOL;
use crate::netlink::{Attribute, Monitor, Notification, Socket, Subsystem, rule};
use crate::nft::TABLE;
use crate::overlay::{FlowCleanup, Overlays};
use crate::unanswered::UnansweredAttempts;
use crate::{OpenError, reused_ports};

/// The interval between full checks when the kernel reports no change.
const AUDIT_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between checks of the published ports that host programs occupy. A check takes about 0.1 ms.
const LISTENER_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between reads of [`reused_ports::SET`] in each namespace.
const REUSED_PORT_INTERVAL: Duration = Duration::from_secs(2);
/// The initial delay before a repair, because changes by other software often come in bursts.
const MIN_REPAIR_DELAY: Duration = Duration::from_millis(20);
/// This cap limits both the downtime and the log volume if other software keeps reverting repairs.
const MAX_REPAIR_DELAY: Duration = Duration::from_secs(10);

// Netlink multicast groups, from linux/rtnetlink.h and linux/netfilter/nfnetlink.h.
const GROUP_LINKS: u32 = 1;
const GROUP_IPV4_ROUTES: u32 = 7;
const GROUP_IPV4_RULES: u32 = 8;
const GROUP_IPV6_ROUTES: u32 = 11;
const GROUP_IPV6_RULES: u32 = 19;
const GROUP_IPV4_NETCONF: u32 = 24;
const GROUP_IPV6_NETCONF: u32 = 25;
const GROUP_NFTABLES: u32 = 7;

#[derive(Debug)]
pub struct RepairThread {
    stop_sender: Option<PipeWriter>,
    waker: UnixDatagram,
    thread: Option<JoinHandle<()>>,
}

impl RepairThread {
    /// Starts watching the calling thread's network namespace, in which `state` must have been opened.
    pub fn start(state: Arc<Mutex<NetworkState>>, overlays: Arc<Mutex<Overlays>>) -> Result<Self, OpenError> {
        let own_port_ids = state.lock().netlink_port_ids();
        let (stop_receiver, stop_sender) = std::io::pipe().map_err(OpenError::Watcher)?;
        let (wake_receiver, waker) = UnixDatagram::pair().map_err(OpenError::Watcher)?;
        for end in [&wake_receiver, &waker] {
            end.set_nonblocking(true).map_err(OpenError::Watcher)?;
        }
        let routing = [
            GROUP_LINKS,
            GROUP_IPV4_ROUTES,
            GROUP_IPV4_RULES,
            GROUP_IPV4_NETCONF,
            GROUP_IPV6_ROUTES,
            GROUP_IPV6_RULES,
            GROUP_IPV6_NETCONF,
        ];
        let sources = EventSources {
            route_monitor: Monitor::open(Subsystem::Route, &routing)?,
            netfilter: Monitor::open(Subsystem::Netfilter, &[GROUP_NFTABLES])?,
            own_port_ids,
            stop_receiver,
            wake_receiver,
        };
        let conntrack_socket = Socket::open(Subsystem::Netfilter)?;
        let thread = std::thread::Builder::new().name("network-watcher".to_owned());
        let thread = thread
            .spawn(swarm_vital::thread("network watcher", move || {
                run_repair_loop(&state, &overlays, &sources, conntrack_socket)
            }))
            .map_err(OpenError::Watcher)?;
        Ok(Self { stop_sender: Some(stop_sender), waker, thread: Some(thread) })
    }

    /// Wakes the thread to recompute its next deadline, after a change that causes no netlink notification here.
    pub fn wake(&self) {
        // A full socket buffer means that a wakeup is already pending.
        let _ = self.waker.send(&[0]);
    }
}

impl Drop for RepairThread {
    fn drop(&mut self) {
        drop(self.stop_sender.take());
        if let Some(thread) = self.thread.take() {
            // The panic hook has already reported any panic of the thread.
            let _ = thread.join();
        }
    }
}

fn run_repair_loop(
    state: &Mutex<NetworkState>,
    overlays: &Mutex<Overlays>,
    sources: &EventSources,
    mut conntrack_socket: Socket,
) {
    let mut delay = MIN_REPAIR_DELAY;
    let mut next_audit = Instant::now() + AUDIT_INTERVAL;
    let mut next_scan = Instant::now() + LISTENER_SCAN_INTERVAL;
    let mut next_port_check = next_scan;
    loop {
        // Separate statements ensure that neither lock is held while waiting for the other lock or for the kernel.
        let ports_due = state.lock().flow_cleanup_due();
        let services_due = overlays.lock().flow_cleanup_due();
        let due = [ports_due, services_due]
            .into_iter()
            .flatten()
            .fold(next_audit.min(next_scan).min(next_port_check), Instant::min);
        let changed = match sources.wait(due) {
            WakeReason::Closed => return,
            WakeReason::Changed => true,
            WakeReason::Deadline => false,
        };
        delete_unanswered_flows(state, overlays, &mut conntrack_socket);
        if Instant::now() >= next_port_check {
            delete_misdirected_flows(state, overlays, &mut conntrack_socket);
            next_port_check = Instant::now() + REUSED_PORT_INTERVAL;
        }
        if changed || Instant::now() >= next_scan {
            if let Err(error) = state.lock().rescan_host_programs() {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(
                    error,
                    "cannot publish ports that other programs on this host have stopped using; retrying"
                );
            }
            next_scan = Instant::now() + LISTENER_SCAN_INTERVAL;
        }
        if !changed && Instant::now() < next_audit {
            continue;
        }
        if !sources.sleep(delay) {
            return;
        }
        // Discard pending notifications. Later notifications trigger the next repair.
        sources.drain_notifications();
        let (was_intact, next) = repair_node(state);
        repair_overlays(overlays);
        delay = if was_intact { MIN_REPAIR_DELAY } else { (delay * 2).min(MAX_REPAIR_DELAY) };
        next_audit = Instant::now() + next.unwrap_or(delay);
    }
}

/// Deletes the conntrack entries of connections that a removed backend never accepted, so that clients retry another.
/// Holds no lock meanwhile: each conntrack scan takes tens of milliseconds and would delay balancer updates.
fn delete_unanswered_flows(state: &Mutex<NetworkState>, overlays: &Mutex<Overlays>, socket: &mut Socket) {
    let removed = state.lock().take_removed_backends();
    if let Some((families, removed)) = removed
        && let Err(error) = UnansweredAttempts::find(socket, families, |it| removed.contains(it))
            .and_then(|it| it.delete(socket))
    {
        warn_stale_conntrack(&error);
    }
    let clients = overlays.lock().take_flow_cleanups();
    FlowCleanup::run_all(clients);
}

fn delete_misdirected_flows(state: &Mutex<NetworkState>, overlays: &Mutex<Overlays>, socket: &mut Socket) {
    let families = state.lock().ip_families();
    let flows = state.lock().misdirected_flows();
    let delete = |flows: reused_ports::Flows| {
        if flows.is_empty() { Ok(0) } else { reused_ports::delete(socket, families, &flows) }
    };
    if let Err(error) = flows.and_then(delete) {
        warn_stale_conntrack(&error);
    }
    let clients = overlays.lock().reused_port_cleanups();
    FlowCleanup::run_all(clients);
}

/// Repairs the node's network. Returns whether it was intact, and the time until the next audit (`None` to retry soon).
fn repair_node(state: &Mutex<NetworkState>) -> (bool, Option<Duration>) {
    let repaired = state.lock().repair();
    match repaired {
        Ok(restored) if restored.is_empty() => (true, Some(AUDIT_INTERVAL)),
        Ok(restored) => {
            let (count, first) = (restored.len(), &restored[..restored.len().min(5)]);
            tracing::warn!(
                count,
                repair_steps = ?first,
                "restored the node's network configuration after other software changed it"
            );
            (false, Some(AUDIT_INTERVAL))
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::error!(error, "cannot repair the node's network; retrying");
            (false, None)
        }
    }
}

/// Repairs the overlay networks. They need no change monitoring, because no other software uses their namespaces.
fn repair_overlays(overlays: &Mutex<Overlays>) {
    let repaired = overlays.lock().repair();
    match repaired {
        Ok(0) => {}
        Ok(tasks) => {
            tracing::warn!(
                tasks,
                "repaired an overlay network: restored the missing forwarding (FDB) entries for tasks on \
                 other nodes"
            )
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::error!(error, "cannot repair an overlay network; retrying");
        }
    }
}

enum WakeReason {
    /// The [`RepairThread`] was dropped.
    Closed,
    /// Other software changed the node's network configuration.
    Changed,
    /// The deadline passed, or this process made a change that may have moved the deadline.
    Deadline,
}

#[derive(Debug)]
struct EventSources {
    route_monitor: Monitor,
    netfilter: Monitor,
    /// The netlink port IDs of this process, whose changes are ignored.
    own_port_ids: [u32; 2],
    /// A pipe that reaches end of file when the [`RepairThread`] is dropped.
    stop_receiver: PipeReader,
    wake_receiver: UnixDatagram,
}

impl EventSources {
    fn wait(&self, due: Instant) -> WakeReason {
        let remaining = due.saturating_duration_since(Instant::now());
        let fds = [
            self.stop_receiver.as_fd(),
            self.route_monitor.as_fd(),
            self.netfilter.as_fd(),
            self.wake_receiver.as_fd(),
        ];
        let mut fds = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        // Round the timeout up to avoid busy polling during the last millisecond.
        let timeout = PollTimeout::try_from(remaining + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
        // An interruption by a signal is treated as an early timeout.
        let _ = poll(&mut fds, timeout);
        while self.wake_receiver.recv(&mut [0]).is_ok() {}
        if fds[0].any() == Some(true) {
            WakeReason::Closed
        } else if self.drain_notifications() {
            WakeReason::Changed
        } else {
            WakeReason::Deadline
        }
    }

    /// Sleeps for `time`. Returns `false` if the [`RepairThread`] was dropped.
    fn sleep(&self, time: Duration) -> bool {
        let mut stop_receiver = [PollFd::new(self.stop_receiver.as_fd(), PollFlags::POLLIN)];
        let timeout = PollTimeout::try_from(time).unwrap_or(PollTimeout::MAX);
        poll(&mut stop_receiver, timeout).is_ok_and(|ready| ready == 0)
    }

    /// Drains the kernel's notifications and returns whether any of them calls for a repair.
    fn drain_notifications(&self) -> bool {
        let foreign = |notice: &Notification<'_>| !self.own_port_ids.contains(&notice.sender_port);
        let route = self.route_monitor.drain_changes(|notice| foreign(&notice) && is_routing_loss(&notice));
        let netfilter = self.netfilter.drain_changes(|notice| foreign(&notice) && is_our_table(&notice));
        route || netfilter
    }
}

/// Whether the notification may mean that part of the node's routing was lost. Deleting an interface removes its routes
/// without route notifications, so interface notifications count too.
fn is_routing_loss(notice: &Notification<'_>) -> bool {
    const RTM_NEWNETCONF: u16 = 80;
    const NETCONFA_IFINDEX: u16 = 1;
    const NETCONFA_FORWARDING: u16 = 2;
    const ALL_INTERFACES: u32 = u32::MAX;
    let attributes = |header: usize| notice.body.get(header..).unwrap_or_default();
    match notice.kind {
        libc::RTM_DELROUTE => notice.body.get(5) == Some(&SWARM_PROTOCOL),
        libc::RTM_DELRULE => rule::is_managed(notice.body),
        libc::RTM_NEWLINK | libc::RTM_DELLINK => {
            let name = Attribute::find(attributes(16), libc::IFLA_IFNAME).and_then(Attribute::text);
            name == Some(TUNNEL_INTERFACE) || notice.kind == libc::RTM_DELLINK && name == Some(ENCRYPTED_LINK)
        }
        RTM_NEWNETCONF => {
            let value = |kind| Attribute::find(attributes(4), kind).and_then(Attribute::u32);
            value(NETCONFA_IFINDEX) == Some(ALL_INTERFACES) && value(NETCONFA_FORWARDING) == Some(0)
        }
        _ => false,
    }
}

/// Whether the notification concerns swarmd's table. Every nftables message starts with the table's name.
fn is_our_table(notice: &Notification<'_>) -> bool {
    let attributes = notice.body.get(4..).unwrap_or_default();
    Attribute::find(attributes, 1).and_then(Attribute::text) == Some(TABLE)
}
