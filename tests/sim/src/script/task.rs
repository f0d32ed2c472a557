//! A task of a scripted agent, which moves through its states on a timer.

use std::time::Duration;

use swarm_model::{Assignment, DesiredState, HealthState, TaskState, TaskStatus, Timestamp};

/// The time that a task takes to move from one state to the next.
pub const STATE_INTERVAL: Duration = Duration::from_millis(2);

/// The error of every task whose image has the tag `no-command`.
const NO_COMMAND: &str = "command not found";

pub struct SimTask {
    pub assignment: Assignment,
    pub state: TaskState,
    /// The time at which the task reaches its next state.
    pub(super) next_state_at: Option<Timestamp>,
    pub(super) exit_code: Option<i32>,
    pub(super) oom_killed: bool,
    pub(super) error: &'static str,
    pub(super) running_since: Option<Timestamp>,
    pub(super) health: Option<HealthState>,
}

impl SimTask {
    pub(super) fn status(&self, at: Timestamp) -> TaskStatus {
        TaskStatus {
            state: self.state,
            error: self.error.to_owned(),
            exit_code: self.exit_code,
            oom_killed: self.oom_killed,
            pid: (self.state == TaskState::Starting).then_some(1),
            health: self.health,
            run_duration: self.running_since.map(|since| at.since(since)),
            is_unstartable: self.error == NO_COMMAND,
            ..removed_status(at)
        }
    }

    pub(super) fn advance(
        &mut self,
        now: Timestamp,
        start_error: Option<&'static str>,
        prepare_error: Option<&'static str>,
    ) {
        self.next_state_at = Some(now + STATE_INTERVAL);
        if self.assignment.desired > DesiredState::Running {
            self.state = TaskState::Shutdown;
            self.next_state_at = None;
            return;
        }
        match self.state {
            TaskState::Accepted => self.state = TaskState::Preparing,
            TaskState::Preparing => {
                if let Some(error) = prepare_error {
                    (self.state, self.error, self.next_state_at) = (TaskState::Rejected, error, None);
                    return;
                }
                self.state = TaskState::Ready;
                if self.assignment.desired == DesiredState::Ready {
                    self.next_state_at = None;
                }
            }
            TaskState::Ready => {
                if self.assignment.spec.container.image.name.ends_with(":no-command") {
                    (self.state, self.error) = (TaskState::Failed, NO_COMMAND);
                } else if self.assignment.spec.container.image.name.ends_with(":unready") {
                    (self.state, self.health) = (TaskState::Starting, Some(HealthState::Starting));
                } else if let Some(error) = start_error {
                    self.state = TaskState::Failed;
                    self.exit_code = Some(1);
                    self.error = error;
                } else {
                    self.state = TaskState::Running;
                    self.running_since = Some(now);
                }
                self.next_state_at = None;
            }
            _ => self.next_state_at = None,
        }
    }
}

pub fn removed_status(at: Timestamp) -> TaskStatus {
    TaskStatus {
        state: TaskState::Shutdown,
        at,
        message: String::new(),
        error: String::new(),
        exit_code: None,
        oom_killed: false,
        pid: None,
        health: None,
        run_duration: None,
        denied_registry: None,
        is_unstartable: false,
        ports: None,
        failing_check: None,
        exec_started_at: None,
        is_paused: false,
        settings_version: 0,
        restarts: None,
    }
}
