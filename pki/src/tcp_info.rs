//! The kernel's view of a TCP connection.

use std::time::Duration;

use tokio::net::TcpStream;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TcpInfo {
    /// The smoothed round-trip time, and its mean deviation.
    pub round_trip: Duration,
    pub deviation: Duration,
    /// The shortest recent round trip of a single packet.
    pub min_round_trip: Duration,
    pub unacknowledged_segments: u32,
    pub since_acknowledgement: Duration,
}

impl TcpInfo {
    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "no dependency wraps TCP_INFO")]
    pub fn read(stream: &TcpStream) -> Option<Self> {
        let socket = std::os::fd::AsRawFd::as_raw_fd(stream);
        // SAFETY: The struct consists of integers, for which zero is valid.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = libc::socklen_t::try_from(size_of_val(&info)).ok()?;
        // SAFETY: The socket is open, and the kernel writes at most `length` bytes to `info`.
        let result = unsafe {
            libc::getsockopt(
                socket,
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        (result == 0).then(|| Self {
            round_trip: Duration::from_micros(info.tcpi_rtt.into()),
            deviation: Duration::from_micros(info.tcpi_rttvar.into()),
            min_round_trip: Duration::from_micros(info.tcpi_min_rtt.into()),
            unacknowledged_segments: info.tcpi_unacked,
            since_acknowledgement: Duration::from_millis(info.tcpi_last_ack_recv.into()),
        })
    }

    #[cfg(not(target_os = "linux"))]
    pub fn read(_: &TcpStream) -> Option<Self> {
        None
    }
}
