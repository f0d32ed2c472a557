//! Tells a dead peer from a slow link (docs/internals/adr/0047).
//!
//! HTTP/2 pings make a live peer send something, but on a slow link they wait behind data. A connection therefore fails
//! when no byte moves, not when a ping is late.

use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

use crate::tcp_info::TcpInfo;

pub const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Ends only a connection whose peer keeps sending, but ignores pings.
pub const PING_TIMEOUT: Duration = Duration::from_mins(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const SLOW_SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// A link is slow if packets wait in queues for this long. Delayed acknowledgements cause at most 200 ms.
const SLOW_QUEUE_DELAY: Duration = Duration::from_millis(300);
/// A ping and a heartbeat take no more segments than this. The kernel of a frozen process acknowledges those too.
const IDLE_SEGMENTS: u32 = 2;
/// Ten minutes of checks.
const SLOW_CHECKS: u32 = 1_200;
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// When a connection that this process opened was last found to be slow. All connections share the host's link.
static LAST_SLOW: LazyLock<watch::Sender<Option<Instant>>> = LazyLock::new(watch::Sender::default);

/// Changes every few seconds while the link to a manager is slow.
pub fn slow_link_reports() -> watch::Receiver<Option<Instant>> {
    LAST_SLOW.subscribe()
}

/// Whether the link to a manager was slow in the last minute.
pub fn was_link_slow() -> bool {
    LAST_SLOW.borrow().is_some_and(|at| at.elapsed() < SLOW_SILENCE_TIMEOUT)
}

/// Counts checks instead of time, so that a pause of this process is not blamed on the peer.
#[derive(Debug, Default)]
struct Liveness {
    silent_checks: u32,
    fastest_round_trip: Option<Duration>,
    is_slow: bool,
    /// The number of checks for which the longer timeout still applies.
    slow_checks: u32,
}

impl Liveness {
    /// Returns whether the peer may still be alive.
    fn check(&mut self, info: Option<TcpInfo>) -> bool {
        self.silent_checks += 1;
        if let Some(info) = info {
            let fastest = *self
                .fastest_round_trip
                .insert(info.round_trip.min(self.fastest_round_trip.unwrap_or(Duration::MAX)));
            // The estimate starts at the time of the handshake, which may include a wait for ARP, and falls only slowly.
            let is_settling = info.round_trip == fastest && info.min_round_trip < SLOW_QUEUE_DELAY / 4;
            // The deviation reacts first. It starts at half of the round-trip time, also on a long but fast link.
            self.is_slow = !is_settling
                && info.round_trip > SLOW_QUEUE_DELAY / 4
                && info.round_trip + info.deviation * 4
                    > fastest.min(SLOW_QUEUE_DELAY) * 3 + SLOW_QUEUE_DELAY;
            if info.unacknowledged_segments > IDLE_SEGMENTS && info.since_acknowledgement < CHECK_INTERVAL {
                self.silent_checks = 0;
            }
        }
        self.slow_checks =
            if self.is_slow || info.is_none() { SLOW_CHECKS } else { self.slow_checks.saturating_sub(1) };
        CHECK_INTERVAL * self.silent_checks
            <= if self.slow_checks > 0 { SLOW_SILENCE_TIMEOUT } else { SILENCE_TIMEOUT }
    }
}

/// A TCP stream that fails when its peer is dead, once [`Self::watch`] was called.
#[derive(Debug)]
pub struct WatchedStream {
    stream: TcpStream,
    is_outgoing: bool,
    next_check: Option<Pin<Box<Sleep>>>,
    liveness: Liveness,
    is_write_blocked: bool,
}

impl WatchedStream {
    pub(crate) fn accepted(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            is_outgoing: false,
            next_check: None,
            liveness: Liveness::default(),
            is_write_blocked: false,
        })
    }

    pub(crate) async fn connect(address: &str) -> io::Result<Self> {
        Ok(Self { is_outgoing: true, ..Self::accepted(TcpStream::connect(address).await?)? })
    }

    pub(crate) fn peer_address(&self) -> io::Result<std::net::SocketAddr> {
        self.stream.peer_addr()
    }

    /// The caller must send a ping after [`PING_INTERVAL`] without data.
    pub(crate) fn watch(&mut self) {
        self.liveness.slow_checks = if self.is_outgoing && was_link_slow() { SLOW_CHECKS } else { 0 };
        self.liveness.check(TcpInfo::read(&self.stream));
        self.next_check = Some(Box::pin(sleep(CHECK_INTERVAL)));
    }

    fn poll_failure<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        while let Some(timer) = &mut self.next_check
            && timer.as_mut().poll(context).is_ready()
        {
            timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            if !self.liveness.check(TcpInfo::read(&self.stream)) {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "keep-alive timed out")));
            }
            if self.is_outgoing
                && self.liveness.is_slow
                && LAST_SLOW.borrow().is_none_or(|at| at.elapsed() > REPORT_INTERVAL)
            {
                LAST_SLOW.send_replace(Some(Instant::now()));
            }
        }
        Poll::Pending
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(context, buffer) else {
            return self.poll_failure(context);
        };
        self.liveness.silent_checks = 0;
        Poll::Ready(result)
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        if std::mem::replace(&mut self.is_write_blocked, written.is_pending()) && written.is_ready() {
            self.liveness.silent_checks = 0;
        }
        if written.is_ready() { written } else { self.poll_failure(context) }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_handshake_is_no_slow_link() {
        let (mut liveness, millis) = (Liveness::default(), Duration::from_millis);
        for (round_trip, is_slow) in [(700, false), (700, false), (540, false), (310, false), (600, true)] {
            let (round_trip, deviation, min_round_trip) = (millis(round_trip), millis(400), millis(1));
            liveness.check(Some(TcpInfo { round_trip, deviation, min_round_trip, ..TcpInfo::default() }));
            assert_eq!(liveness.is_slow, is_slow, "{round_trip:?}");
        }
    }

    #[test]
    fn only_queueing_or_acknowledged_data_extends_the_wait_for_a_silent_peer() {
        // The first and the current round trip, its deviation, the segments in flight, the last acknowledgement.
        for (case, [first, round_trip, deviation, segments, since], seconds) in [
            ("dead host", [1, 1, 1, 40, 3_000], 5),
            ("frozen process", [1, 40, 20, 1, 10], 5),
            ("one late packet", [1, 63, 125, 1, 3_000], 5),
            ("distant host", [200, 200, 100, 1, 3_000], 5),
            ("queue that fills", [20, 100, 160, 0, 3_000], 60),
            ("queue that was always full", [2_000, 2_000, 10, 0, 3_000], 60),
            ("upload without a queue", [1, 1, 1, 10, 20], 500),
        ] {
            let millis = |it: u32| Duration::from_millis(it.into());
            let info = TcpInfo {
                round_trip: millis(round_trip),
                deviation: millis(deviation),
                min_round_trip: millis(first),
                unacknowledged_segments: segments,
                since_acknowledgement: millis(since),
            };
            let mut liveness = Liveness { fastest_round_trip: Some(millis(first)), ..Liveness::default() };
            assert_eq!((0..1_000).take_while(|_| liveness.check(Some(info))).count() / 2, seconds, "{case}");
        }
    }
}
