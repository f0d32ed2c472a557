//! Generates a site and one event in its life, and checks what its visitors see and what `status` says.
//!
//! The cluster has no fault other than a change of leader, so the limits on failed requests are exact.

pub(crate) mod shape;
mod visitors;

use std::time::Duration;

use swarm_agent_core::Event;
use swarm_manager_core::api::{AnyCommand, CreateService, RollbackStack, UpdateNode};
use swarm_model::{Availability, NodeSpec, RestartCondition, StackState, Task, TaskId, TaskState, Timestamp};

use crate::rng::SimRng;
use crate::runtime::Behaviour;
use crate::scenario::Scenario;
use crate::world::{SimEvent, World};
use crate::{RunResult, run_world};
use shape::{APP, Migrator, STACK, Shape, SiteEvent, Version};
use visitors::Visitors;

const WAIT_LIMIT: Duration = Duration::from_mins(5);
/// The seconds with errors that a bad release may cost, with a route on the application and behind a front end.
const ERROR_SECONDS: [usize; 2] = [10, 30];

pub(crate) type Checked = Result<(), String>;

pub(crate) fn run(seed: u64, verbose: bool) -> RunResult {
    let shape = Shape::draw(&SimRng::new(seed, "rollout"));
    let scenario = Scenario::without_faults(if shape.leader_crash.is_some() { 3 } else { 1 }, 3);
    run_world(World::with_scenario(seed, scenario, None, verbose), |world| {
        world.form_cluster();
        let mut rollout = Rollout { visitors: Visitors::new(seed, shape), world, shape, crash_at: None };
        if let Err(text) = rollout.run() {
            let message = rollout.world.committed.stacks.get(STACK).map(|it| it.status.clone());
            rollout.world.fail_check("rollouts", format!("{text}; {shape:?}; {message:?}"));
        }
    })
}

struct Rollout<'w> {
    world: &'w mut World,
    shape: Shape,
    visitors: Visitors,
    crash_at: Option<Timestamp>,
}

