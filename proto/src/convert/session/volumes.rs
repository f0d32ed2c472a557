//! Converts a node's list of volumes, and the orders and progress reports of volume moves and warm copies.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model as model;
use swarm_model::{AgentMessage, MoveKey, MoveOrder, MoveState};

use crate::convert::field::{Entry, max_bytes, named, read};
use crate::convert::{ConvertError, WireField, check_limit, invalid, required};
use crate::v1 as wire;
use crate::v1::move_order::{GroupMember, Hold, Nothing, Order, Receive, Refresh, Send};
use crate::v1::move_report::{Empty, Holds, State};

messages! {
    Successor { node as node_id, epoch }
    SnapshotVersion as move_report::Holds { epoch, at }
    Refresh as move_report::Refreshes {
        last_pause as pause_micros, unmounted_since,
        problem: max_bytes(AgentMessage::MAX_REASON_BYTES, "length in bytes of a volume copy's error"),
    }
    CopyProgress |it| {
        round, total_bytes, done_bytes, is_ready as ready;
        from_wire { last_round_time: it.last_round_ms.map(Duration::from_millis) }
        to_wire { last_round_ms: it.last_round_time.map(|took| u64::try_from(took.as_millis()).unwrap_or(u64::MAX)) }
    }
}

pairs! {
    VolumeEpoch(String, u64) { name: volume_name, epoch }
}

enums! {
    SendStage as move_order::Stage: "volume move stage" { Copy, Continue as GoOn, Finish };
}

fn check_volume_count(count: usize) -> Result<(), ConvertError> {
    check_limit("number of volumes on the node", count, AgentMessage::MAX_VOLUMES)
}

pub(super) fn volume_map<K: Ord, V, W: Entry<K, V>>(list: Vec<W>) -> Result<BTreeMap<K, V>, ConvertError> {
    check_volume_count(list.len())?;
    read(list)
}

fn volume_name(name: String) -> Result<String, ConvertError> {
    model::check_volume_dir_name(&name).map_err(|_| invalid("volume name", &name))?;
    Ok(name)
}

pub(super) fn decode_node_volumes(volumes: wire::NodeVolumes) -> Result<model::NodeVolumes, ConvertError> {
    check_volume_count(volumes.volumes.len() + volumes.dotted.len() + volumes.set_aside.len())?;
    let mut reported = model::NodeVolumes { free_bytes: volumes.free_bytes, ..model::NodeVolumes::default() };
    for volume in volumes.volumes.into_iter().chain(volumes.dotted).chain(volumes.set_aside) {
        let name = volume_name(volume.name)?;
        if volume.epoch > 0 {
            reported.epochs.insert(name.clone(), volume.epoch);
        }
        if let Some(successor) = read(volume.successor)? {
            reported.successors.insert(name.clone(), successor);
        }
        reported.sizes.insert(name, model::VolumeSize { bytes: volume.bytes, is_complete: !volume.more });
    }
    Ok(reported)
}

pub(super) fn encode_node_volumes(volumes: &model::NodeVolumes) -> wire::NodeVolumes {
    let volume = |(name, size): (&String, &model::VolumeSize)| wire::NodeVolume {
        name: name.clone(),
        bytes: size.bytes,
        more: !size.is_complete,
        epoch: volumes.epochs.get(name).copied().unwrap_or(0),
        successor: volumes.successors.get(name).map(WireField::to_wire),
    };
    let list = volumes.sizes.iter().map(volume).collect();
    wire::NodeVolumes { volumes: list, free_bytes: volumes.free_bytes, ..Default::default() }
}

impl Entry<MoveKey, u64> for GroupMember {
    fn into_entry(self) -> Result<(MoveKey, u64), ConvertError> {
        Ok((MoveKey { id: self.id, volume: volume_name(self.volume)? }, self.epoch))
    }

    fn from_entry(key: &MoveKey, epoch: &u64) -> Self {
        Self { id: key.id, volume: key.volume.clone(), epoch: *epoch }
    }
}

