//! Creates, configures and queries network interfaces: tunnels, veth pairs and bridges.

use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::intent::{KernelFeature, RequestNeeds};
use super::{Attribute, Attributes, Batch, NetlinkError, Socket};

pub type Mac = [u8; 6];

pub const LOOPBACK_INDEX: u32 = 1;

const IFF_UP: u32 = libc::IFF_UP.cast_unsigned();

// Constants from linux/if_link.h and linux/ip.h that libc lacks.
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_TTL: u16 = 5;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PROXY: u16 = 11;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_BR_MCAST_SNOOPING: u16 = 23;
const IFLA_BRPORT_LEARNING: u16 = 8;
const IFLA_BRPORT_UNICAST_FLOOD: u16 = 9;
const VETH_INFO_PEER: u16 = 1;
const IFLA_INET_CONF: u16 = 1;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;

/// An IPv4 setting of an interface, as in `net.ipv4.conf.<interface>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Ipv4Setting {
    Forwarding = 1,
    RpFilter = 8,
    ArpIgnore = 19,
    RouteLocalnet = 26,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vxlan {
    pub vni: u32,
    /// The source address of the tunnel's packets. If it is unspecified, the route to the peer determines it.
    pub local: Ipv4Addr,
    pub port: u16,
}

/// An interface as the kernel lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub group: u32,
    pub mtu: u32,
    pub mac: Option<Mac>,
    pub alias: Option<String>,
    /// The index of the veth peer or lower interface, in that interface's namespace (`IFLA_LINK`).
    pub peer: Option<u32>,
    pub vxlan: Option<Vxlan>,
    pub up: bool,
    /// The interface's IPv4 settings, in the kernel's order.
    ipv4_settings: Vec<u32>,
}

impl Link {
    pub fn setting(&self, setting: Ipv4Setting) -> Option<u32> {
        self.ipv4_settings.get(setting as usize - 1).copied()
    }
}

fn link_header(index: u32, flags: u32, change: u32) -> [u8; 16] {
    let mut header = [0; 16];
    header[0] = u8::try_from(libc::AF_UNSPEC).expect("a family is one byte");
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..16].copy_from_slice(&change.to_ne_bytes());
    header
}

const CREATE_FLAGS: i32 = libc::NLM_F_CREATE | libc::NLM_F_EXCL;

/// Creates a VXLAN interface in the down state. If it is created in `target_netns`, it still sends and receives through
/// the socket's namespace, and acts as an ARP/NDP proxy for its configured neighbours.
pub fn add_vxlan(
    batch: &mut Batch,
    name: &str,
    vxlan: Vxlan,
    mac: Mac,
    mtu: u16,
    target_netns: Option<BorrowedFd<'_>>,
) {
    let action = format!("add VXLAN interface {name} (VNI {}, port {})", vxlan.vni, vxlan.port);
    batch.push(action, libc::RTM_NEWLINK, CREATE_FLAGS, &link_header(0, 0, 0), |a| {
        a.text(libc::IFLA_IFNAME, name);
        a.bytes(libc::IFLA_ADDRESS, &mac);
        a.u32(libc::IFLA_MTU, mtu.into());
        if let Some(netns) = target_netns {
            a.u32(libc::IFLA_NET_NS_FD, netns.as_raw_fd().cast_unsigned());
        }
        a.nest(libc::IFLA_LINKINFO, |a| {
            a.text(libc::IFLA_INFO_KIND, "vxlan");
            a.nest(libc::IFLA_INFO_DATA, |a| {
                a.u32(IFLA_VXLAN_ID, vxlan.vni);
                if !vxlan.local.is_unspecified() {
                    a.address(IFLA_VXLAN_LOCAL, vxlan.local);
                }
                a.be16(IFLA_VXLAN_PORT, vxlan.port);
                a.u8(IFLA_VXLAN_LEARNING, 0);
                a.u8(IFLA_VXLAN_TTL, 64);
                if target_netns.is_some() {
                    a.u8(IFLA_VXLAN_PROXY, 1);
                }
            });
        });
    });
    batch.set_needs(RequestNeeds::for_feature(KernelFeature::Vxlan));
}

/// Creates a WireGuard interface in `netns`, in the down state. Its encrypted traffic uses the socket's namespace.
pub fn add_wireguard(batch: &mut Batch, name: &str, netns: BorrowedFd<'_>) {
    batch.push(
        format!("add WireGuard interface {name}"),
        libc::RTM_NEWLINK,
        CREATE_FLAGS,
        &link_header(0, 0, 0),
        |a| {
            a.text(libc::IFLA_IFNAME, name);
            a.u32(libc::IFLA_NET_NS_FD, netns.as_raw_fd().cast_unsigned());
            a.nest(libc::IFLA_LINKINFO, |a| a.text(libc::IFLA_INFO_KIND, "wireguard"));
        },
    );
}

