//! Tests how the leader handles the health reports of nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::{CreateNetwork, Problem, RemoveNode};
use swarm_model::{
    AgentMessage, FaultScope, HealthReport, NetworkSpec, NodeCheck, NodeFault, PortMode, ShutdownNotice,
    TaskState,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, database};

use crate::overview::{check, overview};
use crate::shutdown_notices::may_shut_down;

const HEALTHY_VERDICT: &str = "All is well. No services yet. All 3 nodes are ready.";

fn report(world: &mut TestWorld, agent: usize, faults: &[(NodeCheck, FaultScope)], ahead: Duration) {
    let faults =
        faults.iter().map(|&(check, scope)| NodeFault { check, scope, detail: "it broke".to_owned() });
    let report = HealthReport { faults: faults.collect(), clock: world.now() + ahead };
    world.send_from_agent(agent, AgentMessage::Health(report));
    world.run_for(Duration::from_millis(200));
}

#[test]
fn broken_tunnels_are_blamed_on_their_common_node_unless_it_is_down() {
    let mut world = TestWorld::with_agents(1, 1, 3);
    world.run_for(Duration::from_secs(11));
    let peer = FaultScope::Peer(overview(&mut world).nodes[1].view.node.index);
    for agent in [0, 2] {
        report(&mut world, agent, &[(NodeCheck::Tunnel, peer)], Duration::ZERO);
    }
    let problems = overview(&mut world).problems.clone();
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].cause.contains("from host-1 to host-0 and host-2"), "{problems:?}");
    world.restart_agent(1);
    world.run_for(Duration::from_secs(3));
    assert_eq!(overview(&mut world).problems, [], "the reports may be from before a reboot");
    world.power_off(1);
    world.run_for(Duration::from_secs(10));
    let states: Vec<String> = overview(&mut world).problems.iter().map(|it| it.state.clone()).collect();
    assert_eq!(states, ["down"]);
}

#[test]
fn a_tunnel_is_not_broken_while_either_end_sets_up_its_network() {
    for (reporter, peer) in [(0, 1), (1, 0)] {
        let mut world = TestWorld::with_agents(1, 1, 3);
        world.run_for(Duration::from_secs(11));
        let fault = (NodeCheck::Tunnel, FaultScope::Peer(overview(&mut world).nodes[peer].view.node.index));
        world.restart_agent(1);
        world.agents[1].withholds_acks = true;
        let mut states_after = |seconds| {
            world.run_for(Duration::from_secs(seconds));
            report(&mut world, reporter, &[fault], Duration::ZERO);
            Vec::from_iter(overview(&mut world).problems.iter().map(|it| it.state.clone()))
        };
        for seconds in [3, 15, 15] {
            assert_eq!(states_after(seconds), [""; 0], "reported by {reporter}");
        }
        assert_eq!(states_after(15), ["tunnel is broken"], "the set-up may not take for ever");
    }
}

#[test]
fn the_outage_of_a_host_with_a_slow_link_is_no_broken_tunnel() {
    for reporters in [&[0][..], &[2], &[0, 2]] {
        let mut world = TestWorld::with_agents(1, 1, 3);
        world.send_from_agent(1, AgentMessage::SlowLink);
        let fault = (NodeCheck::Tunnel, FaultScope::Peer(overview(&mut world).nodes[1].view.node.index));
        let states_after = |world: &mut TestWorld, seconds| {
            world.run_for(Duration::from_secs(seconds));
            // A changed report refreshes the overview.
            for faults in [&[][..], &[fault]] {
                for agent in reporters {
                    report(world, *agent, faults, Duration::ZERO);
                }
            }
            Vec::from_iter(overview(world).problems.iter().map(|it| it.state.clone()))
        };
        assert_eq!(states_after(&mut world, 11), ["tunnel is broken"], "the host is up");
        world.power_off(1);
        // The third failed probe is 6 s after the first.
        for seconds in [6, 6, 6] {
            assert_eq!(states_after(&mut world, seconds), ["silent"], "reported by {reporters:?}");
            let overview = overview(&mut world);
            assert_eq!(overview.problems[0].subject.name, "host-1");
            assert!(overview.detail.contains("2 of 3 nodes are ready"), "{}", overview.detail);
        }
        assert_eq!(states_after(&mut world, 20), ["down"]);
    }
}

