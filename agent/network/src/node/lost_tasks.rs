//! Resets the connections to lost tasks: those of this node's tasks, of its proxy, and through its published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use swarm_model::LostTask;

use super::network::NodeNetwork;
use crate::conntrack::{self, ConntrackEntry, as_ipv4};
use crate::netlink::{IpFamily, NetlinkError, Socket, Subsystem};
use crate::netns;
use crate::reset::{self, Activity};

/// A later connection attempt is meant for whatever has the address now.
const MAX_AGE_FOR_ATTEMPTS: Duration = Duration::from_secs(10);

/// The backends of translated connections, by the client's port and the destination that it knows.
type Backends = BTreeMap<(u16, SocketAddrV4), Ipv4Addr>;

struct Losses {
    /// The time from the loss of each address to `received_at`.
    ages: BTreeMap<Ipv4Addr, Duration>,
    received_at: Instant,
    families: &'static [IpFamily],
}

impl NodeNetwork {
    /// The ages of `tasks` are as of `received_at`. Continues after an error. Takes tens of milliseconds per local task.
    pub fn reset_connections(&self, tasks: &[LostTask], received_at: Instant) -> io::Result<()> {
        let families = self.state.lock().ip_families();
        let losses = |client: &str| {
            let overlays = self.overlays.lock();
            let all = tasks.iter().flat_map(|task| task.addresses.iter().map(move |it| (it, task.age)));
            // Outside its network, an address may be that of a machine on the LAN.
            let reachable = all.filter(|(it, _)| it.network.is_none_or(|it| overlays.is_member(client, it)));
            Losses { ages: reachable.map(|(it, age)| (it.address, age)).collect(), received_at, families }
        };
        let published = netns::within(self.host_netns.as_fd(), || losses("").reset_published())?
            .map_err(io::Error::other)?;
        let names: Vec<String> = self.state.lock().tasks.keys().cloned().collect();
        let reset = |name: &str, netns: io::Result<_>| {
            let (losses, netns): (_, std::os::fd::OwnedFd) = (losses(name), netns?);
            netns::within(netns.as_fd(), || losses.abort_sockets(&published))?.map_err(io::Error::other)
        };
        let mut result = reset("", self.host_netns.try_clone());
        for name in &names {
            let netns = self.state.lock().tasks.get(name).map(|it| it.netns.try_clone());
            result = result.and(netns.map_or(Ok(()), |netns| reset(name, netns)));
        }
        result
    }
}

impl Losses {
    /// Returns the connections through published ports, whose clients may also be on this node.
    fn reset_published(&self) -> Result<Backends, NetlinkError> {
        let mut netfilter = Socket::open(Subsystem::Netfilter)?;
        let mut entries = conntrack::translated_connections(&mut netfilter, self.families)?;
        entries.retain(|it| self.ages.contains_key(it.reply_source.ip()));
        conntrack::delete_entries(&mut netfilter, &entries)?;
        for entry in &entries {
            // This fails for a task's connection to another node's address, whose socket is aborted instead.
            let _ = reset::provoke_reset(entry.original_destination, entry.original_source);
        }
        Ok(backends(&entries))
    }

    /// Runs in a client's namespace.
    fn abort_sockets(&self, published: &Backends) -> Result<(), NetlinkError> {
        let (mut diagnosis, delay) = (Socket::open(Subsystem::SocketDiagnosis)?, self.received_at.elapsed());
        let is_stale = |activity, age: Duration| match activity {
            Activity::Connecting { has_retried } => has_retried && age < MAX_AGE_FOR_ATTEMPTS,
            Activity::Silent(time) => time >= age.saturating_add(delay),
        };
        let mut netfilter = Socket::open(Subsystem::Netfilter)?;
        let mut entries = conntrack::translated_connections(&mut netfilter, self.families)?;
        let mut sockets = reset::open_sockets(&mut diagnosis)?;
        sockets.retain(|it| !it.peer.ip().is_loopback() || published.contains_key(&(it.local_port, it.peer)));
        // A task's former address may be a virtual IP by now, so the translation decides.
        let own = backends(&entries);
        let mut surviving = BTreeSet::from_iter(sockets.iter().map(|it| (it.local_port, it.peer)));
        sockets.retain(|socket| {
            let key = (socket.local_port, socket.peer);
            let age = self.ages.get(own.get(&key).unwrap_or(socket.peer.ip()));
            published.contains_key(&key) || age.is_some_and(|age| is_stale(socket.activity, *age))
        });
        reset::abort(&mut diagnosis, &sockets)?;
        // A new connection from the same port would follow the entry to the lost task.
        for it in &sockets {
            surviving.remove(&(it.local_port, it.peer));
        }
        entries.retain(|it| {
            self.ages.contains_key(it.reply_source.ip())
                && !surviving.contains(&(it.original_source.port(), as_ipv4(it.original_destination)))
        });
        conntrack::delete_entries(&mut netfilter, &entries).map(drop)
    }
}

fn backends(entries: &[ConntrackEntry]) -> Backends {
    entries
        .iter()
        .map(|it| ((it.original_source.port(), as_ipv4(it.original_destination)), *it.reply_source.ip()))
        .collect()
}
