//! Sends each node its instructions for volumes: which to receive, send or delete.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    ManagerMessage, MoveKey, MoveOrder, MoveStage, NodeId, SendStage, TableVersion, TaskState, Volume,
    VolumeMove, VolumeOrders,
};

use crate::interface::Effect;
use crate::leader::Context;
use crate::observed::ObservedState;
use crate::observed::volumes::{is_busy, uses_warm_copies};
use crate::store::{CopyGroup, Store};

/// One message has at most this many deletions with trash metadata, because each carries up to 64 KiB of labels.
const MAX_TRASH_ORDERS: usize = 32;
const MAX_STANDBY_IMAGES: usize = 128;
const MAX_NODES_FOR_BROADCAST: usize = 64;
const MAX_IDLE_IMAGES: usize = 1_000;
const CACHE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

pub(super) fn send_volume_orders(observed: &mut ObservedState, cx: &mut Context<'_>) {
    let (store, now) = (cx.store, cx.now);
    if !observed.volumes.is_copy_check_due(observed.volumes.copies_ordered_at, now) {
        return;
    }
    let mut wanted = build_volume_orders(observed, store);
    let volumes = &mut observed.volumes;
    if volumes.cached_at.is_none_or(|at| now.since(at) >= CACHE_INTERVAL) {
        (volumes.idle_images, volumes.cached_at) = (idle_images(store), Some(now));
        volumes.successors = volumes.find_successors(store);
    }
    for (node, successors) in &volumes.successors {
        wanted.entry(*node).or_default().successors.clone_from(successors);
    }
    for (node, images) in &volumes.idle_images {
        wanted.entry(*node).or_default().idle_images.clone_from(images);
    }
    // Finished adoptions count too, because a node may have missed the release in an earlier session.
    let has_adoptions = store.adoptions().next().is_some();
    let held = BTreeSet::from_iter(
        store.adoptions().filter_map(|it| Some(it.1.replaced.as_ref()?.trash_id.clone())),
    );
    for node in store.nodes().take_while(|_| has_adoptions) {
        wanted.entry(node.id).or_default().held_trash.clone_from(&held);
    }
    volumes.copies_ordered_at = now;
    volumes.busy_volumes.retain(|name| store.volume(name).is_some_and(|volume| is_busy(volume)));
    volumes.with_warm_copies.retain(|name| store.volume(name).is_some_and(|volume| uses_warm_copies(volume)));
    let nodes: BTreeSet<NodeId> =
        wanted.keys().chain(volumes.sent_orders.keys()).chain(volumes.move_states.keys()).copied().collect();
    for node in nodes {
        let orders = wanted.remove(&node).unwrap_or_default();
        let sent = volumes.sent_orders.get(&node);
        if sent.is_some_and(|sent| {
            (&sent.moves, &sent.deletions, &sent.held_trash)
                == (&orders.moves, &orders.deletions, &orders.held_trash)
                && (&sent.standby_images, &sent.idle_images) == (&orders.standby_images, &orders.idle_images)
                && sent.successors == orders.successors
        }) {
            continue;
        }
        let Some(session) = observed.fleet.supported_session(node) else { continue };
        volumes.order_number += 1;
        let version = TableVersion { epoch: observed.term, number: volumes.order_number };
        let orders = VolumeOrders { version, ..orders };
        cx.effects.push(Effect::Session { session, message: ManagerMessage::Volumes(orders.clone()) });
        volumes.sent_orders.insert(node, orders);
    }
    let moves = &volumes.move_states;
    volumes.sent_orders.retain(|node, sent| {
        has_adoptions
            || !sent.held_trash.is_empty()
            || !sent.moves.is_empty()
            || !sent.idle_images.is_empty()
            || !sent.successors.is_empty()
            || !sent.deletions.is_empty()
            || moves.contains_key(node)
    });
}

/// The registry may have deleted such an image by the time that its service runs again.
fn idle_images(store: &Store) -> BTreeMap<NodeId, Vec<swarm_model::ImageRef>> {
    let mut images = BTreeMap::<_, BTreeMap<_, _>>::new();
    for service in store
        .services()
        .filter(|it| it.spec.mode.is_job() || it.lifecycle() != swarm_model::Lifecycle::Running)
    {
        let image = &service.spec.task.container.image;
        let mut nodes = BTreeSet::from_iter(store.tasks_of_service(service.id).filter_map(|it| it.node));
        // A service without replicas has no tasks that tell where it ran.
        if nodes.is_empty() && store.nodes().len() <= MAX_NODES_FOR_BROADCAST {
            nodes.extend(store.nodes().map(|it| it.id));
        }
        for node in nodes {
            let known = images.entry(node).or_default();
            if known.len() < MAX_IDLE_IMAGES {
                known.insert((&image.digest, &image.name), image);
            }
        }
    }
    images.into_iter().map(|(node, known)| (node, known.into_values().cloned().collect())).collect()
}

