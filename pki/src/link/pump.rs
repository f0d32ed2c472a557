//! One end of a link. It keeps what it has sent until the peer's application has taken it, and sends that again on a new
//! connection. The peer is authenticated, but its numbers are checked.
//!
//! A frame has the number of bytes taken (u64), the position of its data (u64), their length (u32) and the data.

use std::io;
use std::time::{Duration, SystemTime};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::Transport;

const HEADER_BYTES: usize = 20;
/// The frame that ends a link, or refuses to resume one.
pub const CLOSE: [u8; HEADER_BYTES] = [0xff; HEADER_BYTES];
const FRAME_BYTES: usize = 64 << 10;
/// The limit for bytes in flight. It allows 40 MB/s at 100 ms.
const WINDOW_BYTES: usize = 4 << 20;
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Ticks are counted instead of time, so that a pause of this process is not blamed on the peer.
const MAX_SILENT_TICKS: u32 = 12;
const LAST_DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Pump {
    application: DuplexStream,
    buffers: Buffers,
    pub received_at: watch::Sender<Instant>,
    pub silence: Silence,
}

/// Measured by the wall clock, which also runs while a laptop sleeps.
#[derive(Default)]
pub struct Silence {
    since: Option<SystemTime>,
    longest: Duration,
}

impl Silence {
    /// Returns the longest silence so far.
    pub fn end(&mut self) -> Duration {
        let length = self.since.replace(SystemTime::now()).and_then(|it| it.elapsed().ok());
        self.longest = self.longest.max(length.unwrap_or_default());
        self.longest
    }
}

#[derive(Default)]
struct Buffers {
    /// The application's bytes from position `acknowledged` on.
    outgoing: BytesMut,
    acknowledged: u64,
    /// The peer's bytes from position `taken` on.
    incoming: BytesMut,
    taken: u64,
    is_application_closed: bool,
}

/// Whether the error means that the peer has closed the connection, as opposed to being out of reach.
pub fn is_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, InvalidData, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | InvalidData | UnexpectedEof)
}

impl Pump {
    /// Also returns the application's end.
    pub fn new() -> (Self, DuplexStream) {
        let (application, theirs) = tokio::io::duplex(4 * FRAME_BYTES);
        (
            Self {
                application,
                buffers: Buffers::default(),
                silence: Silence::default(),
                received_at: watch::Sender::new(Instant::now()),
            },
            theirs,
        )
    }

    /// Carries the link until one end closes it, or the connection fails. It can be cancelled at any point.
    pub async fn run(&mut self, transport: &mut Transport) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(transport);
        let (mut from_application, mut to_application) = tokio::io::split(&mut self.application);
        let (state, mut received, mut frames) = (&mut self.buffers, BytesMut::new(), BytesMut::new());
        let (mut position, mut reported, mut silent_ticks) = (0, 0, 0);
        let (mut is_heartbeat_due, mut is_flushed, mut is_closing) = (false, true, false);
        let mut ticks = interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            position = state.acknowledged.max(position);
            let unsent = &state.outgoing[(position - state.acknowledged) as usize..];
            if frames.is_empty() && !is_closing {
                if !unsent.is_empty() || is_heartbeat_due || state.taken - reported >= FRAME_BYTES as u64 {
                    position += put_frame(&mut frames, state.taken, position, unsent);
                    (reported, is_heartbeat_due, is_flushed) = (state.taken, false, false);
                } else if state.is_application_closed {
                    frames.put_slice(&CLOSE);
                    (is_closing, is_flushed) = (true, false);
                }
            }
            received.reserve(FRAME_BYTES);
            state.outgoing.reserve(FRAME_BYTES);
            let capacity = WINDOW_BYTES - state.outgoing.len();
            let mut space = (&mut state.outgoing).limit(capacity);
            let write = async {
                match frames.is_empty() {
                    true => writer.flush().await.map(|()| true),
                    false => writer.write_all_buf(&mut frames).await.map(|()| false),
                }
            };
            tokio::select! {
                            read = reader.read_buf(&mut received) => {
                                if read? == 0 {
                                    return if is_closing { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
                                }
                                silent_ticks = 0;
                                self.received_at.send_replace(Instant::now());
            self.silence.end();
                                if state.take_frames(&mut received)? {
                                    return Ok(());
                                }
                            }
                            flushed = write, if !is_flushed => is_flushed = flushed?,
                            read = from_application.read_buf(&mut space), if capacity > 0 && !state.is_application_closed => {
                                state.is_application_closed = read? == 0;
                            }
                            written = to_application.write(&state.incoming), if !state.incoming.is_empty() => {
                                // An application that has gone needs no more data.
                                let length = written.unwrap_or(state.incoming.len());
                                state.incoming.advance(length);
                                state.taken += length as u64;
                            }
                            _ = ticks.tick() => {
                                (is_heartbeat_due, silent_ticks) = (true, silent_ticks + 1);
                                if is_closing && is_flushed {
                                    return Ok(());
                                }
                                if silent_ticks > MAX_SILENT_TICKS {
                                    return Err(io::ErrorKind::TimedOut.into());
                                }
                            }
                        }
        }
    }

    /// Gives the application the rest of the peer's bytes, and closes its stream.
    pub async fn finish(mut self) {
        let _ = timeout(LAST_DELIVERY_TIMEOUT, self.application.write_all(&self.buffers.incoming)).await;
    }
}

/// Returns the number of bytes of `data` that the frame holds.
fn put_frame(frames: &mut BytesMut, taken: u64, position: u64, data: &[u8]) -> u64 {
    let length = data.len().min(FRAME_BYTES);
    frames.put_u64(taken);
    frames.put_u64(position);
    frames.put_u32(length as u32);
    frames.put_slice(&data[..length]);
    length as u64
}

impl Buffers {
    /// Handles the complete frames. Returns whether the peer has closed the link.
    fn take_frames(&mut self, received: &mut BytesMut) -> io::Result<bool> {
        while let Some(mut header) = received.get(..HEADER_BYTES) {
            if header == CLOSE {
                return Ok(true);
            }
            let (taken, position, length) = (header.get_u64(), header.get_u64(), header.get_u32() as usize);
            let (expected, freed) =
                (self.taken + self.incoming.len() as u64, taken.saturating_sub(self.acknowledged));
            if length > FRAME_BYTES
                || position > expected
                || freed > self.outgoing.len() as u64
                || self.incoming.len() > WINDOW_BYTES
            {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let Some(data) = received.get(HEADER_BYTES..HEADER_BYTES + length) else { break };
            self.incoming.put_slice(&data[(expected - position).min(length as u64) as usize..]);
            self.outgoing.advance(freed as usize);
            self.acknowledged += freed;
            received.advance(HEADER_BYTES + length);
        }
        Ok(false)
    }
}
