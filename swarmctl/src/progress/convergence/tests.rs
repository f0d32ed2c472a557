//! Tests of the verdicts on a service.

use super::*;
use v1::watch_event::Event;

struct Fixture(ServiceProgress);

impl Fixture {
    fn new(replicas: u32) -> Self {
        let mode = v1::service_mode::Mode::Replicated(v1::service_mode::Replicated { replicas });
        let spec = v1::ServiceSpec { mode: Some(v1::ServiceMode { mode: Some(mode) }), ..Default::default() };
        Self(ServiceProgress::new(v1::Service { id: "s".into(), spec: Some(spec), ..Default::default() }))
    }

    fn task(mut self, slot: u32, state: v1::TaskState, error: &str, restarts: u32) -> Self {
        let id = format!("{slot}-{restarts}-{}", state as i32);
        let status = v1::TaskStatus { state: state as i32, error: error.into(), ..Default::default() };
        let task = v1::Task {
            id,
            service_id: "s".into(),
            service_name: "web".into(),
            slot,
            restarts,
            meta: Some(v1::Meta { created_at: restarts.into(), ..Default::default() }),
            desired: v1::DesiredState::Running as i32,
            status: Some(status),
            ..Default::default()
        };
        self.0.apply(&Event::Task(task), Instant::now());
        self
    }

    fn verdict(&self, later: Duration) -> GoalStatus {
        self.0.goal_status(Goal::Running, Instant::now() + later)
    }
}

#[test]
fn the_running_goal_is_reached_after_the_monitor_period() {
    let fixture = Fixture::new(2).task(1, v1::TaskState::Running, "", 0);
    assert_eq!(fixture.verdict(Duration::from_secs(6)), GoalStatus::InProgress);
    let fixture = fixture.task(2, v1::TaskState::Running, "", 0);
    assert_eq!(fixture.verdict(Duration::from_secs(4)), GoalStatus::InProgress);
    assert_eq!(fixture.verdict(Duration::from_secs(6)), GoalStatus::Reached);
}

#[test]
fn a_change_is_ready_when_its_own_tasks_run_at_the_first_attempt() {
    use v1::TaskState::{Running, Starting};
    let update = |state: State| Some(v1::UpdateStatus { state: state as i32, ..Default::default() });
    let (updating, rollback) = (update(State::Updating), update(State::RollbackStarted));
    let canary = updating.clone().map(|it| v1::UpdateStatus { canary: Some(Default::default()), ..it });
    let outdated = updating.clone().map(|it| v1::UpdateStatus { to_revision: 2, ..it });
    // The second task's creation time equals its restart count.
    let cases = [
        ("created", Running, 0, 0, &None, &None, true),
        ("one task is not ready", Starting, 0, 0, &None, &None, false),
        ("a new task restarted", Running, 1, 1, &None, &None, false),
        ("an older task restarted", Running, 1, 2, &None, &None, true),
        ("updated", Running, 0, 0, &updating, &updating, true),
        ("old tasks still run", Running, 0, 0, &outdated, &outdated, false),
        ("canary step", Running, 0, 0, &updating, &canary, false),
        ("automatic rollback", Running, 0, 0, &updating, &rollback, false),
        ("requested rollback", Running, 0, 0, &rollback, &rollback, true),
    ];
    for (case, state, restarts, updated_at, requested, current, is_ready) in cases {
        let mut fixture = Fixture::new(2).task(1, Running, "", 0).task(2, state, "", restarts);
        fixture.0.service.update.clone_from(current);
        let meta = Some(v1::Meta { updated_at, ..Default::default() });
        let changed = v1::Service { meta, update: requested.clone(), ..Default::default() };
        assert_eq!(fixture.0.is_ready_after(&changed), is_ready, "{case}");
    }
}

#[test]
fn existing_tasks_are_not_monitored_again() {
    let mut fixture = Fixture::new(1).task(1, v1::TaskState::Running, "", 0);
    fixture.0.service.meta = Some(v1::Meta { updated_at: 9, ..Default::default() });
    assert_eq!(fixture.verdict(Duration::ZERO), GoalStatus::Reached);
}

