//! A netlink socket that sends batches and reads acknowledgements and dumps.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use libc::{NETLINK_GENERIC, NETLINK_NETFILTER, NETLINK_ROUTE, NETLINK_SOCK_DIAG};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use rustix::buffer::spare_capacity;
use rustix::io::retry_on_intr;
use rustix::net::{RecvFlags, recv};
use thiserror::Error;

use super::intent::{KernelFeature, RequestNeeds};
use super::message::{Attribute, Attributes, Batch, HEADER_LENGTH, messages};
use crate::sys;

/// The kernel responds during the send call, so this timeout only matters on a failing machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel sends dumps in datagrams of at most 32 KiB.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;
/// Batches are split, because each unread acknowledgement takes about 1 KiB of the 208 KiB receive buffer.
const MESSAGES_PER_SEND: usize = 128;
/// The maximum number of attempts for a dump that concurrent changes keep interrupting.
const MAX_DUMP_ATTEMPTS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subsystem {
    Route,
    Netfilter,
    SocketDiagnosis,
    /// Generic netlink, for subsystems without their own netlink protocol.
    Generic,
}

#[derive(Debug, Error)]
pub enum NetlinkError {
    #[error("cannot open a netlink socket to the kernel (type {subsystem:?})")]
    Open { subsystem: Subsystem, source: io::Error },
    #[error("cannot {action}: netlink I/O failed")]
    Io { action: String, source: io::Error },
    #[error("the kernel refused to {action}{}", format_detail(.detail))]
    Rejected { action: String, needs: RequestNeeds, detail: Option<String>, source: io::Error },
    #[error("cannot {action}: the kernel's list kept changing while it was being read")]
    DumpInterrupted { action: String },
}

fn format_detail(detail: &Option<String>) -> String {
    detail.as_ref().map_or_else(String::new, |detail| format!(" ({detail})"))
}

impl NetlinkError {
    fn rejected(action: &str, needs: RequestNeeds, errno: i32, detail: Option<String>) -> Self {
        let source = io::Error::from_raw_os_error(errno);
        Self::Rejected { action: action.to_owned(), needs, detail, source }
    }

    /// Records the kernel feature that a rejected read needs.
    pub(crate) fn with_feature(mut self, feature: Option<KernelFeature>) -> Self {
        if let Self::Rejected { needs, .. } = &mut self {
            needs.feature = feature;
        }
        self
    }

    /// Returns the error number if the kernel rejected the request.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Rejected { source, .. } => source.raw_os_error(),
            Self::Open { .. } | Self::Io { .. } | Self::DumpInterrupted { .. } => None,
        }
    }
}

/// An open netlink socket. It stays in the network namespace in which it was opened, whichever thread uses it.
#[derive(Debug)]
pub struct Socket {
    socket: netlink_sys::Socket,
    port: u32,
    next_sequence: u32,
}

/// The kind of a message from the kernel: an acknowledgement, an error, the end of a dump, or data.
enum Response {
    Acknowledged,
    Rejected { errno: i32, detail: Option<String> },
    Done,
    Data,
}

/// Opens a socket and binds it, so that the kernel can respond.
pub(super) fn open(subsystem: Subsystem) -> io::Result<netlink_sys::Socket> {
    let protocol = match subsystem {
        Subsystem::Route => NETLINK_ROUTE,
        Subsystem::Netfilter => NETLINK_NETFILTER,
        Subsystem::SocketDiagnosis => NETLINK_SOCK_DIAG,
        Subsystem::Generic => NETLINK_GENERIC,
    };
    let socket = netlink_sys::Socket::new(protocol)?;
    socket.bind_auto()?;
    Ok(socket)
}

pub(super) fn receive_datagram(socket: &netlink_sys::Socket, flags: RecvFlags) -> io::Result<Vec<u8>> {
    let mut buffer = Vec::with_capacity(RECEIVE_BUFFER_BYTES);
    retry_on_intr(|| recv(socket, spare_capacity(&mut buffer), flags))?;
    Ok(buffer)
}

impl Socket {
    /// Opens a socket in the calling thread's network namespace.
    pub fn open(subsystem: Subsystem) -> Result<Self, NetlinkError> {
        open(subsystem).and_then(Self::init).map_err(|source| NetlinkError::Open { subsystem, source })
    }

    /// Adopts the socket of an exited process. Returns `None` if it is not in the calling thread's network namespace.
    pub fn adopt(subsystem: Subsystem, socket: OwnedFd) -> Result<Option<Self>, NetlinkError> {
        let adopt = || {
            if sys::netns_cookie(socket.as_fd())? != sys::netns_cookie(open(subsystem)?.as_fd())? {
                return Ok(None);
            }
            let socket = netlink_sys::Socket::from(socket);
            discard_responses(&socket)?;
            Self::init(socket).map(Some)
        };
        adopt().map_err(|source| NetlinkError::Open { subsystem, source })
    }