impl Rollout<'_> {
    fn run(&mut self) -> Checked {
        let (shape, first) = (self.shape, self.shape.first_version());
        self.submit(shape.deployment(first))?;
        self.await_state(StackState::Done)?;
        self.visitors.are_present = !matches!(shape.event, SiteEvent::QuietBadRelease);
        // Without requests, a release is judged by the clients that the agents look for twice a minute.
        self.wait(if shape.hides_requests { 35 } else { 5 })?;
        self.crash_at = shape.leader_crash.map(|delay| self.world.now + delay);
        let next = Version { number: 2, ..first };
        match shape.event {
            SiteEvent::GoodRelease | SiteEvent::PrivateWorker => self.release_without_errors(next),
            SiteEvent::MemberUpdate => self.release_without_errors(Version { database: 2, ..first }),
            SiteEvent::ScaleDown => {
                self.release_without_errors(Version { replicas: shape.replicas, ..first })
            }
            SiteEvent::Drain => self.drain(),
            SiteEvent::NewPort => self.release(Version { port: first.port + 1, ..next }, StackState::Done),
            SiteEvent::WarmUp => self.release(Version { warm_up_seconds: 6, ..next }, StackState::Done),
            SiteEvent::SlowStart => {
                self.release(Version { start_time: Duration::from_secs(100), ..next }, StackState::Done)
            }
            SiteEvent::BadRelease => {
                self.release(Version { schema: 0, ..next }, StackState::RolledBack)?;
                self.check_errors(ERROR_SECONDS[usize::from(shape.has_front)])
            }
            SiteEvent::UnavailableFront => {
                self.release(Version { has_unavailable_front: true, ..next }, StackState::RolledBack)?;
                self.check_errors(ERROR_SECONDS[1])
            }
            SiteEvent::LoopbackRelease => self.release_on_loopback(Version { is_on_loopback: true, ..next }),
            SiteEvent::MaintenancePage => self.show_maintenance_page(next),
            SiteEvent::QuietBadRelease => self.fail_late(Version { schema: 0, ..next }),
            SiteEvent::CrashingRelease => self.fail_late(Version { crashes: true, ..next }),
            SiteEvent::Migration(migrator) => self.migrate(migrator, Version { schema: 2, ..next }),
        }?;
        self.wait_until("the site works", |it| {
            it.visitors.quiet_seconds(it.world) >= 15 && it.crash_at.is_none()
        })?;
        self.wait_until("a leader", |it| it.world.leader().is_some())?;
        let problems = self.problems();
        ensure(problems.is_empty(), || format!("status fails although the site works: {problems}"))
    }

    fn release(&mut self, version: Version, expected: StackState) -> Checked {
        self.submit(self.shape.deployment(version))?;
        self.await_state(expected)
    }

    fn release_without_errors(&mut self, version: Version) -> Checked {
        self.release(version, StackState::Done)?;
        self.check_errors(0)
    }

    fn release_on_loopback(&mut self, mut version: Version) -> Checked {
        let (shape, mut limit) = (self.shape, ERROR_SECONDS[1]);
        if shape.repeats_fault {
            self.submit(shape.deployment(version))?;
            self.wait(10)?;
            (version.number, limit) = (3, limit + 10);
        }
        self.release(version, StackState::RolledBack)?;
        self.check_errors(if shape.starts_first || shape.replicas > 1 { 0 } else { limit })
    }

    /// The page stays only behind a front end.
    fn show_maintenance_page(&mut self, version: Version) -> Checked {
        let expected = if self.shape.has_front { StackState::Done } else { StackState::RolledBack };
        self.release(Version { schema: 0, ..version }, expected)?;
        self.wait(30)?;
        self.release(Version { number: 3, ..version }, StackState::Done)
    }

    fn drain(&mut self) -> Checked {
        let id = self.newest_tasks().first().and_then(|it| it.node).ok_or("no task runs")?;
        let node = self.world.committed.nodes[&id].clone();
        let spec = NodeSpec { availability: Availability::Drain, ..node.spec.clone() };
        self.submit(UpdateNode { node: id.to_string(), version: node.version, spec })?;
        self.wait_until("the node is empty", |it| {
            it.world.committed.unfinished_tasks().all(|it| it.node != Some(id))
        })?;
        self.check_errors(0)
    }

    /// The release fails only after its monitor period. `status` must name it until it is undone.
    fn fail_late(&mut self, version: Version) -> Checked {
        self.visitors.are_present = false;
        self.release(version, StackState::Done)?;
        self.visitors.are_present = true;
        self.wait(if version.crashes { 70 } else { 40 })?;
        self.visitors.are_present = false;
        for _ in 0..10 {
            self.wait(7)?;
            let problems = self.problems();
            ensure(problems.contains("revision 2 of stack"), || {
                format!("status does not name the release: {problems}")
            })?;
        }
        let name = STACK.to_owned();
        self.submit(RollbackStack {
            name,
            to_revision: None,
            version: None,
            dry_run: false,
            keep_failed: false,
        })?;
        self.await_state(StackState::Done)
    }

    /// Follows a script that migrates after `up`. Only a migration from outside also runs if `up` has failed.
    fn migrate(&mut self, migrator: Migrator, version: Version) -> Checked {
        self.submit(self.shape.deployment(version))?;
        let is_up = |it: &Self| it.newest_tasks().len() == version.replicas as usize;
        self.wait_until("up returns", |it| it.revision() > 2 || it.revision() == 2 && is_up(it))?;
        self.wait(1)?;
        // The first of several routed replicas is judged before the next one starts.
        if self.revision() > 2 && migrator != Migrator::Outside {
            return ensure(!self.shape.has_front && version.replicas > 1, || {
                "up failed before the migration".to_owned()
            });
        }
        let (task, seconds) = (self.newest_tasks().first().map(|it| it.id), self.shape.migration_seconds);
        let exec = task.filter(|_| migrator == Migrator::Exec);
        if migrator == Migrator::OneOff {
            let mut spec = shape::server(
                "migration",
                1,
                Behaviour::Exits { code: 0, after: Duration::from_secs(seconds) },
            );
            spec.task.restart.condition = RestartCondition::None;
            self.submit(CreateService { spec: spec.into(), request_id: None })?;
        }
        exec.into_iter().for_each(|task| self.report_exec(task, true));
        self.wait(seconds / 2)?;
        self.visitors.schema = if self.shape.breaks_both { u64::MAX } else { 1 };
        self.wait(seconds / 2)?;
        self.visitors.schema = version.schema;
        exec.into_iter().for_each(|task| self.report_exec(task, false));
        self.wait_until("the release is deployed", |it| it.state() == Some(StackState::Done))?;
        ensure(migrator == Migrator::Outside || self.revision() == 2, || {
            "rolled back during the migration".to_owned()
        })?;
        let has_standby =
            self.shape.starts_first && migrator != Migrator::Outside && !self.shape.keeps_connections;
        self.check_errors(if has_standby && !self.shape.breaks_both { 15 } else { usize::MAX })
    }

    fn report_exec(&mut self, task: TaskId, is_running: bool) {
        for host in 0..self.world.hosts.len() {
            let incarnation = self.world.hosts[host].incarnation;
            self.world.notify_agent(host, incarnation, Event::ExecChanged { task, pid: 2, is_running });
        }
    }

    /// Returns the running tasks of the application's current revision.
    fn newest_tasks(&self) -> Vec<&Task> {
        let Some(app) = self.world.committed.service_named(APP) else { return Vec::new() };
        let tasks = self
            .world
            .committed
            .unfinished_tasks()
            .filter(|it| (it.service, it.revision) == (app.id, app.revision));
        tasks
            .filter(|it| self.world.checks.leader_view.state(it.id) == Some(TaskState::Running))
            .map(|it| -> &Task { it })
            .collect()
    }

    fn revision(&self) -> u64 {
        self.world.committed.stacks.get(STACK).map_or(0, |it| it.revision)
    }

    fn state(&self) -> Option<StackState> {
        self.world.committed.stacks.get(STACK).map(|it| it.status.state)
    }

    fn problems(&mut self) -> String {
        let Some(overview) = self.world.query_overview() else { return "no leader".to_owned() };
        overview.problems.iter().filter(|it| !it.is_warning).map(|it| it.cause.clone() + "; ").collect()
    }

    /// A new leader collects its evidence again and holds no connections, so only the outcome counts after a change.
    fn check_errors(&mut self, limit: usize) -> Checked {
        self.wait(3)?;
        let seconds = &self.visitors.seconds_with_errors;
        ensure(seconds.len() <= limit || self.shape.leader_crash.is_some(), || {
            format!("errors in the seconds {seconds:?}")
        })
    }

    fn submit(&mut self, command: impl Into<AnyCommand>) -> Checked {
        let response = self.world.submit(command);
        ensure(matches!(response, Some(Ok(_))), || format!("a command failed: {response:?}"))
    }

    fn await_state(&mut self, expected: StackState) -> Checked {
        self.wait_until("the deployment ends", |it| {
            !matches!(it.state(), None | Some(StackState::Deploying | StackState::RollingBack))
        })?;
        ensure(self.state() == Some(expected), || format!("expected {expected:?}"))
    }

    fn wait(&mut self, seconds: u64) -> Checked {
        let end = self.world.now + Duration::from_secs(seconds);
        self.wait_until("time passes", |it| it.world.now >= end)
    }

    fn wait_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Checked {
        let end = self.world.now + WAIT_LIMIT;
        while !holds(self) {
            ensure(self.world.now < end && self.world.violation.is_none(), || {
                format!("timed out waiting until {what}")
            })?;
            if let Some(manager) = self.world.leader()
                && self.crash_at.take_if(|it| *it <= self.world.now).is_some()
            {
                self.world.crash_manager(manager);
                self.world.schedule(Duration::from_secs(1), SimEvent::StartManager { manager });
                self.visitors.disturbed_at = self.world.now;
            }
            self.visitors.step(self.world);
            ensure(!self.visitors.are_present || visitors::has_quorum(self.world), || {
                "the database lost its quorum".to_owned()
            })?;
        }
        Ok(())
    }
}

