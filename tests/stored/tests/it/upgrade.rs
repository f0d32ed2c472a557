//! Upgrades each recorded cluster in the simulator: all managers were stopped, and start with this version.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::{GetSecrets, GetVolume, StateCapture};
use swarm_manager_core::background::Work;
use swarm_manager_core::interface::RecoveredState;
use swarm_manager_core::recovery::SalvagedState;
use swarm_model::{AdoptionPhase, PREVIOUS_FORMAT, STATE_FORMAT};
use swarm_sim::script::TestWorld;
use swarm_stored::{UntypedValue, recordings, recordings_since};

use crate::files::{assert_kept, backup_objects, losses, read_busy_disks, read_disk, replay};
use crate::three_managers;

const CHANGE_EVENTS_TABLE: u8 = 9;

/// All values that raising the state format drops or changes in the recordings. A path starts with the number of its
/// table in hexadecimal, and `*` stands for any number.
const CHANGED_BY_THE_UPGRADE: &[&str] = &[
    // The time of the last log entry.
    "00",
    // The cluster, and the stored format number.
    "01/format",
    "01/updated_at",
    "01/version",
    "0d",
    // The records of what earlier releases deployed.
    "01/memory_placement_since",
    "12/revisions/*/client_formats",
];

/// Starts a manager from each disk, and an agent for each node. Returns once the state has this version's format.
fn start(disks: &[RecoveredState]) -> TestWorld {
    let mut nodes: Vec<_> = SalvagedState::from_disk(&disks[0]).unwrap().nodes().cloned().collect();
    nodes.sort_by_key(|node| (node.raft_id.is_none(), node.engine.hostname.clone()));
    let mut world = TestWorld::with_recorded_cluster(disks, &nodes);
    world.run_until("the state format is raised", |world| {
        world.query(GetSecrets).is_ok_and(|it| it.format == STATE_FORMAT)
    });
    world
}

/// Checks that the upgrade replaces no task, and keeps the volume on its node.
fn upgrade(disks: &[RecoveredState]) -> TestWorld {
    let stored = SalvagedState::from_disk(&disks[0]).unwrap();
    let format = stored.cluster().format;
    let before: BTreeSet<_> = stored.tasks().filter(|task| task.is_live()).map(|task| task.id).collect();
    assert!(before.len() > 2, "format {format}: too few tasks");
    let mut world = start(disks);
    world.run_for(Duration::from_secs(60));
    let state = world.core(0).applied_state();
    let after: BTreeSet<_> = state.tasks().filter(|task| task.is_live()).map(|task| task.id).collect();
    assert_eq!(after, before, "format {format}");
    let worker = stored.nodes().find(|node| node.raft_id.is_none()).unwrap();
    let volume = world.query(GetVolume("data".to_owned())).unwrap().volume;
    assert!(volume.nodes.contains(&worker.id), "format {format}: {volume:?}");
    world
}

fn assert_equal_states(world: &mut TestWorld) {
    world.run_until("all managers have applied the same entries", |world| {
        let [one, two, three] = [0, 1, 2].map(|manager| world.core(manager).applied_state().applied_index());
        one == two && two == three
    });
    let [one, two, three] = [0, 1, 2].map(|manager| world.core(manager).state_fingerprint());
    assert!(one == two && two == three, "{one:?} {two:?} {three:?}");
}

/// Compares the states before and after each log entry that has raised the format.
fn changed_by_raises(mut disk: RecoveredState, world: &mut TestWorld) -> BTreeSet<String> {
    let recorded = disk.entries.last().unwrap().index;
    disk.entries.extend(world.disk(0).entries.into_iter().filter(|entry| entry.index > recorded));
    let indexes: Vec<u64> = (recorded..=disk.entries.last().unwrap().index).collect();
    let first_with = |format| indexes.partition_point(|it| replay(&disk, *it).cluster().format < format);
    let raises = [PREVIOUS_FORMAT, STATE_FORMAT].map(first_with).into_iter().filter(|position| *position > 0);
    let changes = raises.flat_map(|position| {
        let [before, after] = [position - 1, position].map(|it| replay(&disk, indexes[it]).capture());
        assert!(change_events(&after).starts_with(&change_events(&before)), "the audit trail has changed");
        losses(&before.objects().filter(|it| it.key.0[0] != CHANGE_EVENTS_TABLE).collect::<Vec<_>>(), &after)
    });
    changes.map(|change| general_path(&change)).collect()
}

/// Returns the events of all pages. A raise appends one.
fn change_events(state: &StateCapture) -> Vec<UntypedValue> {
    #[derive(serde::Deserialize)]
    struct Page {
        events: Vec<UntypedValue>,
    }
    let pages = state.objects().filter(|it| it.key.0[0] == CHANGE_EVENTS_TABLE);
    pages.flat_map(|page| rmp_serde::from_slice::<(u64, Page)>(&page.value).unwrap().1.events).collect()
}

/// Turns e.g. "/12ab/revisions/3/outcome was dropped" into "12/revisions/*/outcome".
fn general_path(change: &str) -> String {
    let mut parts = change.split(' ').next().unwrap().split('/').skip(1);
    let table = &parts.next().unwrap()[..2];
    let fields = parts.map(|part| if part.parse::<u64>().is_ok() { "*" } else { part });
    [table].into_iter().chain(fields).collect::<Vec<_>>().join("/")
}

#[test]
fn stored_state_is_upgraded_with_only_the_listed_changes() {
    let mut changed = BTreeSet::new();
    for recording in recordings() {
        let disks = [read_disk(&recording)];
        let mut world = upgrade(&disks);
        let [disk] = disks;
        changed.extend(changed_by_raises(disk, &mut world));
    }
    assert_eq!(changed, CHANGED_BY_THE_UPGRADE.iter().map(ToString::to_string).collect());
}

#[test]
fn stored_logs_lead_three_managers_with_different_checkpoints_to_equal_states() {
    for recording in recordings() {
        println!("format {}", recording.format);
        assert_equal_states(&mut upgrade(&three_managers::derive(&recording)));
    }
}

/// The backup is the release's own result of applying the log.
#[test]
fn stored_directories_of_three_managers_keep_their_restore_and_adoption() {
    for recording in recordings_since(16) {
        let disks = read_busy_disks(&recording);
        let [one, two, three] = disks.each_ref().map(|disk| disk.checkpoint.as_ref().unwrap().index);
        let (backup, objects) = backup_objects(&recording, "busy/state.backup");
        assert!(one < two && two < three && three < backup.index, "checkpoints at {one}, {two} and {three}");
        disks.iter().for_each(|disk| assert_kept(&objects, &replay(disk, backup.index).capture()));
        let phase = replay(&disks[0], backup.index).cluster().adoptions["blog"].phase;
        assert_eq!(phase, AdoptionPhase::AwaitingTasks);

        let mut world = start(&disks);
        world.run_until("the leader continues the restore", |world| {
            world.take_restore_work().is_some_and(|(_, _, work)| {
                matches!(&*work, Work::Restore { run, .. } if run.volumes().eq(["shop_data", "shop_wal"]))
            })
        });
        assert_equal_states(&mut world);
    }
}
