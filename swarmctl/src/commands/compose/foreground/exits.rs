//! Decides from the tasks' statuses when an `up` in the foreground ends, and with which exit code.

use std::collections::BTreeMap;

use swarm_proto::v1::dependency::Condition;
use swarm_proto::v1::{self, TaskState};

use crate::cli::ForegroundArgs;
use crate::progress::unhealthy_reason;

/// The exit of a container that was not stopped deliberately.
#[derive(Debug, Clone)]
pub struct ContainerExit {
    pub service: String,
    pub slot: u32,
    /// The exit code, or the reason why the container did not run.
    pub code: Result<i32, String>,
}

#[derive(Debug)]
pub enum StopReason {
    ContainerExit(ContainerExit),
    AllCompleted,
    /// A dependency that another service waits for is unhealthy, for the given reason.
    Unhealthy(String),
}

pub struct ForegroundRun {
    pub specs: Vec<v1::ServiceSpec>,
    /// The tasks from before the deployment, by ID. Their earlier exits do not count.
    pub earlier_tasks: BTreeMap<String, v1::Task>,
    /// The full name of the service whose exit code is returned.
    pub exit_code_service: Option<String>,
    pub abort_on: AbortOn,
}

/// The exits that stop the other containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbortOn {
    Nothing,
    Failure,
    Exit,
}

impl AbortOn {
    pub fn from_flags(flags: &ForegroundArgs) -> Self {
        match (flags.abort_on_container_failure, flags.aborts()) {
            (true, _) => Self::Failure,
            (false, true) => Self::Exit,
            (false, false) => Self::Nothing,
        }
    }
}

impl ForegroundRun {
    pub fn exited_earlier(&self, task: &v1::Task) -> bool {
        self.earlier_tasks.get(&task.id).is_some_and(v1::Task::has_ended)
    }

    /// Returns the reason to stop the services, or `None` if they should keep running.
    pub fn stop_reason(&self, tasks: &[v1::Task]) -> Option<StopReason> {
        let exits: Vec<ContainerExit> = tasks.iter().filter_map(|task| self.container_exit(task)).collect();
        let aborting = exits.iter().filter(|exit| match exit.code {
            Ok(0) => self.stops_on_success(&exit.service),
            Ok(_) => self.abort_on != AbortOn::Nothing,
            Err(_) => true,
        });
        let rank = |exit: &&ContainerExit| {
            (self.exit_code_service.as_ref() == Some(&exit.service), exit.code != Ok(0))
        };
        if let Some(exit) = aborting.max_by_key(rank) {
            return Some(StopReason::ContainerExit(exit.clone()));
        }
        let has_exited = |spec: &v1::ServiceSpec| exits.iter().any(|exit| exit.service == spec.name);
        if self.specs.iter().all(has_exited) && tasks.iter().all(v1::Task::has_ended) {
            return Some(StopReason::AllCompleted);
        }
        let waiting = self.specs.iter().filter(|spec| !self.has_started(spec, tasks));
        waiting.flat_map(|spec| &spec.depends_on).find_map(|dependency| {
            let is_needed = dependency.required && dependency.condition() == Condition::Healthy;
            let mut service_tasks =
                tasks.iter().filter(|task| is_needed && task.service_name == dependency.service);
            service_tasks.find_map(unhealthy_reason).map(StopReason::Unhealthy)
        })
    }

    pub fn has_started(&self, spec: &v1::ServiceSpec, tasks: &[v1::Task]) -> bool {
        let mut service_tasks =
            tasks.iter().filter(|task| task.service_name == spec.name && !self.exited_earlier(task));
        service_tasks.any(|task| task.state() >= TaskState::Starting)
    }

    /// Returns the exit code of the `--exit-code-from` service, or `None` if it never ran or the flag is not set.
    pub fn service_exit_code(&self, tasks: &[v1::Task]) -> Option<i32> {
        let service_tasks = tasks.iter().filter(|task| {
            Some(&task.service_name) == self.exit_code_service.as_ref() && !self.exited_earlier(task)
        });
        service_tasks.max_by_key(|task| task.meta.map(|meta| meta.created_at))?.status.as_ref()?.exit_code
    }

    /// Whether a successful exit of `service` stops the run.
    ///
    /// A dependency such as a migration is expected to complete, so its success does not count.
    fn stops_on_success(&self, service: &str) -> bool {
        let mut dependencies = self.specs.iter().flat_map(|spec| &spec.depends_on);
        let is_step = dependencies.any(|it| it.service == service && it.condition() == Condition::Completed);
        self.abort_on == AbortOn::Exit && (!is_step || self.exit_code_service.as_deref() == Some(service))
    }