impl Entry<MoveKey, MoveOrder> for wire::MoveOrder {
    fn into_entry(self) -> Result<(MoveKey, MoveOrder), ConvertError> {
        let order = match required("order", self.order)? {
            Order::Receive(it) => MoveOrder::Receive { from: read(it.from_id)?, images: read(it.images)? },
            Order::Send(it) => MoveOrder::Send {
                to: read(it.to_id)?,
                max_rate_bytes: read(it.max_rate_bytes)?,
                node_index: named(it.to_index, "internal node number")?,
                stage: read(it.stage)?,
                source: read(it.source)?,
            },
            Order::Hold(Hold { from_id }) => MoveOrder::StoreCopy { from: read(from_id)? },
            Order::Refresh(Refresh { to_id, to_index, epoch, others }) => MoveOrder::Refresh {
                others: read(others)?,
                to: read(to_id)?,
                node_index: named(to_index, "internal node number")?,
                epoch,
            },
            Order::TakeOver(Nothing {}) => MoveOrder::Failover,
            Order::Drop(Nothing {}) => MoveOrder::DeleteCopy,
        };
        Ok((MoveKey { id: self.id, volume: volume_name(self.volume)? }, order))
    }

    fn from_entry(key: &MoveKey, order: &MoveOrder) -> Self {
        let order = match order {
            MoveOrder::Receive { from, images } => {
                Order::Receive(Receive { from_id: from.to_wire(), images: images.to_wire() })
            }
            MoveOrder::Send { to, node_index, stage, max_rate_bytes, source } => Order::Send(Send {
                to_id: to.to_wire(),
                to_index: node_index.to_wire(),
                stage: stage.to_wire(),
                max_rate_bytes: max_rate_bytes.to_wire(),
                source: source.to_wire(),
            }),
            MoveOrder::StoreCopy { from } => Order::Hold(Hold { from_id: from.to_wire() }),
            MoveOrder::Refresh { to, node_index, epoch, others } => Order::Refresh(Refresh {
                to_id: to.to_wire(),
                to_index: node_index.to_wire(),
                epoch: *epoch,
                others: others.to_wire(),
            }),
            MoveOrder::Failover => Order::TakeOver(Nothing {}),
            MoveOrder::DeleteCopy => Order::Drop(Nothing {}),
        };
        Self { id: key.id, volume: key.volume.clone(), order: Some(order) }
    }
}

impl Entry<MoveKey, MoveState> for wire::MoveReport {
    fn into_entry(self) -> Result<(MoveKey, MoveState), ConvertError> {
        let state = match required("volume move state", self.state)? {
            State::Receiving(Empty {}) => MoveState::Receiving,
            State::Copying(progress) => MoveState::Copying(read(progress)?),
            State::Sent(Empty {}) => MoveState::Sent,
            State::Failed(reason) => {
                let what = "length in bytes of a volume move's error";
                MoveState::Failed(max_bytes(reason, AgentMessage::MAX_REASON_BYTES, what)?)
            }
            State::Holds(Holds { epoch: 0, at: 0 }) => MoveState::HasCopy(None),
            State::Holds(snapshot) => MoveState::HasCopy(Some(read(snapshot)?)),
            State::Refreshes(refresh) => MoveState::Refreshing(read(refresh)?),
        };
        Ok((MoveKey { id: self.id, volume: volume_name(self.volume)? }, state))
    }

    fn from_entry(key: &MoveKey, state: &MoveState) -> Self {
        let state = match state {
            MoveState::Receiving => State::Receiving(Empty {}),
            MoveState::Copying(progress) => State::Copying(progress.into()),
            MoveState::Sent => State::Sent(Empty {}),
            MoveState::Failed(reason) => State::Failed(reason.clone()),
            MoveState::HasCopy(it) => State::Holds(it.as_ref().map(Holds::from).unwrap_or_default()),
            MoveState::Refreshing(refresh) => State::Refreshes(refresh.into()),
        };
        Self { id: key.id, volume: key.volume.clone(), state: Some(state) }
    }
}
