//! Opens, maintains and closes the node's WireGuard tunnels.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};

use swarm_model::{ClusterEncryption, TunnelKey};

use super::NodeNetwork;
use super::network::WireguardState;
use super::tunnel::TUNNEL_OVERHEAD;
use crate::overlay::Underlay;
use crate::tunnels::{self, TunnelError, WireguardTunnels};

impl NodeNetwork {
    /// Creates a namespace for [`Self::open_tunnels`], which the caller must keep alive. Also returns whether the
    /// kernel has WireGuard. If not, a userspace process must serve [`crate::tunnels::WIREGUARD_INTERFACES`].
    pub fn create_tunnel_namespace(&self) -> Result<(OwnedFd, bool), TunnelError> {
        tunnels::create_namespace(&mut self.state.lock().route_socket)
    }

    /// Routes encrypted networks through the WireGuard tunnels in `netns`. Returns whether they use kernel WireGuard.
    pub fn open_tunnels(&self, netns: OwnedFd) -> Result<bool, TunnelError> {
        let mut wireguard = self.wireguard.lock();
        let (parameters, mtu) = {
            let state = self.state.lock();
            (state.tunnel.parameters, state.tunnel.mtu + TUNNEL_OVERHEAD - tunnels::WIREGUARD_OVERHEAD)
        };
        let port = parameters.vxlan_port.wrapping_add(1);
        let tunnel_params = tunnels::TunnelParams {
            plan: parameters.address_plan,
            node_index: parameters.node_index,
            port,
            mtu,
        };
        let mut tunnels = WireguardTunnels::open(netns, tunnel_params)?;
        wireguard.peer_config.iter().for_each(|latest| tunnels.set_peers(latest));
        let is_new = !tunnels.has_keys();
        self.create_encrypted_link(&tunnels, is_new)?;
        wireguard.endpoints = tunnels.endpoints()?;
        let underlay = Underlay {
            route_socket: tunnels.open_route_socket()?,
            local_address: Ipv4Addr::UNSPECIFIED,
            mtu: tunnels.mtu() - TUNNEL_OVERHEAD,
            nodes: wireguard.endpoints.clone(),
        };
        self.overlays.lock().set_encrypted_underlay(underlay, is_new)?;
        let uses_kernel = tunnels.uses_kernel();
        wireguard.tunnels = Some(tunnels);
        Ok(uses_kernel)
    }

    /// Creates the interface that carries this node's unencrypted tunnels through the WireGuard tunnels.
    fn create_encrypted_link(&self, tunnels: &WireguardTunnels, is_new: bool) -> Result<(), TunnelError> {
        let mtu = tunnels.mtu() - TUNNEL_OVERHEAD;
        Ok(self.state.lock().open_encrypted_link(
            &mut tunnels.open_route_socket()?,
            self.host_netns.as_fd(),
            mtu,
            is_new,
        )?)
    }

    /// Rotates keys and updates peers. Call it every second. Returns the keys, oldest first, or `None` without tunnels.
    pub fn maintain_tunnels(&self) -> Result<Option<Vec<TunnelKey>>, TunnelError> {
        let mut wireguard = self.wireguard.lock();
        let WireguardState { tunnels: Some(tunnels), endpoints: latest, .. } = &mut *wireguard else {
            return Ok(None);
        };
        let keys = tunnels.maintain()?;
        if self.state.lock().encrypted_link.interface.is_none() {
            self.create_encrypted_link(tunnels, false)?;
        }
        let endpoints = tunnels.endpoints()?;
        if *latest != endpoints {
            latest.clone_from(&endpoints);
            self.overlays.lock().set_encrypted_nodes(endpoints)?;
        }
        if let Some(session_peers) = tunnels.session_peers() {
            self.state.lock().set_session_peers(session_peers.clone())?;
            self.sync_tunnel_endpoints()?;
        }
        Ok(Some(keys))
    }

    pub fn set_nat(&self, config: tunnels::NatConfig) {
        if let Some(tunnels) = &mut self.wireguard.lock().tunnels {
            tunnels.set_nat(config);
        }
    }

    /// Returns the nodes that still get unencrypted traffic, or `None` unless cluster-wide encryption is starting.
    pub fn unencrypted_peers(&self) -> Option<BTreeSet<u16>> {
        self.state.lock().unencrypted_peers()
    }

    /// Whether cluster-wide encryption is starting or on, so that all networks need the WireGuard tunnels.
    pub fn encrypts_everything(&self) -> bool {
        self.state.lock().tunnel.parameters.encryption != ClusterEncryption::Off
    }

    /// Closes the WireGuard tunnels once no network needs encryption.
    pub fn close_tunnels(&self) -> Result<(), TunnelError> {
        self.wireguard.lock().tunnels = None;
        self.overlays.lock().close_encrypted_underlay();
        Ok(self.state.lock().close_encrypted_link()?)
    }
}
