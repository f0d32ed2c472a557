//! Receives a volume from an untrusted sender: writes stay inside the copy, and messages and disk use are bounded.

use std::io::{self, Read, Write};

use crate::hashes::MAX_DATA_BYTES;
use crate::partial_copy::{Destination, PartialCopy};
use crate::protocol::{CopyMessage, CopyResponse, MessageStream, VERSION};

pub use crate::partial_copy::{incoming_dir_name, remove_stale_copies};

#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The connection failed. The received data is kept, and a retry with the same `id` continues from it.
    #[error("the connection to the source node was closed")]
    Connection {
        #[source]
        source: io::Error,
    },
    /// The copy failed and was removed. The error was reported to the sender.
    #[error("{reason}")]
    Failed { reason: String },
}

/// Receives a copy until it is complete, durable and renamed. Fails if the sender disconnects, the disk lacks space, or
/// the volume already exists. Blocks, so the stream needs timeouts. Allow minutes for the sender to read its volume.
pub fn receive(stream: impl Read + Write, to: Destination<'_>) -> Result<(), ReceiveError> {
    let mut incoming = PartialCopy::create(to);
    let result = receive_into(&mut incoming, &mut MessageStream::new(stream));
    if let (Err(ReceiveError::Connection { .. }), Ok(copy)) = (&result, &mut incoming) {
        copy.keep_for_retry();
    }
    result
}

fn receive_into(
    incoming: &mut Result<PartialCopy, String>,
    wire: &mut MessageStream<impl Read + Write>,
) -> Result<(), ReceiveError> {
    let mut data = vec![0; MAX_DATA_BYTES];
    loop {
        let message = wire.receive().map_err(connection_error)?;
        if let (CopyMessage::Reuse { path, part, hashing }, Ok(copy)) = (&message, &mut *incoming) {
            let response = hashes_response(copy.reuse_and_hash(path, *part, *hashing));
            wire.send(&response, &[]).and_then(|()| wire.flush()).map_err(connection_error)?;
            continue;
        }
        let (expects_response, commit) = (needs_response(&message), matches!(message, CopyMessage::Commit));
        let data = read_payload(&message, wire, &mut data)?;
        if let Ok(copy) = incoming
            && let Err(reason) = apply_message(copy, message, data)
        {
            *incoming = Err(reason);
        }
        if !expects_response {
            continue;
        }
        let failure = incoming.as_ref().err().cloned();
        let response = failure.clone().map_or(CopyResponse::Done, CopyResponse::Failed);
        if commit && failure.is_none() {
            // The copy is committed even if the response is lost. Drop it first to remove its working directory.
            *incoming =
                Err("protocol error: the source node sent more data after the volume transfer ended"
                    .to_owned());
            let _ = wire.send(&response, &[]).and_then(|()| wire.flush());
            return Ok(());
        }
        wire.send(&response, &[]).and_then(|()| wire.flush()).map_err(connection_error)?;
        if let Some(reason) = failure {
            return Err(ReceiveError::Failed { reason });
        }
    }
}

/// Builds the response to `Reuse`. A file that cannot be hashed gets no hashes, so it is sent in full.
pub fn hashes_response(hashed: io::Result<(u64, Vec<u8>)>) -> CopyResponse {
    let (size, hashes) = hashed.unwrap_or_default();
    CopyResponse::PartHashes { size, hashes: hashes.into() }
}

pub fn needs_response(message: &CopyMessage) -> bool {
    match message {
        CopyMessage::Start { .. }
        | CopyMessage::Reuse { .. }
        | CopyMessage::Check
        | CopyMessage::EndRound
        | CopyMessage::Commit
        | CopyMessage::PrepareInterval { .. }
        | CopyMessage::CommitGroup { .. }
        | CopyMessage::EndInterval { .. } => true,
        CopyMessage::Remove { .. }
        | CopyMessage::Stash { .. }
        | CopyMessage::Unstash { .. }
        | CopyMessage::Link { .. }
        | CopyMessage::Create { .. }
        | CopyMessage::Open { .. }
        | CopyMessage::Data { .. }
        | CopyMessage::Hole { .. }
        | CopyMessage::Attributes { .. } => false,
    }
}

/// Reads the raw data that follows a message, if any. It must be read even after the copy has failed.
pub fn read_payload<'a>(
    message: &CopyMessage,
    wire: &mut MessageStream<impl Read + Write>,
    buffer: &'a mut [u8],
) -> Result<&'a [u8], ReceiveError> {
    let CopyMessage::Data { length, .. } = message else { return Ok(&[]) };
    let data = buffer.get_mut(..*length as usize);
    let data = data.ok_or_else(|| connection_error(io::ErrorKind::InvalidData.into()))?;
    wire.receive_data(data).map_err(connection_error)?;
    Ok(data)
}

pub fn apply_message(copy: &mut PartialCopy, message: CopyMessage, data: &[u8]) -> Result<(), String> {
    let result = match &message {
        CopyMessage::Start { version: VERSION, bytes } => return copy.check_free_space(*bytes),
        CopyMessage::Start { version, .. } => {
            return Err(format!(
                "volume transfer protocol mismatch: the destination node uses version {VERSION}, \
                     the source node version {version}"
            ));
        }
        CopyMessage::Check => return copy.check_free_space(0),
        CopyMessage::EndRound => {
            return copy
                .sync()
                .map_err(|error| format!("cannot sync the received volume data to disk: {error}"));
        }
        CopyMessage::Commit => return copy.commit(),
        CopyMessage::EndInterval { .. }
        | CopyMessage::PrepareInterval { .. }
        | CopyMessage::CommitGroup { .. } => {
            return Err("protocol error: received an update for a standby copy during a one-time volume \
                 transfer"
                .to_owned());
        }
        CopyMessage::Remove { path } => copy.remove(path),
        CopyMessage::Stash { path, number } => copy.stash(path, *number),
        CopyMessage::Unstash { number, path } => copy.unstash(*number, path),
        CopyMessage::Link { existing, path } => copy.link(existing, path),
        CopyMessage::Create { path, kind, target } => copy.create_entry(path, *kind, target),
        CopyMessage::Open { path, size } => copy.open(path, *size),
        CopyMessage::Data { offset, .. } => copy.write(*offset, data),
        // The caller handles `Reuse` itself, because that message needs a response with hashes.
        CopyMessage::Reuse { .. } => return Ok(()),
        CopyMessage::Hole { offset, length } => copy.punch_hole(*offset, *length),
        CopyMessage::Attributes { path, attributes } => copy.set_attributes(path, attributes),
    };
    result.map_err(|error| {
        let (CopyMessage::Remove { path }
        | CopyMessage::Stash { path, .. }
        | CopyMessage::Unstash { path, .. }
        | CopyMessage::Link { path, .. }
        | CopyMessage::Create { path, .. }
        | CopyMessage::Open { path, .. }
        | CopyMessage::Reuse { path, .. }
        | CopyMessage::Attributes { path, .. }) = &message
        else {
            return format!("cannot write the volume's data: {error}");
        };
        format!("cannot write {:?}: {error}", String::from_utf8_lossy(path))
    })
}

pub fn connection_error(source: io::Error) -> ReceiveError {
    ReceiveError::Connection { source }
}
