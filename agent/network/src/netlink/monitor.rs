//! Receives the kernel's change notifications, each with the socket that caused the change.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::net::RecvFlags;

use super::message::{HEADER_LENGTH, messages};
use super::socket::{open, receive_datagram};
use super::{NetlinkError, Subsystem};

/// Receives notifications about changes in the network namespace in which it was opened.
#[derive(Debug)]
pub struct Monitor {
    socket: netlink_sys::Socket,
}

#[derive(Debug, Clone, Copy)]
pub struct Notification<'a> {
    /// The netlink message type.
    pub kind: u16,
    /// The port ID of the socket that requested the change, or 0 if the kernel made the change itself.
    pub sender_port: u32,
    /// The fixed header and the attributes.
    pub body: &'a [u8],
}

impl Monitor {
    pub fn open(subsystem: Subsystem, groups: &[u32]) -> Result<Self, NetlinkError> {
        let subscribe = || {
            let socket = open(subsystem)?;
            socket.set_nonblocking(true)?;
            groups.iter().try_for_each(|&group| socket.add_membership(group))?;
            Ok(socket)
        };
        match subscribe() {
            Ok(socket) => Ok(Self { socket }),
            Err(source) => Err(NetlinkError::Open { subsystem, source }),
        }
    }

    /// Reads all pending notifications. Returns whether `matters` accepted one, or whether some were lost.
    pub fn drain_changes(&self, mut matters: impl FnMut(Notification<'_>) -> bool) -> bool {
        let mut found = false;
        loop {
            let buffer = match receive_datagram(&self.socket, RecvFlags::empty()) {
                Ok(buffer) => buffer,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return found,
                // The buffer overflowed and notifications were lost. Other errors also count as a change, which is
                // harmless.
                Err(_) => return true,
            };
            found |= messages(&buffer).any(|message| {
                matters(Notification {
                    kind: u16::from_ne_bytes([message[4], message[5]]),
                    sender_port: u32::from_ne_bytes([message[12], message[13], message[14], message[15]]),
                    body: &message[HEADER_LENGTH..],
                })
            });
        }
    }
}

impl AsFd for Monitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
