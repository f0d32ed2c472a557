//! Tests which nodes are marked as down, and when. Each test is a counterexample to a simpler rule.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{Downtime, DowntimeCause, NodeId, NodeState, ShutdownNotice, Timestamp};

use super::host_probe::Prober;
use super::*;

const HEARTBEAT_MS: u64 = 500;
const HEARTBEAT: Duration = Duration::from_millis(HEARTBEAT_MS);
const SECOND: Duration = Duration::from_secs(1);

/// Runs a probe round in which the host does not respond.
fn fail_probe(fleet: &mut Fleet, host: NodeId, now: Timestamp) {
    let prober = Prober { node: NodeId::from_u128(9), session: SessionId(9) };
    fleet.start_probe(host, &[prober], now);
    fleet.record_probe_failure(host, prober.node);
}

fn at(millis: u64) -> Timestamp {
    Timestamp::from_micros(millis * 1_000)
}

fn node(number: u16) -> NodeId {
    NodeId::from_u128(u128::from(number))
}

/// A simulated cluster whose nodes send two heartbeats per second, unless the test stops them.
#[derive(Default)]
struct TestCluster {
    fleet: Fleet,
    now: u64,
    nodes: u16,
    hung_agents: BTreeSet<u16>,
    dead_hosts: BTreeSet<u16>,
    lost: Vec<(u16, u64)>,
    probe_count: u32,
    /// The delay of the probers' reports. Each report in transit is (arrival time, probed node, prober, success).
    report_delay_ms: u64,
    reports: Vec<(u64, NodeId, NodeId, bool)>,
}

impl TestCluster {
    fn new(nodes: u16) -> Self {
        let mut fleet = Fleet::default();
        for number in 1..=nodes {
            fleet.add(node(number), at(0), HEARTBEAT, Duration::ZERO);
            fleet.open_session(node(number), SessionId(number.into()), at(0), HEARTBEAT);
        }
        Self { fleet, nodes, ..Self::default() }
    }

    fn run_to(&mut self, end: u64) {
        while self.now < end {
            self.now += 5;
            // The nodes' heartbeats are staggered.
            let beats = |number: &u16| (self.now + u64::from(*number) * 95).is_multiple_of(HEARTBEAT_MS);
            let is_responsive =
                |number: &u16| !self.hung_agents.contains(number) && !self.dead_hosts.contains(number);
            for number in (1..=self.nodes).filter(beats).filter(is_responsive) {
                self.fleet.record_message(SessionId(number.into()), at(self.now));
            }
            self.check_liveness();
        }
    }

    fn check_liveness(&mut self) {
        let found = self.fleet.check_deadlines(at(self.now));
        for suspect in found.nodes_to_probe {
            let probers = self.fleet.choose_probers(node(1), suspect, at(self.now));
            if !self.fleet.start_probe(suspect, &probers, at(self.now)) {
                continue;
            }
            self.probe_count += 1;
            let is_gone = |id: NodeId| self.dead_hosts.iter().any(|gone| node(*gone) == id);
            let answers = !is_gone(suspect);
            let comes = self.now + self.report_delay_ms + if answers { 0 } else { 200 };
            let reporting = probers.iter().filter(|it| !is_gone(it.node));
            self.reports.extend(reporting.map(|prober| (comes, suspect, prober.node, answers)));
        }
        for (_, host, prober, answers) in self.reports.extract_if(.., |report| report.0 <= self.now) {
            if answers {
                self.fleet.record_probe_success(host, at(self.now));
            } else {
                self.fleet.record_probe_failure(host, prober);
            }
        }
        let number = |lost: &LostNode| (1..=self.nodes).find(|number| node(*number) == lost.node).unwrap();
        self.lost.extend(found.lost_nodes.iter().map(|lost| (number(lost), self.now)));
    }

    fn lost(&self) -> Vec<u16> {
        self.lost.iter().map(|(node, _)| *node).collect()
    }
}

#[test]
fn a_dead_host_is_lost_after_a_second_and_a_half() {
    for nodes in [2, 3, 5] {
        let mut cluster = TestCluster::new(nodes);
        cluster.run_to(1_000);
        cluster.dead_hosts.insert(2);
        cluster.run_to(5_000);
        let (node_, after) = cluster.lost[0];
        assert!(node_ == 2 && (2_000..=2_600).contains(&after), "of {nodes}: {:?}", cluster.lost);
        assert_eq!(cluster.lost.len(), 1);
        assert_eq!(cluster.fleet.state(node(2)), NodeState::Down);
        let sender = cluster.fleet.record_message(SessionId(2), at(6_000));
        assert_eq!(sender, None, "a lost session says nothing any more");
        cluster.fleet.open_session(node(2), SessionId(9), at(6_000), SECOND);
        assert_eq!(cluster.fleet.state(node(2)), NodeState::Ready);
    }
}

