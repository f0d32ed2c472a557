//! Restores a manager from an old snapshot of its host. The manager must catch up by itself, and no acknowledged write
//! may be lost.
//!
//! These tests have no random faults, because Raft survives a rollback only while a manager with the lost entries is
//! reachable. The snapshot comes from a second run of the same seed, which also provides the manager's memory.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{CreateService, Request};
use swarm_manager_core::interface::{Event, RequestId};
use swarm_model::{Principal, ServiceId};

use crate::manager::Manager;
use crate::scenario::Scenario;
use crate::specs;
use crate::world::{SimEvent, World};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestoredManager {
    Follower,
    Leader,
    /// The first manager, with a snapshot from before any other node joined.
    Founder,
}

/// The event between the snapshot and the restore, in addition to writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InterimEvent {
    Nothing,
    LeaderChange,
    /// The third manager misses the writes and returns together with the restored one, so two of three logs lack them.
    ThirdIsDown,
}

#[derive(Debug, Clone, Copy)]
struct RestoreCase {
    seed: u64,
    target: RestoredManager,
    with_memory: bool,
    interim_event: InterimEvent,
}

fn create_request(name: &str) -> Request {
    // The ID makes the request idempotent.
    let id = ServiceId::from_u128(name.bytes().fold(0, |id, byte| id << 8 | u128::from(byte))).0;
    Request::command(CreateService { spec: Arc::new(specs::plain_spec(name, 1)), request_id: Some(id) })
}

impl RestoreCase {
    /// Runs until the time of the snapshot. Also returns the index of the manager to restore.
    fn run_to_snapshot(self) -> (World, usize) {
        let scenario = Scenario {
            managers: 3,
            workers: 1,
            max_skew_micros: 0,
            node_loss: None,
            restores: true,
            ..Scenario::new(self.seed)
        };
        let mut world = World::with_scenario(self.seed, scenario, None, false);
        world.init_cluster();
        if self.target != RestoredManager::Founder {
            world.add_nodes();
            world.commit_marker("before");
        }
        let leader = world.leader().expect("a leader");
        let target = if self.target == RestoredManager::Follower { (leader + 1) % 3 } else { leader };
        world.run_for(Duration::from_millis(500));
        assert!(world.run_until(WAIT_TIMEOUT, |world| world.managers[target].disk.is_idle()));
        (world, target)
    }

    fn run(self) {
        let snapshot = {
            let (mut twin, target) = self.run_to_snapshot();
            twin.managers.swap_remove(target)
        };
        let (mut world, target) = self.run_to_snapshot();
        if self.target == RestoredManager::Founder {
            world.add_nodes();
        }
        let leader = world.leader().expect("a leader");
        let third = (0..3).rfind(|it| ![leader, target].contains(it)).expect("three managers");
        match self.interim_event {
            InterimEvent::Nothing => {}
            InterimEvent::LeaderChange => {
                let mut rng = world.rngs.get("restores").fork();
                world.crash_leader(&mut rng);
            }
            InterimEvent::ThirdIsDown => world.crash_manager(third),
        }
        let mut names: Vec<String> =
            (0..4 + self.seed % 7).map(|number| format!("during-{number}")).collect();
        names.iter().for_each(|name| world.commit_marker(name));
        world.restore_manager(target, snapshot, self.with_memory);
        world.run_for(Duration::from_millis(self.seed * 397 % 1_500));
        (0..3).for_each(|manager| world.start_manager(manager));
        world.commit_marker("after");
        world.await_equal_managers();
        // The quorum now needs the restored manager.
        world.crash_manager(third);
        world.commit_marker("last");
        names.extend(["after", "last"].map(str::to_owned));
        for name in &names {
            assert!(
                world.committed.services.values().any(|it| it.spec.name == *name),
                "{self:?} lost {name}"
            );
        }
        world.start_manager(third);
        world.await_equal_managers();
    }
}

impl World {
    fn commit_marker(&mut self, name: &str) {
        let response = self.request_with_retry(WAIT_TIMEOUT, &create_request(name));
        let is_committed = matches!(response, Some(Ok(_)));
        assert!(is_committed, "{response:?} {:?} {:#?}", self.violation, self.trace.last_lines());
    }

    fn await_equal_managers(&mut self) {
        let are_equal = self.run_until(WAIT_TIMEOUT, Self::are_managers_equal);
        assert!(are_equal, "{:?} {:#?}", self.violation, self.trace.last_lines());
    }

    fn are_managers_equal(&mut self) -> bool {
        let states = self.managers[..3]
            .iter()
            .map(|it| it.process.as_ref().map(|process| process.core.state_fingerprint()));
        let states: Vec<_> = states.collect();
        states.iter().all(|state| {
            state.is_some_and(|(index, _)| index == self.committed.applied) && *state == states[0]
        })
    }

    fn restore_manager(&mut self, index: usize, mut snapshot: Manager, with_memory: bool) {
        self.crash_manager(index);
        let manager = &mut self.managers[index];
        manager.disk = std::mem::take(&mut snapshot.disk);
        if !with_memory {
            manager.is_restored = true;
            let boot = self.rngs.get("restores").millis(5..2_000);
            return self.schedule(boot, SimEvent::StartManager { manager: index });
        }
        let life = manager.incarnation;
        self.resume_manager(index, snapshot.process);
        // The request arrives before any message of a peer, so a former leader reuses a position in its log.
        let request = Event::Request {
            id: RequestId(u64::MAX),
            caller: Principal::Manager,
            request: create_request("unacknowledged"),
        };
        self.notify_manager(index, life, request);
    }
}

fn run_all(targets: &[RestoredManager], with_memory: bool) {
    let seeds = std::env::var("SWARM_RESTORE_SEEDS").map_or(1, |seeds| seeds.parse().expect("a number"));
    let interim_events = [InterimEvent::Nothing, InterimEvent::LeaderChange, InterimEvent::ThirdIsDown];
    let kinds =
        targets.iter().flat_map(|target| interim_events.map(|interim_event| (*target, interim_event)));
    for (seed, (target, interim_event)) in
        (1..).zip(kinds.cycle().take(seeds * targets.len() * interim_events.len()))
    {
        let case = RestoreCase { seed, target, with_memory, interim_event };
        println!("{case:?}");
        case.run();
    }
}

#[test]
fn a_manager_catches_up_after_its_disk_is_restored() {
    run_all(&[RestoredManager::Follower, RestoredManager::Leader, RestoredManager::Founder], false);
}

#[test]
fn a_manager_catches_up_after_its_disk_and_memory_are_restored() {
    run_all(&[RestoredManager::Follower, RestoredManager::Leader], true);
}
