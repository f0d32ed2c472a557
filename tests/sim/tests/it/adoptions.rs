//! Runs adoptions against a model of Docker, with every combination of failing phases.

use std::time::Duration;

use swarm_manager_core::api::{
    AdoptionStep, ChangeAdoption, CreateFile, CreateVolume, DeployStack, GetFile, GetSecrets, GetStack,
    GetVolume, RemoveStack, ReplacementRequest, SetTrashRetention,
};
use swarm_model::AdoptionPhase::*;
use swarm_model::{AdoptionPhase, AdoptionPlan, FileContent, FileKind, VolumeScope};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

use crate::stack_placement::shop;

#[derive(Debug, Default, Clone, Copy)]
struct Side {
    runs: bool,
    writes: u32,
}

fn change(step: AdoptionStep) -> ChangeAdoption {
    ChangeAdoption { stack: "shop".to_owned(), step }
}

#[test]
fn whichever_phases_fail_one_side_ends_up_serving_with_all_writes() {
    let mut world = TestWorld::with_agents(1, 1, 1);
    let mut deployment = deploy_request(&shop(&[specs::service("web", 0)]));
    let other = deployment.clone();
    deployment.client.tasks.replaces_docker = true;
    // The lowest bit decides whether failed work has had its effect. The others select the failing steps.
    for faults in 0..1024_u64 {
        let (mut docker, mut cluster, mut copy, mut writes) =
            (Side { runs: true, writes: 0 }, Side::default(), 0, 0);
        world
            .command(change(AdoptionStep::Start { request: faults << 16, plan: AdoptionPlan::default() }))
            .unwrap();
        for step in 1.. {
            assert!(step < 40 && !(docker.runs && cluster.runs), "{faults:b}");
            for side in [&mut docker, &mut cluster].into_iter().filter(|it| it.runs) {
                assert_eq!(side.writes, writes, "{faults:b}: a side runs on outdated data");
                (side.writes, writes) = (writes + 1, writes + 1);
            }
            let (record, fails) =
                (world.query(GetSecrets).unwrap().adoptions["shop"].clone(), faults >> step & 1 == 1);
            match record.phase {
                Returned => {
                    assert!(docker.runs, "{faults:b}");
                    break;
                }
                Adopted => {
                    assert!(cluster.runs, "{faults:b}");
                    world
                        .command(change(AdoptionStep::Undo {
                            request: faults << 16 | step << 8,
                            copies_back: true,
                        }))
                        .unwrap();
                    continue;
                }
                _ if fails && faults & 1 == 0 => {}
                Copying | AwaitingTasks | CopyingBack => assert!(world.command(other.clone()).is_err()),
                StoppingDocker => (docker.runs, cluster.writes) = (false, docker.writes),
                Deploying => cluster.runs = world.command(deployment.clone()).is_ok(),
                StoppingTasks => (cluster.runs, copy) = (false, cluster.writes),
                ResumingTasks => cluster.runs = true,
                StartingDocker => {
                    let _ = world.command(RemoveStack { name: "shop".to_owned(), remove_volumes: None });
                    docker = Side {
                        writes: if record.copies_back && !docker.runs { copy } else { docker.writes },
                        runs: true,
                    };
                }
                CheckingDocker => assert!(docker.runs),
                Cleaning => cluster.writes = 0,
                Replacing | RestoringReplaced => panic!("nothing was replaced"),
            }
            let result = change(AdoptionStep::Record {
                token: record.token(),
                failure: fails.then(|| "fault".to_owned()),
            });
            world.command(result.clone()).unwrap();
            assert!(fails || world.command(result).is_err(), "a result counts once");
        }
    }
}

fn replace(request: u64) -> ChangeAdoption {
    let volumes = ["data".to_owned()].into();
    change(AdoptionStep::Replace(ReplacementRequest { request, volumes, ..ReplacementRequest::default() }))
}

/// Runs a database whose replica count and secret differ from those of the returned deployment.
fn stack_to_replace() -> (TestWorld, DeployStack) {
    let mut world = TestWorld::with_agents(2, 3, 1);
    let deployment = |text: &str| {
        let mut spec = shop(&[specs::with_volumes("db", 1, &["data"]), specs::service("web", 1)]);
        let (kind, name, content) = (FileKind::Secret, "key".to_owned(), FileContent(text.to_owned().into()));
        spec.files.push(CreateFile { kind, name, labels: [].into(), content, is_template: false });
        deploy_request(&spec)
    };
    world.command(deployment("old")).expect("it succeeds");
    world.wait_running("db", 1);
    let web = world.service("web").service.spec.clone();
    world.update(specs::with_replicas(&web, 2));
    world.wait_running("web", 2);
    let mut new = deployment("new");
    new.client.tasks.replaces_docker = true;
    (world, new)
}