#[test]
fn an_agent_that_hangs_on_a_living_host_is_lost_after_half_a_minute() {
    let mut cluster = TestCluster::new(3);
    cluster.hung_agents.insert(2);
    cluster.run_to(2_000);
    assert_eq!(cluster.fleet.liveness(node(2)), Liveness::AgentUnresponsive);
    assert!(!cluster.fleet.accepts_new_tasks(node(2)), "it gets nothing new");
    cluster.run_to(29_900);
    assert_eq!(cluster.lost(), [0; 0]);
    assert_eq!(cluster.fleet.state(node(2)), NodeState::Ready);
    cluster.run_to(31_000);
    assert_eq!(cluster.lost(), [2]);
}

/// Regression test: the host's tasks were removed from the mesh although they still served.
#[test]
fn a_host_with_a_lost_agent_is_probed_until_it_fails_too() {
    let mut cluster = TestCluster::new(3);
    cluster.hung_agents.insert(2);
    cluster.run_to(100_000);
    assert_eq!((cluster.lost(), cluster.fleet.state(node(2))), (vec![2], NodeState::Down));
    assert!(cluster.fleet.may_serve(node(2)));
    cluster.dead_hosts.insert(2);
    while cluster.fleet.liveness(node(2)) == Liveness::AgentUnresponsive {
        assert!(cluster.now < 104_000, "the silence of the host is never noticed");
        cluster.run_to(cluster.now + 5);
    }
    assert_eq!(cluster.fleet.liveness(node(2)), Liveness::HostUnresponsive);
    cluster.run_to(104_000);
    assert_eq!(cluster.lost(), [2, 2]);
    assert!(!cluster.fleet.may_serve(node(2)));
}

/// Regression test: a firewall cut all workers off from the managers, and all tasks moved to the few remaining nodes.
#[test]
fn tasks_keep_running_when_half_of_the_agents_are_unresponsive() {
    let mut cluster = TestCluster::new(4);
    cluster.hung_agents.extend([2, 3, 4]);
    cluster.run_to(200_000);
    assert_eq!(cluster.lost(), [0; 0]);
    assert_eq!(cluster.fleet.liveness(node(2)), Liveness::AgentTimedOut);
    assert!(cluster.fleet.explain_state(node(2)).contains("on at least half of the nodes"));
    // The agents return one by one.
    for number in 2..=4 {
        cluster.hung_agents.remove(&number);
        cluster.run_to(cluster.now + 300_000);
    }
    assert_eq!(cluster.lost(), [0; 0]);
    // The wait is limited, because no agent restarts the tasks that exit on those nodes.
    cluster.hung_agents.extend([2, 3]);
    cluster.run_to(cluster.now + 3_610_000);
    assert_eq!(BTreeSet::from_iter(cluster.lost()), [2, 3].into());
}

#[test]
fn a_crashed_agent_is_lost_on_time_while_another_agent_restarts() {
    let mut cluster = TestCluster::new(4);
    assert!(cluster.fleet.set_shutdown_notice(node(2), Some(ShutdownNotice::Restart), at(0)));
    cluster.hung_agents.extend([2, 3]);
    cluster.run_to(40_000);
    assert_eq!(cluster.lost(), [3]);
}

#[test]
fn a_closed_session_has_the_same_timeout_as_an_unresponsive_one() {
    let mut cluster = TestCluster::new(3);
    cluster.fleet.close_session(SessionId(2));
    cluster.hung_agents.insert(2);
    assert!(!cluster.fleet.accepts_new_tasks(node(2)));
    cluster.run_to(29_900);
    assert_eq!(cluster.lost(), [0; 0]);
}

#[test]
fn one_lost_probe_response_does_not_mark_a_hung_agents_node_down() {
    let mut cluster = TestCluster::new(3);
    cluster.hung_agents.insert(2);
    cluster.run_to(20_000);
    cluster.dead_hosts.insert(2);
    cluster.run_to(20_900);
    cluster.dead_hosts.remove(&2);
    cluster.run_to(29_000);
    assert_eq!(cluster.lost(), [0; 0]);
}

