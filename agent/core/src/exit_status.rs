//! Converts a container's exit into the task status that the operator sees.

use swarm_model::{Limits, TaskState, TaskStatus, Timestamp, format_size};

use crate::Exit;
use crate::task::error_status;

/// 128 plus the number of SIGKILL.
const SIGKILL_EXIT_CODE: i32 = 137;

pub(crate) fn status_from_exit(exit: &Exit, was_stopped: bool, limits: &Limits, at: Timestamp) -> TaskStatus {
    let (exit_code, oom_killed) = match exit {
        Exit::Code { code, oom_killed: oom, .. } => (Some(*code), *oom),
        Exit::Killed => (Some(SIGKILL_EXIT_CODE), false),
        Exit::DiskLimitExceeded { .. } | Exit::Lost { .. } => (None, false),
    };
    let (state, error) = match exit {
        _ if was_stopped => (TaskState::Shutdown, String::new()),
        Exit::Code { code: 0, .. } => (TaskState::Complete, String::new()),
        Exit::Code { oom_killed: true, .. } => (TaskState::Failed, oom_message(limits)),
        Exit::Code { signal: Some(signal), .. } => (TaskState::Failed, format!("killed by {signal}")),
        // The exit code needs no further explanation.
        Exit::Code { .. } => (TaskState::Failed, String::new()),
        Exit::Killed => (TaskState::Failed, "killed by SIGKILL".to_owned()),
        Exit::DiskLimitExceeded { limit_bytes } => (TaskState::Failed, disk_limit_message(*limit_bytes)),
        Exit::Lost { reason } => (TaskState::Failed, reason.clone()),
    };
    TaskStatus { exit_code, oom_killed, ..error_status(state, at, error) }
}

fn oom_message(limits: &Limits) -> String {
    match limits.memory_bytes {
        Some(limit) => format!("killed by the kernel: out of memory (limit {})", format_size(limit)),
        None => "killed by the kernel: out of memory (the node's memory ran out; the service has no memory \
             limit)"
            .to_owned(),
    }
}

fn disk_limit_message(limit_bytes: u64) -> String {
    let limit = format_size(limit_bytes);
    format!(
        "the container's writable layer exceeded the limit of {limit}: raise --limit-disk, or write \
         to a volume"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(exit: &Exit, stop_requested: bool, expect: &str) {
        let limits = Limits { memory_bytes: Some(64 << 20), ..Limits::default() };
        let status = status_from_exit(exit, stop_requested, &limits, Timestamp::ZERO);
        let code = status.exit_code.map_or("-".to_owned(), |code| code.to_string());
        assert_eq!(format!("{} {code} {}", status.state, status.error).trim_end(), expect);
    }

    fn code(code: i32, signal: Option<&str>, oom_killed: bool) -> Exit {
        Exit::Code { code, signal: signal.map(str::to_owned), oom_killed }
    }

    #[test]
    fn the_error_names_the_cause() {
        check(&code(0, None, false), false, "complete 0");
        check(&code(3, None, false), false, "failed 3");
        check(&code(139, Some("SIGSEGV"), false), false, "failed 139 killed by SIGSEGV");
        let oom = "failed 137 killed by the kernel: out of memory (limit 64 MiB)";
        check(&code(137, Some("SIGKILL"), true), false, oom);
        let disk = "failed - the container's writable layer exceeded the limit of 20 MiB: raise --limit-disk, or write to a \
                    volume";
        check(&Exit::DiskLimitExceeded { limit_bytes: 20 << 20 }, false, disk);
        check(&Exit::Lost { reason: "node was rebooted".to_owned() }, false, "failed - node was rebooted");
    }

    #[test]
    fn a_requested_stop_is_not_a_failure() {
        check(&code(143, Some("SIGTERM"), false), true, "shutdown 143");
        check(&code(0, None, false), true, "shutdown 0");
    }

    #[test]
    fn sizes_are_exact() {
        assert_eq!(format_size(64 << 20), "64 MiB");
        assert_eq!(format_size(2 << 30), "2 GiB");
        assert_eq!(format_size(1_000_000), "1000000 bytes");
    }
}
