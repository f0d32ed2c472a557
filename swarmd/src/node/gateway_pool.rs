//! Chooses a new cluster's address range for external task traffic, avoiding host networks (docs/internals/adr/0004).

use std::net::Ipv4Addr;

use anyhow::{Context, anyhow, bail, ensure};
use ipnet::Ipv4Net;
use swarm_network::NodeNetworkConfig;

/// The default pools, in order of preference. They avoid 10.128.0.0/10, from which overlay networks get their subnets.
const DEFAULT_POOLS: [Ipv4Net; 5] = [
    NodeNetworkConfig::DEFAULT_POOL,
    Ipv4Net::new_assert(Ipv4Addr::new(10, 64, 0, 0), 10),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 13),
    Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15),
];

/// Validates the requested pool, or picks one if `requested` is empty.
pub fn choose(requested: &str, host: &[Ipv4Net]) -> anyhow::Result<Ipv4Net> {
    if requested.is_empty() {
        let free = || DEFAULT_POOLS.into_iter().filter(|pool| find_overlap(*pool, host).is_none());
        let unrouted = free().find(|pool| !host.iter().any(|network| network.contains(pool)));
        return unrouted.or_else(|| free().next()).context(
            "this host has addresses or routes in every default gateway pool (the address range for \
             tasks); specify an unused range with --gateway-pool",
        );
    }
    let invalid = |_| anyhow!("invalid gateway pool {requested:?}: must be an IPv4 CIDR block");
    let pool = requested.parse::<Ipv4Net>().map_err(invalid)?.trunc();
    ensure!(
        pool.prefix_len() <= 20,
        "the gateway pool {pool} is too small: must be /20 or larger (a /20 supports 3 nodes, a \
         /10 supports 4095)"
    );
    if let Some(network) = find_overlap(pool, host) {
        bail!(
            "this host uses {network}, which is inside the gateway pool {pool}; choose another \
             pool, or omit --gateway-pool"
        );
    }
    Ok(pool)
}

fn find_overlap(pool: Ipv4Net, host: &[Ipv4Net]) -> Option<Ipv4Net> {
    host.iter().copied().find(|network| pool.contains(network))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(requested: &str, host: &str, expected: &str) {
        let host: Vec<Ipv4Net> = host.split(' ').map(|network| network.parse().unwrap()).collect();
        let chosen = choose(requested, &host).map_or_else(|error| error.to_string(), |pool| pool.to_string());
        assert!(chosen.starts_with(expected), "{chosen}");
    }

    #[test]
    fn the_pool_avoids_the_hosts_networks() {
        check("", "192.168.1.0/24", "10.192.0.0/10");
        check("", "10.200.0.5/32", "10.64.0.0/10");
        check("", "10.0.0.0/8", "100.64.0.0/10");
        check("", "10.0.0.0/8 100.100.100.100/32", "172.24.0.0/13");
        check("", "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 198.18.0.0/16", "10.192.0.0/10");
        check("", &DEFAULT_POOLS.map(|pool| pool.to_string()).join(" "), "this host has addresses");
        check("10.8.0.1/16", "10.0.0.0/8", "10.8.0.0/16");
        check("10.8.0.0/16", "10.8.3.0/24", "this host uses 10.8.3.0/24");
    }
}