#[test]
fn in_a_mass_outage_each_node_is_lost_after_its_own_timeout() {
    let mut cluster = TestCluster::new(5);
    cluster.run_to(1_000);
    cluster.dead_hosts.extend([3, 4, 5]);
    cluster.run_to(3_000);
    assert_eq!(cluster.lost(), [0; 0]);
    let explanation = cluster.fleet.explain_state(node(3));
    assert!(
        explanation.starts_with("task replacement is delayed: 3 of 5 nodes are unreachable"),
        "{explanation}"
    );
    // Another failure does not restart the timeouts of the other nodes.
    cluster.dead_hosts.insert(2);
    cluster.run_to(30_000);
    assert_eq!(cluster.lost(), [0; 0]);
    cluster.run_to(31_500);
    assert_eq!(BTreeSet::from_iter(cluster.lost()), [3, 4, 5].into());
    cluster.run_to(34_000);
    assert_eq!(cluster.lost().last(), Some(&2));
}

#[test]
fn a_host_that_stays_down_is_lost_when_the_mass_outage_ends() {
    let mut cluster = TestCluster::new(5);
    cluster.dead_hosts.extend([3, 4, 5]);
    cluster.run_to(10_000);
    cluster.dead_hosts = [5].into();
    cluster.run_to(12_000);
    assert_eq!(cluster.lost(), [5]);
}

/// The first host that responds again must not cause the loss of hosts that are about to respond.
#[test]
fn a_brief_switch_outage_loses_no_node() {
    for away in (1_000..4_000).step_by(35) {
        let mut cluster = TestCluster::new(5);
        cluster.run_to(1_000);
        cluster.dead_hosts.extend([3, 4, 5]);
        cluster.run_to(1_000 + away);
        cluster.dead_hosts.clear();
        cluster.run_to(8_000);
        assert_eq!(cluster.lost(), [0; 0], "away for {away} ms");
    }
}

#[test]
fn a_leader_stall_does_not_count_against_nodes() {
    let mut cluster = TestCluster::new(3);
    cluster.run_to(1_000);
    cluster.now = 21_000;
    cluster.fleet.restart_timeouts(at(21_000), Duration::ZERO);
    cluster.check_liveness();
    assert_eq!(cluster.lost(), [0; 0]);
    cluster.dead_hosts.insert(2);
    cluster.run_to(22_400);
    assert_eq!(cluster.lost(), [0; 0]);
    cluster.run_to(23_000);
    assert_eq!(cluster.lost(), [2], "counted from the end of the gap");
}

#[test]
fn without_probers_no_node_is_lost_before_the_agent_timeout() {
    let mut fleet = Fleet::default();
    for number in 1..=4 {
        fleet.add(node(number), at(0), SECOND, Duration::ZERO);
    }
    let mut cluster = TestCluster { fleet, ..TestCluster::default() };
    cluster.run_to(29_000);
    assert_eq!(cluster.lost(), [0; 0]);
}

#[test]
fn a_node_with_a_long_interval_may_miss_three_heartbeats() {
    let mut fleet = Fleet::default();
    fleet.add(node(1), at(0), 2 * SECOND, Duration::ZERO);
    fleet.open_session(node(1), SessionId(1), at(0), 2 * SECOND);
    fleet.set_sent_interval(node(1), SECOND / 2);
    assert_eq!(
        fleet.check_deadlines(at(2_999)),
        LivenessFindings::default(),
        "it does not know the shorter interval yet"
    );
    assert_eq!(fleet.check_deadlines(at(3_000)).nodes_to_probe, [node(1)]);
    fail_probe(&mut fleet, node(1), at(3_000));
    assert_eq!(fleet.check_deadlines(at(5_999)).lost_nodes, []);
    fail_probe(&mut fleet, node(1), at(5_999));
    assert_eq!(fleet.check_deadlines(at(7_499)).lost_nodes.len(), 1);
}

#[test]
fn a_newer_session_replaces_the_older_one() {
    let mut fleet = Fleet::default();
    fleet.add(node(1), at(0), SECOND, Duration::ZERO);
    assert_eq!(fleet.open_session(node(1), SessionId(1), at(0), SECOND), None);
    assert_eq!(fleet.open_session(node(1), SessionId(2), at(5), SECOND), Some(SessionId(1)));
    assert_eq!(fleet.close_session(SessionId(1)), None);
    assert!(fleet.accepts_new_tasks(node(1)));
}

