//! The kernel's tables that all namespaces of a machine share. Where one is full, packets are dropped, also those of the host. Only the
//! machine's first namespace can change their limits.

use std::io;

use crate::sysctl::Sysctl;

const MOST_CONNECTIONS: &str = "net/netfilter/nf_conntrack_max";
const CONNECTIONS: &str = "net/netfilter/nf_conntrack_count";

/// The least for each limit. An entry takes at most half a KiB, while it is there.
const LIMITS: [(&str, u32); 5] = [
    // Each task has a neighbour for each other one that it has spoken to lately, so 33 tasks fill the usual 1,024. Above `gc_thresh2`
    // the kernel clears out early.
    ("net/ipv4/neigh/default/gc_thresh2", 1 << 17),
    ("net/ipv4/neigh/default/gc_thresh3", 1 << 18),
    ("net/ipv6/neigh/default/gc_thresh2", 1 << 17),
    ("net/ipv6/neigh/default/gc_thresh3", 1 << 18),
    // As the kernel has it from 4 GiB of memory on. A closed connection stays for two minutes: this is for 2,000 a second.
    (MOST_CONNECTIONS, 1 << 18),
];

/// `None`: this namespace or kernel has no such setting.
fn number(sysctl: &Sysctl, name: &str) -> Option<u32> {
    sysctl.get(name).ok()?.parse().ok()
}

fn is_below(sysctl: &Sysctl, (name, least): (&str, u32)) -> bool {
    number(sysctl, name).is_some_and(|limit| limit < least)
}

/// Limits that are higher already stay.
pub fn enlarge() {
    let Ok(sysctl) = Sysctl::open() else { return };
    for (name, least) in LIMITS.into_iter().filter(|limit| is_below(&sysctl, *limit)) {
        if let Err(error) = sysctl.set(name, &least.to_string()) {
            tracing::warn!(%error, "cannot raise sysctl {name} to {least}: under load, packets will be dropped");
        }
    }
}

/// What is too small, each with the command that mends it.
pub fn too_small() -> io::Result<Vec<(String, String)>> {
    let sysctl = Sysctl::open()?;
    let command = |name: &str, value: u32| {
        format!("sysctl -w {}={value}, and persist the setting in /etc/sysctl.d", name.replace('/', "."))
    };
    let of_neighbours =
        LIMITS.into_iter().filter(|limit| limit.0 != MOST_CONNECTIONS && is_below(&sysctl, *limit));
    let text = "the kernel's ARP/NDP neighbour table is too small for traffic between many tasks";
    let mut found: Vec<_> =
        of_neighbours.map(|(name, least)| (text.to_owned(), command(name, least))).collect();
    if let Some((count, most)) = number(&sysctl, CONNECTIONS).zip(number(&sysctl, MOST_CONNECTIONS))
        && most > 0
        && count >= most - most / 10
    {
        let text = format!(
            "the conntrack table is nearly full ({count} of {most} entries); the kernel drops new \
             connections when it is full"
        );
        found.push((text, command(MOST_CONNECTIONS, most.saturating_mul(4))));
    }
    Ok(found)
}
