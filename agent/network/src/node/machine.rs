//! What the machine itself brings: kernel features, forwarding, and firewalls that are not ours.

use std::net::Ipv4Addr;
use std::{fs, io};

use ipnet::{IpNet, Ipv4Net};

use super::netns_pool::TASK_DEVICES;
use super::ruleset::{TABLE, TUNNEL};
use crate::address_plan::AddressPlan;
use crate::error::OpenError;
use crate::netlink::address;
use crate::netlink::route::{self, LOCAL_TABLE, ORIGIN};
use crate::netlink::{NetlinkError, Socket, link};
use crate::nft::read;

/// The first kernel with nf_tables on the way out of a device, which brings answers back to the right node.
const OLDEST_KERNEL: (u32, u32) = (5, 16);
/// The table of that program.
const FIREWALLD: &str = "firewalld";
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
const IPV6_FORWARDING: &str = "/proc/sys/net/ipv6/conf/all/forwarding";
const IPV6_SETTINGS: &str = "/proc/sys/net/ipv6/conf";

/// Refuses kernels that are too old.
pub fn check_kernel() -> Result<(), OpenError> {
    let system = nix::sys::utsname::uname().map_err(|errno| OpenError::Kernel(errno.into()))?;
    let release = system.release().to_string_lossy();
    match parse_release(&release) {
        Some(version) if version < OLDEST_KERNEL => {
            Err(OpenError::OldKernel { release: release.into_owned() })
        }
        Some(_) | None => Ok(()),
    }
}

fn parse_release(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Lets the machine forward packets; gives whether it did not before. It stays so afterwards: others may have come to rely
/// on it.
pub fn enable_forwarding() -> Result<bool, OpenError> {
    switch_on(FORWARDING, || Ok(()))
}

/// Whether devices of this machine can have IPv6 addresses: its kernel may lack them, or its operator have switched them off.
pub fn has_ipv6() -> bool {
    let switch = fs::read_to_string(format!("{IPV6_SETTINGS}/default/disable_ipv6"));
    switch.is_ok_and(|text| text.trim() == "0")
}

/// The same for IPv6. A machine that forwards no longer believes the routers that tell it about themselves, and would lose its way
/// out: so every device that listens to them is told to go on with it.
pub fn enable_ipv6_forwarding() -> Result<bool, OpenError> {
    const LISTEN: &str = "1";
    const LISTEN_ALWAYS: &str = "2";
    switch_on(IPV6_FORWARDING, || {
        for device in fs::read_dir(IPV6_SETTINGS)? {
            let setting = device?.path().join("accept_ra");
            // The device may be gone already.
            if fs::read_to_string(&setting).is_ok_and(|text| text.trim() == LISTEN) {
                let _ = fs::write(&setting, LISTEN_ALWAYS);
            }
        }
        Ok(())
    })
}

fn switch_on(path: &'static str, prepare: impl FnOnce() -> io::Result<()>) -> Result<bool, OpenError> {
    let switch = || {
        if fs::read_to_string(path)?.trim() == "1" {
            return Ok(false);
        }
        prepare()?;
        fs::write(path, "1").map(|()| true)
    };
    switch().map_err(|source| OpenError::Forwarding { path, source })
}

/// Which kernel option a refusal of this error number points at, if the action needs one.
pub fn missing_feature(error: &NetlinkError) -> Option<&'static str> {
    let NetlinkError::Refused { action, source, .. } = error else { return None };
    let unsupported = [libc::EOPNOTSUPP, libc::ENOENT, libc::EPROTONOSUPPORT, libc::EAFNOSUPPORT];
    if !source.raw_os_error().is_some_and(|errno| unsupported.contains(&errno)) {
        return None;
    }
    /// Words of an action, in order of precedence, and the option behind it.
    const FEATURES: [(&str, &str); 12] = [
        ("add VXLAN device", "CONFIG_VXLAN (module vxlan)"),
        ("add veth pair", "CONFIG_VETH (module veth)"),
        ("chain netdev", "CONFIG_NETFILTER_EGRESS and CONFIG_NF_TABLES_NETDEV"),
        ("table netdev", "CONFIG_NF_TABLES_NETDEV"),
        ("ct original zone", "CONFIG_NF_CONNTRACK_ZONES"),
        ("numgen", "CONFIG_NFT_NUMGEN (module nft_numgen)"),
        ("fib daddr", "CONFIG_NFT_FIB_INET (module nft_fib_inet)"),
        ("reject", "CONFIG_NFT_REJECT_INET (module nft_reject_inet)"),
        ("masquerade", "CONFIG_NFT_MASQ (module nft_masq)"),
        ("nat_", "CONFIG_NFT_NAT (module nft_chain_nat)"),
        ("ct ", "CONFIG_NFT_CT (module nft_ct)"),
        ("table inet", "CONFIG_NF_TABLES and CONFIG_NF_TABLES_INET"),
    ];
    FEATURES.iter().find(|(words, _)| action.contains(words)).map(|&(_, feature)| feature)
}

