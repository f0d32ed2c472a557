//! What a deployment makes of `x-swarm.warm_copies`. The generator in `failovers.rs` tests the failovers.

use swarm_manager_core::api::StackSpec;
use swarm_model::{OnNodeLoss, WarmGroup};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{deploy_request, with_volumes};

use crate::stack_placement::shop;
use crate::stacks::deploy_and_wait;
use crate::volumes::volume;

const VOLUMES: [&str; 3] = ["data", "files", "journal"];

/// `stated` has the number of copies that the Compose file gives each of [`VOLUMES`].
fn stack(stated: [Option<u32>; 3]) -> StackSpec {
    let mut spec = shop(&[with_volumes("db", 1, &["data", "journal"]), with_volumes("app", 1, &["files"])]);
    for (volume, count) in spec.volumes.iter_mut().zip(stated) {
        (volume.warm_copies, volume.max_lag) =
            (count.unwrap_or(0), count.map(|_| WarmGroup::DEFAULT_MAX_LAG));
    }
    spec
}

fn copies(world: &mut TestWorld) -> [u32; 3] {
    VOLUMES.map(|name| volume(world, name).volume.warm_copies)
}

#[test]
fn the_volumes_of_a_service_follow_together_or_the_deployment_warns() {
    for (managers, stated, policy, expected, warning) in [
        (3, [Some(1); 3], None, [1, 1, 1], None),
        (3, [Some(1), None, None], None, [1, 0, 1], None),
        (3, [Some(1), Some(1), Some(0)], None, [0, 1, 0], Some("journal has warm_copies: 0")),
        (3, [Some(1); 3], Some(OnNodeLoss::Wait), [0, 1, 0], Some("db has another x-swarm.on_node_loss")),
        (1, [Some(1); 3], None, [1, 1, 1], Some("fewer than three managers")),
    ] {
        let (mut world, mut spec) = (TestWorld::with_agents(1, managers, 3), stack(stated));
        spec.services[0].on_node_loss = policy;
        let warnings = world.command(deploy_request(&spec)).unwrap().warnings.join("; ");
        assert!(warning.map_or(warnings.is_empty(), |it| warnings.contains(it)), "{stated:?}: {warnings}");
        assert_eq!(copies(&mut world), expected, "{stated:?}");
    }
}

#[test]
fn only_a_stated_number_changes_the_copies() {
    let mut world = TestWorld::with_agents(2, 3, 3);
    for (stated, expected) in [(None, 0), (Some(1), 1), (None, 1), (Some(2), 2), (Some(0), 0)] {
        deploy_and_wait(&mut world, &stack([stated; 3]));
        assert_eq!(copies(&mut world), [expected; 3], "{stated:?}");
    }
}