#[test]
fn probes_that_failed_during_a_gap_in_the_heartbeats_are_no_broken_tunnel() {
    for (reporter, peer) in [(0, 1), (1, 0)] {
        let mut world = TestWorld::with_agents(1, 1, 3);
        world.send_from_agent(1, AgentMessage::SlowLink);
        world.run_for(Duration::from_secs(11));
        let fault = (NodeCheck::Tunnel, FaultScope::Peer(overview(&mut world).nodes[peer].view.node.index));
        let session = world.agents[1].stream;
        world.pause_agent(1, Duration::from_secs(8));
        for (seconds, expected) in [(1, &[][..]), (5, &[]), (10, &["tunnel is broken"])] {
            world.run_for(Duration::from_secs(seconds));
            report(&mut world, reporter, &[fault], Duration::ZERO);
            let states = Vec::from_iter(overview(&mut world).problems.iter().map(|it| it.state.clone()));
            assert_eq!(states, expected, "reported by {reporter}");
        }
        assert_eq!(world.agents[1].stream, session, "a new session has a grace period of its own");
    }
}

#[test]
fn a_link_that_keeps_stalling_does_not_hide_a_broken_tunnel() {
    for (reporter, peer) in [(0, 1), (1, 0)] {
        for seconds_between_gaps in [2, 6, 12] {
            let mut world = TestWorld::with_agents(1, 1, 3);
            world.send_from_agent(1, AgentMessage::SlowLink);
            world.run_for(Duration::from_secs(11));
            let peer = FaultScope::Peer(overview(&mut world).nodes[peer].view.node.index);
            let session = world.agents[1].stream;
            let mut states_after_gap = |detail: &str| {
                world.pause_agent(1, Duration::from_secs(6));
                world.run_for(Duration::from_secs(1));
                let fault = NodeFault { check: NodeCheck::Tunnel, scope: peer, detail: detail.to_owned() };
                let report = HealthReport { faults: vec![fault], clock: world.now() };
                world.send_from_agent(reporter, AgentMessage::Health(report));
                world.run_for(Duration::from_millis(200));
                let states = Vec::from_iter(overview(&mut world).problems.iter().map(|it| it.state.clone()));
                world.run_for(Duration::from_secs(seconds_between_gaps - 1));
                states
            };
            assert_eq!(states_after_gap(""), [""; 0], "the gap explains a new fault");
            for detail in ["20% of packets", "", "30% of packets"] {
                let states = states_after_gap(detail);
                assert_eq!(states, ["tunnel is broken"], "by {reporter}, {seconds_between_gaps} s apart");
            }
            assert_eq!(world.agents[1].stream, session, "a new session has a grace period of its own");
        }
    }
}

#[test]
fn each_gap_explains_probes_that_succeeded_before_it() {
    let mut world = TestWorld::with_agents(1, 1, 3);
    world.send_from_agent(1, AgentMessage::SlowLink);
    world.run_for(Duration::from_secs(11));
    let fault = (NodeCheck::Tunnel, FaultScope::Peer(overview(&mut world).nodes[1].view.node.index));
    for _ in 0..4 {
        world.pause_agent(1, Duration::from_secs(8));
        for faults in [&[fault][..], &[]] {
            world.run_for(Duration::from_secs(2));
            report(&mut world, 0, faults, Duration::ZERO);
            assert_eq!(overview(&mut world).problems, []);
        }
    }
}