#[derive(Debug, Clone, Copy)]
pub struct VethEnd<'a> {
    pub name: &'a str,
    pub mac: Option<Mac>,
    pub mtu: Option<u16>,
}

impl VethEnd<'_> {
    fn append_attributes(self, a: &mut Attributes<'_>) {
        a.text(libc::IFLA_IFNAME, self.name);
        if let Some(mac) = self.mac {
            a.bytes(libc::IFLA_ADDRESS, &mac);
        }
        if let Some(mtu) = self.mtu {
            a.u32(libc::IFLA_MTU, mtu.into());
        }
    }
}

/// Creates a veth pair, down. `here` joins `group` and `bridge` in the socket's namespace; `there` is in `netns`.
pub fn add_veth(
    batch: &mut Batch,
    here: VethEnd<'_>,
    there: VethEnd<'_>,
    netns: BorrowedFd<'_>,
    group: u32,
    bridge: Option<u32>,
) {
    batch.push(
        format!("add veth pair {}", here.name),
        libc::RTM_NEWLINK,
        CREATE_FLAGS,
        &link_header(0, 0, 0),
        |a| {
            here.append_attributes(a);
            a.u32(libc::IFLA_GROUP, group);
            if let Some(bridge) = bridge {
                a.u32(libc::IFLA_MASTER, bridge);
            }
            a.nest(libc::IFLA_LINKINFO, |a| {
                a.text(libc::IFLA_INFO_KIND, "veth");
                a.nest(libc::IFLA_INFO_DATA, |a| {
                    a.nest_with_header(VETH_INFO_PEER, &link_header(0, 0, 0), |a| {
                        there.append_attributes(a);
                        a.u32(libc::IFLA_NET_NS_FD, netns.as_raw_fd().cast_unsigned());
                    });
                });
            });
        },
    );
    batch.set_needs(RequestNeeds::for_feature(KernelFeature::Veth));
}

/// Creates a veth pair, down. `here` gets `index` in the socket's namespace; `there` joins `group` in `netns`.
pub fn add_veth_with_index(
    batch: &mut Batch,
    index: u32,
    here: VethEnd<'_>,
    there: VethEnd<'_>,
    netns: BorrowedFd<'_>,
    group: u32,
) {
    let action = format!("add veth pair {}", there.name);
    batch.push(action, libc::RTM_NEWLINK, CREATE_FLAGS, &link_header(index, 0, 0), |a| {
        here.append_attributes(a);
        a.nest(libc::IFLA_LINKINFO, |a| {
            a.text(libc::IFLA_INFO_KIND, "veth");
            a.nest(libc::IFLA_INFO_DATA, |a| {
                a.nest_with_header(VETH_INFO_PEER, &link_header(0, 0, 0), |a| {
                    there.append_attributes(a);
                    a.u32(libc::IFLA_GROUP, group);
                    a.u32(libc::IFLA_NET_NS_FD, netns.as_raw_fd().cast_unsigned());
                });
            });
        });
    });
    batch.set_needs(RequestNeeds::for_feature(KernelFeature::Veth));
}

/// Creates a bridge in the down state.
pub fn add_bridge(batch: &mut Batch, name: &str, group: u32) {
    batch.push(format!("add bridge {name}"), libc::RTM_NEWLINK, CREATE_FLAGS, &link_header(0, 0, 0), |a| {
        a.text(libc::IFLA_IFNAME, name);
        a.u32(libc::IFLA_GROUP, group);
        a.nest(libc::IFLA_LINKINFO, |a| {
            a.text(libc::IFLA_INFO_KIND, "bridge");
            // Disable multicast snooping, because IPv6 neighbour discovery multicasts must reach all bridge ports.
            a.nest(libc::IFLA_INFO_DATA, |a| a.u8(IFLA_BR_MCAST_SNOOPING, 0));
        });
    });
}