    fn init(socket: netlink_sys::Socket) -> io::Result<Self> {
        socket.set_cap_ack(true)?;
        socket.set_ext_ack(true)?;
        let limit = TimeVal::new(RESPONSE_TIMEOUT.as_secs().cast_signed(), 0);
        setsockopt(&socket, sockopt::ReceiveTimeout, &limit)?;
        let port = socket.local_addr()?.port_number();
        Ok(Self { socket, port, next_sequence: 1 })
    }

    /// Returns the port ID, which identifies this socket in the kernel's notifications.
    pub const fn port(&self) -> u32 {
        self.port
    }

    /// Sends all of the independent messages, reads every acknowledgement, and returns the first rejection.
    pub fn execute(&mut self, mut batch: Batch) -> Result<(), NetlinkError> {
        self.grow_send_buffer(&batch);
        let mut result = Ok(());
        let total = batch.messages.len();
        for start in (0..total).step_by(MESSAGES_PER_SEND) {
            let end = (start + MESSAGES_PER_SEND).min(total);
            let first = self.assign_sequence(&mut batch, start..end, libc::NLM_F_ACK);
            let until = batch.messages.get(end).map_or(batch.bytes.len(), |part| part.offset);
            self.send(&batch.bytes[batch.messages[start].offset..until], &batch.messages[start].action)?;
            let outcome = self.read_acknowledgements(&batch, start, first, end - start);
            result = result.and(outcome);
        }
        result
    }

    /// Enlarges the send buffer if necessary. With many nodes, a batch exceeds the default size.
    fn grow_send_buffer(&self, batch: &Batch) {
        let needed = batch.bytes.len().saturating_mul(2);
        if needed > 128 * 1024 {
            let _ = setsockopt(&self.socket, sockopt::SndBufForce, &needed);
        }
    }

    /// Sends a transaction, which the kernel applies atomically. The last message is acknowledged after all errors.
    pub fn transact(&mut self, mut batch: Batch) -> Result<(), NetlinkError> {
        let total = batch.messages.len();
        // Request an acknowledgement only for the second-to-last message, because the last is the batch's end marker.
        let first = self.assign_sequence(&mut batch, 0..total, 0);
        let last = total.checked_sub(2).expect("a transaction has a begin, an end and something between");
        set_flag(&mut batch.bytes, batch.messages[last].offset, libc::NLM_F_ACK);
        self.grow_send_buffer(&batch);
        self.send(&batch.bytes, &batch.messages[last].action)?;
        let mut result = Ok(());
        let mut finished = false;
        while !finished {
            self.receive(&batch.messages[last].action, |sequence, response, _| {
                let index = sequence.wrapping_sub(first) as usize;
                let Some(part) = batch.messages.get(index) else { return };
                if let Response::Rejected { errno, detail } = response
                    && result.is_ok()
                {
                    result = Err(NetlinkError::rejected(&part.action, part.needs, errno, detail));
                }
                // If the begin marker is rejected, no further response follows.
                finished |= index == last || index == 0;
            })?;
        }
        result
    }

