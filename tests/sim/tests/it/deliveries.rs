//! Tests that the files of a read-only directory follow the revisions of their stack.

use std::time::Duration;

use swarm_manager_core::api::{RollbackStack, StackSpec};
use swarm_model::{Delivery, FullUpload, Mount, StackState, VolumeScope, VolumeSpec};
use swarm_sim::script::{TestWorld, specs};

use crate::stacks::{deploy_and_wait, wait_for};

const VOLUME: &str = "shop.html";

fn stack(release: u64, read_only: bool) -> StackSpec {
    let mut web = specs::service("web", 1);
    web.update.order = read_only.then_some(swarm_model::UpdateOrder::StartFirst);
    web.task.container.env = vec![format!("RELEASE={release}")];
    web.task.container.mounts = vec![Mount { read_only, ..specs::volume_mount(VOLUME, "/html") }];
    let (name, scope) = (VOLUME.to_owned(), VolumeScope::Single);
    let html = VolumeSpec { name, labels: [].into(), scope, warm_copies: 0, max_lag: None, host_path: None };
    StackSpec { volumes: vec![html], ..specs::stack("shop", &[&web]) }
}

fn upload(world: &mut TestWorld, spec: &StackSpec, digests: [u64; 2]) {
    let [before, after] = digests.map(|digest| FullUpload { digest, ..Default::default() });
    let mut request = specs::deploy_request(spec);
    request.client.project.deliveries.insert(VOLUME.to_owned(), Delivery { before, after, rollback: 0 });
    world.command(request).expect("the stack is valid");
    wait_for(world, StackState::Done);
}

/// Returns the last order that the running task's agent has received.
fn roll_back(world: &mut TestWorld, to: u64) -> Option<Delivery> {
    let name = "shop".to_owned();
    world
        .command(RollbackStack {
            name,
            to_revision: Some(to),
            version: None,
            dry_run: false,
            keep_failed: false,
        })
        .expect("the revision exists");
    wait_for(world, StackState::Done);
    world.run_for(Duration::from_secs(1));
    let task = world.running("web")[0].task.clone();
    world.agent_of(&task).tasks()[&task.id].assignment.file_rollbacks.get(VOLUME).copied()
}

#[test]
fn a_rollback_orders_the_files_that_its_revision_had() {
    for seed in 0..20 {
        let mut world = TestWorld::with_agents(seed, 1, 2);
        deploy_and_wait(&mut world, &stack(0, true));
        // The release and the files of each revision.
        let (mut history, mut handled) = (vec![(0, 0)], 0);
        for step in 1..8 {
            let (release, files) = history[history.len() - 1];
            let to = world.random(0..history.len() as u64) as usize;
            let next = match world.random(0..5) {
                0 => (step, files),
                1 => (release, step),
                2 | 3 if history[to] != (release, files) => {
                    let order = roll_back(&mut world, to as u64 + 1).filter(|it| it.rollback > handled);
                    handled = order.map_or(handled, |it| it.rollback);
                    let change = order.map_or((files, files), |it| (it.before.digest, it.after.digest));
                    assert_eq!(change, (files, history[to].1), "seed {seed}: {history:?} to {to}");
                    history.push(history[to]);
                    continue;
                }
                _ => (step, step),
            };
            match next.1 == files {
                true => deploy_and_wait(&mut world, &stack(next.0, true)),
                false => upload(&mut world, &stack(next.0, true), [files, next.1]),
            }
            history.push(next);
        }
    }
}

#[test]
fn a_volume_that_has_become_writable_keeps_its_files() {
    let mut world = TestWorld::with_agents(1, 1, 1);
    deploy_and_wait(&mut world, &stack(0, true));
    upload(&mut world, &stack(1, true), [0, 1]);
    deploy_and_wait(&mut world, &stack(2, false));
    assert_eq!(roll_back(&mut world, 1), None);
}