#[test]
fn the_heartbeat_interval_grows_with_the_node_count() {
    assert_eq!(heartbeat_interval(1_000, 3), SECOND);
    assert_eq!(heartbeat_interval(1_000, 1_500), SECOND);
    assert_eq!(heartbeat_interval(1_000, 15_000), 10 * SECOND);
}

#[test]
fn a_node_with_a_full_disk_gets_no_new_tasks_and_reports_the_reason() {
    let mut fleet = TestCluster::new(1).fleet;
    assert!(!fleet.set_disk_shortage(node(1), None));
    assert!(fleet.set_disk_shortage(node(1), Some("3 MiB free".to_owned())));
    assert!(!fleet.set_disk_shortage(node(1), Some("2 MiB free".to_owned())), "no news");
    assert!(!fleet.accepts_new_tasks(node(1)) && fleet.state(node(1)) == NodeState::Ready);
    assert_eq!(fleet.explain_state(node(1)), "not accepting new tasks: 2 MiB free");
    assert!(fleet.set_disk_shortage(node(1), None));
    assert!(fleet.accepts_new_tasks(node(1)));
}

/// Regression test: each later loss was delayed by half a minute, as if a switch had failed.
#[test]
fn permanently_lost_nodes_do_not_delay_the_next_loss() {
    let mut cluster = TestCluster::new(5);
    for gone in [2, 3] {
        cluster.dead_hosts.insert(gone);
        cluster.run_to(cluster.now + 40_000);
    }
    assert_eq!(cluster.lost(), [2, 3]);
    let now = cluster.now;
    cluster.dead_hosts.insert(4);
    cluster.run_to(now + 3_000);
    assert_eq!(cluster.lost(), [2, 3, 4]);
    // Two nodes are at least half of the remaining nodes.
    cluster.dead_hosts.insert(5);
    cluster.run_to(now + 20_000);
    assert_eq!(cluster.lost(), [2, 3, 4]);
}

#[test]
fn a_restart_notice_extends_the_agent_timeout_but_not_the_host_timeout() {
    let restart = |cluster: &mut TestCluster| {
        assert!(cluster.fleet.set_shutdown_notice(node(2), Some(ShutdownNotice::Restart), at(0)));
        assert!(!cluster.fleet.set_shutdown_notice(node(2), Some(ShutdownNotice::Restart), at(1)), "no news");
        cluster.fleet.close_session(SessionId(2));
        cluster.hung_agents.insert(2);
    };
    let mut cluster = TestCluster::new(3);
    restart(&mut cluster);
    cluster.run_to(599_000);
    assert_eq!((cluster.lost(), cluster.fleet.state(node(2))), (vec![], NodeState::Ready));
    assert_eq!(cluster.fleet.away_since(node(2)), Some(at(0)));
    cluster.run_to(601_000);
    assert_eq!(cluster.lost(), [2]);
    assert_eq!(cluster.fleet.downtime_cause(node(2)), Some(Some(DowntimeCause::AgentUnresponsive)));

    let mut cluster = TestCluster::new(3);
    restart(&mut cluster);
    cluster.run_to(100_000);
    cluster.dead_hosts.insert(2);
    cluster.run_to(103_000);
    assert_eq!(cluster.lost(), [2]);
    assert_eq!(
        cluster.fleet.downtime_cause(node(2)),
        Some(Some(DowntimeCause::HostUnresponsive)),
        "that was not announced"
    );
}

#[test]
fn shut_down_hosts_are_not_a_mass_outage_and_have_ten_minutes_to_return() {
    let mut cluster = TestCluster::new(5);
    for number in [2, 3] {
        cluster.fleet.set_shutdown_notice(node(number), Some(ShutdownNotice::Shutdown), at(0));
        cluster.dead_hosts.insert(number);
    }
    cluster.run_to(5_000);
    assert_eq!(cluster.lost(), [2, 3], "what they ran is replaced at once");
    assert!(cluster.fleet.away_since(node(2)).is_some(), "but they are expected back");
    cluster.dead_hosts.insert(4);
    cluster.run_to(9_000);
    assert_eq!(cluster.lost(), [2, 3, 4]);
    cluster.fleet.open_session(node(3), SessionId(9), at(9_000), SECOND);
    assert!(cluster.fleet.set_shutdown_notice(node(3), None, at(9_000)));
    assert_eq!(cluster.fleet.downtime_cause(node(3)), Some(None));
    cluster.run_to(601_000);
    assert_eq!(cluster.fleet.downtime_cause(node(2)), Some(Some(DowntimeCause::HostUnresponsive)));
    assert_eq!(cluster.fleet.away_since(node(2)), None);
}

