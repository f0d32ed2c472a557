//! The socket that a node's firewall tables belong to.
//!
//! A flush of the machine's rules leaves out what belongs to a socket, however often the process behind it changes. So this
//! one is opened once, somebody holds a copy of it while no daemon runs, and the next daemon goes on with that.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use crate::OpenError;
use crate::netlink::{NetlinkError, Socket, Subsystem};
use crate::nft::{Ownership, can_last};

/// Through which a node changes its firewall. Whoever has a copy can change the node's tables, and nobody else can.
#[derive(Debug)]
pub struct FirewallSocket {
    socket: Socket,
    is_held: bool,
}

impl FirewallSocket {
    /// A new one, of the calling thread's network namespace.
    pub fn open() -> Result<Self, OpenError> {
        Ok(Self { socket: Socket::open(Subsystem::Netfilter)?, is_held: false })
    }

    /// Goes on with a copy that was held while its last user ended. `None`: it is of another network namespace than the
    /// calling thread.
    pub fn take_back(copy: OwnedFd) -> Result<Option<Self>, OpenError> {
        let socket = Socket::take_over(Subsystem::Netfilter, copy)?;
        Ok(socket.map(|socket| Self { socket, is_held: true }))
    }

    /// Another process holds a copy from now on, and outlives this one.
    #[must_use]
    pub fn held(self) -> Self {
        Self { is_held: true, ..self }
    }

    /// The best protection for tables that have to stay when this process is killed. `lasting`: see
    /// [`NodeNetworkConfig::lasting_tables`](crate::NodeNetworkConfig::lasting_tables).
    pub(crate) fn protection(&mut self, lasting: bool) -> Result<Ownership, NetlinkError> {
        if lasting && can_last(&mut self.socket)? {
            return Ok(Ownership::Lasting);
        }
        Ok(if self.is_held { Ownership::Bound } else { Ownership::Shared })
    }

    pub(crate) fn socket(&mut self) -> &mut Socket {
        &mut self.socket
    }

    pub(crate) fn into_socket(self) -> Socket {
        self.socket
    }
}

impl AsFd for FirewallSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
