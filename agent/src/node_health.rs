//! Runs the node's health checks and reports their faults, and the tasks' resource usage, to the leader.
//!
//! A check that hangs stops the reports, and the leader then shows the node's health as unknown. Faults that move traffic away
//! from the node are reported even then, because a disk that hangs can block the other checks. The probes of other nodes
//! run apart from the local checks, because the leader takes their results as current.

pub(crate) mod data;
pub mod mount_probe;
mod mounts;
mod packet_loss;
mod ports;
mod raft;
mod report_schedule;
pub(crate) mod tunnel;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use swarm_model::{AgentMessage, Assignment, HealthReport, NodeFault, Timestamp};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::core_queries::CoreQueries;
use crate::executor::Executor;
use crate::manager_connections::Managers;
use report_schedule::ReportSchedule;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How often the faults that the executor detects by itself are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A running task and the PID of its container's init process.
type RunningTask = (Arc<Assignment>, i32);

pub(crate) async fn monitor_health(executor: Arc<dyn Executor>, queries: CoreQueries, managers: Managers) {
    let ((checked, checks), (measured, losses)) = (watch::channel(Vec::new()), watch::channel(Vec::new()));
    let (probed, probes) = watch::channel(Vec::new());
    tokio::select! {
        () = run_checks(Arc::clone(&executor), queries.clone(), checked) => {}
        () = run_probes(Arc::clone(&executor), queries.clone(), managers.clone(), probed) => {}
        () = packet_loss::measure_packet_loss(queries.clone(), measured) => {}
        () = report_faults(Arc::clone(&executor), managers.clone(), checks, probes, losses) => {}
        () = usage::measure_usage(executor, queries, managers) => {}
    }
}

async fn report_faults(
    executor: Arc<dyn Executor>,
    managers: Managers,
    mut checks: watch::Receiver<Vec<NodeFault>>,
    mut probes: watch::Receiver<Vec<NodeFault>>,
    losses: watch::Receiver<Vec<NodeFault>>,
) {
    let mut schedule = ReportSchedule::default();
    loop {
        tokio::select! {
            Ok(()) = checks.changed() => schedule.record_checks(checks.borrow().clone(), Instant::now()),
            Ok(()) = probes.changed() => schedule.record_probes(probes.borrow().clone(), Instant::now()),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let urgent = [executor.backend_faults(), losses.borrow().clone()].concat();
        if let Some(faults) = schedule.due_report(&urgent, Instant::now()) {
            managers.reports.faults.send(faults);
        }
    }
}

fn round_timer() -> Interval {
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Checks the host and its tasks. Returns at once if the executor has no checks.
async fn run_checks(
    executor: Arc<dyn Executor>,
    queries: CoreQueries,
    results: watch::Sender<Vec<NodeFault>>,
) {
    let mut ticks = round_timer();
    let (mut ports, mut mounts) = (ports::PortCheck::default(), mounts::MountCheck::default());
    let mut data = data::DataCheck::default();
    loop {
        ticks.tick().await;
        let Some(host) = executor.check_host() else { return };
        let with_pid = |task: Arc<Assignment>| executor.container(task.task).map(|it| (task, it.init_pid()));
        let tasks: Vec<RunningTask> =
            queries.running_tasks().await.into_iter().filter_map(with_pid).collect();
        let (host, mounts, ports) = tokio::join!(host, mounts.run(&tasks), ports.run(&tasks));
        results.send_replace([host, mounts, ports, data.run(&tasks, &*executor)].concat());
    }
}

/// Probes the tunnels to other nodes, and the Raft ports of other managers.
async fn run_probes(
    executor: Arc<dyn Executor>,
    queries: CoreQueries,
    managers: Managers,
    results: watch::Sender<Vec<NodeFault>>,
) {
    let mut ticks = round_timer();
    let (mut tunnel, mut raft) = (tunnel::TunnelCheck::new(), raft::RaftCheck::default());
    loop {
        ticks.tick().await;
        let peers = queries.other_nodes().await;
        let (tunnel, raft) =
            tokio::join!(tunnel.run(&peers, Arc::clone(&executor), &managers), raft.run(&managers));
        results.send_replace([tunnel, raft].concat());
    }
}

pub(crate) fn health_message(faults: Vec<NodeFault>) -> AgentMessage {
    let clock = Timestamp::ZERO + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    AgentMessage::Health(HealthReport { faults, clock })
}

/// The number of consecutive failures of each probe. Each round builds a new map, so a success resets a count.
#[derive(Debug)]
struct FailureCounts<K>(BTreeMap<K, u32>);

impl<K> Default for FailureCounts<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> FailureCounts<K> {
    const FAULT_THRESHOLD: u32 = 3;

    fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    /// Records a failure in this round, and returns whether the probe counts as a fault.
    fn record_failure(&mut self, key: K, last_round: &Self) -> bool {
        let count = last_round.0.get(&key).map_or(1, |count| count.saturating_add(1));
        self.0.insert(key, count);
        count >= Self::FAULT_THRESHOLD
    }
}

/// Chooses what a check probes in one round: the items that failed last time, and the next few others in rotation.
#[derive(Debug, Default)]
struct ProbeRotation {
    next_index: usize,
}

impl ProbeRotation {
    const ITEMS_PER_ROUND: usize = 16;
    const MAX_FAILED_ITEMS: usize = 64;

    fn choose<'a, T>(&mut self, items: &'a [T], has_failed: impl Fn(&T) -> bool) -> Vec<&'a T> {
        let (before, after) = items.split_at(self.next_index.checked_rem(items.len()).unwrap_or_default());
        self.next_index = before.len() + Self::ITEMS_PER_ROUND;
        let mut rotated = after.iter().chain(before);
        let mut chosen: Vec<&T> = rotated.by_ref().take(Self::ITEMS_PER_ROUND).collect();
        // Go backwards from the most recently probed items, so that old failures cannot crowd out new failures.
        chosen.extend(rotated.rev().filter(|item| has_failed(item)).take(Self::MAX_FAILED_ITEMS));
        chosen
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_round_is_bounded_and_the_rotation_reaches_every_item() {
        let items: Vec<u32> = (0..1_000).collect();
        let (mut rotation, mut seen) = (ProbeRotation::default(), BTreeSet::<u32>::new());
        for _ in 0..63 {
            let chosen = rotation.choose(&items, |item| *item == 500);
            assert!(chosen.len() <= 17 && chosen.contains(&&500));
            seen.extend(chosen);
        }
        assert_eq!(seen.len(), 1_000);
        assert_eq!(rotation.choose(&items, |_| true).len(), 80);
        assert_eq!(rotation.choose(&items[..3], |_| true).len(), 3);
        assert!(rotation.choose(&items[..0], |_| true).is_empty());
    }
}