/// Adds a bridge port without MAC learning. With `floods_unknown`, it gets packets for unknown MAC addresses.
pub fn attach_to_bridge(batch: &mut Batch, index: u32, bridge: u32, floods_unknown: bool) {
    let action = format!("attach interface index {index} to the bridge with index {bridge}");
    batch.push(action, libc::RTM_SETLINK, 0, &link_header(index, 0, 0), |a| a.u32(libc::IFLA_MASTER, bridge));
    let mut header = link_header(index, 0, 0);
    header[0] = u8::try_from(libc::AF_BRIDGE).expect("a family is one byte");
    let action = format!("configure interface index {index} on its bridge (index {bridge})");
    batch.push(action, libc::RTM_SETLINK, 0, &header, |a| {
        a.nest(libc::IFLA_PROTINFO, |a| {
            a.u8(IFLA_BRPORT_LEARNING, 0);
            a.u8(IFLA_BRPORT_UNICAST_FLOOD, floods_unknown.into());
        });
    });
}

pub fn set_up(batch: &mut Batch, index: u32, up: bool) {
    let flags = if up { IFF_UP } else { 0 };
    let word = if up { "up" } else { "down" };
    let action = format!("set interface index {index} {word}");
    batch.push(action, libc::RTM_SETLINK, 0, &link_header(index, flags, IFF_UP), |_| {});
}

pub fn set_down_if_present(batch: &mut Batch, index: u32) {
    let (action, header) = (format!("set interface index {index} down"), link_header(index, 0, IFF_UP));
    batch.push_tolerating(action, &[libc::ENODEV], libc::RTM_SETLINK, 0, &header, |_| {});
}

/// Sets an interface's group and its human-readable alias (up to 255 bytes).
pub fn set_group_and_alias(batch: &mut Batch, index: u32, group: u32, alias: &str) {
    let action = format!("set the alias of interface index {index} to {alias}");
    batch.push(action, libc::RTM_SETLINK, 0, &link_header(index, 0, 0), |a| {
        a.u32(libc::IFLA_GROUP, group);
        a.text(libc::IFLA_IFALIAS, alias);
    });
}

/// Sets an interface's MAC address. The kernel then deletes the interface's neighbour entries.
pub fn set_mac(batch: &mut Batch, index: u32, mac: Mac) {
    let action = format!("set the MAC address of interface index {index}");
    batch
        .push(action, libc::RTM_SETLINK, 0, &link_header(index, 0, 0), |a| a.bytes(libc::IFLA_ADDRESS, &mac));
}

pub fn set_mtu(batch: &mut Batch, index: u32, mtu: u16) {
    let action = format!("set the MTU of interface index {index} to {mtu}");
    batch
        .push(action, libc::RTM_SETLINK, 0, &link_header(index, 0, 0), |a| a.u32(libc::IFLA_MTU, mtu.into()));
}

/// Changes an interface's IPv4 settings. This avoids /proc, which shows only the calling thread's namespace.
pub fn set_ipv4_settings(batch: &mut Batch, index: u32, settings: &[(Ipv4Setting, u32)]) {
    let action = format!("configure IPv4 on interface index {index}");
    batch.push(action, libc::RTM_SETLINK, 0, &link_header(index, 0, 0), |a| {
        a.nest(libc::IFLA_AF_SPEC, |a| {
            a.nest(family_attribute(libc::AF_INET), |a| {
                a.nest(IFLA_INET_CONF, |a| {
                    for &(setting, value) in settings {
                        a.u32(setting as u16, value);
                    }
                });
            });
        });
    });
}

/// Keeps the kernel from generating an IPv6 address for an interface. Must be sent before the interface goes up.
pub fn disable_ipv6_autoconf(batch: &mut Batch, index: u32) {
    // A kernel without IPv6 rejects the request, and does not need it.
    const NO_IPV6_ERRORS: &[i32] = &[libc::EAFNOSUPPORT, libc::EOPNOTSUPP];
    let action = format!("disable IPv6 autoconfiguration on interface index {index}");
    batch.push_tolerating(action, NO_IPV6_ERRORS, libc::RTM_SETLINK, 0, &link_header(index, 0, 0), |a| {
        a.nest(libc::IFLA_AF_SPEC, |a| {
            a.nest(family_attribute(libc::AF_INET6), |a| {
                a.u8(IFLA_INET6_ADDR_GEN_MODE, IN6_ADDR_GEN_MODE_NONE)
            });
        });
    });
}

fn family_attribute(family: i32) -> u16 {
    u16::try_from(family).expect("an address family is a small number")
}

/// Deletes an interface, if it still exists.
pub fn delete(batch: &mut Batch, index: u32) {
    const NO_DEVICE_ERRORS: &[i32] = &[libc::ENODEV];
    let action = format!("delete interface index {index}");
    batch.push_tolerating(action, NO_DEVICE_ERRORS, libc::RTM_DELLINK, 0, &link_header(index, 0, 0), |_| {});
}

