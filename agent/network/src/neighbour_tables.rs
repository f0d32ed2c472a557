//! The kernel's tables of neighbours (ARP, NDP), which all namespaces of a machine share.
//!
//! Each task has an entry for each other one that it has spoken to lately. The kernel's own limit is 1,024 entries, which 33 tasks reach:
//! beyond it packets are dropped, also those of the host. Only the machine's first namespace has the settings.

use std::io;

use crate::sysctl::Sysctl;

/// An entry takes half a KiB while it is there. Above the first limit the kernel clears out early; the second one is the last.
const LIMITS: [(&str, u32); 2] = [("gc_thresh2", 1 << 17), ("gc_thresh3", 1 << 18)];

/// Settings that are lower, with what they should be.
fn too_low(sysctl: &Sysctl) -> impl Iterator<Item = (String, u32)> {
    let of = |family| LIMITS.map(|(limit, least)| (format!("net/{family}/neigh/default/{limit}"), least));
    ["ipv4", "ipv6"].into_iter().flat_map(of).filter(|(name, least)| {
        sysctl.get(name).is_ok_and(|text| text.parse::<u32>().is_ok_and(|entries| entries < *least))
    })
}

/// Limits that are higher already stay.
pub fn enlarge() {
    let raise = |sysctl: Sysctl| -> io::Result<()> {
        too_low(&sysctl).try_for_each(|(name, least)| sysctl.set(&name, &least.to_string()))
    };
    if let Err(error) = Sysctl::open().and_then(raise) {
        tracing::warn!(%error, "cannot raise net.ipv4.neigh.default.gc_thresh3: many tasks that speak to each other will lose packets");
    }
}

pub fn are_small() -> bool {
    Sysctl::open().is_ok_and(|sysctl| too_low(&sysctl).next().is_some())
}