fn await_removal(world: &mut TestWorld) {
    world.run_until("the stack is gone", |it| it.query(GetStack("shop".to_owned())).is_err());
}

/// Does the core's part of each phase. Returns whether the adoption has succeeded.
fn run_replacement(
    world: &mut TestWorld,
    deployment: &DeployStack,
    request: u64,
    failing: AdoptionPhase,
) -> bool {
    world.command(replace(request)).expect("it succeeds");
    world.change_leader();
    await_removal(world);
    world.run_until("the volume is gone", |it| it.query(GetVolume("data".to_owned())).is_err());
    assert!(world.agents.iter().all(|it| it.held_trash.len() == 1));
    let other = DeployStack { client: Default::default(), ..deployment.clone() };
    assert!(world.command(other).expect_err("it is rejected").to_string().contains("is moving"));
    if failing != Replacing {
        world
            .command(change(AdoptionStep::Start { request: request + 100, plan: AdoptionPlan::default() }))
            .expect("it succeeds");
    }
    loop {
        let record = world.query(GetSecrets).expect("it succeeds").adoptions["shop"].clone();
        assert_eq!(record.replaced.is_none(), record.phase.is_finished());
        let token = record.token();
        match record.phase {
            Adopted | Returned => return record.phase == Adopted,
            Deploying => drop(world.command(deployment.clone()).expect("it succeeds")),
            StartingDocker => {
                let _ = world.command(RemoveStack {
                    name: "shop".to_owned(),
                    remove_volumes: Some(Default::default()),
                });
                await_removal(world);
                world.run_until("the copy is gone", |it| it.query(GetVolume("data".to_owned())).is_err());
            }
            RestoringReplaced => {
                let restore = change(AdoptionStep::RestoreStack { token });
                assert!(
                    world
                        .command(restore.clone())
                        .expect_err("it is rejected")
                        .to_string()
                        .contains("no longer has volume data")
                );
                let (name, scope, labels, driver_options) =
                    ("data".to_owned(), VolumeScope::Single, [].into(), [].into());
                world
                    .command(CreateVolume { name, labels, scope, warm_copies: 0, driver_options })
                    .expect("it succeeds");
                (0..2).for_each(|_| world.command(restore.clone()).expect("it succeeds"));
            }
            _ => {}
        }
        let failure = (record.phase == failing).then(|| "fault".to_owned());
        world.command(change(AdoptionStep::Record { token, failure })).expect("it succeeds");
    }
}

#[test]
fn whichever_phase_fails_a_replaced_stack_returns_as_it_ran() {
    for failing in [Replacing, Copying, StoppingDocker, Deploying, AwaitingTasks, Adopted] {
        let (mut world, deployment) = stack_to_replace();
        let is_adopted = run_replacement(&mut world, &deployment, 1 << 16, failing);
        assert_eq!(is_adopted, failing == Adopted, "{failing:?}");
        world.change_leader();
        world.run_until("the trash is released", |it| it.agents.iter().all(|it| it.held_trash.is_empty()));
        world.wait_running("db", 1);
        world.wait_running("web", if is_adopted { 1 } else { 2 });
        world.run_for(Duration::from_secs(30));
        let secret = world.query(GetFile(FileKind::Secret, "key".to_owned())).unwrap().file;
        let expected = FileContent(if is_adopted { "new" } else { "old" }.to_owned().into());
        assert_eq!(secret.resolve_version(0).unwrap().1.content, expected, "{failing:?}");
    }
}

#[test]
fn a_replacement_that_could_not_be_reversed_changes_nothing() {
    let (mut world, _) = stack_to_replace();
    let check = |world: &mut TestWorld, text: &str| {
        let error = world.command(replace(1)).unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
        assert!(world.query(GetSecrets).unwrap().adoptions.is_empty());
        assert_eq!(world.query(GetStack("shop".to_owned())).unwrap().services.len(), 2);
    };
    world.command(SetTrashRetention(Duration::ZERO)).unwrap();
    check(&mut world, "trash is turned off");
    world.command(SetTrashRetention(Duration::from_hours(1))).unwrap();
    world.create(&specs::with_volumes("other", 0, &["data"]));
    check(&mut world, "is used by other");
}
