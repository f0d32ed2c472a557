//! Carries IP packets between two TUN devices with a delay, so that TCP itself sees the distance. Not all kernels have netem.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tun::Device;

pub const MTU: u16 = 1_500;
const MAX_QUEUED_PACKETS: usize = 20_000;
const SYN_FLAG: u8 = 2;
/// How soon the threads notice that the wire is gone.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct Wire {
    pub round_trip: Duration,
    /// How often the laptop may still send data after an answer. Its next data cuts the connection, and clears this.
    pub turns_left: Option<u32>,
    laptop_sent_last: bool,
    /// The laptop's ports of the connections that lose all packets.
    cut_ports: BTreeSet<u16>,
}

impl Wire {
    pub fn join(laptop: Device, node: Device) -> Arc<Mutex<Self>> {
        let (wire, laptop, node) = (Arc::default(), Arc::new(laptop), Arc::new(node));
        forward(Arc::downgrade(&wire), Arc::clone(&laptop), Arc::clone(&node), true);
        forward(Arc::downgrade(&wire), node, laptop, false);
        wire
    }

    /// Returns the time of arrival, or `None` if the packet is lost. Only TCP over IPv4 passes.
    fn arrival(&mut self, packet: &[u8], is_from_laptop: bool) -> Option<Instant> {
        let tcp = packet.get(20..).filter(|tcp| tcp.len() >= 20 && packet[0] == 0x45 && packet[9] == 6)?;
        let port = u16::from_be_bytes(if is_from_laptop { [tcp[0], tcp[1]] } else { [tcp[2], tcp[3]] });
        // The kernel may give the port of a cut connection to a new one.
        if is_from_laptop && tcp[13] & SYN_FLAG != 0 {
            self.cut_ports.remove(&port);
        }
        if tcp.len() > usize::from(tcp[12] >> 4) * 4 && !self.cut_ports.contains(&port) {
            if let Some(turns) = self.turns_left.filter(|_| is_from_laptop && !self.laptop_sent_last) {
                self.turns_left = turns.checked_sub(1);
                self.cut_ports.extend((turns == 0).then_some(port));
            }
            self.laptop_sent_last = is_from_laptop;
        }
        (!self.cut_ports.contains(&port)).then(|| Instant::now() + self.round_trip / 2)
    }
}

fn forward(wire: Weak<Mutex<Wire>>, from: Arc<Device>, to: Arc<Device>, is_from_laptop: bool) {
    let (queue, queued) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_QUEUED_PACKETS);
    std::thread::spawn(move || {
        for (arrival, packet) in queued {
            std::thread::sleep(arrival.saturating_duration_since(Instant::now()));
            // A network may lose packets.
            let _ = to.send(&packet);
        }
    });
    std::thread::spawn(move || {
        let mut buffer = [0; MTU as usize];
        while wire.strong_count() > 0 {
            if let Ok(length) = from.recv_timeout(&mut buffer, READ_TIMEOUT)
                && let Some(arrival) =
                    wire.upgrade().and_then(|it| it.lock().arrival(&buffer[..length], is_from_laptop))
            {
                let _ = queue.try_send((arrival, buffer[..length].to_vec()));
            }
        }
    });
}
