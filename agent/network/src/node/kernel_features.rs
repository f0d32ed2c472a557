//! What this machine's kernel can do, and what its refusals mean.

use std::io;
use std::net::Ipv4Addr;

use crate::error::OpenError;
use crate::netlink::{NetlinkError, Socket, address, link};

/// The first kernel with nf_tables on the way out of a device, which brings answers back to the right node.
const OLDEST_KERNEL: (u32, u32) = (5, 16);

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
