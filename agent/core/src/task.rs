//! The state of one task on this node, and the next step towards its desired state.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{Assignment, DesiredState, TaskState, TaskStatus, Timestamp};

use crate::interface::TaskRecord;
use crate::port_watch::PortWatch;
use crate::readiness::Readiness;
use crate::restarts::RestartHistory;

/// The local progress of a task. It is finer than the reported state, because it includes operations in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskPhase {
    New,
    PrepareQueued,
    Preparing,
    /// The preparation failed with a transient error, and a timer will retry it.
    PrepareBackoff,
    /// The preparation was cancelled and has not returned its result yet.
    Cancelling,
    Ready,
    StartQueued,
    Starting,
    Running,
    Stopping,
    /// The container exited. The task ends if a manager responds, and restarts in place otherwise.
    Exited,
    /// The container exited, and a timer will restart it in place.
    RestartDelayed,
    /// The task has no running container and no operation in progress.
    Ended,
}

impl TaskPhase {
    /// Whether the task may have a container, or is about to get one.
    fn may_run(self) -> bool {
        match self {
            Self::StartQueued | Self::Starting | Self::Running | Self::Stopping | Self::Exited => true,
            Self::New
            | Self::PrepareQueued
            | Self::Preparing
            | Self::PrepareBackoff
            | Self::Cancelling
            | Self::Ready
            | Self::RestartDelayed
            | Self::Ended => false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// Wait for an event or a new assignment.
    Wait,
    QueuePrepare,
    CancelPrepare,
    QueueStart,
    Stop,
    /// End a task whose container has not been started.
    EndUnstarted,
    Remove,
}

/// Decides a task's next step. No other function makes this decision.
///
/// `has_all_assignments` means that this process has received all assignments from a manager. Until then no task starts,
/// because a recovered assignment may have moved to another node. Running tasks keep running.
pub(crate) fn next_step(phase: TaskPhase, desired: DesiredState, has_full_list: bool) -> NextStep {
    use DesiredState::{Ready, Remove, Running, Shutdown};
    match (phase, desired) {
        (TaskPhase::New, Ready | Running) if has_full_list => NextStep::QueuePrepare,
        (TaskPhase::Ready, Running) if has_full_list => NextStep::QueueStart,
        (TaskPhase::New | TaskPhase::Ready, Ready | Running) => NextStep::Wait,
        (
            TaskPhase::PrepareQueued
            | TaskPhase::Preparing
            | TaskPhase::PrepareBackoff
            | TaskPhase::StartQueued,
            Ready | Running,
        ) => NextStep::Wait,
        (
            TaskPhase::New
            | TaskPhase::PrepareQueued
            | TaskPhase::PrepareBackoff
            | TaskPhase::Ready
            | TaskPhase::StartQueued,
            Shutdown | Remove,
        ) => NextStep::EndUnstarted,
        (TaskPhase::RestartDelayed, Ready | Running) => NextStep::Wait,
        (TaskPhase::RestartDelayed, Shutdown | Remove) => NextStep::EndUnstarted,
        (TaskPhase::Preparing, Shutdown | Remove) => NextStep::CancelPrepare,
        (TaskPhase::Running, Shutdown | Remove) => NextStep::Stop,
        (TaskPhase::Ended, Remove) => NextStep::Remove,
        (TaskPhase::Running, Ready | Running) | (TaskPhase::Ended, Ready | Running | Shutdown) => {
            NextStep::Wait
        }
        (TaskPhase::Cancelling | TaskPhase::Starting | TaskPhase::Stopping | TaskPhase::Exited, _) => {
            NextStep::Wait
        }
    }
}

#[derive(Debug)]
pub(crate) struct TaskEntry {
    /// The latest assignment. Its desired state only advances.
    pub assignment: Arc<Assignment>,
    pub status: TaskStatus,
    pub phase: TaskPhase,
    /// The number of preparations that failed with a transient error.
    pub prepare_failures: u32,
    /// The host paths that the task writes to, without symbolic links.
    pub real_paths: Vec<std::path::PathBuf>,
    /// When the stop signal was sent, which starts the grace period.
    pub stopping_since: Option<Timestamp>,
    /// The state of the post-start hook and the health check. `None` if the task has neither.
    pub readiness: Option<Box<Readiness>>,
    pub ports: PortWatch,
    /// Whether the task must still open its required ports before it counts as running.
    pub awaits_ports: bool,
    /// An error that occurred while the container was being stopped, or an empty string.
    pub stop_error: String,
    /// Whether the task's ports changed while its container was starting.
    pub has_stale_ports: bool,
    pub restarts: RestartHistory,
    /// When the container started. `None` if it is not running, or this process has not seen it run.
    pub started_at: Option<Timestamp>,
    /// Whether the result of a start is pending. A container that exits at once reports its exit before that result.
    pub is_start_pending: bool,
    /// Whether the result of [`crate::Operation::ApplySettings`] is pending.
    pub is_applying_settings: bool,
    /// Whether the container is being stopped for a restart that an operator requested.
    pub is_restart_requested: bool,
    /// An operator's grace period for the next stop, and when it was set.
    pub stop_timeout: Option<(Duration, Timestamp)>,
    /// The PID and start of each running non-interactive `exec`, oldest first.
    pub execs: Vec<(u32, Timestamp)>,
}

impl TaskEntry {
    /// Whether both tasks write to the same volume or host directory.
    pub fn shares_data(&self, other: &Self) -> bool {
        self.written_sources()
            .any(|ours| other.written_sources().any(|it| it.starts_with(ours) || ours.starts_with(it)))
    }

    fn written_sources(&self) -> impl Iterator<Item = &std::path::Path> {
        self.assignment.written_sources().chain(self.real_paths.iter().map(|it| &**it))
    }

    pub fn new(assignment: Arc<Assignment>, now: Timestamp) -> Self {
        Self::from_record(
            &TaskRecord::new(assignment),
            TaskStatus::new(TaskState::Accepted, now),
            TaskPhase::New,
        )
    }

    pub fn from_record(record: &TaskRecord, status: TaskStatus, phase: TaskPhase) -> Self {
        Self {
            assignment: Arc::clone(&record.assignment),
            status: TaskStatus { restarts: record.restarts.status(), ..status },
            phase,
            prepare_failures: 0,
            real_paths: Vec::new(),
            stopping_since: record.stopping_since,
            readiness: record.readiness.clone(),
            ports: PortWatch::default(),
            awaits_ports: record.awaits_ports,
            stop_error: String::new(),
            has_stale_ports: false,
            restarts: record.restarts,
            started_at: None,
            is_start_pending: false,
            is_applying_settings: false,
            is_restart_requested: false,
            stop_timeout: None,
            execs: Vec::new(),
        }
    }

    /// Whether a container may exist now or soon. A task that waits for its restart keeps its address, ports and data.
    pub fn may_run(&self) -> bool {
        self.phase.may_run() || self.restarts.is_waiting()
    }

    /// Returns how long the container has run, or `None` if it exited while the agent was down.
    pub fn run_time(&self, now: Timestamp) -> Option<Duration> {
        if self.phase == TaskPhase::Starting {
            Some(Duration::ZERO)
        } else {
            self.started_at.map(|at| now.since(at))
        }
    }

    pub fn desired_state(&self) -> DesiredState {
        self.assignment.desired
    }

    /// Whether the task has reached its desired state or a final state.
    pub fn has_converged(&self) -> bool {
        let goal = match self.desired_state() {
            DesiredState::Ready => TaskState::Ready,
            DesiredState::Running => TaskState::Running,
            DesiredState::Shutdown | DesiredState::Remove => TaskState::Shutdown,
        };
        self.status.state >= goal || self.status.state.is_final()
    }

    /// Applies a newer assignment. Returns `false` if nothing changed.
    pub fn apply_assignment(&mut self, mut assignment: Assignment) -> bool {
        assignment.desired = assignment.desired.max(self.desired_state());
        // Once a task has ended without keeping its writable layer, the layer is deleted, so the flag must stay off.
        assignment.keeps_files &= self.assignment.keeps_files || !self.status.state.is_final();
        let changed = *self.assignment != assignment;
        if changed {
            self.assignment = Arc::new(assignment);
        }
        changed
    }

    /// Sets the desired state to `Remove`. Returns `false` if it already was.
    pub fn request_removal(&mut self) -> bool {
        let changed = self.desired_state() != DesiredState::Remove;
        if changed {
            Arc::make_mut(&mut self.assignment).desired = DesiredState::Remove;
        }
        changed
    }

    /// Advances the reported state. Returns `false` if the task has already reached or passed that state.
    pub fn advance_status(&mut self, mut to: TaskStatus) -> bool {
        let advances = to.state > self.status.state;
        if advances {
            let run_duration = self.status_at(to.at).run_duration.filter(|_| to.state != TaskState::Running);
            if !to.state.is_final() {
                (to.is_paused, to.settings_version) = (self.status.is_paused, self.status.settings_version);
                to.exec_started_at = self.status.exec_started_at;
            }
            self.restarts.reported.is_waiting &= !to.state.is_final();
            self.status = TaskStatus { run_duration, restarts: self.restarts.status(), ..to };
        }
        advances
    }

    /// Returns the status to report at `now`, with an up-to-date run time.
    pub fn status_at(&self, now: Timestamp) -> TaskStatus {
        let runs = self.status.state == TaskState::Running;
        let run_duration = if runs { Some(now.since(self.status.at)) } else { self.status.run_duration };
        TaskStatus { run_duration, ..self.status.clone() }
    }

    pub fn to_record(&self) -> TaskRecord {
        let ended = self.status.state.is_final().then(|| self.status.clone());
        let (assignment, readiness) = (Arc::clone(&self.assignment), self.readiness.clone());
        TaskRecord {
            assignment,
            ended,
            stopping_since: self.stopping_since,
            readiness,
            restarts: self.restarts,
            awaits_ports: self.awaits_ports,
        }
    }
}

pub(crate) fn error_status(state: TaskState, at: Timestamp, error: String) -> TaskStatus {
    TaskStatus { error, ..TaskStatus::new(state, at) }
}