#[test]
fn a_wrong_clock_is_a_warning() {
    let mut world = TestWorld::with_agents(2, 1, 3);
    report(&mut world, 0, &[], Duration::ZERO);
    report(&mut world, 1, &[], Duration::from_secs(20));
    check(&mut world, HEALTHY_VERDICT, &[]);
    report(&mut world, 2, &[], Duration::from_secs(7_300));
    check(
        &mut world,
        "One node will soon need attention. No services yet. All 3 nodes are ready.",
        &[
            "soon host-2: clock is wrong\nthe node's clock is two hours ahead of the clock of the leader (host-0)\n$ host-2: timedatectl set-ntp true",
        ],
    );
}

#[test]
fn health_is_unknown_when_reports_stop() {
    let mut world = TestWorld::with_agents(3, 1, 3);
    report(&mut world, 1, &[], Duration::ZERO);
    world.run_for(Duration::from_secs(55));
    check(&mut world, HEALTHY_VERDICT, &[]);
    world.run_for(Duration::from_secs(10));
    let problems = overview(&mut world).problems.clone();
    assert_eq!((problems[0].subject.name.as_str(), problems[0].state.as_str()), ("host-1", "health unknown"));
    report(&mut world, 1, &[], Duration::ZERO);
    check(&mut world, HEALTHY_VERDICT, &[]);
}

#[test]
fn tasks_wait_for_a_node_that_can_start_them() {
    let mut world = TestWorld::with_agents(4, 1, 1);
    report(&mut world, 0, &[(NodeCheck::Network, FaultScope::NewTasks)], Duration::ZERO);
    world.create(&specs::service("web", 1));
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.tasks("web")[0].task.node, None);
    let problems = overview(&mut world).problems.clone();
    assert!(
        problems.iter().any(|it| !it.is_warning && it.cause == "not accepting new tasks: it broke"),
        "{problems:?}"
    );
    assert!(problems.iter().any(|it| it.cause.contains("unable to start containers")), "{problems:?}");
    report(&mut world, 0, &[], Duration::ZERO);
    world.wait_running("web", 1);
}