#[test]
fn crashes_before_a_stop_do_not_fail_the_next_start() {
    use v1::TaskState::{Failed, Shutdown, Starting};
    type History = fn(&mut v1::Task);
    let histories: [History; 3] = [
        |task| task.restarts = 3,
        |task| {
            let restarts = v1::ContainerRestarts { count: 3, short_runs: 3, ..Default::default() };
            task.status.get_or_insert_default().restarts = Some(restarts);
        },
        |task| task.status.get_or_insert_default().is_unstartable = true,
    ];
    for (at, history) in histories.into_iter().enumerate() {
        for state in [Starting, Shutdown, Failed] {
            let mut fixture = Fixture::new(1).task(1, state, "", 0);
            fixture.0.service.meta = Some(v1::Meta { updated_at: 9, ..Default::default() });
            for task in fixture.0.tasks.values_mut() {
                task.set_desired(v1::DesiredState::Shutdown);
                history(task);
            }
            assert_eq!(fixture.verdict(Duration::ZERO), GoalStatus::InProgress, "{at} {state:?}");
            // A failed task that the managers do not replace still ends the wait.
            let has_failed = matches!(fixture.verdict(Duration::from_secs(2)), GoalStatus::Failed(_));
            assert_eq!(has_failed, state == Failed, "{at} {state:?}");
            let fixture = fixture.task(1, Starting, "", 3);
            assert!(matches!(fixture.verdict(Duration::ZERO), GoalStatus::Failed(_)), "{at} {state:?}");
        }
    }
}

/// Regression test: `service scale` must not wait for a removed slot.
#[test]
fn slots_may_have_any_numbers() {
    let fixture =
        Fixture::new(2).task(1, v1::TaskState::Running, "", 0).task(3, v1::TaskState::Running, "", 0);
    assert_eq!(fixture.0.done_count(), 2);
    assert_eq!(fixture.verdict(Duration::from_secs(6)), GoalStatus::Reached);
    // A surplus task still has the desired state running until the managers choose which task to remove.
    let fixture = fixture.task(4, v1::TaskState::Running, "", 0);
    assert_eq!(fixture.verdict(Duration::from_secs(6)), GoalStatus::InProgress);
}

#[test]
fn a_completed_task_is_done_only_if_it_is_not_restarted() {
    let mut fixture = Fixture::new(1).task(1, v1::TaskState::Complete, "", 3);
    let GoalStatus::Failed(reason) = fixture.verdict(Duration::ZERO) else { panic!("not failed") };
    assert_eq!(reason, "web.1 terminated 3 times, last reason: the container exited");
    let condition = v1::restart_policy::Condition::OnFailure as i32;
    let restart = Some(v1::RestartPolicy { condition, ..Default::default() });
    let task = Some(v1::TaskSpec { restart, ..Default::default() });
    fixture.0.service.spec.as_mut().expect("a spec").task = task;
    assert_eq!(fixture.verdict(Duration::ZERO), GoalStatus::Reached);
}

/// Regression test: `service scale` must succeed when all the tasks that it requested run.
#[test]
fn a_paused_update_does_not_fail_later_commands() {
    let mut fixture = Fixture::new(3).task(1, v1::TaskState::Failed, "exit code 1", 3);
    let update = v1::UpdateStatus { state: State::Paused as i32, to_revision: 2, ..Default::default() };
    fixture.0.service.update = Some(update);
    fixture.0.tasks.values_mut().for_each(|task| task.revision = 2);
    let fixture = fixture.task(2, v1::TaskState::Running, "", 0);
    assert_eq!(fixture.verdict(Duration::from_secs(6)), GoalStatus::InProgress);
    let fixture = fixture.task(3, v1::TaskState::Running, "", 0);
    assert_eq!(fixture.verdict(Duration::from_secs(6)), GoalStatus::Reached);
    // Start-first: the old version still serves in the slot where the new one failed.
    let fixture = fixture.task(1, v1::TaskState::Running, "", 0);
    assert_eq!(fixture.0.done_count(), 3);
}

#[test]
fn unschedulable_tasks_become_an_error_after_a_delay() {
    let fixture = Fixture::new(1).task(1, v1::TaskState::Pending, "no suitable node", 0);
    assert_eq!(fixture.verdict(Duration::from_secs(1)), GoalStatus::InProgress);
    assert_eq!(
        fixture.verdict(Duration::from_secs(6)),
        GoalStatus::Failed("web.1 is pending: no suitable node".into())
    );
}

