//! Detects firewalls and routes of other software that block cluster traffic, and suggests commands to fix them.

use std::fmt;

use ipnet::{IpNet, Ipv4Net};

use super::netns_pool::NODE_VETH_PATTERN;
use super::ruleset::TUNNEL_INTERFACE;
use crate::address_plan::AddressPlan;
use crate::netlink::route::{self, LOCAL_TABLE, SWARM_PROTOCOL};
use crate::netlink::{NetlinkError, Socket};
use crate::nft::read::{self, ListedChain};
use crate::nft::{TABLE, foreign_rules};

const FIREWALLD_TABLE: &str = "firewalld";
const SAVE_TIMEOUT_SECONDS: &str = "5";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppingChain {
    pub problem: String,
    /// A sentence with the commands that allow the traffic.
    pub advice: String,
}

impl fmt::Display for DroppingChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.advice)
    }
}

/// Describes the host's routes and firewall rules that block cluster traffic, each with a fix.
pub fn find_conflicts(
    route: &mut Socket,
    netfilter: &mut Socket,
    plan: AddressPlan,
) -> Result<Vec<String>, NetlinkError> {
    let mut found = overlapping_routes(route, plan.pool())?;
    found.extend(blocking_firewalls(netfilter)?.iter().map(ToString::to_string));
    Ok(found)
}

/// Finds the firewall chains of other software that drop traffic of the tunnel or of tasks.
pub fn blocking_firewalls(netfilter: &mut Socket) -> Result<Vec<DroppingChain>, NetlinkError> {
    dropping_chains(netfilter, &[TUNNEL_INTERFACE, NODE_VETH_PATTERN])
}

fn overlapping_routes(socket: &mut Socket, pool: Ipv4Net) -> Result<Vec<String>, NetlinkError> {
    let overlaps = |net: IpNet| matches!(net, IpNet::V4(net) if net.prefix_len() > 0 && (net.contains(&pool) || pool.contains(&net)));
    let foreign = route::list_routes(socket)?.into_iter().filter(|route| {
        // The kernel's routes in the local table only mirror interface addresses.
        route.protocol != SWARM_PROTOCOL && route.table != LOCAL_TABLE && overlaps(route.destination)
    });
    Ok(foreign
        .map(|route| {
            format!(
                "the route to {} overlaps the cluster's gateway pool {pool} (the address range for \
                 tasks): hosts on that route may be unreachable; initialize the cluster with another \
                 pool",
                route.destination
            )
        })
        .collect())
}

/// Finds chains of other software that drop forwarded packets by default, with the commands that allow traffic on
/// `interfaces`. A name may end in `*`. The commands match names rather than interface groups, because `iptables`, and
/// therefore Docker, cannot read a chain with an unknown match.
pub fn dropping_chains(socket: &mut Socket, interfaces: &[&str]) -> Result<Vec<DroppingChain>, NetlinkError> {
    const FORWARD_HOOK: u32 = 2;
    let mut found = Vec::new();
    for DenyingChain { family, chain, rules, has_exceptions } in denying_chains(socket, FORWARD_HOOK)? {
        let count_mentions = |name: &str| rules.iter().filter(|rule| rule_contains_name(rule, name)).count();
        // An interface counts as allowed if two rules, one per direction, mention it. firewalld accepts translated
        // packets by default, and other packets only from its `trusted` zone.
        let is_allowed = |interface: &&str| match &*chain.table {
            FIREWALLD_TABLE => rules
                .iter()
                .any(|rule| rule_contains_name(rule, interface) && rule_contains_name(rule, "trusted")),
            _ => count_mentions(interface) >= 2,
        };
        let is_ufw = count_mentions("ufw-") + count_mentions("ufw6-") > 0;
        // An accept rule may let the cluster's packets pass, except for the unrelated stock rules of ufw and firewalld.
        let may_pass = has_exceptions && !is_ufw && chain.table != FIREWALLD_TABLE;
        if may_pass || interfaces.iter().all(is_allowed) {
            continue;
        }
        let (table, name) = (chain.table, chain.name);
        let chain_path = format!("{family} {table} {name}");
        let problem = format!(
            "chain {name} of table {family} {table} drops forwarded packets, so published ports and tasks' \
             connections will not work"
        );
        let commands = if table == FIREWALLD_TABLE {
            firewalld_allow_commands(interfaces)
        } else if is_ufw {
            ufw_allow_commands(interfaces)
        } else {
            nft_allow_commands(&chain_path, interfaces)
        };
        found.push(DroppingChain { problem, advice: format!("allow the traffic with: {commands}") });
    }
    found.extend(dropping_legacy_chain(interfaces));
    Ok(found)
}