/// Moves an interface to another group, if the interface still exists.
pub fn set_group(batch: &mut Batch, index: u32, group: u32) {
    const NO_DEVICE_ERRORS: &[i32] = &[libc::ENODEV];
    let action = format!("move interface index {index} to link group {group}");
    batch.push_tolerating(action, NO_DEVICE_ERRORS, libc::RTM_SETLINK, 0, &link_header(index, 0, 0), |a| {
        a.u32(libc::IFLA_GROUP, group);
    });
}

/// Deletes all interfaces of a group at once, which takes the kernel no longer than deleting one interface.
pub fn delete_group(batch: &mut Batch, group: u32) {
    const EMPTY_GROUP_ERRORS: &[i32] = &[libc::ENODEV];
    let action = format!("delete the interfaces in link group {group}");
    batch.push_tolerating(action, EMPTY_GROUP_ERRORS, libc::RTM_DELLINK, 0, &link_header(0, 0, 0), |a| {
        a.u32(libc::IFLA_GROUP, group);
    });
}

pub fn list(socket: &mut Socket) -> Result<Vec<Link>, NetlinkError> {
    let mut links = Vec::new();
    socket.dump(
        "list interfaces",
        libc::RTM_GETLINK,
        &link_header(0, 0, 0),
        |_| {},
        |body| {
            links.extend(parse(body));
        },
    )?;
    Ok(links)
}

pub fn find(socket: &mut Socket, name: &str) -> Result<Option<Link>, NetlinkError> {
    get_link(socket, &format!("query interface {name}"), 0, |a| a.text(libc::IFLA_IFNAME, name))
}

pub fn by_index(socket: &mut Socket, index: u32) -> Result<Option<Link>, NetlinkError> {
    get_link(socket, &format!("query interface index {index}"), index, |_| {})
}

fn get_link(
    socket: &mut Socket,
    action: &str,
    index: u32,
    name: impl Fn(&mut Attributes<'_>),
) -> Result<Option<Link>, NetlinkError> {
    let mut found = None;
    let outcome =
        socket.get(action, libc::RTM_GETLINK, &link_header(index, 0, 0), name, |body| found = parse(body));
    match outcome {
        Err(error) if error.errno() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
        Ok(()) => Ok(found),
    }
}

fn parse(body: &[u8]) -> Option<Link> {
    let index = u32::from_ne_bytes(body.get(4..8)?.try_into().ok()?);
    let attributes = body.get(16..)?;
    let find = |kind| Attribute::find(attributes, kind);
    let kind = Attribute::find_path(attributes, &[libc::IFLA_LINKINFO, libc::IFLA_INFO_KIND]);
    let data = Attribute::find_path(attributes, &[libc::IFLA_LINKINFO, libc::IFLA_INFO_DATA]);
    let settings = [libc::IFLA_AF_SPEC, family_attribute(libc::AF_INET), IFLA_INET_CONF];
    let settings = Attribute::find_path(attributes, &settings).unwrap_or_default();
    let is_vxlan = kind.is_some_and(|kind| kind.starts_with(b"vxlan\0"));
    Some(Link {
        index,
        name: find(libc::IFLA_IFNAME)?.text()?.to_owned(),
        group: find(libc::IFLA_GROUP).and_then(Attribute::u32).unwrap_or(0),
        mtu: find(libc::IFLA_MTU).and_then(Attribute::u32).unwrap_or(0),
        mac: find(libc::IFLA_ADDRESS).and_then(|a| a.value.try_into().ok()),
        alias: find(libc::IFLA_IFALIAS).and_then(Attribute::text).map(str::to_owned),
        peer: find(libc::IFLA_LINK).and_then(Attribute::u32),
        vxlan: data.filter(|_| is_vxlan).and_then(parse_vxlan),
        up: u32::from_ne_bytes(body.get(8..12)?.try_into().ok()?) & IFF_UP != 0,
        ipv4_settings: settings
            .as_chunks::<4>()
            .0
            .iter()
            .map(|b| u32::from_ne_bytes([b[0], b[1], b[2], b[3]]))
            .collect(),
    })
}

fn parse_vxlan(data: &[u8]) -> Option<Vxlan> {
    Some(Vxlan {
        vni: Attribute::find(data, IFLA_VXLAN_ID)?.u32()?,
        local: Attribute::find(data, IFLA_VXLAN_LOCAL)
            .and_then(Attribute::address)
            .unwrap_or(Ipv4Addr::UNSPECIFIED),
        port: Attribute::find(data, IFLA_VXLAN_PORT)?.be16()?,
    })
}
