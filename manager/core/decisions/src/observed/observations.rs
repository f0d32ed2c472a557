//! The newest status that agents reported for each task. It is kept only in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    ContainerRestarts, DesiredState, HealthState, Task, TaskId, TaskState, TaskStatus, Timestamp,
};

/// The maximum length of each text in a status. Longer texts are truncated.
const MAX_TEXT_BYTES: usize = 1_024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedTask {
    pub status: TaskStatus,
    /// The time at which the task reached this state, by the leader's clock.
    pub since: Timestamp,
    /// The start time that the agent reported, or else the time when this leader first saw the task running.
    pub running_since: Option<Timestamp>,
    /// The time of the last change of the task's health state or pause, by the leader's clock.
    pub health_since: Timestamp,
    /// The last exit of the task's container, if that was a failure and the container is restarted in place.
    pub crash: Option<Crash>,
    /// The open ports of the last status that had any. A final status has none.
    pub last_open_ports: BTreeSet<u16>,
    /// The same for all listening ports.
    pub last_listening_ports: BTreeSet<u16>,
    /// The same for the ports that have had clients.
    pub client_ports: BTreeSet<u16>,
    /// The start of the newest `exec` so far, by the agent's clock and by the leader's.
    newest_exec: Option<(Timestamp, Timestamp)>,
    pub exec_ended_at: Timestamp,
}

impl ObservedTask {
    /// Returns when the newest running non-interactive `exec` began. For a new leader, that is its first report.
    pub fn exec_since(&self) -> Option<Timestamp> {
        let (by_agent, by_leader) = self.newest_exec?;
        Some(by_leader - by_agent.since(self.status.exec_started_at?))
    }
}

/// A container failure after which the agent restarts the same task. Times are by the leader's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Crash {
    pub restarts: ContainerRestarts,
    pub at: Timestamp,
    /// The time at which the first of the consecutive failures was seen.
    pub first_failure_at: Timestamp,
    /// How long the task ran before the crash. `None` if it never ran or this leader missed the report.
    pub run_time: Option<Duration>,
}

impl Crash {
    fn from_status(
        status: &TaskStatus,
        ran: Option<Duration>,
        at: Timestamp,
        before: Option<Self>,
    ) -> Option<Self> {
        let restarts = status.restarts.filter(|restarts| restarts.short_runs > 0)?;
        // If a task stopped with its host, the times of its crashes are unknown and its last run was not a crash.
        if status.state == TaskState::Shutdown {
            return None;
        }
        let first_failure_at =
            before.filter(|_| restarts.short_runs > 1).map_or(at, |before| before.first_failure_at);
        // `ran` is the crashed run's length only while the task restarts. Once running, it describes the new run.
        let run_time = ran.filter(|_| status.state == TaskState::Starting);
        Some(Self { restarts, at, first_failure_at, run_time })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusChange {
    /// The report is a duplicate or older than the stored status.
    Stale,
    /// The state is unchanged, but other details are newer.
    DetailsOnly,
    /// The state advanced, or the container was restarted in place.
    Advanced,
}

#[derive(Debug, Default)]
pub struct TaskObservations {
    tasks: BTreeMap<TaskId, ObservedTask>,
}

impl TaskObservations {
    pub fn get(&self, task: TaskId) -> Option<&ObservedTask> {
        self.tasks.get(&task)
    }

    /// Whether the task's container may have run, and so may have written to its mounts.
    pub fn may_have_started(&self, task: &Task) -> bool {
        match (&task.outcome, self.get(task.id)) {
            (Some(end), _) => end.ran_since.is_some() || end.exit_code.is_some() && !end.is_unstartable,
            (None, Some(ObservedTask { status, running_since, .. })) => {
                running_since.is_some()
                    || matches!(status.state, TaskState::Starting | TaskState::Running)
                    || status.exit_code.is_some() && !status.is_unstartable
            }
            // There is no report from the task's node, so assume that a placed task that should run has started.
            (None, None) => task.node.is_some() && task.desired >= DesiredState::Running,
        }
    }

    pub fn state(&self, task: TaskId) -> Option<TaskState> {
        self.tasks.get(&task).map(|observed| observed.status.state)
    }

    pub fn is_unhealthy(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|observed| observed.status.health == Some(HealthState::Unhealthy))
    }

    pub fn is_paused(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|observed| observed.status.is_paused)
    }