    fn container_exit(&self, task: &v1::Task) -> Option<ContainerExit> {
        let status = task.status.as_ref().filter(|_| !self.exited_earlier(task))?;
        let has_restarted = task.container_restarts().count
            > self.earlier_tasks.get(&task.id).map_or(0, |it| it.container_restarts().count);
        let code = match status.state() {
            TaskState::Complete => Ok(status.exit_code.unwrap_or(0)),
            TaskState::Failed | TaskState::Rejected => status.exit_code.ok_or_else(|| status.error.clone()),
            _ if has_restarted => Ok(task.container_restarts().last_exit_code?),
            _ => return None,
        };
        Some(ContainerExit { service: task.service_name.clone(), slot: task.slot, code })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `service=state`. The state is `running`, `stopped`, `unhealthy`, `restarted`, `rejected` or an exit code.
    fn task(text: &str) -> v1::Task {
        let (service, state) = text.split_once('=').unwrap();
        let mut status = v1::TaskStatus { exit_code: state.parse().ok(), ..Default::default() };
        status.set_state(match state {
            "running" | "restarted" | "unhealthy" => TaskState::Running,
            "stopped" => TaskState::Shutdown,
            "rejected" => TaskState::Rejected,
            "0" => TaskState::Complete,
            _ => TaskState::Failed,
        });
        if state == "unhealthy" {
            status.set_health(v1::HealthState::Unhealthy);
        }
        status.restarts = (state == "restarted").then(|| v1::ContainerRestarts {
            count: 1,
            last_exit_code: Some(9),
            ..Default::default()
        });
        let desired = v1::DesiredState::Running.into();
        v1::Task {
            id: text.to_owned(),
            service_name: service.to_owned(),
            desired,
            status: Some(status),
            ..Default::default()
        }
    }

    fn end(earlier_tasks: &str, now: &str, ignores_successful_exits: bool) -> String {
        let needs = |(service, condition): (&str, Condition)| v1::Dependency {
            service: service.to_owned(),
            condition: condition.into(),
            required: true,
            ..Default::default()
        };
        let mut specs = ["db", "migrate", "tests"]
            .map(|name| v1::ServiceSpec { name: name.to_owned(), ..Default::default() });
        specs[2].depends_on =
            [("db", Condition::Healthy), ("migrate", Condition::Completed)].map(needs).into();
        let earlier_tasks =
            earlier_tasks.split_whitespace().map(|text| (text.to_owned(), task(text))).collect();
        let run = ForegroundRun {
            specs: specs.into(),
            earlier_tasks,
            exit_code_service: Some("tests".to_owned()),
            abort_on: if ignores_successful_exits { AbortOn::Failure } else { AbortOn::Exit },
        };
        match run.stop_reason(&now.split_whitespace().map(task).collect::<Vec<_>>()) {
            None => "runs".to_owned(),
            Some(StopReason::ContainerExit(exit)) => format!("{} {:?}", exit.service, exit.code.ok()),
            Some(StopReason::AllCompleted) => "completed".to_owned(),
            Some(StopReason::Unhealthy(_)) => "unhealthy".to_owned(),
        }
    }

    #[test]
    fn only_a_new_and_unexpected_exit_ends_the_run() {
        for (before, now, ignores_success, expected) in [
            ("", "db=running migrate=0 tests=running", false, "runs"),
            ("", "db=running migrate=0 tests=7", false, "tests Some(7)"),
            ("", "db=1 migrate=0 tests=0", false, "tests Some(0)"),
            ("", "db=running migrate=2", false, "migrate Some(2)"),
            ("", "db=rejected", false, "db None"),
            ("", "db=restarted", false, "db Some(9)"),
            ("db=restarted tests=7", "db=restarted tests=7 tests=running", false, "runs"),
            ("db=running", "db=stopped db=running", false, "runs"),
            ("", "db=unhealthy migrate=0", false, "unhealthy"),
            ("", "db=unhealthy migrate=0 tests=running", false, "runs"),
            ("", "db=running migrate=0 tests=0", true, "runs"),
            ("", "db=0 migrate=0 tests=0", true, "completed"),
        ] {
            assert_eq!(end(before, now, ignores_success), expected, "{before} -> {now}");
        }
    }
}
