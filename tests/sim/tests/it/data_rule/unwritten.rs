//! Tests that a service stays with its node only once one of its containers has started there.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{AccessVolume, VolumeAccessKind};
use swarm_model::{Availability, Constraint, MountKind, ServiceSpec};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::with_volumes;

fn spec(kind: &MountKind, is_startable: bool) -> ServiceSpec {
    let mut spec = with_volumes("db", 1, &["data"]);
    spec.task.container.mounts[0].kind = kind.clone();
    if !is_startable {
        "db:no-command".clone_into(&mut spec.task.container.image.name);
    }
    spec
}

#[test]
fn only_storage_that_may_have_data_pins_a_service() {
    let volume = MountKind::volume("data".to_owned());
    let kinds = [
        volume.clone(),
        MountKind::volume("data-{{.Task.Slot}}".to_owned()),
        MountKind::bind("/srv/db".to_owned()),
    ];
    let cases = kinds.iter().flat_map(|kind| [(kind, "never started"), (kind, "started")]);
    for (kind, history) in cases.chain([(&volume, "imported")]) {
        for is_drained in [false, true] {
            let mut world = TestWorld::with_agents(61, 1, 3);
            world.create(&spec(kind, history == "started"));
            world.run_for(Duration::from_secs(5));
            let node = world.tasks("db").iter().find_map(|it| it.task.node).unwrap();
            world.update(Arc::new(ServiceSpec { stopped: history == "imported", ..spec(kind, false) }));
            world.run_for(Duration::from_secs(30));
            if history == "imported" {
                let (volume, access) = ("data".to_owned(), VolumeAccessKind::Import);
                world
                    .command(AccessVolume { volume, node, access, target: Default::default(), hold: None })
                    .unwrap();
            }
            let mut repaired = spec(kind, true);
            if is_drained {
                world.set_availability(node, Availability::Drain);
            } else {
                repaired
                    .task
                    .placement
                    .constraints
                    .push(Constraint::parse(&format!("node.id!={node}")).unwrap());
            }
            world.update(Arc::new(repaired));
            world.run_for(Duration::from_secs(60));
            let has_moved = world.hosts("db").iter().any(|it| *it != node);
            assert_eq!(has_moved, history == "never started", "{kind:?} {history} {is_drained}");
        }
    }
}
