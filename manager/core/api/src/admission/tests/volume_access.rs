//! Tests when a volume's data may be replaced.

use swarm_model::{Cluster, Mount, MountKind, TaskId, VolumeOperation};

use super::*;
use crate::admission::access_volume::{AccessHold, AccessTarget, AccessVolume, VolumeAccessKind};
use crate::admission::hold::HoldVolumes;
use crate::store::addresses::address_in_block;

#[test]
fn held_data_can_be_replaced_as_soon_as_the_exit_of_its_task_is_reported() {
    let (mut fixture, host, volume) = (Fixture::new(), node(1), "data".to_owned());
    fixture.apply(vec![Action::CreateNode(Box::new(host.clone()))]);
    let mut db = spec("db");
    let kind = MountKind::volume(volume.clone());
    db.task.container.mounts = vec![Mount { kind, target: "/data".to_owned(), read_only: false }];
    fixture.create_with_task(db);
    let address = address_in_block(cluster().gateway_pool, host.index, Cluster::FIRST_TASK_OFFSET);
    fixture.apply(vec![Action::PlaceTask { task: TaskId::from_u128(fixture.ids), node: host.id, address }]);
    let hold = fixture.propose(HoldVolumes {
        id: "1".to_owned(),
        operation: VolumeOperation::Restore,
        volumes: [volume.clone()].into(),
        arguments: Vec::new(),
        undone_ids: [].into(),
    });
    fixture.apply(hold.actions);

    for (state, is_allowed) in [
        (None, false),
        (Some(TaskState::Running), false),
        (Some(TaskState::Shutdown), true),
        (Some(TaskState::Failed), true),
    ] {
        fixture.reported_state = state;
        for target in [AccessTarget::Volume, AccessTarget::Files] {
            let (access, hold) = (VolumeAccessKind::Restore, Some(AccessHold::OfClient("1".to_owned())));
            let result =
                fixture.admit(AccessVolume { volume: volume.clone(), node: host.id, access, target, hold });
            match result {
                Ok(_) => assert!(is_allowed, "{state:?}, {target:?}"),
                Err(error) => {
                    assert!(!is_allowed && error.to_string().contains("are using volume"), "{error}")
                }
            }
        }
    }
}