/// The data address has to be on a device, whose MTU bounds that of the tunnel.
pub fn underlay_mtu(socket: &mut Socket, data_address: Ipv4Addr) -> Result<Option<u16>, NetlinkError> {
    let held = address::addresses(socket)?.into_iter().find(|held| held.address.addr() == data_address);
    let Some(held) = held else { return Ok(None) };
    let link = link::list(socket)?.into_iter().find(|link| link.index == held.device);
    Ok(link.map(|link| u16::try_from(link.mtu).unwrap_or(u16::MAX)))
}

/// What of the machine's own configuration will keep packets from flowing, with what to do about it.
pub fn obstacles(
    route: &mut Socket,
    netfilter: &mut Socket,
    plan: AddressPlan,
) -> Result<Vec<String>, NetlinkError> {
    let mut found = overlapping_routes(route, plan.pool())?;
    found.extend(firewalls(netfilter)?);
    Ok(found)
}

/// Firewalls of other software that drop the cluster's packets.
pub fn firewalls(netfilter: &mut Socket) -> Result<Vec<String>, NetlinkError> {
    dropping_chains(netfilter, &[TUNNEL, TASK_DEVICES])
}

fn overlapping_routes(socket: &mut Socket, pool: Ipv4Net) -> Result<Vec<String>, NetlinkError> {
    let overlaps = |net: IpNet| matches!(net, IpNet::V4(net) if net.prefix_len() > 0 && (net.contains(&pool) || pool.contains(&net)));
    let foreign = route::routes(socket)?.into_iter().filter(|route| {
        // The kernel's own routes in the local table repeat the addresses of devices.
        route.origin != ORIGIN && route.table != LOCAL_TABLE && overlaps(route.destination)
    });
    Ok(foreign
        .map(|route| {
            format!(
                "the route to {} overlaps the cluster's gateway pool {pool}: hosts there may be unreachable; \
                 initialize the cluster with another pool",
                route.destination
            )
        })
        .collect())
}

/// Chains of other software that drop forwarded packets by default, each with the commands that let those of `devices`
/// through; a name may end in `*`. Devices are matched by their names, since `iptables`, and with it Docker, cannot read a
/// chain in which there is something that it does not know itself, as groups of devices.
pub fn dropping_chains(socket: &mut Socket, devices: &[&str]) -> Result<Vec<String>, NetlinkError> {
    const FORWARD: u32 = 2;
    let families = [(1, "inet"), (2, "ip"), (10, "ip6")];
    let mut found = Vec::new();
    for chain in read::base_chains(socket)? {
        let Some((_, family)) = families.into_iter().find(|&(number, _)| number == chain.family) else {
            continue;
        };
        // firewalld's chain accepts by default, and has a last rule that refuses everything.
        if chain.hook != FORWARD || !(chain.drops || chain.table == FIREWALLD) || chain.table == TABLE {
            continue;
        }
        let rules = read::rules_from(socket, &chain)?;
        let naming = |name: &str| rules.iter().filter(|rule| names(rule, name)).count();
        // Whoever names a device in a rule for each direction has let it through: nothing else is asked of them. firewalld
        // lets what is translated through by itself, and the rest from its zone `trusted`.
        let is_let_through = |device: &&str| match &*chain.table {
            FIREWALLD => rules.iter().any(|rule| names(rule, device) && names(rule, "trusted")),
            _ => naming(device) >= 2,
        };
        if devices.iter().all(is_let_through) {
            continue;
        }
        let (table, name) = (chain.table, chain.name);
        let place = format!("{family} {table} {name}");
        found.push(format!(
            "chain {name} of table {family} {table} drops forwarded packets, so published ports and tasks' \
             connections will not work; let them pass with: {}",
            if table == FIREWALLD {
                open_firewalld(devices)
            } else if naming("ufw-") + naming("ufw6-") > 0 {
                open_ufw(devices)
            } else {
                open_chain(&place, devices)
            }
        ));
    }
    Ok(found)
}

