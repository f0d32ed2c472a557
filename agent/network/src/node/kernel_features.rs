//! What this machine's kernel can do, and what its refusals mean.

use std::io;
use std::net::Ipv4Addr;

use crate::error::OpenError;
use crate::netlink::{KernelFeature, NetlinkError, Socket, address, link};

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
    let NetlinkError::Refused { intent, source, .. } = error else { return None };
    let unsupported = [libc::EOPNOTSUPP, libc::ENOENT, libc::EPROTONOSUPPORT, libc::EAFNOSUPPORT];
    if !source.raw_os_error().is_some_and(|errno| unsupported.contains(&errno)) {
        return None;
    }
    intent.needs.map(KernelFeature::options)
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
    matches!(error, NetlinkError::Refused { intent, source, .. }
        if source.raw_os_error() == Some(libc::EPERM) && intent.claims_table)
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
    use crate::netlink::Intent;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        assert_eq!(parse_release("6.18.44-fc-v595"), Some((6, 18)));
        assert_eq!(parse_release("5.9-rc1"), Some((5, 9)));
        assert!(parse_release("5.9.0").unwrap() < OLDEST_KERNEL);
        assert!(parse_release("10.0").unwrap() > OLDEST_KERNEL);
    }

    fn refused(intent: Intent, errno: i32) -> NetlinkError {
        let source = io::Error::from_raw_os_error(errno);
        NetlinkError::Refused { action: "any text".to_owned(), intent, detail: None, source }
    }

    #[test]
    fn a_refusal_names_the_kernel_option() {
        let egress = refused(Intent::needing(KernelFeature::EgressHook), libc::EOPNOTSUPP);
        assert!(missing_feature(&egress).unwrap().contains("CONFIG_NETFILTER_EGRESS"));
        let tunnel = Intent::needing(KernelFeature::Vxlan);
        assert!(missing_feature(&refused(tunnel, libc::EOPNOTSUPP)).unwrap().contains("CONFIG_VXLAN"));
        assert_eq!(missing_feature(&refused(tunnel, libc::EINVAL)), None);
        assert_eq!(missing_feature(&refused(Intent::default(), libc::EOPNOTSUPP)), None);
    }

    #[test]
    fn only_a_denied_claim_means_that_another_process_owns_the_table() {
        let claim = Intent { needs: None, claims_table: true };
        assert!(is_kept(&refused(claim, libc::EPERM)));
        assert!(!is_kept(&refused(claim, libc::EINVAL)));
        assert!(!is_kept(&refused(Intent::default(), libc::EPERM)));
    }
}