#[test]
fn a_host_that_was_shut_down_is_a_problem_only_if_something_waits_for_it() {
    let mut world = TestWorld::with_agents(5, 1, 3);
    let mut spec = database();
    spec.task.placement.constraints.push(specs::constraint("node.hostname==host-2"));
    world.run_service(&spec, 1);
    for (host, expected) in [(1, &[][..]), (2, &["host-2 shut down, 1 service"])] {
        world.notify_shutdown(host, Some(ShutdownNotice::Shutdown));
        world.run_until("it may go", |world| may_shut_down(world, host));
        world.send_from_agent(host, AgentMessage::Leaving);
        world.run_for(Duration::from_millis(100));
        world.power_off(host);
        world.run_for(Duration::from_secs(15));
        let describe =
            |it: &Problem| format!("{} {}, {} service", it.subject.name, it.state, it.affected.len());
        assert_eq!(overview(&mut world).problems.iter().map(describe).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn an_update_that_keeps_a_service_down_is_a_problem() {
    let mut world = TestWorld::with_agents(6, 1, 1);
    world.run_service(&database(), 1);
    world.agents[0].starts_at = world.now() + Duration::from_secs(30);
    world.update(specs::with_image(&database(), "2"));
    world.run_for(Duration::from_secs(5));
    assert_eq!(overview(&mut world).problems, []);
    world.run_for(Duration::from_secs(10));
    let problems = overview(&mut world).problems.clone();
    assert_eq!(problems[0].cause, "db is down during its update: no new task is running yet");
    assert_eq!(problems[0].remedies[0].command, "swarmctl explain service db");
    world.wait_running("db", 1);
    assert_eq!(overview(&mut world).problems, []);
}

#[test]
fn rejoining_comes_before_abandoning_the_data_of_a_removed_node() {
    let mut world = TestWorld::with_agents(7, 1, 2);
    let mut spec = database();
    spec.task.placement.constraints.push(specs::constraint("node.hostname==host-1"));
    world.run_service(&spec, 1);
    world.power_off(1);
    world.run_for(Duration::from_secs(10));
    world.command(RemoveNode { node: "host-1".to_owned(), force: true }).unwrap();
    world.run_for(Duration::from_secs(2));
    let problems = overview(&mut world).problems.clone();
    let commands: Vec<&str> = problems[0].remedies.iter().map(|remedy| remedy.command.as_str()).collect();
    assert_eq!(commands, ["swarmctl cluster join-token worker", "swarmctl service relocate db --slot 1"]);
}

/// Returns a cluster in which each agent runs a replica of a service with a published port, a route and a virtual IP.
fn serving_cluster(seed: u64, managers: usize, agents: usize) -> TestWorld {
    let mut world = TestWorld::with_agents(seed, managers, agents);
    world
        .command(CreateNetwork(NetworkSpec { name: "app".to_owned(), ..NetworkSpec::default() }))
        .expect("the command is accepted");
    let mut spec = specs::routed("web", u32::try_from(agents).expect("a small number"), "/");
    spec.ports.push(specs::port(Some(8080), PortMode::Ingress));
    spec.task.container.networks.insert("app".to_owned(), BTreeSet::new());
    world.run_service(&spec, agents);
    world.run_for(Duration::from_secs(11));
    world
}

/// Returns the agents whose replicas get traffic. The published port, route and virtual IP must agree on all agents.
fn traffic_targets(world: &mut TestWorld) -> Vec<usize> {
    let running = world.running("web");
    let mut found = BTreeSet::<Vec<usize>>::new();
    for agent in &world.agents {
        let routes = agent.routes.values().flat_map(|it| &it.routes).flat_map(|(_, backends)| backends);
        let services = agent.networks.values().flat_map(|it| it.services.values());
        let tables: [BTreeSet<_>; 3] = [
            agent.mesh.values().flatten().map(|it| *it.ip()).collect(),
            routes.map(|it| *it.address.ip()).collect(),
            services.flat_map(|it| it.backends.iter().copied()).collect(),
        ];
        for table in tables {
            let is_listed = |task: &swarm_model::Task| {
                task.address.iter().chain(task.networks.values()).any(|it| table.contains(it))
            };
            let gets_traffic = |index: &usize| {
                running
                    .iter()
                    .any(|it| it.task.node == Some(world.agents[*index].node) && is_listed(&it.task))
            };
            found.insert((0..world.agents.len()).filter(gets_traffic).collect());
        }
    }
    assert_eq!(found.len(), 1, "{found:?}");
    found.pop_first().expect("one entry")
}

/// Sends the health report that each agent would produce if the `faulty` agents had the fault.
fn report_faulty(world: &mut TestWorld, check: NodeCheck, faulty: &[usize]) {
    let nodes = world.nodes();
    let index = |agent: usize| {
        nodes.iter().find(|it| it.node.id == specs::node_id(agent)).expect("a known node").node.index
    };
    for agent in 0..world.agents.len() {
        let lossy = |peer: &usize| *peer != agent && (faulty.contains(peer) || faulty.contains(&agent));
        let scopes: Vec<FaultScope> = match check {
            NodeCheck::Tunnel => {
                (0..world.agents.len()).filter(lossy).map(|peer| FaultScope::Peer(index(peer))).collect()
            }
            _ => faulty.contains(&agent).then_some(FaultScope::Backends).into_iter().collect(),
        };
        let faults =
            scopes.into_iter().map(|scope| NodeFault { check, scope, detail: "it broke".to_owned() });
        let report = HealthReport { faults: faults.collect(), clock: world.now() };
        world.send_from_agent(agent, AgentMessage::Health(report));
    }
    world.run_for(Duration::from_secs(2));
}

#[test]
fn faulty_nodes_are_a_problem_and_get_no_traffic_unless_most_nodes_are_faulty() {
    let all = [0, 1, 2, 3];
    let cases: [(&[usize], &[usize]); 4] =
        [(&[1], &[0, 2, 3]), (&[0, 3], &[1, 2]), (&[0, 1, 2], &all), (&all, &all)];
    let mut world = serving_cluster(8, 1, 4);
    for check in [NodeCheck::Disk, NodeCheck::Proxy, NodeCheck::Tunnel] {
        for (faulty, expected) in cases {
            report_faulty(&mut world, check, faulty);
            assert_eq!(traffic_targets(&mut world), expected, "{check:?} on {faulty:?}");
            assert!(overview(&mut world).problems.iter().any(|it| !it.is_warning), "{check:?} on {faulty:?}");
            report_faulty(&mut world, check, &[]);
            let targets = traffic_targets(&mut world);
            assert_eq!(targets, expected, "an intermittent fault must not move traffic back");
            assert_eq!(overview(&mut world).problems, []);
            world.run_for(Duration::from_secs(10));
            assert_eq!(traffic_targets(&mut world), all);
        }
    }
}

#[test]
fn traffic_leaves_a_node_after_a_heartbeat_gap_only_if_its_tunnels_stay_broken() {
    let mut world = serving_cluster(10, 1, 4);
    world.send_from_agent(1, AgentMessage::SlowLink);
    for expected in [&[0, 1, 2, 3][..], &[0, 2, 3], &[0, 2, 3], &[0, 2, 3]] {
        world.pause_agent(1, Duration::from_secs(6));
        world.run_for(Duration::from_secs(1));
        report_faulty(&mut world, NodeCheck::Tunnel, &[1]);
        assert_eq!(traffic_targets(&mut world), expected);
    }
}

#[test]
fn a_heartbeat_gap_explains_only_a_new_failure_to_reach_a_raft_port() {
    let mut world = TestWorld::with_agents(1, 3, 3);
    world.send_from_agent(1, AgentMessage::SlowLink);
    world.run_for(Duration::from_secs(11));
    let detail = overview(&mut world).nodes[1].view.node.manager_address.clone().unwrap();
    let faults = vec![NodeFault { check: NodeCheck::Raft, scope: FaultScope::Node, detail }];
    for expected in [&[][..], &["cut off from a manager"], &["cut off from a manager"]] {
        world.pause_agent(1, Duration::from_secs(6));
        world.run_for(Duration::from_secs(1));
        let report = HealthReport { faults: faults.clone(), clock: world.now() };
        world.send_from_agent(0, AgentMessage::Health(report));
        world.run_for(Duration::from_secs(2));
        let states = Vec::from_iter(overview(&mut world).problems.iter().map(|it| it.state.clone()));
        assert_eq!(states, expected);
    }
}

#[test]
fn the_only_replica_keeps_its_traffic_on_a_faulty_node_and_is_not_called_normal() {
    let mut world = serving_cluster(9, 1, 3);
    let spec = world.service("web").service.spec.clone();
    world.update(specs::with_replicas(&spec, 1));
    world.wait_running("web", 1);
    world.run_for(Duration::from_secs(5));
    let node = world.running("web")[0].task.node;
    let agent = world.agents.iter().position(|it| Some(it.node) == node).unwrap();
    report_faulty(&mut world, NodeCheck::Disk, &[agent]);
    assert!(world.agents.iter().all(|it| it.backends().len() == 1));
    let overview = overview(&mut world);
    assert_eq!(overview.problems[0].state, "disk fails writes");
    assert!(!overview.detail.contains("normally"), "{}", overview.detail);
}

#[test]
fn task_lost_in_a_reboot_does_not_fail_an_update() {
    let mut world = TestWorld::with_agents(10, 1, 1);
    let spec = specs::service("web", 1);
    world.run_service(&spec, 1);
    world.update(specs::with_image(&spec, "2"));
    world.run_until("the new version runs", |world| {
        world.running("web").iter().any(|it| it.task.revision == 2)
    });
    world.power_off(0);
    world.power_on(0);
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.running("web").iter().map(|it| it.task.revision).collect::<Vec<_>>(), [2]);
    let outcomes: Vec<_> = world.tasks("web").iter().filter_map(|it| it.task.outcome.clone()).collect();
    assert!(outcomes.iter().all(|it| it.state != TaskState::Failed), "{outcomes:?}");
    assert!(outcomes.iter().any(|it| it.reason.contains("rebooted")), "{outcomes:?}");
}