    /// Whether the task waits for a required port, or for an undeclared one while it serves on a declared one.
    pub fn awaits_ports(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|ObservedTask { status, last_open_ports, .. }| {
            status.awaits_ports() || status.awaits_expected_ports() && !last_open_ports.is_empty()
        })
    }

    pub fn awaits_restart(&self, task: TaskId) -> bool {
        self.tasks.get(&task).and_then(|it| it.status.restarts).is_some_and(|restarts| restarts.is_waiting)
    }

    /// Stores a status unless it is stale: a lower state counts only if the container's restart count has risen.
    pub fn record_status(&mut self, task: TaskId, mut status: TaskStatus, now: Timestamp) -> StatusChange {
        sanitize_text(&mut status.message);
        sanitize_text(&mut status.error);
        let runs = status.state == TaskState::Running;
        // The run time is removed, because otherwise every repeated report would differ from the stored one.
        let ran = status.run_duration.take();
        let running_since = ran.or(runs.then_some(Duration::ZERO)).map(|ran| now - ran);
        let since = running_since.filter(|_| runs).unwrap_or(now);
        let last_open_ports = status.ports.as_ref().map(|it| it.open_ports.clone()).unwrap_or_default();
        let last_listening_ports: BTreeSet<u16> = status.listening_ports().collect();
        let client_ports: BTreeSet<u16> = status.client_ports().collect();
        let newest_exec = status.exec_started_at.map(|at| (at, now));
        let Some(known) = self.tasks.get_mut(&task) else {
            let crash = Crash::from_status(&status, ran, since, None);
            let first = ObservedTask {
                status,
                since,
                running_since,
                health_since: now,
                crash,
                last_open_ports,
                last_listening_ports,
                client_ports,
                newest_exec,
                exec_ended_at: Timestamp::ZERO,
            };
            self.tasks.insert(task, first);
            return StatusChange::Advanced;
        };
        let count = |status: &TaskStatus| status.restarts.map_or(0, |restarts| restarts.count);
        let restarted = count(&status) > count(&known.status);
        if (status.state < known.status.state && !restarted)
            || status == known.status
            || known.status.state.is_final()
        {
            return StatusChange::Stale;
        }
        let advanced = restarted || status.state > known.status.state;
        if restarted {
            known.crash = Crash::from_status(&status, ran, since, known.crash);
        }
        if (status.health, status.is_paused) != (known.status.health, known.status.is_paused) {
            known.health_since = now;
        }
        if !client_ports.is_empty() {
            known.client_ports = client_ports;
        }
        if !last_open_ports.is_empty() {
            known.last_open_ports = last_open_ports;
        }
        if !last_listening_ports.is_empty() {
            known.last_listening_ports = last_listening_ports;
        }
        if status.exec_started_at > known.status.exec_started_at {
            known.newest_exec = newest_exec;
        } else if status.exec_started_at < known.status.exec_started_at {
            known.exec_ended_at = now;
        }
        known.status = status;
        if !advanced {
            return StatusChange::DetailsOnly;
        }
        known.since = since;
        known.running_since = known.running_since.or(running_since);
        StatusChange::Advanced
    }

    pub fn forget(&mut self, task: TaskId) {
        self.tasks.remove(&task);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }
}

/// Removes escape sequences and truncates the text, which containers can influence and operators' terminals display.
fn sanitize_text(text: &mut String) {
    if text.contains(char::is_control) {
        *text = swarm_model::terminal_text::strip(&text.replace(['\t', '\r'], " "));
    }
    if text.len() > MAX_TEXT_BYTES {
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_micros(millis * 1_000)
    }

    fn status(state: TaskState, message: &str) -> TaskStatus {
        TaskStatus { message: message.to_owned(), ..TaskStatus::new(state, at(0)) }
    }

    #[test]
    fn states_only_advance() {
        let task = TaskId::from_u128(1);
        let mut observations = TaskObservations::default();
        assert_eq!(
            observations.record_status(task, status(TaskState::Preparing, "pulling 10 %"), at(1)),
            StatusChange::Advanced
        );
        assert_eq!(
            observations.record_status(task, status(TaskState::Preparing, "pulling 20 %"), at(2)),
            StatusChange::DetailsOnly
        );
        assert_eq!(observations.get(task).map(|it| it.since), Some(at(1)));
        assert_eq!(
            observations.record_status(task, status(TaskState::Running, ""), at(3)),
            StatusChange::Advanced
        );
        assert_eq!(
            observations.record_status(task, status(TaskState::Ready, ""), at(4)),
            StatusChange::Stale
        );
        assert_eq!(
            observations.record_status(task, status(TaskState::Failed, ""), at(5)),
            StatusChange::Advanced
        );
        assert_eq!(
            observations.record_status(task, status(TaskState::Failed, "again"), at(6)),
            StatusChange::Stale
        );
        assert_eq!(observations.get(task).and_then(|it| it.running_since), Some(at(3)));
        observations.forget(task);
        assert_eq!(observations.len(), 0);
    }

    #[test]
    fn a_restart_in_place_returns_a_task_to_starting() {
        let task = TaskId::from_u128(1);
        let run = |state, count| TaskStatus {
            restarts: Some(ContainerRestarts { count, short_runs: count, ..ContainerRestarts::default() }),
            run_duration: (state == TaskState::Starting).then_some(Duration::from_millis(2)),
            ..status(state, "")
        };
        let mut observations = TaskObservations::default();
        observations.record_status(task, status(TaskState::Running, ""), at(1));
        assert_eq!(
            observations.record_status(task, run(TaskState::Starting, 1), at(3)),
            StatusChange::Advanced
        );
        assert_eq!(observations.get(task).unwrap().crash.unwrap().run_time, Some(Duration::from_millis(2)));
        assert_eq!(
            observations.record_status(task, run(TaskState::Running, 1), at(4)),
            StatusChange::Advanced
        );
        assert_eq!(observations.record_status(task, run(TaskState::Starting, 1), at(5)), StatusChange::Stale);
        assert_eq!(
            observations.record_status(task, run(TaskState::Running, 2), at(6)),
            StatusChange::Advanced
        );
        let observed = observations.get(task).unwrap();
        assert_eq!((observed.since, observed.running_since), (at(6), Some(at(1))));
        assert_eq!(
            observed.crash.map(|it| (it.first_failure_at, it.at, it.run_time)),
            Some((at(3), at(6), None))
        );
    }

    #[test]
    fn escape_sequences_are_removed_from_status_texts() {
        let task = TaskId::from_u128(1);
        let mut observations = TaskObservations::default();
        observations.record_status(task, status(TaskState::Failed, "\u{1b}[2Jbad\nnews"), at(1));
        assert_eq!(observations.get(task).unwrap().status.message, "bad\nnews");
    }

    #[test]
    fn long_texts_are_truncated_at_a_character_boundary() {
        let task = TaskId::from_u128(1);
        let mut observations = TaskObservations::default();
        observations.record_status(task, status(TaskState::Failed, &"é".repeat(5_000)), at(1));
        let message = &observations.get(task).unwrap().status.message;
        assert_eq!(message.len(), 1_024);
    }
}