/// Netlink does not show the rules of `iptables-legacy`, which Docker uses on some hosts.
fn dropping_legacy_chain(interfaces: &[&str]) -> Option<DroppingChain> {
    std::fs::read_to_string("/proc/thread-self/net/ip_tables_names")
        .ok()
        .filter(|it| it.contains("filter"))?;
    let (program, saved) = ["iptables-legacy", "iptables"].into_iter().find_map(|program| {
        let mut save = std::process::Command::new("timeout");
        save.args(["-s", "KILL", SAVE_TIMEOUT_SECONDS, &format!("{program}-save"), "-t", "filter"]);
        let output = save.output().ok().filter(|it| it.status.success())?;
        Some((program, String::from_utf8_lossy(&output.stdout).into_owned()))
    })?;
    let matches =
        interfaces.iter().flat_map(|name| ["-i", "-o"].map(|it| format!("{it} {}", name.replace('*', "+"))));
    let missing = matches.filter(|it| !saved.contains(it));
    let commands =
        Vec::from_iter(missing.map(|it| format!("{program} -I FORWARD {it} -j ACCEPT"))).join("; ");
    let drops = saved.contains(":FORWARD DROP") && !saved.contains("-A FORWARD -j ACCEPT");
    (drops && !commands.is_empty()).then(|| DroppingChain {
        problem: format!("chain FORWARD of {program} drops forwarded packets, so published ports and tasks' connections will not work"),
        advice: format!("allow the traffic with: {commands}"),
    })
}

/// Lists the chains of other software that deny incoming packets by default, as `FAMILY TABLE CHAIN`.
pub fn denying_input_chains(socket: &mut Socket) -> Result<Vec<String>, NetlinkError> {
    const INPUT_HOOK: u32 = 1;
    // Skip IPv6-only chains, because nodes connect to each other over IPv4.
    let chains = denying_chains(socket, INPUT_HOOK)?.into_iter().filter(|it| it.family != "ip6");
    Ok(chains.map(|it| format!("{} {} {}", it.family, it.chain.table, it.chain.name)).collect())
}

struct DenyingChain {
    family: &'static str,
    chain: ListedChain,
    rules: Vec<Vec<u8>>,
    has_exceptions: bool,
}

fn denying_chains(socket: &mut Socket, hook: u32) -> Result<Vec<DenyingChain>, NetlinkError> {
    let families = [(1, "inet"), (2, "ip"), (10, "ip6")];
    let mut found = Vec::new();
    for chain in read::base_chains(socket)?.into_iter().filter(|it| it.hook == hook && it.table != TABLE) {
        let Some((_, family)) = families.into_iter().find(|&(number, _)| number == chain.family) else {
            continue;
        };
        let reachable = foreign_rules::analyse_chain(socket, &chain)?;
        // Always include firewalld, because a zone other than its default zone may deny the packets.
        if reachable.denies_by_default || chain.table == FIREWALLD_TABLE {
            let (rules, has_exceptions) = (reachable.rules, reachable.has_exceptions);
            found.push(DenyingChain { family, chain, rules, has_exceptions });
        }
    }
    Ok(found)
}

fn rule_contains_name(rule: &[u8], name: &str) -> bool {
    let name = name.trim_end_matches('*').as_bytes();
    rule.windows(name.len()).any(|part| part == name)
}

fn nft_allow_commands(chain_path: &str, interfaces: &[&str]) -> String {
    let commands = |interface| {
        ["iifname", "oifname"]
            .map(|direction| format!("nft insert rule {chain_path} {direction} '{interface}' accept"))
    };
    interfaces.iter().flat_map(commands).collect::<Vec<_>>().join("; ")
}

/// Returns `ufw` commands, because ufw's next reload would delete rules that were added with `nft`.
fn ufw_allow_commands(interfaces: &[&str]) -> String {
    let commands = |interface: &&str| {
        ["in", "out"]
            .map(|direction| format!("ufw route allow {direction} on {}", interface.replace('*', "+")))
    };
    interfaces.iter().flat_map(commands).collect::<Vec<_>>().join("; ")
}

/// Returns commands that trust the interfaces. This is safe: swarmd's table still limits what tasks reach on the host.
fn firewalld_allow_commands(interfaces: &[&str]) -> String {
    let interfaces: Vec<String> = interfaces
        .iter()
        .map(|interface| format!("--change-interface={}", interface.replace('*', "+")))
        .collect();
    format!("firewall-cmd --permanent --zone=trusted {}; firewall-cmd --reload", interfaces.join(" "))
}
