//! Tests how the overview reports services that cannot reach their data.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{EventView, Explain};
use swarm_model::{Availability, EventPayload, ObjectKind};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, database};

use super::{check, first_task, format_problem, overview};

#[test]
fn services_that_miss_tasks_because_of_a_lost_node_are_part_of_its_problem() {
    let mut world = TestWorld::with_agents(4, 1, 3);
    let spec = database();
    world.create(&spec);
    world.create(&specs::service("web", 3));
    world.wait_running("db", 1);
    let (agent, _) = first_task(&mut world, "db");
    world.run_for(Duration::from_secs(1));
    world.power_off(agent);
    world.run_for(Duration::from_secs(10));
    check(
        &mut world,
        "One node needs attention. One other service is running normally. 2 of 3 nodes are ready.",
        &["host-0 + db: down\nmarked down after 3 s without a heartbeat; the node is a manager; \
           db.1 is not running: its data is on host-0, which is down; waiting for that node\n\
           $ host-0: systemctl restart swarmd\n$ swarmctl service relocate db --slot 1 # starts WITHOUT its data\n\
           $ host-0: swarmctl cluster doctor"],
    );
    world.power_on(agent);
    world.run_for(Duration::from_secs(5));
    check(&mut world, "All is well. All 2 services are running normally. All 3 nodes are ready.", &[]);
}

/// The remedies must include more than starting without the data, and must warn about that data loss.
#[test]
fn data_on_a_drained_node_is_reached_by_making_the_node_active() {
    let mut world = TestWorld::with_agents(4, 1, 3);
    let spec = database();
    world.run_service(&spec, 1);
    world.update(specs::with_image(&spec, "2"));
    world.run_for(Duration::from_secs(30));
    let (agent, _) = first_task(&mut world, "db");
    let home = world.agents[agent].node;
    world.set_availability(home, Availability::Drain);
    world.run_for(Duration::from_secs(10));
    check(
        &mut world,
        "One node needs attention. All 3 nodes are ready (1 drained).",
        &[
            "host-0 + db: drained\ndb.1 is not running: its data is on host-0, which is drained; waiting for that node\n\
           host-0: the cluster changed availability active → drain one second earlier\n\
           $ swarmctl node update --availability active host-0\n\
           $ swarmctl node update --availability drain --move-data host-0\n\
           $ swarmctl service relocate db --slot 1 # starts WITHOUT its data",
        ],
    );
    let explanation = world.query(Explain { object: "db".to_owned(), kind: None }).expect("it is there");
    let is_drain =
        |it: &EventView| matches!(&it.event.payload, EventPayload::Change(it) if it.kind == ObjectKind::Node);
    assert!(explanation.history.iter().any(is_drain), "{:?}", explanation.history);
    world.set_availability(home, Availability::Active);
    world.run_for(Duration::from_secs(5));
    check(&mut world, "All is well. One service is running normally. All 3 nodes are ready.", &[]);
}

/// The problem must appear while the task still runs, and must not suggest adding a node, which would not help.
#[test]
fn constraint_that_excludes_the_data_node_is_reported_before_an_outage() {
    let mut world = TestWorld::with_agents(4, 1, 3);
    let mut spec = database();
    world.run_service(&spec, 1);
    spec.task.placement.constraints.push(specs::constraint("node.hostname==host-2"));
    world.update(Arc::new(spec));
    world.run_for(Duration::from_secs(10));
    let constraint_reason = "its data is on host-0, which the constraint node.hostname==host-2 excludes";
    let fixes = "$ swarmctl service update --constraint-rm 'node.hostname==host-2' db\n$ swarmctl volume move data host-2";
    let soon = format!(
        "soon db: would not start again\ndb.1: {constraint_reason}: the task keeps running, but cannot be updated or restarted\n{fixes}"
    );
    check(
        &mut world,
        "One service will soon need attention. One service is running normally. All 3 nodes are ready.",
        &[&soon],
    );
    world.exit_first_task("db", 1);
    world.run_for(Duration::from_secs(10));
    let now = format_problem(&overview(&mut world).problems[0]);
    assert!(
        now.contains(&format!("{constraint_reason}: the task stays pending")) && now.contains(fixes),
        "{now}"
    );
}

#[test]
fn the_label_that_a_node_with_data_lacks_is_proposed_unless_it_has_another_value() {
    let mut world = TestWorld::with_agents(4, 1, 1);
    let mut spec = database();
    world.run_service(&spec, 1);
    spec.task.placement.constraints.push(specs::constraint("node.labels.disk==ssd"));
    world.update(Arc::new(spec));
    let proposes_label = |world: &mut TestWorld| {
        world.run_for(Duration::from_secs(10));
        let texts: Vec<String> = overview(world).problems.iter().map(format_problem).collect();
        assert!(texts.concat().contains("--constraint-rm 'node.labels.disk==ssd'"), "{texts:?}");
        texts.concat().contains("swarmctl node update --label-add 'disk=ssd' host-0")
    };
    assert!(proposes_label(&mut world));
    world
        .change_node(specs::node_id(0), |spec| drop(spec.labels.insert("disk".to_owned(), "hdd".to_owned())))
        .unwrap();
    assert!(!proposes_label(&mut world));
}

#[test]
fn replica_limit_exceeded_on_the_data_node_is_reported() {
    let mut world = TestWorld::with_agents(4, 1, 1);
    let mut spec = specs::service("db", 2);
    spec.on_node_loss = Some(swarm_model::OnNodeLoss::Wait);
    world.run_service(&spec, 2);
    spec.task.placement.max_replicas_per_node = Some(1);
    world.update(Arc::new(spec));
    world.run_for(Duration::from_secs(10));
    let soon = "soon db: would not start again\ndb.1: its data is on host-0, which has 2 replicas, more than --replicas-max-per-node 1 allows: \
                the task keeps running, but cannot be updated or restarted\n$ swarmctl service update --replicas-max-per-node 2 db";
    check(
        &mut world,
        "One service will soon need attention. One service is running normally. The node is ready.",
        &[soon],
    );
}

#[test]
fn a_drain_is_one_problem_and_moving_the_data_fixes_it() {
    let mut world = TestWorld::with_agents(4, 1, 1);
    let names = ["a", "b", "c"];
    for name in names {
        let mut spec = specs::service(name, 1);
        spec.task.container.mounts.push(specs::volume_mount(name, "/data"));
        world.run_service(&spec, 1);
    }
    let home = world.agents[0].node;
    world.set_availability(home, Availability::Drain);
    let cautions = |world: &mut TestWorld| {
        world.run_for(Duration::from_secs(10));
        let problems = overview(world).problems.clone();
        let [problem] = &problems[..] else { panic!("{problems:?}") };
        assert_eq!((problem.subject.name.as_str(), problem.affected.len()), ("host-0", 3));
        let moves = problem.remedies.iter().position(|it| it.command.contains("--move-data"));
        (moves, problem.remedies.iter().map(|it| !it.caution.is_empty()).collect::<Vec<_>>())
    };
    assert_eq!(cautions(&mut world), (None, vec![false, true, true, true]), "there is no other node");
    world.join(1);
    assert_eq!(cautions(&mut world), (Some(1), vec![false, false, true, true]));
    world.set_availability(home, Availability::DrainWithData);
    for name in names {
        world.wait_running(name, 1);
        assert_eq!(world.hosts(name), [world.agents[1].node].into());
    }
    world.run_for(Duration::from_secs(5));
    let summary = "All is well. All 3 services are running normally. All 2 nodes are ready (1 drained).";
    check(&mut world, summary, &[]);
}