#[test]
fn a_new_leader_restores_the_recorded_downtime_of_nodes() {
    let minute = 60_000;
    let mut fleet = Fleet::default();
    let lost = DowntimeCause::HostUnresponsive;
    let known = [
        (2, Some((lost, 0))),
        (3, Some((lost, 0))),
        (4, Some((DowntimeCause::ShutdownNotice(ShutdownNotice::Restart), minute))),
        (5, Some((DowntimeCause::Left, 0))),
        (1, None),
        (6, None),
    ];
    for (number, downtime) in known {
        fleet.add(node(number), at(2 * minute), HEARTBEAT, Duration::ZERO);
        if let Some((cause, since)) = downtime {
            let downtime = Downtime { since: at(since), cause, running: BTreeSet::new() };
            fleet.restore_downtime(node(number), &downtime, at(2 * minute));
        }
    }
    assert_eq!(fleet.state(node(4)), NodeState::Ready);
    assert_eq!(fleet.state(node(5)), NodeState::Down);
    assert_eq!(fleet.unreported_nodes().collect::<Vec<_>>(), [node(1), node(2), node(3), node(6)]);
    fleet.open_session(node(1), SessionId(1), at(2 * minute), HEARTBEAT);
    let mut cluster = TestCluster { fleet, now: 2 * minute, ..TestCluster::new(1) };
    cluster.nodes = 6;
    cluster.hung_agents = [4].into();
    cluster.dead_hosts = [2, 3, 6].into();
    cluster.run_to(2 * minute + 5_000);
    assert_eq!(BTreeSet::from_iter(cluster.lost()), [2, 3, 6].into(), "one of the three that count");
    cluster.run_to(10 * minute);
    assert_eq!(cluster.lost().len(), 3);
    cluster.run_to(12 * minute);
    assert_eq!(cluster.lost().last(), Some(&4));
}

#[test]
fn a_host_is_not_lost_when_no_prober_is_left() {
    for last_prober_died in [false, true] {
        let mut fleet = TestCluster::new(1).fleet;
        let mut lost = Vec::new();
        for now in (0..10_000).step_by(50) {
            let found = fleet.check_deadlines(at(now));
            for suspect in found.nodes_to_probe {
                if !last_prober_died || now < 1_000 {
                    fail_probe(&mut fleet, suspect, at(now));
                } else {
                    fleet.start_probe(suspect, &[], at(now));
                }
            }
            lost.extend(found.lost_nodes);
        }
        assert_eq!(lost.is_empty(), last_prober_died);
    }
}

/// Regression test: a host was marked as down because its only prober was down itself.
#[test]
fn a_node_without_recent_heartbeats_is_not_chosen_as_prober() {
    let mut cluster = TestCluster::new(3);
    cluster.run_to(1_000);
    let probers = |cluster: &TestCluster| {
        let chosen = cluster.fleet.choose_probers(node(1), node(3), at(cluster.now));
        chosen.iter().map(|it| it.session.0).collect::<Vec<_>>()
    };
    assert_eq!(probers(&cluster), [1, 2]);
    cluster.dead_hosts.insert(2);
    cluster.run_to(1_900);
    assert_eq!(probers(&cluster), [1]);
}

/// Returns a cluster in which all but ten agents have been unresponsive for a while, although their hosts respond.
fn cluster_with_late_agents() -> TestCluster {
    let mut cluster = TestCluster::new(1_000);
    cluster.hung_agents = (11..=1_000).collect();
    cluster.run_to(5_000);
    cluster
}

#[test]
fn probes_for_hosts_of_late_agents_are_rate_limited() {
    let mut cluster = cluster_with_late_agents();
    cluster.probe_count = 0;
    cluster.run_to(15_000);
    assert!(cluster.probe_count <= MAX_PROBES_PER_SECOND * 10 + 1_000, "{}", cluster.probe_count);
    assert!((11..=1_000).all(|number| cluster.fleet.liveness(node(number)) == Liveness::AgentUnresponsive));
    // A host that fails meanwhile is still detected.
    cluster.dead_hosts.insert(100);
    cluster.run_to(24_000);
    assert_eq!(cluster.lost(), [100]);
}