fn build_volume_orders(observed: &ObservedState, store: &Store) -> BTreeMap<NodeId, VolumeOrders> {
    let mut orders: BTreeMap<NodeId, VolumeOrders> = BTreeMap::new();
    for volume in observed.volumes.busy_volumes(store) {
        let stale_nodes = volume.nodes.iter().filter(|node| volume.has_stale_copy_on(**node));
        for node in stale_nodes.filter(|node| may_be_deleted(observed, volume, **node, store)) {
            add_deletion(volume, *node, store, orders.entry(*node).or_default());
        }
        let (Some(from), Some(VolumeMove { id, to, max_rate_bytes, .. })) =
            (volume.owner.node, volume.moving.as_ref().filter(|it| it.stage != MoveStage::FailingOver))
        else {
            continue;
        };
        // The target must first delete its stale copy of the volume.
        let Some(receiver) = store.node(*to).filter(|_| !volume.stale_copies.contains(to)) else {
            continue;
        };
        let stage = match volume.is_in_transit() {
            false => SendStage::Copy,
            true if store.volumes_of_move(*id).any(|it| store.is_mounted_on(from, &it.name)) => {
                SendStage::Continue
            }
            true => SendStage::Finish,
        };
        let key = MoveKey { id: *id, volume: volume.name.clone() };
        let (max_rate_bytes, source) = (*max_rate_bytes, store.host_source(&volume.name, from));
        let send = MoveOrder::Send { to: *to, node_index: receiver.index, stage, max_rate_bytes, source };
        orders.entry(from).or_default().moves.insert(key.clone(), send);
        let services = store.services_mounting(&volume.name);
        let images = services.map(|service| service.spec.task.container.image.clone()).collect();
        orders.entry(*to).or_default().moves.insert(key, MoveOrder::Receive { from, images });
    }
    let warm = observed.volumes.with_warm_copies.iter().filter_map(|name| store.volume(name));
    for group in CopyGroup::partition(warm.map(|it| &**it)) {
        // Skip a volume whose owner may be outdated: a node's standby copy may have become the real volume since.
        if !group.volumes().any(|it| observed.volumes.may_be_outdated(it, store)) {
            group.volumes().for_each(|it| add_holder_orders(it, &mut orders));
            add_refresh_orders(&group, store, &mut orders);
        }
    }
    orders
}

fn add_deletion(volume: &Volume, node: NodeId, store: &Store, orders: &mut VolumeOrders) {
    if let Some(terms) = volume.pending_trash.get(&node) {
        if orders.trash.len() >= MAX_TRASH_ORDERS {
            return;
        }
        orders.trash.insert(volume.name.clone(), store.trash_metadata(&volume.name, node, terms.clone()));
    }
    orders.deletions.insert(volume.name.clone(), volume.owner.epoch);
}

/// Whether a node may delete its copy, which no task there may still mount. The stale copy of a moved volume is
/// kept until a task runs with the new copy.
fn may_be_deleted(observed: &ObservedState, volume: &Volume, node: NodeId, store: &Store) -> bool {
    if store.may_be_mounted_on(node, &volume.name) {
        return false;
    }
    let is_awaited = volume.removed
        || volume.is_new()
        || volume.move_failure.is_some()
        || volume.moving.as_ref().is_some_and(|moving| moving.to == node);
    let services = || store.services_mounting(&volume.name);
    let mut live = services()
        .flat_map(|service| store.tasks_of_service(service.id))
        .filter(|task| task.is_live())
        .peekable();
    is_awaited
        || live.peek().is_none()
        || live.any(|task| observed.tasks.state(task.id) == Some(TaskState::Running))
}

fn add_holder_orders(volume: &Volume, orders: &mut BTreeMap<NodeId, VolumeOrders>) {
    let failover_id = volume.moving.as_ref().filter(|_| volume.is_failing_over()).map(|it| it.id);
    for (node, copy) in &volume.copies {
        let order = if copy.dropped {
            MoveOrder::DeleteCopy
        } else if failover_id == Some(copy.id) {
            MoveOrder::Failover
        } else {
            // Without an owner, the node still gets the order, so that it reports the copy's age.
            MoveOrder::StoreCopy { from: volume.owner.node.unwrap_or(*node) }
        };
        orders
            .entry(*node)
            .or_default()
            .moves
            .insert(MoveKey { id: copy.id, volume: volume.name.clone() }, order);
    }
}

/// Has the owner refresh the group's copies, and their nodes keep the images.
fn add_refresh_orders<'a>(
    group: &CopyGroup<'a>,
    store: &'a Store,
    orders: &mut BTreeMap<NodeId, VolumeOrders>,
) {
    let Some(owner) = group.owner() else { return };
    for holder in group.copy_nodes().into_iter().filter(|it| *it != owner).filter_map(|it| store.node(it)) {
        let takes_over =
            |it: &Volume| it.is_failing_over() && it.moving.as_ref().is_some_and(|it| it.to == holder.id);
        let copies = group.copies_on(holder.id).filter(|(it, _)| !takes_over(it));
        let mut copies = copies.map(|(it, id)| (MoveKey { id, volume: it.name.clone() }, it.owner.epoch));
        if let Some((key, epoch)) = copies.next() {
            let refresh = MoveOrder::Refresh {
                to: holder.id,
                node_index: holder.index,
                epoch,
                others: copies.collect(),
            };
            orders.entry(owner).or_default().moves.insert(key, refresh);
        }
        let images = &mut orders.entry(holder.id).or_default().standby_images;
        for image in group.services(store).map(|it| &it.spec.task.container.image) {
            if images.len() < MAX_STANDBY_IMAGES && !images.contains(image) {
                images.push(image.clone());
            }
        }
    }
}
