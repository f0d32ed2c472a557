//! Tests with random changes that a dry run predicts what the deployment does.

use std::time::Duration;

use swarm_manager_core::api::{DeployStack, GetService, StackSpec};
use swarm_model::{PortMode, ServiceMode, StackState};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

use super::{change_summary, config, deploy, deploy_and_wait, running_ids, shop, wait_for};

/// Checks for 1,000 random changes that the dry run predicts what the deployment does.
#[test]
fn dry_run_predicts_which_tasks_are_replaced() {
    (207..210).for_each(plan_and_deploy);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn dry_run_predicts_the_replacements_of_more_stacks() {
    (210..217).for_each(plan_and_deploy);
}

fn plan_and_deploy(seed: u64) {
    let mut world = TestWorld::with_agents(seed, 1, 3);
    let mut spec = shop();
    deploy_and_wait(&mut world, &spec);
    for _ in 0..100 {
        change_at_random(&mut world, &mut spec);
        let names = ["shop_web", "shop_db", "shop_more"];
        let tasks = |world: &mut TestWorld, name: &str| {
            if world.query(GetService(name.to_owned())).is_ok() {
                running_ids(world, name)
            } else {
                Default::default()
            }
        };
        let before = names.map(|name| tasks(&mut world, name));
        let planned = world.command(DeployStack { dry_run: true, ..deploy_request(&spec) }).expect("a plan");
        let done = deploy(&mut world, &spec);
        assert_eq!(change_summary(&done), change_summary(&planned));
        wait_for(&mut world, StackState::Done);
        world.run_for(Duration::from_secs(1));
        for (name, before) in names.into_iter().zip(before) {
            let after = tasks(&mut world, name);
            let new = after.iter().filter(|task| !before.contains(task)).count();
            let gone = before.iter().filter(|task| !after.contains(task)).count();
            let predicted =
                planned.changes.iter().filter(|change| change.name == name).map(|change| change.tasks);
            assert_eq!(
                predicted.sum::<u32>() as usize,
                new.max(gone),
                "{name}: {:?}",
                change_summary(&planned)
            );
        }
    }
}

fn change_at_random(world: &mut TestWorld, spec: &mut StackSpec) {
    let at = world.random(0..spec.services.len() as u64) as usize;
    let (change_kind, value) = (world.random(0..8), world.random(0..4));
    let service = &mut spec.services[at];
    match change_kind {
        0 => *service = (*specs::with_image(service, &value.to_string())).clone(),
        1 => service.mode = ServiceMode::Replicated { replicas: if at == 1 { 1 } else { value as u32 } },
        2 => service.task.container.env = vec![format!("A={value}")],
        3 => _ = service.labels.insert("a".to_owned(), value.to_string()),
        4 => service.update.parallelism = value,
        5 => service.ports = vec![specs::port(Some(800 + at as u16 * 10 + value as u16), PortMode::Ingress)],
        6 => spec.files = vec![config(&value.to_string())],
        _ if spec.services.len() == 2 => spec.services.push(specs::service("shop_more", value as u32)),
        _ => spec.services.truncate(2),
    }
}