    /// Requests a list of objects. `each` receives the body of every message (fixed header and attributes).
    pub fn dump(
        &mut self,
        action: &str,
        kind: u16,
        header: &[u8],
        body: impl Fn(&mut Attributes<'_>),
        each: impl FnMut(&[u8]),
    ) -> Result<(), NetlinkError> {
        self.request(action, kind, libc::NLM_F_DUMP, header, body, each)
    }

    /// Like [`Self::dump`], but requests a single object.
    pub fn get(
        &mut self,
        action: &str,
        kind: u16,
        header: &[u8],
        body: impl Fn(&mut Attributes<'_>),
        each: impl FnMut(&[u8]),
    ) -> Result<(), NetlinkError> {
        self.request(action, kind, libc::NLM_F_ACK, header, body, each)
    }

    fn request(
        &mut self,
        action: &str,
        kind: u16,
        flags: i32,
        header: &[u8],
        body: impl Fn(&mut Attributes<'_>),
        mut each: impl FnMut(&[u8]),
    ) -> Result<(), NetlinkError> {
        for _ in 0..MAX_DUMP_ATTEMPTS {
            let mut batch = Batch::new();
            batch.push(action, kind, flags, header, &body);
            let first = self.assign_sequence(&mut batch, 0..1, 0);
            self.send(&batch.bytes, action)?;
            let mut bodies = Vec::new();
            let mut end = None;
            let mut interrupted = false;
            while end.is_none() {
                self.receive(action, |sequence, response, message| {
                    if sequence != first {
                        return;
                    }
                    interrupted |= message_flags(message) & DUMP_INTERRUPTED != 0;
                    match response {
                        Response::Data => bodies.push(message[HEADER_LENGTH..].to_vec()),
                        Response::Done | Response::Acknowledged => end = Some(Ok(())),
                        Response::Rejected { errno, detail } => {
                            let needs = RequestNeeds::default();
                            end = Some(Err(NetlinkError::rejected(action, needs, errno, detail)));
                        }
                    }
                })?;
            }
            end.unwrap_or(Ok(()))?;
            if !interrupted {
                bodies.iter().for_each(|body| each(body));
                return Ok(());
            }
        }
        Err(NetlinkError::DumpInterrupted { action: action.to_owned() })
    }

    /// Assigns sequence numbers and `flags` to a range of the batch's messages. Returns the first number.
    fn assign_sequence(&mut self, batch: &mut Batch, range: std::ops::Range<usize>, flags: i32) -> u32 {
        let count = u32::try_from(range.len()).expect("a batch has fewer than 2^32 messages");
        let first = self.next_sequence;
        self.next_sequence = first.wrapping_add(count);
        for (sequence, part) in (0..count).zip(&batch.messages[range]) {
            let at = part.offset + 8;
            batch.bytes[at..at + 4].copy_from_slice(&first.wrapping_add(sequence).to_ne_bytes());
            if flags != 0 {
                set_flag(&mut batch.bytes, part.offset, flags);
            }
        }
        first
    }

    fn send(&self, bytes: &[u8], action: &str) -> Result<(), NetlinkError> {
        match self.socket.send(bytes, 0) {
            Ok(_) => Ok(()),
            Err(source) => Err(NetlinkError::Io { action: action.to_owned(), source }),
        }
    }

    fn read_acknowledgements(
        &self,
        batch: &Batch,
        start: usize,
        first: u32,
        count: usize,
    ) -> Result<(), NetlinkError> {
        let mut result = Ok(());
        let mut missing = count;
        while missing > 0 {
            self.receive(&batch.messages[start].action, |sequence, response, _| {
                let index = sequence.wrapping_sub(first) as usize;
                if index >= count {
                    return;
                }
                let part = &batch.messages[start + index];
                match response {
                    Response::Rejected { errno, detail }
                        if result.is_ok() && !part.tolerated_errors.contains(&errno) =>
                    {
                        result = Err(NetlinkError::rejected(&part.action, part.needs, errno, detail));
                    }
                    Response::Acknowledged | Response::Rejected { .. } | Response::Done => {}
                    Response::Data => return,
                }
                missing = missing.saturating_sub(1);
            })?;
        }
        result
    }

    /// Reads one datagram, and calls `each` with every message's sequence number, meaning and bytes.
    fn receive(&self, action: &str, mut each: impl FnMut(u32, Response, &[u8])) -> Result<(), NetlinkError> {
        let buffer = receive_datagram(&self.socket, RecvFlags::empty())
            .map_err(|source| NetlinkError::Io { action: action.to_owned(), source })?;
        for message in messages(&buffer) {
            let sequence = u32::from_ne_bytes([message[8], message[9], message[10], message[11]]);
            each(sequence, Response::from_message(message), message);
        }
        Ok(())
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Discards responses that a killed process left unread, which would be mistaken for responses to new requests.
fn discard_responses(socket: &netlink_sys::Socket) -> io::Result<()> {
    loop {
        match receive_datagram(socket, RecvFlags::DONTWAIT) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            // The buffer has overflowed. The kernel reports this only once.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
            Err(error) => return Err(error),
        }
    }
}

const DUMP_INTERRUPTED: i32 = libc::NLM_F_DUMP_INTR;
/// The flag for an error response that repeats only the request's header.
const NLM_F_CAPPED: i32 = 0x100;
/// The flag for an error response with attributes that explain the error.
const NLM_F_ACK_TLVS: i32 = 0x200;
/// The attribute with the error's explanatory text.
const NLMSGERR_ATTR_MSG: u16 = 1;

impl Response {
    fn from_message(message: &[u8]) -> Self {
        let kind = i32::from(u16::from_ne_bytes([message[4], message[5]]));
        let body = &message[HEADER_LENGTH..];
        let status = body.get(..4).map_or(0, |b| i32::from_ne_bytes([b[0], b[1], b[2], b[3]]));
        match kind {
            libc::NLMSG_DONE if status < 0 => Self::Rejected { errno: -status, detail: None },
            libc::NLMSG_DONE => Self::Done,
            libc::NLMSG_ERROR if status == 0 => Self::Acknowledged,
            libc::NLMSG_ERROR => Self::Rejected { errno: -status, detail: error_detail(message) },
            _ => Self::Data,
        }
    }
}

fn error_detail(message: &[u8]) -> Option<String> {
    let flags = message_flags(message);
    if flags & NLM_F_ACK_TLVS == 0 {
        return None;
    }
    let error = message.get(HEADER_LENGTH + 4..)?;
    let repeated = u32::from_ne_bytes(error.get(..4)?.try_into().ok()?) as usize;
    let skip = if flags & NLM_F_CAPPED == 0 { repeated } else { HEADER_LENGTH };
    let text = Attribute::find(error.get(skip.next_multiple_of(4)..)?, NLMSGERR_ATTR_MSG)?.text()?;
    Some(text.to_owned())
}

fn message_flags(message: &[u8]) -> i32 {
    i32::from(u16::from_ne_bytes([message[6], message[7]]))
}

fn set_flag(bytes: &mut [u8], message: usize, flags: i32) {
    let at = message + 6;
    let old = u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
    let new = old | u16::try_from(flags).expect("netlink flags have 16 bits");
    bytes[at..at + 2].copy_from_slice(&new.to_ne_bytes());
}