#[test]
fn hosts_that_are_probed_in_turns_are_not_lost_when_their_switch_fails() {
    for first_gone in [11, 451] {
        let mut cluster = TestCluster::new(1_000);
        // The agents hang one after another, so that their probes are staggered.
        for number in 11..=1_000 {
            cluster.hung_agents.insert(number);
            cluster.run_to(u64::from(number) * 5);
        }
        cluster.run_to(12_000);
        cluster.dead_hosts = (first_gone..=1_000).collect();
        // The leader is no longer overloaded, so the other agents' heartbeats arrive again.
        cluster.hung_agents.clear();
        cluster.run_to(22_000);
        cluster.dead_hosts.clear();
        cluster.run_to(29_000);
        assert_eq!(cluster.lost(), [0; 0], "from {first_gone} on");
    }
}

/// Regression test: a leader that was short of CPU time marked 295 of 1,000 nodes as down.
#[test]
fn a_late_probe_response_does_not_count_as_a_failure() {
    let mut cluster = TestCluster::new(5);
    cluster.report_delay_ms = 3_000;
    cluster.hung_agents.insert(2);
    while cluster.now < 20_000 {
        cluster.run_to(cluster.now + 5);
        assert!(cluster.fleet.liveness(node(2)) < Liveness::HostUnresponsive, "at {}", cluster.now);
    }
    assert_eq!(cluster.lost(), [0; 0]);
    cluster.dead_hosts.insert(2);
    cluster.run_to(30_000);
    assert_eq!(cluster.lost(), [2], "it is found as much later");
}

#[test]
fn hosts_are_not_lost_after_a_switch_outage_while_responses_are_in_transit() {
    for back in (10_000..14_000).step_by(250) {
        let mut cluster = TestCluster::new(5);
        cluster.report_delay_ms = 3_000;
        cluster.dead_hosts.extend([3, 4, 5]);
        cluster.run_to(back);
        cluster.dead_hosts.clear();
        cluster.hung_agents.insert(5);
        cluster.run_to(25_000);
        assert_eq!(cluster.lost(), [0; 0], "back at {back}");
    }
}

#[test]
fn a_probe_does_not_wait_for_a_dead_prober() {
    let mut cluster = TestCluster::new(7);
    cluster.run_to(1_000);
    cluster.dead_hosts.extend([2, 3, 4]);
    cluster.run_to(3_000);
    assert_eq!(BTreeSet::from_iter(cluster.lost()), [2, 3, 4].into());
}

/// Regression test: the only probe round had waited for the prober, and dated from before both hosts returned.
#[test]
fn a_host_that_was_briefly_cut_off_with_its_prober_is_probed_again() {
    for cut in (1_000..1_500).step_by(25) {
        let mut cluster = TestCluster::new(7);
        cluster.run_to(cut);
        cluster.dead_hosts.extend([2, 3]);
        cluster.run_to(cut + 600);
        cluster.hung_agents = std::mem::take(&mut cluster.dead_hosts);
        cluster.run_to(10_000);
        assert_eq!(cluster.lost(), [0; 0], "cut at {cut}");
    }
}

#[test]
fn a_host_on_a_slow_link_gets_the_longer_timeout() {
    let mut cluster = TestCluster::new(7);
    cluster.run_to(2_000);
    cluster.fleet.record_slow_link(node(2));
    cluster.dead_hosts = [2, 3].into();
    for (end, expected) in [(25_000, vec![3]), (40_000, vec![3, 2])] {
        cluster.run_to(end);
        assert_eq!(cluster.lost.iter().map(|it| it.0).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_host_on_a_slow_link_is_reported_before_it_is_lost() {
    let mut cluster = TestCluster::new(7);
    cluster.run_to(2_000);
    [2, 3].into_iter().for_each(|number| cluster.fleet.record_slow_link(node(number)));
    cluster.dead_hosts = [2].into();
    for (end, expected) in [(11_000, [false, false]), (12_500, [true, false])] {
        cluster.run_to(end);
        assert_eq!([2, 3].map(|it| cluster.fleet.is_late_on_slow_link(node(it), at(end))), expected);
    }
    assert_eq!(cluster.lost(), [0; 0]);
}
