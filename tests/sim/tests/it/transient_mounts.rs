//! The conversion of a transient mount, whose client may disappear after any step.

use std::time::Duration;

use swarm_manager_core::api::*;
use swarm_model::{Actor, HoldEvent, OperatorRole, Principal, SystemFields, VolumeHold, VolumeOperation};
use swarm_sim::script::TestWorld;

use crate::host_path_volumes::{VOLUME_NAME, allow_bind_path, host_path, mounted_source, shop};
use crate::stacks::deploy_and_wait;
use crate::volumes::volume;

const HOLD: usize = 0;
const COPY: usize = 1;
const SWITCH: usize = 4;

fn world(is_transient: bool) -> TestWorld {
    let mut world = TestWorld::with_agents(75, 3, 3);
    let mut stack = shop(host_path(world.agents[2].node, "/srv/job/data"));
    stack.volumes[0].labels.set_transient(is_transient);
    deploy_and_wait(&mut world, &stack);
    world
}

fn step(world: &mut TestWorld, number: usize) -> Result<(), ApiError> {
    let (id, volume) = ("1".to_owned(), VOLUME_NAME.to_owned());
    world.run_for(Duration::from_secs(2));
    match number {
        HOLD => world.command(HoldVolumes {
            id,
            operation: VolumeOperation::Import,
            volumes: [volume].into(),
            arguments: Vec::new(),
            undone_ids: [].into(),
        }),
        COPY => world.command(AccessVolume {
            volume,
            node: world.agents[2].node,
            access: VolumeAccessKind::Import,
            target: AccessTarget::StoredCopy,
            hold: Some(AccessHold::OfClient(id)),
        }),
        2 => world.command(UpdateHold { id, event: HoldEvent::Replacing, volume }),
        3 => world.command(UpdateHold { id, event: HoldEvent::Replaced, volume }),
        _ => world
            .command(UpdateTransientMount { volume, upload: None, storage: MountStorage::StoredCopy(id) })
            .map(drop),
    }
}

#[test]
fn services_resume_on_the_directory_or_on_a_complete_copy() {
    for last in HOLD..=SWITCH {
        let mut world = world(true);
        for number in HOLD..=last {
            assert!(number == SWITCH || step(&mut world, SWITCH).is_err(), "{number}");
            step(&mut world, number).unwrap();
        }
        world.wait_running("db", 0);
        world.change_leader();
        world.run_for(VolumeHold::TIMEOUT * 2);
        assert!(step(&mut world, SWITCH).is_err(), "{last}");
        assert_eq!(mounted_source(&mut world).is_some(), last < SWITCH, "{last}");
        assert_eq!(volume(&mut world, VOLUME_NAME).volume.labels.is_transient(), last < SWITCH);
    }
}

#[test]
fn a_deployer_converts_only_a_transient_mount_of_an_allowed_path() {
    for (is_transient, is_allowed) in [(true, true), (true, false), (false, true)] {
        let mut world = world(is_transient);
        allow_bind_path(&mut world, if is_allowed { "/srv" } else { "/opt" });
        world.caller = Principal::Operator(Actor { name: "ci".to_owned(), role: OperatorRole::Deployer });
        let accepted = Vec::from_iter((HOLD..=SWITCH).map(|number| step(&mut world, number).is_ok()));
        assert_eq!([accepted[COPY], accepted[SWITCH]], [is_transient && is_allowed; 2]);
    }
}
