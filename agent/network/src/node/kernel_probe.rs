//! Tests the kernel's features by using them in a temporary network namespace.
//!
//! The kernel version is not enough: distributions backport features and ship modules in optional packages.

use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use swarm_model::ClusterEncryption;

use super::ruleset::{self, DataPathParams};
use super::tunnel::{Tunnel, TunnelSpec};
use crate::address_plan::AddressPlan;
use crate::config::NodeNetworkConfig;
use crate::error::OpenError;
use crate::netlink::link::{self, VethEnd};
use crate::netlink::{Batch, KernelFeature, RequestNeeds, Socket, Subsystem};
use crate::netns;
use crate::nft::table::HookPoint;
use crate::nft::{Chain, Family, Ownership, TABLE, Table, Transaction};

/// Any valid value works: the probe sends no packets.
const PROBE_MTU: u16 = 1450;

/// The optional features of a kernel that has all required ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KernelSupport {
    pub egress_hook: bool,
}

/// Creates and discards the interfaces, routes and tables of a node, which may load kernel modules. Fails if a required
/// feature is missing or the caller lacks privileges.
pub fn probe_kernel() -> Result<KernelSupport, OpenError> {
    let config = NodeNetworkConfig::new(1, Ipv4Addr::new(192, 0, 2, 1));
    let parameters = DataPathParams {
        address_plan: AddressPlan::new(config.pool)?,
        node_index: config.index,
        vni: config.vni,
        vxlan_port: config.vxlan_port,
        ipv6: None,
        encryption: ClusterEncryption::On,
        encrypted_mss: PROBE_MTU,
        allow_metadata: false,
        guards_public_addresses: false,
        forwarding_was_off: [true; 2],
        egress_hook: config.use_egress_hook && has_egress_hook()?,
    };
    in_new_namespace(|| {
        create_interfaces(&TunnelSpec { parameters, data_address: config.data_address, mtu: PROBE_MTU })?;
        let inet = Table { ownership: Ownership::Owned, ..ruleset::inet_table(&parameters) };
        let mut transaction = Transaction::new();
        transaction.replace_table(&ruleset::netdev_table(&parameters));
        transaction.replace_table(&inet);
        transaction.add_chain(&inet, &ruleset::balancer_chain(2, None));
        transaction.commit(&mut Socket::open(Subsystem::Netfilter)?)?;
        Ok(KernelSupport { egress_hook: parameters.egress_hook })
    })
}

pub(super) fn has_egress_hook() -> Result<bool, OpenError> {
    in_new_namespace(|| {
        let mut transaction = Transaction::new();
        transaction.replace_table(&Table {
            family: Family::Netdev,
            name: TABLE.to_owned(),
            comment: "probe".to_owned(),
            ownership: Ownership::Shared,
            sets: Vec::new(),
            chains: vec![Chain::base("probe", "filter", HookPoint::Egress("lo".to_owned()), 0, [])],
        });
        match transaction.commit(&mut Socket::open(Subsystem::Netfilter)?) {
            Ok(()) => Ok(true),
            Err(error) if matches!(error.errno(), Some(libc::EOPNOTSUPP | libc::EINVAL | libc::ENOENT)) => {
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    })
}

fn create_interfaces(tunnel: &TunnelSpec) -> Result<(), OpenError> {
    const LOOPBACK_INDEX: u32 = 1;
    let netns = netns::current().map_err(OpenError::Probe)?;
    let veth_end = |name| VethEnd { name, mac: None, mtu: None };
    let mut batch = Batch::new();
    link::set_up(&mut batch, LOOPBACK_INDEX, true);
    link::add_veth(&mut batch, veth_end("probe0"), veth_end("probe1"), netns.as_fd(), 0, None);
    link::add_bridge(&mut batch, "probe2", tunnel.parameters.vni);
    batch.set_needs(RequestNeeds::for_feature(KernelFeature::Bridge));
    let mut route = Socket::open(Subsystem::Route)?;
    route.execute(batch)?;
    Tunnel::open(&mut route, tunnel)?;
    Ok(())
}

fn in_new_namespace<T: Send>(probe: impl FnOnce() -> Result<T, OpenError> + Send) -> Result<T, OpenError> {
    netns::on_new_thread(|| netns::enter_new().map(|()| probe())).map_err(OpenError::Probe)?
}