/// Regression test: `service relocate` must not fail because of task failures from before the command.
#[test]
fn failures_before_the_last_change_are_ignored() {
    let mut fixture = Fixture::new(1).task(1, v1::TaskState::Failed, "exit code 1", 1);
    fixture = fixture.task(1, v1::TaskState::Failed, "exit code 1", 2);
    fixture = fixture.task(1, v1::TaskState::Failed, "exit code 1", 3);
    fixture.0.service.meta = Some(v1::Meta { updated_at: 4, ..Default::default() });
    fixture = fixture.task(1, v1::TaskState::Starting, "", 0);
    fixture.0.tasks.values_mut().filter(|task| task.restarts == 0).for_each(|task| {
        task.meta = Some(v1::Meta { created_at: 5, ..Default::default() });
    });
    assert_eq!(fixture.verdict(Duration::ZERO), GoalStatus::InProgress);
}

#[test]
fn only_a_permanent_start_failure_is_an_error_at_the_first_attempt() {
    let failed = Fixture::new(1).task(1, v1::TaskState::Failed, "command not found", 0);
    let mut fixture = failed.task(1, v1::TaskState::Ready, "", 1);
    assert_eq!(fixture.verdict(Duration::ZERO), GoalStatus::InProgress);
    for status in fixture.0.tasks.values_mut().filter_map(|task| task.status.as_mut()) {
        status.is_unstartable = status.state() == v1::TaskState::Failed;
    }
    let reason = "web.1 terminated once, last reason: command not found";
    assert_eq!(fixture.verdict(Duration::ZERO), GoalStatus::Failed(reason.to_owned()));
}

#[test]
fn a_crash_loop_is_an_error_with_the_cause() {
    let fixture =
        Fixture::new(1).task(1, v1::TaskState::Failed, "exit code 1", 2).task(1, v1::TaskState::Ready, "", 3);
    let GoalStatus::Failed(reason) = fixture.verdict(Duration::ZERO) else { panic!("not failed") };
    assert!(reason.ends_with("last reason: exit code 1"), "{reason}");
}

#[test]
fn the_stall_reason_picks_the_status_reason_by_kind() {
    let mut fixture = Fixture::new(1).task(1, v1::TaskState::Running, "", 0);
    // The running task is outdated.
    fixture.0.service.revision = 2;
    fixture.0.service.update =
        Some(v1::UpdateStatus { state: State::Updating as i32, to_revision: 2, ..Default::default() });
    fixture.0.service.remarks = vec!["waits for nothing".to_owned(), "any text".to_owned()];
    fixture.0.service.remark_kinds =
        vec![v1::RemarkKind::Unspecified as i32, v1::RemarkKind::Dependency as i32];
    assert_eq!(fixture.0.stall_reason().as_deref(), Some("any text"));
}

#[test]
fn an_update_is_not_awaited_beyond_its_monitor_period_for_undeclared_ports() {
    for (open, later) in [(vec![], GoalStatus::Reached), (vec![80], GoalStatus::InProgress)] {
        let Fixture(mut progress) = Fixture::new(1).task(1, v1::TaskState::Starting, "", 0);
        progress.service.update =
            Some(v1::UpdateStatus { state: State::Updating as i32, ..Default::default() });
        let status = progress.tasks.values_mut().find_map(|it| it.status.as_mut()).unwrap();
        status.ports = Some(v1::PortStatus { awaits_expected: true, open, ..Default::default() });
        assert_eq!(progress.is_up(), later == GoalStatus::Reached);
        let status_after =
            |seconds| progress.goal_status(Goal::Updated, Instant::now() + Duration::from_secs(seconds));
        assert_eq!([1, 6].map(status_after), [GoalStatus::InProgress, later]);
    }
}

#[test]
fn an_old_task_is_a_standby_once_its_replacement_runs() {
    use v1::TaskState::{Running, Starting};
    for (slot, state, revisions) in [(1, Running, &[1][..]), (1, Starting, &[0, 1]), (2, Running, &[0, 1])] {
        let Fixture(progress) = Fixture::new(2).task(1, Running, "", 0).task(slot, state, "", 1);
        let mut tasks =
            progress.tasks().map(|it| v1::Task { revision: it.restarts.into(), ..it.clone() }).collect();
        v1::Task::remove_standbys(&mut tasks);
        assert_eq!(Vec::from_iter(tasks.iter().map(|it| it.revision)), revisions);
    }
}