fn names(rule: &[u8], name: &str) -> bool {
    let name = name.trim_end_matches('*').as_bytes();
    rule.windows(name.len()).any(|part| part == name)
}

fn open_chain(place: &str, devices: &[&str]) -> String {
    let commands =
        |device| ["iifname", "oifname"].map(|way| format!("nft insert rule {place} {way} '{device}' accept"));
    devices.iter().flat_map(commands).collect::<Vec<_>>().join("; ")
}

/// In its own words: a rule that it does not know of would be gone after its next reload.
fn open_ufw(devices: &[&str]) -> String {
    let commands = |device: &&str| {
        ["in", "out"].map(|way| format!("ufw route allow {way} on {}", device.replace('*', "+")))
    };
    devices.iter().flat_map(commands).collect::<Vec<_>>().join("; ")
}

/// Trusting them opens nothing: what tasks may reach of their host, our own table decides.
fn open_firewalld(devices: &[&str]) -> String {
    let devices: Vec<String> =
        devices.iter().map(|device| format!("--change-interface={}", device.replace('*', "+"))).collect();
    format!("firewall-cmd --permanent --zone=trusted {}; firewall-cmd --reload", devices.join(" "))
}

/// Whether the kernel refused because another process owns the table.
pub fn is_kept(error: &NetlinkError) -> bool {
    matches!(error, NetlinkError::Refused { action, source, .. }
        if source.raw_os_error() == Some(libc::EPERM) && action.starts_with("find table"))
}

/// Whether the error means that the caller may not do this at all.
pub fn is_permission(error: &NetlinkError) -> bool {
    let kind = match error {
        NetlinkError::Open { source, .. }
        | NetlinkError::Talk { source, .. }
        | NetlinkError::Refused { source, .. } => source.kind(),
        NetlinkError::Unsettled { .. } => return false,
    };
    kind == io::ErrorKind::PermissionDenied
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        assert_eq!(parse_release("6.18.44-fc-v595"), Some((6, 18)));
        assert_eq!(parse_release("5.9-rc1"), Some((5, 9)));
        assert!(parse_release("5.9.0").unwrap() < OLDEST_KERNEL);
        assert!(parse_release("10.0").unwrap() > OLDEST_KERNEL);
    }

    #[test]
    fn a_refusal_names_the_kernel_option() {
        let refused = |action: &str, errno| NetlinkError::Refused {
            action: action.to_owned(),
            detail: None,
            source: io::Error::from_raw_os_error(errno),
        };
        let egress = refused("add chain netdev swarm to_peer", libc::EOPNOTSUPP);
        assert!(missing_feature(&egress).unwrap().contains("CONFIG_NETFILTER_EGRESS"));
        let tunnel = refused("add VXLAN device sw-mesh (VNI 4096, port 4789)", libc::EOPNOTSUPP);
        assert!(missing_feature(&tunnel).unwrap().contains("CONFIG_VXLAN"));
        assert_eq!(missing_feature(&refused("add route 10.0.0.0/8", libc::EINVAL)), None);
    }
}
