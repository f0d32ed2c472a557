//! Fuzzes the messages of a node that sends a volume. Nothing may be written outside the copy, and a rejected transfer
//! must leave no files. Each line is a JSON message or raw bytes.
#![no_main]

use std::io::{self, Cursor, Read, Write};

use libfuzzer_sys::fuzz_target;
use serde_json::Value;
use swarm_fuzz::Jail;
use swarm_volume::{Destination, ReceiveError, receive};

/// Larger file chunks exercise no new code.
const DATA_LIMIT_BYTES: u64 = 64 << 10;

fuzz_target!(|input: &[u8]| {
    static JAIL: std::sync::LazyLock<Jail> = std::sync::LazyLock::new(|| Jail::new("volume"));
    let received_bytes: Vec<u8> = input.split(|byte| *byte == b'\n').flat_map(encode_message).collect();
    JAIL.run(|inside| {
        let to =
            Destination { directory: inside, name: "data", id: "1", keep_free_bytes: 0, free_up_space: None };
        let names =
            || std::fs::read_dir(inside).expect("it is there").map(|entry| entry.expect("it can be read"));
        let received = receive(Peer(Cursor::new(&received_bytes)), to);
        let left: Vec<_> = names().map(|entry| entry.file_name()).collect();
        match received {
            Ok(()) => assert_eq!(left, ["data"]),
            // Partial data is kept after a connection error, unless some data was rejected earlier.
            Err(ReceiveError::Connection { .. }) => {
                assert!(left.iter().all(|name| name == "data.incoming-1"))
            }
            Err(ReceiveError::Failed { .. }) => assert!(left.is_empty(), "{left:?}"),
        }
    });
});

/// A sender that replays its input and discards the responses.
struct Peer<'a>(Cursor<&'a Vec<u8>>);

impl Read for Peer<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Peer<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn encode_message(line: &[u8]) -> Vec<u8> {
    let Ok(sent) = serde_json::from_slice::<Value>(line) else { return line.to_owned() };
    let packed = rmp_serde::to_vec(&sent).expect("JSON can be packed");
    let mut bytes = u32::try_from(packed.len()).expect("a line is short").to_le_bytes().to_vec();
    bytes.extend(packed);
    if let Some(length) = sent.pointer("/Data/1").and_then(Value::as_u64) {
        bytes.extend((0..length.min(DATA_LIMIT_BYTES)).map(|_| b'x'));
    }
    bytes
}