pub(crate) fn ensure(holds: bool, message: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(message()) }
}

#[cfg(test)]
mod tests {
    use super::{Migrator, Shape, SimRng, SiteEvent};

    /// `sim` runs one rollout for each of its seeds. `ROLLOUT_SEEDS` sets the range here.
    #[test]
    fn generated_rollouts_keep_their_promises() {
        crate::assert_seeds_hold("ROLLOUT_SEEDS", super::run);
    }

    /// Checks the event too, so that a change of the generator cannot empty the test.
    fn assert_holds(seed: u64, event: SiteEvent) {
        assert_eq!(Shape::draw(&SimRng::new(seed, "rollout")).event, event);
        assert_eq!(super::run(seed, false).violation.map(|it| it.text), None);
    }

    #[test]
    fn a_rebuilt_front_end_is_not_blamed_for_a_maintenance_page_behind_it() {
        for seed in [500_054, 500_662, 503_548] {
            assert_holds(seed, SiteEvent::MaintenancePage);
        }
    }

    #[test]
    fn a_rebuilt_front_end_is_not_blamed_while_the_application_changes() {
        assert_holds(603_929, SiteEvent::SlowStart);
        assert_holds(604_565, SiteEvent::NewPort);
        assert_holds(602_877, SiteEvent::Migration(Migrator::Outside));
    }

