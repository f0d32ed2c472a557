//! Decides which tasks have finished and records their outcome, whose reason is the first thing an operator reads.

use swarm_model::{DesiredState, FailureCause, Outcome, Service, TaskState, TaskStatus, stored_text};

use super::plan::TaskAction;
use super::plan_builder::PlanBuilder;
use super::slot::Slot;
use super::slot_task::SlotTask;
use super::{NodeCondition, PrimaryState};
use crate::observed::Crash;

/// The maximum stored length of a reason. Agents are not trusted to limit it.
const MAX_REASON_BYTES: usize = 1024;

/// Records the outcome of each task whose agent reported a final state or whose node is gone.
pub(super) fn record_outcomes(slot: &mut Slot<'_>, service: &Service, builder: &mut PlanBuilder<'_>) {
    for task in slot.tasks.iter_mut().filter(|task| task.outcome.is_none()) {
        if let Some(outcome) = reported_outcome(task, service) {
            task.finish(outcome, builder);
            continue;
        }
        match task.node_condition {
            // Only stopping tasks are orphaned here. Others may return with their node, and `reconcile_slot` handles
            // them.
            NodeCondition::Down { .. } if task.is_stopping() && !task.awaits_node() => {
                task.orphan(FailureCause::NodeDown, builder);
            }
            NodeCondition::Gone if !service.spec.is_fenced() => {
                task.orphan(FailureCause::NodeRemoved, builder);
            }
            NodeCondition::Down { .. }
            | NodeCondition::Gone
            | NodeCondition::Unplaced
            | NodeCondition::Usable
            | NodeCondition::Unknown
            | NodeCondition::Draining
            | NodeCondition::Mismatch
            | NodeCondition::Crowded => {}
        }
    }
    slot.tasks.retain(|task| {
        let never_ran = task.is_stopping() && task.node_condition == NodeCondition::Unplaced;
        if never_ran {
            builder.add_action(TaskAction::Forget { id: task.id });
        }
        !never_ran
    });
}

fn reported_outcome(task: &SlotTask<'_>, service: &Service) -> Option<Outcome> {
    let observed = task.observed.filter(|observed| observed.status.state.is_final())?;
    if task.node_condition == NodeCondition::Unknown || task.primary_state == PrimaryState::Exiting {
        return None;
    }
    let status = observed.status;
    let (state, cause) = match status.state {
        // The managers did not request this stop. The host shut down or the node left, so the task has not failed.
        TaskState::Shutdown if task.desired <= DesiredState::Running => {
            (TaskState::Orphaned, reported_cause(status))
        }
        TaskState::Failed | TaskState::Rejected
            if task.desired <= DesiredState::Running && task.primary_state == PrimaryState::Gone =>
        {
            (TaskState::Orphaned, Some(FailureCause::PrimaryStopped))
        }
        TaskState::Shutdown if task.node_condition == NodeCondition::Mismatch => {
            (TaskState::Rejected, Some(FailureCause::Evicted))
        }
        state => (state, reported_cause(status)),
    };
    let routes = service.revisions.values().flat_map(|spec| &spec.routes).map(|route| route.port);
    let open_ports = observed.open_ports.filter(|_| observed.ran_since.is_some());
    Some(Outcome {
        served_ports: open_ports
            .map_or_else(Default::default, |open| routes.filter(|it| open.contains(it)).collect()),
        client_ports: observed.client_ports.cloned().unwrap_or_default(),
        exit_code: status.exit_code,
        oom_killed: status.oom_killed,
        ran_since: observed.ran_since,
        is_unstartable: status.is_unstartable,
        restarts: status.restarts.map(|it| swarm_model::ContainerRestarts { is_waiting: false, ..it }),
        ..Outcome::new(state, observed.since, cause)
    })
}

fn reported_cause(status: &TaskStatus) -> Option<FailureCause> {
    let mut error = status.error.clone();
    if error.len() > MAX_REASON_BYTES {
        error.truncate(error.floor_char_boundary(MAX_REASON_BYTES));
        error.push('…');
    }
    if status.state == TaskState::Failed {
        Some(FailureCause::Failed { exit_code: status.exit_code, oom_killed: status.oom_killed, error })
    } else if status.state == TaskState::Rejected {
        let denied_registry = status.denied_registry.clone().filter(|it| stored_text::is_domain(it));
        Some(FailureCause::Rejected { denied_registry, error })
    } else {
        (!error.is_empty()).then_some(FailureCause::Stopped { error })
    }
}

/// Returns the cause that the task's outcome would have if the crash had finished the task.
pub fn crash_reason(crash: &Crash) -> FailureCause {
    let (exit_code, oom_killed) = (crash.restarts.last_exit_code, crash.restarts.last_oom_killed);
    FailureCause::Failed { exit_code, oom_killed, error: String::new() }
}

#[cfg(test)]
mod tests {
    use swarm_model::Timestamp;

    use super::*;

    fn outcome(status: &TaskStatus) -> Outcome {
        Outcome::new(status.state, status.at, reported_cause(status))
    }

    /// Returns the outcome's encoding , and the outcome that is read from it.
    fn store(outcome: Outcome) -> (String, Outcome) {
        let bytes = rmp_serde::to_vec_named(&outcome).unwrap();
        (String::from_utf8_lossy(&bytes).into_owned(), rmp_serde::from_slice(&bytes).unwrap())
    }

    fn check(state: TaskState, exit_code: Option<i32>, oom_killed: bool, error: &str, expect: &str) {
        let error = error.to_owned();
        let new =
            outcome(&TaskStatus { error, exit_code, oom_killed, ..TaskStatus::new(state, Timestamp::ZERO) });
        let (bytes, stored) = store(new.clone());
        assert_eq!((stored.reason.as_str(), &stored), (expect, &new));
        assert!(!bytes.contains("exit code"));
        // Formats before 14 stored only the text.
        let (_, text) = store(Outcome { cause: None, ..new });
        assert_eq!((text.reason.as_str(), text.summary()), (expect, stored.summary()));
    }

    #[test]
    fn reasons_begin_with_the_cause() {
        use TaskState::{Complete, Failed, Rejected};
        check(Complete, Some(0), false, "", "");
        check(Failed, Some(1), false, "", "exit code 1");
        check(Failed, Some(139), false, "", "exit code 139: segmentation fault (SIGSEGV)");
        let oom = "exit code 137: killed by the kernel: out of memory (limit 64 MiB)";
        check(Failed, Some(137), true, "killed by the kernel: out of memory (limit 64 MiB)", oom);
        check(Failed, Some(137), true, "", "exit code 137: killed by the kernel: out of memory");
        check(Failed, None, false, "", "failed for an unknown reason");
        check(Failed, None, false, "cannot start /bin/x: not found", "cannot start /bin/x: not found");
        check(Rejected, None, false, "", "the node could not prepare the task");
        check(Rejected, None, false, "image web:2: not found", "image web:2: not found");
        let long = "é".repeat(600);
        check(Rejected, None, false, &long, &format!("{}…", "é".repeat(512)));
    }

    #[test]
    fn a_denied_registry_is_stored_whatever_the_error_text_is() {
        for error in ["any text".to_owned(), "x".repeat(2 * MAX_REASON_BYTES)] {
            let denied_registry = Some("a.io:5000".to_owned());
            let rejected = TaskStatus::new(TaskState::Rejected, Timestamp::ZERO);
            let status = TaskStatus { error, denied_registry, ..rejected };
            assert_eq!(store(outcome(&status)).1.denied_registry(), Some("a.io:5000"));
        }
    }
}
