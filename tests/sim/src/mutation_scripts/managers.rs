//! Scripts for the mutations of elections, disks and API responses.

use std::time::Duration;

use swarm_manager_core::api::{GetService, ListImages, RemoveService, Request, UpdateService};
use swarm_manager_core::interface::LogRetention;

use super::{MANAGERS, STEP_TIMEOUT};
use crate::disk::SurvivingWrites;
use crate::specs::plain_spec;
use crate::world::World;

/// Forms a cluster with the service `web`. Returns the leader, then the followers.
fn start(world: &mut World) -> Option<[usize; MANAGERS]> {
    world.form_cluster();
    world.start_service(plain_spec("web", 2))?;
    world.run_seconds(1);
    let leader = world.leader()?;
    Some(std::array::from_fn(|offset| (leader + offset) % MANAGERS))
}

fn start_with_checkpoints(world: &mut World) -> Option<[usize; MANAGERS]> {
    world.scenario.log = LogRetention { entries_per_checkpoint: 8, retained_entries: 0 };
    start(world)
}

/// Writes so quickly that the log grows during a checkpoint.
fn write_entries(world: &mut World, count: usize) {
    let mut rng = world.rngs.get("script").fork();
    for _ in 0..count {
        world.put_image(&mut rng);
        world.run_for(Duration::from_millis(2));
    }
    world.run_for(Duration::from_millis(200));
}

fn restart(world: &mut World, manager: usize) {
    world.crash_manager(manager);
    world.start_manager(manager);
}

fn compare_stores(world: &mut World) -> Option<()> {
    world.run_seconds(5);
    world.compare_all_stores();
    Some(())
}

pub fn restart_sole_manager(world: &mut World) -> Option<()> {
    world.init_cluster();
    for _ in 0..3 {
        restart(world, 0);
        world.step_until(|world| world.leader().is_some())?;
    }
    Some(())
}

pub fn campaign_with_stale_log(world: &mut World) -> Option<()> {
    let [leader, stale, current] = start(world)?;
    world.network.block_raft(leader, stale);
    // A second entry would store the first one's commit index, with which the vote guard stops the stale candidate.
    world.start_service(plain_spec("missed", 0))?;
    world.crash_manager(leader);
    // The manager with the current log restarts before its own election timeout, so only the stale manager campaigns.
    for _ in 0..10 {
        restart(world, current);
        world.run_for(Duration::from_millis(400));
    }
    world.network.unblock_raft();
    world.start_manager(leader);
    world.start_service(plain_spec("next", 0))?;
    compare_stores(world)
}

pub fn lose_follower_disk(world: &mut World) -> Option<()> {
    let [_, follower, _] = start(world)?;
    world.lose_disk(follower);
    write_entries(world, 3);
    compare_stores(world)
}

pub fn corrupt_checkpoint(world: &mut World) -> Option<()> {
    let [_, follower, _] = start_with_checkpoints(world)?;
    write_entries(world, 20);
    (0..8).for_each(|object| world.managers[follower].disk.corrupt_copy(0, object));
    restart(world, follower);
    compare_stores(world)
}

pub fn crash_during_append(world: &mut World) -> Option<()> {
    let [_, follower, _] = start(world)?;
    world.managers[follower].disk_free_at = world.now + STEP_TIMEOUT;
    write_entries(world, 1);
    let nothing =
        SurvivingWrites { appends: 0, checkpoint: false, half_snapshot: false, half_checkpoint: false };
    world.crash_manager_keeping(follower, nothing);
    world.start_manager(follower);
    compare_stores(world)
}

pub fn restart_after_checkpoints(world: &mut World) -> Option<()> {
    let [_, followers @ ..] = start_with_checkpoints(world)?;
    for count in 12..20 {
        for follower in followers {
            write_entries(world, count);
            restart(world, follower);
        }
    }
    compare_stores(world)
}

pub fn read_beside_stale_follower(world: &mut World) -> Option<()> {
    let [leader, stale, _] = start(world)?;
    world.network.block_raft(leader, stale);
    write_entries(world, 50);
    // One request in ten goes to the stale follower.
    for _ in 0..200 {
        world.send_request(Request::query(ListImages), false);
    }
    world.run_seconds(1);
    Some(())
}

pub fn use_outdated_version(world: &mut World) -> Option<()> {
    start(world)?;
    let old = world.committed.service_named("web")?.clone();
    let service = old.id.to_string();
    let read = Request::query(GetService(service.clone()));
    world.request_with_retry(STEP_TIMEOUT, &read);
    world.change_service("web", |spec| spec.task.force_update += 1)?;
    world.run_seconds(3);
    world.request_with_retry(STEP_TIMEOUT, &read);
    world
        .submit(UpdateService { service, version: old.version, spec: old.spec.clone(), all_at_once: false })
        .map(drop)
}

/// The managers crash before the first request arrives, and the client repeats the request.
pub fn interrupt_removal(world: &mut World) -> Option<()> {
    start(world)?;
    let service = world.committed.service_named("web")?.id.to_string();
    let read = Request::query(GetService(service.clone()));
    world.send_command(RemoveService(service.clone()));
    (0..MANAGERS).for_each(|manager| restart(world, manager));
    world.request_with_retry(STEP_TIMEOUT, &read);
    world.submit(RemoveService(service));
    world.request_with_retry(STEP_TIMEOUT, &read).map(drop)
}
