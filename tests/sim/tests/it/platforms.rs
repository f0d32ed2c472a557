//! Tests the `platform` of a service, and the platforms of its builds.

use std::time::Duration;

use swarm_manager_core::api::GetBuildPlatforms;
use swarm_model::{Platform, ServiceSpec, SystemFields};
use swarm_sim::script::{TestWorld, specs};

fn platforms(names: &str) -> Vec<Platform> {
    names.split_whitespace().filter_map(|it| Platform::parse(&format!("linux/{it}"))).collect()
}

fn deploy(world: &mut TestWorld, spec: &ServiceSpec) -> String {
    let view =
        world.command(specs::deploy_request(&specs::stack("shop", &[spec]))).expect("the stack is valid");
    world.run_for(Duration::from_mins(1));
    view.warnings.join("; ")
}

fn add_arm_node(world: &mut TestWorld) {
    world.join(1);
    world.agents[1].engine.platform.arch = "arm64".to_owned();
    world.restart_agent(1);
    world.run_for(Duration::from_secs(5));
}

#[test]
fn a_platform_takes_effect_unless_the_service_could_then_not_run() {
    let plain = specs::service("shop_app", 2);
    let mut spread = plain.clone();
    spread.task.placement.max_replicas_per_node = Some(1);
    for (mut spec, offered, wanted, built, runs_on, warning) in [
        (plain.clone(), "amd64 arm64", "arm64", "arm64", "arm64 arm64", ""),
        (plain.clone(), "amd64", "arm64", "arm64", "amd64 amd64", "the image lacks it"),
        (plain, "amd64 s390x", "s390x", "amd64 arm64", "amd64 amd64", "too few nodes"),
        (spread, "amd64 arm64", "arm64", "amd64 arm64", "amd64 arm64", "too few nodes"),
        (
            specs::with_volumes("shop_app", 1, &["data"]),
            "amd64 arm64",
            "arm64",
            "amd64 arm64",
            "amd64",
            "its data",
        ),
    ] {
        let mut world = TestWorld::with_agents(81, 1, 1);
        spec.task.placement.platforms = platforms(offered);
        deploy(&mut world, &spec);
        add_arm_node(&mut world);
        spec.labels.set_requested_platform(platforms(wanted).pop());
        let plan = world.query(GetBuildPlatforms(vec![spec.clone()])).unwrap();
        assert_eq!(
            (plan.required.len(), Vec::from_iter(&plan.required | &plan.optional)),
            (spec.keeps_data().into(), platforms(built))
        );
        let warnings = deploy(&mut world, &specs::with_image(&spec, "2"));
        assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{warnings}");
        let mut found = Vec::from_iter(
            world.running("shop_app").iter().map(|it| world.agent_of(&it.task).engine.platform.clone()),
        );
        found.sort();
        assert_eq!(found, platforms(runs_on), "{warning}");
    }
}

#[test]
fn a_platform_that_excludes_no_node_replaces_no_task_and_an_unusable_image_is_named() {
    let (mut world, mut spec) = (TestWorld::with_agents(82, 1, 1), specs::service("shop_app", 1));
    spec.task.placement.platforms = platforms("amd64 arm64");
    deploy(&mut world, &spec);
    let tasks = world.running_ids("shop_app");
    spec.labels.set_requested_platform(platforms("amd64").pop());
    assert_eq!((deploy(&mut world, &spec), world.running_ids("shop_app")), (String::new(), tasks));
    spec.task.placement.platforms = platforms("arm64");
    assert!(
        deploy(&mut world, &spec).contains("web:1 is only for linux/arm64, so no eligible node can run it")
    );
}

#[test]
fn the_users_of_a_new_volume_agree_on_a_platform() {
    for (offered, wanted, expected) in [
        ("amd64 arm64", "arm64", "arm64"),
        ("amd64 arm64", "amd64", "amd64"),
        ("amd64", "arm64", "amd64"),
        ("arm64", "", "arm64"),
    ] {
        let mut world = TestWorld::with_agents(83, 1, 1);
        add_arm_node(&mut world);
        let [mut init, mut db] = ["shop_init", "shop_db"].map(|it| specs::with_volumes(it, 1, &["data"]));
        init.task.placement.platforms = platforms(offered);
        db.labels.set_requested_platform(platforms(wanted).pop());
        let mut stack = specs::stack("shop", &[&init, &db]);
        stack.volumes = vec![swarm_model::VolumeSpec {
            name: "data".to_owned(),
            labels: [].into(),
            scope: swarm_model::VolumeScope::Single,
            warm_copies: 0,
            max_lag: None,
            host_path: None,
        }];
        world.command(specs::deploy_request(&stack)).unwrap();
        for name in ["shop_init", "shop_db"] {
            world.wait_running(name, 1);
            let task = world.running(name).remove(0).task;
            assert_eq!(world.agent_of(&task).engine.platform.arch, expected, "{offered}, {wanted}");
        }
    }
}

#[test]
fn a_platform_whose_only_node_is_down_or_paused_is_ignored() {
    for is_down in [true, false] {
        let (mut world, mut spec) = (TestWorld::with_agents(84, 1, 1), specs::service("shop_app", 1));
        add_arm_node(&mut world);
        if is_down {
            world.power_off(1)
        } else {
            world.set_availability(world.agents[1].node, swarm_model::Availability::Pause)
        }
        world.run_for(Duration::from_mins(1));
        spec.labels.set_requested_platform(platforms("arm64").pop());
        assert!(deploy(&mut world, &spec).contains("is ignored"));
        world.wait_running("shop_app", 1);
    }
}

#[test]
fn status_names_a_global_service_whose_image_lacks_a_nodes_platform() {
    let (mut world, mut spec) = (TestWorld::with_agents(85, 1, 1), specs::service("shop_app", 1));
    add_arm_node(&mut world);
    spec.mode = swarm_model::ServiceMode::Global;
    spec.task.container.image.source = swarm_model::PullSource::Cluster;
    for (offered, expected) in [("amd64", 1), ("amd64 arm64", 0)] {
        spec.task.placement.platforms = platforms(offered);
        deploy(&mut world, &spec);
        let notices = crate::overview::overview(&mut world).notices.clone();
        assert_eq!(notices.iter().filter(|it| it.cause.contains("which is linux/arm64")).count(), expected);
    }
}
