//! Tests backup schedules: the permissions for each destination, and the recording of results.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::{
    CreateVolume, EventQuery, GetVolume, ListBackupSchedules, QueryStart, RecordBackup,
    RecordFailedVolumeAccess, RelocateService, RemoveVolume, SetBackups, SetBindPaths, VolumeAccessKind,
    check_backup_location,
};
use swarm_model::{
    Actor, Availability, BackupLocation, BackupSchedule, OperatorRole, Principal, Timestamp, VolumeScope,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::database;

use crate::volumes::create_volume;

const HOUR: Duration = Duration::from_secs(3600);

fn backup_schedule(hours: u32, to: &str, secret: &str) -> BackupSchedule {
    BackupSchedule::new(BackupLocation::parse(to, "", "", secret).expect("a place"), HOUR * hours)
}

fn set_schedule(
    world: &mut TestWorld,
    schedule: Option<BackupSchedule>,
) -> Result<Option<BackupSchedule>, String> {
    let set = SetBackups { volume: "data".to_owned(), schedule: schedule.map(Box::new) };
    let view = world.command(set).map_err(|error| format!("{error}: {error:?}"))?;
    Ok(view.volume.backups.clone())
}

#[test]
fn schedule_is_stored_with_its_volume_and_records_results() {
    let mut world = TestWorld::with_agents(101, 1, 1);
    let create = |name: &str, scope| {
        let (name, labels) = (name.to_owned(), BTreeMap::new());
        CreateVolume { name, labels, scope, warm_copies: 0, driver_options: [].into() }
    };
    world.command(create("data", VolumeScope::Single)).expect("it is made");
    world.command(create("cache", VolumeScope::PerNode)).expect("it is made");
    let of_cache = SetBackups {
        volume: "cache".to_owned(),
        schedule: Some(Box::new(backup_schedule(6, "/mnt/nas", ""))),
    };
    assert!(
        world
            .command(of_cache)
            .expect_err("it is refused")
            .to_string()
            .contains("cannot schedule backups of per-node volume cache")
    );

    let began = set_schedule(&mut world, Some(backup_schedule(6, "/mnt/nas", "")))
        .expect("it is set")
        .expect("a schedule");
    assert!(began.last_success_at > Timestamp::ZERO, "one was just made");
    world.run_for(HOUR);
    let note = |failure: Option<&str>| RecordBackup {
        volume: "data".to_owned(),
        failure: failure.map(str::to_owned),
        inconsistency: None,
    };
    world.command(note(Some("it is full"))).expect("it is noted");
    let failed = world.query(ListBackupSchedules).expect("they are listed").remove(0).backups.clone();
    let failed = failed.expect("a schedule");
    assert_eq!(
        (failed.last_success_at, &*failed.failure.as_ref().expect("a failure").reason),
        (began.last_success_at, "it is full")
    );
    let (volume, access, reason) = ("data".to_owned(), VolumeAccessKind::BackUp, "denied".to_owned());
    world.command(RecordFailedVolumeAccess { volume, access, reason }).expect("it is noted");
    let query =
        EventQuery { start: QueryStart::Newest, kinds: vec![swarm_model::ObjectKind::Volume], limit: 1 };
    let events = world.query(query).expect("they are listed");
    let swarm_model::EventPayload::Change(change) = &events[0].event.payload else { panic!("{events:?}") };
    assert_eq!((&*change.verb, &*change.description()), ("backup failed", "denied"));
    // The failure of a manual backup is not that of the schedule. The destination is unchanged, so the recorded results are kept.
    let changed = set_schedule(&mut world, Some(backup_schedule(2, "/mnt/nas", ""))).expect("it is set");
    assert_eq!(changed, Some(BackupSchedule { every: HOUR * 2, ..failed }));
    world.command(note(None)).expect("it is noted");
    let made = world.query(GetVolume("data".to_owned())).expect("it is there").volume.backups.clone();
    assert!(made.is_some_and(|made| made.last_success_at > began.last_success_at && made.failure.is_none()));

    assert_eq!(set_schedule(&mut world, None), Ok(None));
    world.command(note(None)).expect("nobody cares any more");
    set_schedule(&mut world, Some(backup_schedule(6, "/mnt/nas", ""))).expect("it is set");
    world.command(RemoveVolume::new("data".to_owned())).expect("it is removed");
    assert_eq!(world.query(ListBackupSchedules).expect("they are listed"), []);
}

#[test]
fn directory_needs_mount_permission_and_bucket_needs_its_secret() {
    let mut world = TestWorld::with_agents(102, 1, 1);
    create_volume(&mut world, "data", 0);
    let unknown =
        set_schedule(&mut world, Some(backup_schedule(6, "s3://bucket", "s3"))).expect_err("it is refused");
    assert!(unknown.contains("secret"), "{unknown}");
    world.command(SetBindPaths { add: vec!["/srv".to_owned()], remove: Vec::new() }).expect("it is allowed");
    let dora = Actor { name: "dora".to_owned(), role: OperatorRole::Deployer };
    world.caller = Principal::Operator(dora.clone());
    let denied =
        set_schedule(&mut world, Some(backup_schedule(6, "/mnt/nas", ""))).expect_err("it is refused");
    assert!(denied.contains("host path /mnt/nas requires the admin role"), "{denied}");
    let place = BackupLocation::parse("s3://bucket", "http://169.254.169.254", "", "s3").expect("a place");
    let denied = check_backup_location(&world.caller, &place, &[]).expect_err("it is refused").to_string();
    assert!(denied.contains("without TLS"), "{denied}");
    let allowed = set_schedule(&mut world, Some(backup_schedule(6, "/srv/backups", "")))
        .expect("it is set")
        .expect("a schedule");
    assert_eq!(allowed.by, Some(dora), "it may do what she may");
    let never = BackupSchedule { every: Duration::ZERO, ..backup_schedule(6, "/srv/backups", "") };
    let error = set_schedule(&mut world, Some(never)).expect_err("it is refused");
    assert!(error.contains("between 1 second and 1 year"));
}

#[test]
fn abandoning_data_pauses_backups() {
    let mut world = TestWorld::with_agents(104, 1, 3);
    world.run_service(&database(), 1);
    set_schedule(&mut world, Some(backup_schedule(1, "/mnt/nas", ""))).expect("it is set");
    let home = world.running("db")[0].task.node.expect("it runs somewhere");
    world.set_availability(home, Availability::Drain);
    world.command(RelocateService { service: "db".to_owned(), slots: vec![1] }).expect("it is given up");
    let is_due = |schedule: Option<BackupSchedule>| {
        schedule.is_some_and(|it| it.overdue_by(it.last_success_at + HOUR * 2).is_some())
    };
    assert!(!is_due(world.query(GetVolume("data".to_owned())).expect("it is there").volume.backups.clone()));
    assert!(is_due(
        set_schedule(&mut world, Some(backup_schedule(1, "/mnt/nas", ""))).expect("it is set again")
    ));
}
