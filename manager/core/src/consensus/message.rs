//! Validates Raft messages from the network before raft-rs processes them.

use bytes::Bytes;
use prost011::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};

use crate::interface::StoredObject;
use crate::store::snapshot::{self, TruncatedSnapshot};

#[derive(Debug)]
pub(super) struct ReceivedSnapshot {
    pub index: u64,
    pub objects: Vec<StoredObject>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("cannot decode Raft message")]
    Decode(#[source] prost011::DecodeError),
    #[error("protocol error: Raft message has unknown type {0}")]
    UnknownType(i32),
    #[error(
        "protocol error: another manager sent Raft message type {0:?}, which is never valid between \
    managers"
    )]
    LocalOnly(MessageType),
    #[error(
        "protocol error: another manager sent a Raft read request without a request ID; this is a bug \
         or a version mismatch"
    )]
    MissingReadContext,
    #[error("protocol error: Raft message contains an entry of unknown type {0}")]
    UnknownEntry(i32),
    #[error("Raft message contains a corrupt snapshot")]
    Snapshot(#[source] TruncatedSnapshot),
    #[error(
        "protocol error: Raft message has snapshot metadata without snapshot data, or data without \
         metadata"
    )]
    IncompleteSnapshot,
    #[error("received a Raft message meant for another manager (from Raft ID {from} to Raft ID {to})")]
    Misrouted { from: u64, to: u64 },
    #[error("Raft rejected the message from another manager")]
    Rejected(#[source] raft::Error),
}

/// Decodes and validates a message. Snapshot data comes from `state`, or from the message if `state` is empty.
pub(super) fn decode(
    bytes: &[u8],
    state: Bytes,
    own_id: u64,
) -> Result<(Message, Option<ReceivedSnapshot>), MessageError> {
    let mut message = Message::decode(bytes).map_err(MessageError::Decode)?;
    let kind = MessageType::from_i32(message.msg_type).ok_or(MessageError::UnknownType(message.msg_type))?;
    // Proposals are not forwarded between members: the API forwards whole requests.
    if raft::raw_node::is_local_msg(kind) || kind == MessageType::MsgPropose {
        return Err(MessageError::LocalOnly(kind));
    }
    if kind == MessageType::MsgReadIndex && message.entries.len() != 1 {
        return Err(MessageError::MissingReadContext);
    }
    if let Some(entry) = message.entries.iter().find(|entry| EntryType::from_i32(entry.entry_type).is_none())
    {
        return Err(MessageError::UnknownEntry(entry.entry_type));
    }
    let is_snapshot = kind == MessageType::MsgSnapshot;
    let received = match &mut message.snapshot {
        Some(found) if is_snapshot => {
            let inside = Bytes::from(std::mem::take(&mut found.data));
            let state = if state.is_empty() { inside } else { state };
            let objects = snapshot::decode(state).map_err(MessageError::Snapshot)?;
            let index = found.metadata.as_ref().map_or(0, |metadata| metadata.index);
            Some(ReceivedSnapshot { index, objects }).filter(|received| !received.objects.is_empty())
        }
        Some(_) | None => None,
    };
    if is_snapshot != received.is_some() {
        return Err(MessageError::IncompleteSnapshot);
    }
    if message.to != own_id || message.from == own_id || message.from == 0 {
        return Err(MessageError::Misrouted { from: message.from, to: message.to });
    }
    Ok((message, received))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_raft_would_panic_on_is_rejected() {
        let good =
            Message { msg_type: MessageType::MsgHeartbeat as i32, from: 2, to: 1, ..Message::default() };
        let check = |change: &dyn Fn(&mut Message), expect: &str| {
            let mut message = good.clone();
            change(&mut message);
            let rejected = decode(&message.encode_to_vec(), Bytes::new(), 1).unwrap_err().to_string();
            assert!(rejected.contains(expect), "{rejected}");
        };
        assert!(decode(&good.encode_to_vec(), Bytes::new(), 1).is_ok());
        check(&|m| m.msg_type = 99, "unknown type 99");
        check(&|m| m.msg_type = MessageType::MsgHup as i32, "never valid between managers");
        check(&|m| m.msg_type = MessageType::MsgPropose as i32, "never valid between managers");
        check(&|m| m.msg_type = MessageType::MsgReadIndex as i32, "without a request ID");
        check(
            &|m| m.entries = vec![raft::eraftpb::Entry { entry_type: 7, ..Default::default() }],
            "unknown type 7",
        );
        let damaged = raft::eraftpb::Snapshot { data: vec![0, 0, 0, 9, 1], ..Default::default() };
        let snapshot = |m: &mut Message, snapshot| {
            m.msg_type = MessageType::MsgSnapshot as i32;
            m.snapshot = Some(snapshot);
        };
        check(&|m| snapshot(m, damaged.clone()), "corrupt snapshot");
        check(&|m| snapshot(m, raft::eraftpb::Snapshot::default()), "without snapshot data");
        check(&|m| m.to = 3, "meant for another manager");
        assert!(decode(b"\xff\xff\xff", Bytes::new(), 1).is_err());
    }
}
