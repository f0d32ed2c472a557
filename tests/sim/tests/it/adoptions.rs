//! Runs adoptions against a model of Docker, with every combination of failing phases.

use swarm_manager_core::api::{AdoptionStep, ChangeAdoption, GetSecrets, RemoveStack};
use swarm_model::AdoptionPhase::*;
use swarm_model::AdoptionPlan;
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
