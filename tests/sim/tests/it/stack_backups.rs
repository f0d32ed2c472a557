//! Tests the backup schedules that stacks declare, and the schedule of the cluster state.

use std::time::Duration;

use swarm_manager_core::api::{
    CreateFile, CreateVolume, DeployStack, DeploymentView, GetFile, GetMetrics, GetSecrets, GetVolume,
    ListBackupSchedules, ListStacks, RecordBackup, RecordClusterBackup, RemoveFile, RemoveStack, SetBackups,
    SetClusterBackups, StackSpec, VerifyStack, VerifyStep,
};
use swarm_model::{
    Actor, BackupLocation, BackupSchedule, FileContent, FileKind, FirstBackup, OperatorRole, Principal,
    Stack, StackState, VolumeScope, VolumeSpec,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

use crate::stacks::{roll_back, wait_for};

const HOUR: Duration = Duration::from_secs(3600);

pub fn schedule(to: &str, hours: u32) -> BackupSchedule {
    let secret = if to.starts_with("s3:") { "shop_s3" } else { "" };
    BackupSchedule::new(BackupLocation::parse(to, "", "", secret).expect("a location"), HOUR * hours)
}

/// Deploys one service with the volume `data`, and a secret that no service mounts.
fn request(stack: &str, replicas: u32, schedule: Option<BackupSchedule>) -> DeployStack {
    let mut db = specs::service(&format!("{stack}_db"), replicas);
    db.task.container.mounts = vec![specs::volume_mount("data", "/data")];
    let (name, scope) = ("data".to_owned(), VolumeScope::Single);
    let volumes =
        vec![VolumeSpec { name, labels: [].into(), scope, warm_copies: 0, max_lag: None, host_path: None }];
    let (name, content) = (format!("{stack}_s3"), FileContent("key".to_owned().into()));
    let files =
        vec![CreateFile { kind: FileKind::Secret, name, labels: [].into(), content, is_template: false }];
    let backups = schedule.map(|it| ("data".to_owned(), it)).into_iter().collect();
    DeployStack { backups, ..deploy_request(&StackSpec { volumes, files, ..specs::stack(stack, &[&db]) }) }
}

fn deploy(world: &mut TestWorld, schedule: Option<BackupSchedule>) -> DeploymentView {
    let view = world.command(request("shop", 1, schedule)).expect("the stack is deployed");
    wait_for(world, StackState::Done);
    view
}

fn stored(world: &mut TestWorld) -> Option<BackupSchedule> {
    world.query(GetVolume("data".to_owned())).expect("the volume exists").volume.backups.clone()
}

fn set_by_hand(world: &mut TestWorld, schedule: BackupSchedule) {
    world
        .command(SetBackups { volume: "data".to_owned(), schedule: Some(Box::new(schedule)) })
        .expect("the schedule is set");
}

fn record(world: &mut TestWorld, failure: Option<&str>) {
    let (volume, failure) = ("data".to_owned(), failure.map(str::to_owned));
    world.command(RecordBackup { volume, failure, inconsistency: None }).expect("the result is recorded");
}

#[test]
fn a_declared_schedule_waits_for_data_and_survives_redeployments_and_rollbacks() {
    let mut world = TestWorld::with_agents(4801, 1, 1);
    let planned =
        world.command(DeployStack { dry_run: true, ..request("shop", 0, Some(schedule("/nas", 6))) });
    let fields = planned.unwrap().changes.into_iter().flat_map(|change| change.fields);
    let fields: Vec<_> = fields.map(|it| format!("{} {}", it.field, it.after)).take(3).collect();
    assert_eq!(fields, ["backup.to /nas", "backup.every 6h", "backup.keep 14"]);

    world.command(request("shop", 0, Some(schedule("/nas", 6)))).unwrap();
    wait_for(&mut world, StackState::Done);
    assert_eq!(world.query(ListBackupSchedules).unwrap(), []);
    deploy(&mut world, Some(schedule("/nas", 6)));
    assert_eq!(world.query(ListBackupSchedules).unwrap().len(), 1);
    let first = stored(&mut world).unwrap();
    assert_eq!((first.last_backup_at(), first.first_backup), (None, Some(FirstBackup::UnlessReplacing)));
    assert!(first.overdue_by(first.last_success_at).is_some());
    world.run_until("the schedule has an age", |world| {
        world.query(GetMetrics).is_ok_and(|metrics| metrics.backups.len() == 1)
    });

    record(&mut world, None);
    record(&mut world, Some("it is full"));
    let failed = stored(&mut world).unwrap();
    assert_eq!(deploy(&mut world, Some(schedule("/nas", 6))).changes, []);
    assert_eq!(stored(&mut world), Some(failed.clone()));
    deploy(&mut world, Some(BackupSchedule { keep: 99, ..schedule("/nas", 2) }));
    roll_back(&mut world, None).unwrap();
    assert_eq!(stored(&mut world), Some(BackupSchedule { keep: 99, ..failed }));
    deploy(&mut world, None);
    roll_back(&mut world, None).unwrap();
    assert_eq!(stored(&mut world).unwrap().first_backup, Some(FirstBackup::Unconditional));
    deploy(&mut world, Some(schedule("/other", 2)));
    assert_eq!(stored(&mut world).unwrap().last_backup_at(), None);
}

#[test]
fn a_stack_removes_only_its_own_schedule() {
    let mut world = TestWorld::with_agents(4802, 1, 1);
    // A volume that belongs to no stack can be shared.
    crate::volumes::create_volume(&mut world, "data", 0);
    deploy(&mut world, Some(schedule("/nas", 6)));
    let declared = stored(&mut world);
    for other in [Some(schedule("/other", 1)), None] {
        world.command(request("staging", 1, other)).unwrap();
        assert_eq!(stored(&mut world), declared);
    }
    set_by_hand(&mut world, schedule("/nas", 6));
    assert_eq!(stored(&mut world).unwrap().first_backup, Some(FirstBackup::Unconditional));
    assert!(deploy(&mut world, None).warnings.concat().contains("scheduled backups of volume data stop"));
    assert_eq!(stored(&mut world), None);

    deploy(&mut world, Some(schedule("/nas", 6)));
    set_by_hand(&mut world, schedule("/nas", 1));
    assert_eq!(deploy(&mut world, None).changes, []);
    assert_eq!(stored(&mut world).unwrap().every, HOUR);

    world.caller = Principal::Operator(Actor { name: "dora".to_owned(), role: OperatorRole::Deployer });
    let denied = world.command(request("shop", 1, Some(schedule("/etc", 6)))).unwrap_err();
    assert!(format!("{denied:?}").contains("requires the admin role"), "{denied:?}");
}

#[test]
fn a_schedule_keeps_its_secret_until_its_volume_is_removed() {
    let mut world = TestWorld::with_agents(4803, 1, 1);
    for remove_volumes in [false, true] {
        deploy(&mut world, Some(schedule("s3://bucket", 6)));
        world
            .command(RemoveStack {
                name: "shop".to_owned(),
                remove_volumes: remove_volumes.then(Default::default),
            })
            .unwrap();
        world.run_until("the stack is removed", |world| world.query(ListStacks).unwrap().is_empty());
        let secret = world.query(GetFile(FileKind::Secret, "shop_s3".to_owned()));
        assert_eq!(secret.is_ok(), !remove_volumes);
    }
}

#[test]
fn the_clusters_schedule_requires_encryption_and_records_results() {
    let mut world = TestWorld::with_agents(4804, 1, 1);
    let error = world.command(SetClusterBackups(Some(Box::new(schedule("/nas", 6))))).unwrap_err();
    assert!(format!("{error:?}").contains("contains all secrets"), "{error:?}");
    let recipients = vec!["age1888888888888888888888888888888888888888888888888888q6lec4j".to_owned()];
    let (kind, name) = (FileKind::Secret, "shop_s3".to_owned());
    let content = FileContent("key".to_owned().into());
    world
        .command(CreateFile { kind, name: name.clone(), labels: [].into(), content, is_template: false })
        .unwrap();
    world
        .command(SetClusterBackups(Some(Box::new(BackupSchedule {
            recipients,
            ..schedule("s3://bucket", 6)
        }))))
        .unwrap();
    let remove = RemoveFile { kind, file: name };
    let error = world.command(remove.clone()).unwrap_err();
    assert!(format!("{error:?}").contains("backup schedule"), "{error:?}");
    for failure in [Some("it is full".to_owned()), None] {
        world.command(RecordClusterBackup { failure: failure.clone(), missing_images: None }).unwrap();
        let stored = world.query(GetSecrets).unwrap().backups.clone().unwrap();
        assert_eq!(stored.failure.map(|it| it.reason), failure);
    }
    world.command(SetClusterBackups(None)).unwrap();
    assert_eq!(world.query(GetSecrets).unwrap().backups, None);
    world.command(remove).unwrap();
}

#[test]
fn a_schedule_from_the_trash_waits_for_the_secret_of_its_stack_and_then_continues() {
    let mut world = TestWorld::with_agents(1, 1, 1);
    let (name, labels) = ("data".to_owned(), [(Stack::LABEL.to_owned(), "shop".to_owned())].into());
    world
        .command(CreateVolume {
            name,
            labels,
            scope: VolumeScope::Single,
            warm_copies: 0,
            driver_options: [].into(),
        })
        .unwrap();
    let (declared, last_success_at) = (schedule("s3://bucket", 1), world.now() - HOUR);
    world
        .command(SetBackups { volume: "data".to_owned(), schedule: Some(Box::new(declared.clone())) })
        .unwrap_err();
    set_by_hand(
        &mut world,
        BackupSchedule { declared_by: Some("shop".to_owned()), last_success_at, ..declared.clone() },
    );
    assert!(world.query(ListBackupSchedules).unwrap().is_empty());
    deploy(&mut world, Some(declared));
    assert_eq!(world.query(ListBackupSchedules).unwrap().len(), 1);
    assert_eq!(stored(&mut world).unwrap().last_backup_at(), Some(last_success_at));
}

#[test]
fn a_verification_covers_a_volume_only_if_its_writers_were_started() {
    for (is_stopped, covered) in [(false, 1), (true, 0)] {
        let (mut world, mut request) =
            (TestWorld::with_agents(1, 1, 1), request("shop", 1, Some(schedule("/nas", 1))));
        let mut reader = request.spec.services[0].clone();
        (reader.name, reader.task.container.mounts[0].read_only) = ("shop_web".to_owned(), true);
        request.spec.services[0].stopped = is_stopped;
        request.spec.services.push(reader);
        world.command(request).unwrap();
        for step in [
            VerifyStep::CreateVolumes,
            VerifyStep::StartServices { ttl: HOUR },
            VerifyStep::Record { has_passed: true },
        ] {
            world.run_for(Duration::from_secs(10));
            world.command(VerifyStack { name: "shop".to_owned(), step }).unwrap();
        }
        assert_eq!(
            crate::stacks::get(&mut world).stack.verification.clone().unwrap().volumes.unwrap().len(),
            covered
        );
    }
}
