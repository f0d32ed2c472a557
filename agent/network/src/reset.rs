//! Ends TCP connections from outside their processes. Deleting a conntrack entry would not wake a blocked reader.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};

use crate::netlink::{Attribute, Batch, IpFamily, NetlinkError, Socket};

// Constants and offsets from linux/inet_diag.h, linux/sock_diag.h and linux/tcp.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_INFO: u16 = 2;
const MESSAGE_BYTES: usize = 72;
const LAST_DATA_RECEIVED_OFFSET: usize = 52;
const TCP: u8 = 6;
const SYN_SENT: u8 = 2;
/// Established, connecting, and the three states in which only one side has closed.
const OPEN_STATES: u32 = 1 << 1 | 1 << SYN_SENT | 1 << 4 | 1 << 5 | 1 << 8;

/// Ports, addresses, interface and cookie.
type SocketId = [u8; 48];

pub struct TcpSocket {
    family: IpFamily,
    id: SocketId,
    pub local_port: u16,
    /// Has the last four bytes of an IPv6 address.
    pub peer: SocketAddrV4,
    pub activity: Activity,
}

#[derive(Clone, Copy)]
pub enum Activity {
    Connecting {
        has_retried: bool,
    },
    /// The time since the last data arrived, or since the handshake.
    Silent(Duration),
}

/// Lists the open TCP sockets of the namespace of `diagnosis`.
pub fn open_sockets(diagnosis: &mut Socket) -> Result<Vec<TcpSocket>, NetlinkError> {
    let mut found = Vec::new();
    for family in [IpFamily::V4, IpFamily::V6] {
        let each = |body: &[u8]| found.extend(parse(family, body));
        match diagnosis.dump(
            "list TCP connections",
            SOCK_DIAG_BY_FAMILY,
            &request(family, &[0; _]),
            |_| {},
            each,
        ) {
            Err(error) if error.errno() == Some(libc::ENOENT) => {}
            result => result?,
        }
    }
    Ok(found)
}

/// Makes every current and later call on the sockets fail.
pub fn abort(diagnosis: &mut Socket, sockets: &[TcpSocket]) -> Result<(), NetlinkError> {
    let (mut batch, action) = (Batch::new(), "abort a TCP connection (CONFIG_INET_DIAG_DESTROY)");
    for socket in sockets {
        batch.push_tolerating(
            action,
            &[libc::ENOENT, libc::ESTALE],
            SOCK_DESTROY,
            0,
            &request(socket.family, &socket.id),
            |_| {},
        );
    }
    diagnosis.execute(batch)
}

fn request(family: IpFamily, id: &SocketId) -> Vec<u8> {
    [&[family as u8, TCP, 1 << (INET_DIAG_INFO - 1), 0], &OPEN_STATES.to_ne_bytes()[..], id].concat()
}

fn parse(family: IpFamily, body: &[u8]) -> Option<TcpSocket> {
    let ([_, state, _, retries], rest) = body.split_first_chunk()?;
    let id: SocketId = *rest.first_chunk()?;
    let address: [u8; 4] = *id[if family == IpFamily::V4 { 20 } else { 32 }..].first_chunk()?;
    let info = Attribute::find(body.get(MESSAGE_BYTES..)?, INET_DIAG_INFO)?.value;
    let silent_ms = u32::from_ne_bytes(*info.get(LAST_DATA_RECEIVED_OFFSET..)?.first_chunk()?);
    Some(TcpSocket {
        family,
        id,
        local_port: u16::from_be_bytes([id[0], id[1]]),
        peer: SocketAddrV4::new(address.into(), u16::from_be_bytes([id[2], id[3]])),
        activity: match *state {
            SYN_SENT => Activity::Connecting { has_retried: *retries > 0 },
            _ => Activity::Silent(Duration::from_millis(silent_ms.into())),
        },
    })
}

/// Resets the connection of a client on another machine, after its conntrack entry was deleted.
///
/// A reset needs the exact sequence number, which is unknown here. But the client answers a segment outside its window with
/// an acknowledgement that has the number, and this kernel answers that with a reset, because it has no such socket.
pub fn provoke_reset(local: SocketAddr, client: SocketAddr) -> io::Result<()> {
    const HEADER_LENGTH_AND_ACK: [u8; 2] = [5 << 4, 0x10];
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::TCP))?;
    rustix::net::bind(&socket, &SocketAddr::new(local.ip(), 0))?;
    let mut segment = [
        local.port().to_be_bytes(),
        client.port().to_be_bytes(),
        [0; 2],
        [0, 1],
        [0; 2],
        [0, 1],
        HEADER_LENGTH_AND_ACK,
        [1, 0],
        [0; 2],
        [0; 2],
    ];
    segment[8] = checksum([local.ip(), client.ip()], &segment).to_be_bytes();
    rustix::net::sendto(
        &socket,
        segment.as_flattened(),
        SendFlags::DONTWAIT,
        &SocketAddr::new(client.ip(), 0),
    )?;
    Ok(())
}

/// The pseudo-headers of IPv4 and IPv6 add the same words: the addresses, the protocol and the length.
fn checksum(addresses: [IpAddr; 2], segment: &[[u8; 2]; 10]) -> u16 {
    let addresses = addresses.into_iter().flat_map(|address| match address {
        IpAddr::V4(address) => address.to_ipv6_compatible().segments(),
        IpAddr::V6(address) => address.segments(),
    });
    let words = addresses.chain([TCP.into(), 20]).chain(segment.map(u16::from_be_bytes));
    !words.fold(0, |sum: u16, word| {
        let (sum, has_carry) = sum.overflowing_add(word);
        sum + u16::from(has_carry)
    })
}
