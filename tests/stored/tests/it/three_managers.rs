//! Derives the disks of three managers with different checkpoints from the recording of a single manager.

use std::net::Ipv4Addr;

use swarm_manager_core::first_raft_id;
use swarm_manager_core::interface::{CheckpointState, ObjectKey, RecoveredState, StoredObject};
use swarm_model::{Node, NodeId};
use swarm_stored::Recording;

use crate::files::{backup_objects, read_disk, replay};

const NODE_TABLE: u8 = 2;
/// The field of the voters in Raft's `ConfState`.
const VOTERS_FIELD: u32 = 1;

/// All disks have the recorded log. Their checkpoints are the release's own, one halfway through the log, and the
/// release's backup from near its end. Each checkpoint gets the same two additional managers.
pub fn derive(recording: &Recording) -> [RecoveredState; 3] {
    let disk = read_disk(recording);
    let first = disk.checkpoint.clone().unwrap();
    let (backup, backup_objects) = backup_objects(recording, "plain.backup");
    let halfway = first.index.midpoint(backup.index);

    let manager = replay(&disk, first.index).managers().next().unwrap().clone();
    let added = [1, 2].map(|number| another_manager(&manager, number));
    let voters: Vec<u64> = [&manager].into_iter().chain(&added).map(|node| node.raft_id.unwrap()).collect();
    let mut conf_state = Vec::new();
    prost::encoding::uint64::encode_repeated(VOTERS_FIELD, &voters, &mut conf_state);

    let checkpoints = [
        (first.index, first.objects),
        (halfway, replay(&disk, halfway).capture().objects().collect()),
        (backup.index, backup_objects),
    ];
    checkpoints.map(|(index, mut objects)| {
        objects.extend(added.iter().map(encode));
        let term = disk.entries.iter().find(|entry| entry.index == index).map_or(first.term, |it| it.term);
        let checkpoint = CheckpointState { index, term, conf_state: conf_state.clone().into(), objects };
        RecoveredState { checkpoint: Some(checkpoint), ..disk.clone() }
    })
}

fn another_manager(manager: &Node, number: u8) -> Node {
    let (id, address) = (NodeId::from_u128(number.into()), Ipv4Addr::new(192, 0, 2, number));
    let mut node = Node {
        id,
        index: 100 + u16::from(number),
        manager_address: Some(format!("{address}:2378")),
        raft_id: Some(first_raft_id(id)),
        tunnel_keys: Vec::new(),
        ..manager.clone()
    };
    (node.engine.hostname, node.engine.data_address) = (format!("other-{number}"), address);
    node
}

fn encode(node: &Node) -> StoredObject {
    let key = [&[NODE_TABLE][..], &node.id.as_u128().to_be_bytes()].concat();
    StoredObject { key: ObjectKey(key.into()), value: rmp_serde::to_vec_named(node).unwrap().into() }
}