    #[test]
    fn a_rollback_replaces_all_tasks_that_fail_their_requests_at_once() {
        assert_holds(624_515, SiteEvent::BadRelease);
    }

    #[test]
    fn a_loopback_listener_gets_no_requests_beside_an_old_task() {
        assert_holds(700_313, SiteEvent::LoopbackRelease);
        assert_holds(703_447, SiteEvent::LoopbackRelease);
    }

    #[test]
    fn a_loopback_listener_fails_its_update_only_if_it_has_clients() {
        let kind = |it: Shape| {
            (
                it.event == SiteEvent::PrivateWorker,
                it.hides_requests,
                it.has_metrics,
                it.repeats_fault,
                it.starts_first,
                it.replicas,
            )
        };
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..20_000 {
            let shape = Shape::draw(&SimRng::new(seed, "rollout"));
            if matches!(shape.event, SiteEvent::LoopbackRelease | SiteEvent::PrivateWorker)
                && shape.leader_crash.is_none()
                && seen.insert(kind(shape))
            {
                assert_holds(seed, shape.event);
            }
        }
        assert_eq!(seen.len(), 40);
    }

    #[test]
    fn a_front_end_that_is_unavailable_itself_is_rolled_back() {
        let event = SiteEvent::UnavailableFront;
        let has_event = |seed: &u64| Shape::draw(&SimRng::new(*seed, "rollout")).event == event;
        let seeds: Vec<u64> = (0..1_000).filter(has_event).take(3).collect();
        assert_eq!(seeds.len(), 3);
        seeds.into_iter().for_each(|seed| assert_holds(seed, event));
    }

    #[test]
    fn the_rollback_of_a_loopback_listener_waits_for_the_earlier_ports() {
        assert_holds(500_276, SiteEvent::LoopbackRelease);
    }

    #[test]
    fn a_new_leader_whose_clock_is_behind_rolls_a_bad_release_back() {
        assert_holds(600_883, SiteEvent::BadRelease);
        assert_holds(503_393, SiteEvent::BadRelease);
    }
}
